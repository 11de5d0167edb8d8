//! Page routing, and the layout shared by all pages: sidebar, header and footer.

use axum::http::StatusCode;
use mainstay_diagnostics::{Error, format_local_time, sanitize_line};
use mainstay_insight::unix_now_ms;
use mainstay_kube_objects::printable;
use maud::{DOCTYPE, Html, html};

use crate::components::{Page, render_command, render_tab};
use crate::query::PageQuery;
use crate::{ConsoleState, failure, key_history, keyspace, pages};

/// The URL name and title of each page in the sidebar.
const SIDEBAR_PAGES: [(&str, &str); 8] = [
    ("", "Overview"),
    ("storage", "Storage"),
    ("keys", "Keys"),
    ("traffic", "Traffic"),
    ("latency", "Latency"),
    ("watches", "Watches"),
    ("leases", "Leases"),
    ("events", "Events"),
];
/// The length in seconds and label of each selectable time range.
const TIME_RANGES: [(u32, &str); 4] =
    [(300, "5 min"), (3600, "1 h"), (21_600, "6 h"), (86_400, "24 h")];

/// The pages whose content depends on the time range.
const TIMED_PAGES: [&str; 5] = ["", "traffic", "latency", "watches", "events"];

/// How the facts of a page relate to the present. `console.js` acts on this.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// The page is replaced every few seconds.
    Live,
    /// The page stays as it is, and says when it gets old. Keys should not change while they are
    /// being read, and on upstream etcd every refresh would cost a scan.
    Fixed,
    /// The page is about a past time or a snapshot.
    Past,
    /// The page shows a failure, and is replaced until that is over.
    Failed,
}

impl Freshness {
    fn of(console: &ConsoleState, query: &PageQuery) -> Freshness {
        let page = query.page.as_str();
        match page {
            _ if console.source.is_snapshot() => Freshness::Past,
            _ if TIMED_PAGES.contains(&page) && query.span().until > 0 => Freshness::Past,
            "storage" | "keys" | "key" => Freshness::Fixed,
            _ => Freshness::Live,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Freshness::Live => "live",
            Freshness::Fixed => "fixed",
            Freshness::Past => "past",
            Freshness::Failed => "failed",
        }
    }
}

/// Returns `None` if there is no such page.
async fn build_page(console: &ConsoleState, query: &PageQuery) -> Result<Option<Page>, Error> {
    let source = &console.source;
    source.select_member().await?;
    Ok(Some(match query.page.as_str() {
        "" => pages::overview_page(console, query).await?,
        "storage" => keyspace::storage_page(source, query).await?,
        "keys" => keyspace::key_list_page(source, query).await?,
        "key" => key_history::key_history_page(source, query).await?,
        "traffic" | "latency" | "watches" | "leases" | "events" => {
            pages::activity_page(source, query).await?
        }
        // Pages that are not refreshed fetch this one, to notice an outage.
        "ping" => failure::message_page("A member responds."),
        _ => return Ok(None),
    }))
}

pub(crate) async fn render_page(console: &ConsoleState, query: &PageQuery) -> (StatusCode, Html) {
    let start_ms = unix_now_ms();
    let (status, freshness, page) = if query.has_expired {
        let headline = "This link to a long key has expired. Open the key from its list again.";
        (StatusCode::GONE, Freshness::Past, failure::message_page(headline))
    } else {
        match build_page(console, query).await {
            Ok(Some(page)) => (StatusCode::OK, Freshness::of(console, query), page),
            Ok(None) => {
                let page = failure::message_page("There is no such page.");
                (StatusCode::NOT_FOUND, Freshness::Past, page)
            }
            Err(error) if error.is_permission_denied() => {
                let page = failure::error_page(console, query, &error).await;
                (StatusCode::FORBIDDEN, Freshness::Fixed, page)
            }
            Err(error) => {
                let page = failure::error_page(console, query, &error).await;
                (StatusCode::BAD_GATEWAY, Freshness::Failed, page)
            }
        }
    };
    (status, render_layout(console, query, &page, freshness, start_ms))
}

fn render_layout(
    console: &ConsoleState,
    query: &PageQuery,
    page: &Page,
    freshness: Freshness,
    start_ms: i64,
) -> Html {
    let current_page = if query.page == "key" { "keys" } else { &query.page };
    let title = SIDEBAR_PAGES
        .iter()
        .find(|(name, _)| *name == current_page)
        .map_or("", |(_, title)| *title);
    let time = format_local_time(start_ms);
    let has_time_range = !console.source.is_snapshot() && TIMED_PAGES.contains(&&*query.page);
    let until_ms = Some(query.span().until).filter(|until_ms| has_time_range && *until_ms > 0);
    let state = match (freshness, until_ms) {
        (Freshness::Live, _) => "live".to_owned(),
        (Freshness::Fixed, _) => format!("as of {time}"),
        (Freshness::Past, Some(until_ms)) => format!("until {}", format_local_time(until_ms)),
        (Freshness::Past, None) => String::new(),
        (Freshness::Failed, _) => "no data".to_owned(),
    };

    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Mainstay" }
                link rel="stylesheet" href="console.css";
                link rel="icon" href="icon.svg";
                script src="console.js" defer {}
            }
            body {
                (render_sidebar(console, query, current_page))
                header {
                    (render_search_form(query))
                    @if has_time_range { (render_time_ranges(query)) }
                    span #state class=(freshness.name()) { (state) }
                }
                p #outdated.alert role="alert" hidden {}
                main data-freshness=(freshness.name()) data-state=(state) data-time=(time)
                    data-build-millis=(unix_now_ms() - start_ms)
                {
                    @for warning in &page.warnings { p.alert { (sanitize_line(warning)) } }
                    p.title { (title) }
                    h1 data-time=(time) { (sanitize_line(&page.headline)) }
                    (page.body)
                    (render_footer(console, query, page))
                }
            }
        }
    }
}

fn render_sidebar(console: &ConsoleState, query: &PageQuery, current_page: &str) -> Html {
    html! {
        nav {
            a.brand href="./" { img src="icon.svg" alt=""; "Mainstay" }
            @for (name, title) in SIDEBAR_PAGES {
                @let aria_current = (name == current_page).then_some("page");
                a href=(query.link_to(name, &[])) aria-current=[aria_current] { (title) }
            }
            small {
                @if console.source.is_snapshot() { "Snapshot" } @else { "Cluster" }
                br;
                (sanitize_line(&console.description.name))
            }
        }
    }
}

/// Renders a form that searches the current folder and tab.
fn render_search_form(query: &PageQuery) -> Html {
    let prefix = query.get("prefix");
    let label = if prefix.is_empty() {
        "Search keys".to_owned()
    } else {
        format!("Search under {}", printable(&prefix))
    };

    html! {
        form action="keys" role="search" {
            input #search type="search" name="contains" placeholder={ (label) "  ( / )" }
                aria-label=(label) value=(query.get_text("contains"));
            (query.render_hidden_fields(&["prefix", "order", "top-level"]))
        }
    }
}

fn render_time_ranges(query: &PageQuery) -> Html {
    let span = query.span();
    html! {
        div.tabs {
            @for (seconds, name) in TIME_RANGES {
                @let link =
                    query.link_with(&[("range", seconds.to_string().as_bytes()), ("until", b"")]);
                (render_tab(&link, name, span.seconds == seconds && span.until == 0))
            }
        }
    }
}

fn render_footer(console: &ConsoleState, query: &PageQuery, page: &Page) -> Html {
    // A shell would cut the argument there, and the command would be about another key.
    let has_nul = ["key", "prefix", "contains"].iter().any(|name| query.get(name).contains(&0));
    html! {
        footer {
            @if has_nul {
                "A command line cannot hold a key with a NUL byte."
            } @else {
                @let command = console.reachable_source().command(&page.arguments);
                "In a terminal: " (render_command(&command))
            }
        }
    }
}
