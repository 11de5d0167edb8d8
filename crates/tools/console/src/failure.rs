//! The pages that say why there is no data, and what to do about it.

use mainstay_diagnostics::{Error, Outage, ReportCell, format_local_time, sanitize_line};
use maud::{Html, html};

use crate::ConsoleState;
use crate::components::{Page, cell_link, render_card, render_prefix_form};
use crate::query::PageQuery;

/// Returns a page that has only a heading.
pub(crate) fn message_page(headline: &str) -> Page {
    Page {
        headline: headline.to_owned(),
        warnings: Vec::new(),
        arguments: "endpoint status".into(),
        body: html! {},
    }
}

pub(crate) async fn error_page(console: &ConsoleState, query: &PageQuery, error: &Error) -> Page {
    match error {
        Error::Outage(outage) => outage_page(outage),
        _ if error.is_permission_denied() => Page {
            body: render_readable_keys(console, query).await,
            ..message_page("Permission denied: you may not read all that this page shows.")
        },
        _ => Page {
            warnings: vec![format!("The last request failed: {error}.")],
            ..message_page("The data cannot be read.")
        },
    }
}

fn outage_page(outage: &Outage) -> Page {
    let names = outage.endpoints.iter().map(|silent| silent.member.as_ref().unwrap_or(&silent.url));
    let warning = format!(
        "No response from {} since {}. Start the members if they have stopped, or else check \
         their logs and the network. The console keeps trying.",
        Vec::from_iter(names.cloned()).join(", "),
        format_local_time(outage.last_response_ms)
    );

    let attempts = html! {
        ul.changes {
            @for silent in &outage.endpoints {
                li { code { (sanitize_line(&silent.url)) } " " (sanitize_line(&silent.reason)) }
            }
        }
    };
    Page {
        warnings: vec![warning],
        body: render_card("Last attempts", None, &attempts),
        ..message_page("No member responds.")
    }
}

/// Renders the ways to the keys that a restricted user may read.
pub(crate) async fn render_readable_keys(console: &ConsoleState, query: &PageQuery) -> Html {
    let cells = console.source.list_readable_keys().await;
    let page = if query.page == "storage" { "storage" } else { "keys" };
    let link_to_cell = |cell: &ReportCell| match cell {
        // Keep the search and the tab.
        ReportCell::Prefix(prefix) => Some(query.link_to(
            page,
            &[
                ("prefix", prefix),
                ("contains", &query.get("contains")),
                ("order", &query.get("order")),
            ],
        )),
        _ => cell_link(query, cell),
    };

    let body = html! {
        ul.changes { @for cell in &cells { li { a.name href=[link_to_cell(cell)] { (cell.to_text()) } } } }
        (render_prefix_form(query, page))
    };
    render_card("Open keys that you may read", None, &body)
}
