//! The parts that pages share: boxes, tabs, tables and commands.

use mainstay_diagnostics::{Cell, Report, one_line};
use maud::{Markup, html};

use crate::charts;
use crate::query::Query;

/// Rows of a table on a page.
pub(crate) const ROWS_SHOWN: usize = 100;

/// The content of a page.
pub(crate) struct Page {
    /// Answers the page's question.
    pub(crate) sentence: String,
    /// Prints the same in a terminal.
    pub(crate) command: String,
    pub(crate) body: Markup,
}

pub(crate) fn tab(link: &str, name: &str, is_current: bool) -> Markup {
    html! { a href=(link) aria-current=[is_current.then_some("true")] { (name) } }
}

/// Returns a command with a button that copies it.
pub(crate) fn command(text: &str) -> Markup {
    html! { span.command { code { (one_line(text)) } button.copy type="button" { "Copy" } } }
}

/// Returns a box with a heading, and with `controls` at the right of it.
pub(crate) fn card(heading: &str, controls: Option<Markup>, body: &Markup) -> Markup {
    html! {
        section.card {
            div.head { h2 { (heading) } @if let Some(controls) = controls { div.tabs { (controls) } } }
            (body)
        }
    }
}

/// Returns the rows and the notes of a report.
pub(crate) fn table(query: &Query, report: Report) -> Markup {
    let Report { table, notes, .. } = report.limit(ROWS_SHOWN);
    let columns: Vec<_> =
        table.known_columns().into_iter().map(|at| (at, table.is_numeric(at))).collect();
    html! {
        @if table.rows.is_empty() {
            p.empty { "Nothing to list." }
        } @else {
            div.scroll { table {
                thead { tr { @for (at, is_number) in &columns { th.number[*is_number] { (table.heading(*at)) } } } }
                tbody { @for row in &table.rows {
                    tr { @for (at, is_number) in &columns { td.number[*is_number] { (cell(query, &row[*at])) } } }
                } }
            } }
        }
        @for note in &notes { p.note { (one_line(note)) } }
    }
}

/// Returns the address of the page about a key or a prefix.
pub(crate) fn link_of(query: &Query, cell: &Cell) -> Option<String> {
    match cell {
        Cell::Key(key) => Some(query.link("key", &[("key", key)])),
        Cell::Prefix(prefix) if prefix.is_empty() => Some(query.link("keys", &[])),
        Cell::Prefix(prefix) => Some(query.link("storage", &[("prefix", prefix)])),
        _ => None,
    }
}

fn cell(query: &Query, cell: &Cell) -> Markup {
    let text = cell.text();
    match cell {
        Cell::Key(_) | Cell::Prefix(_) => html! { a.name href=[link_of(query, cell)] { (text) } },
        Cell::Share(part) => {
            html! { span.share { (charts::bar(&[("s0", *part)])) (Cell::Percent(*part).text()) } }
        }
        Cell::Stages(stages) => charts::stages(stages, &text),
        Cell::Unknown => html! { span.faint { "–" } },
        Cell::Text(_) if text.len() > 48 => html! { span.long { (text) } },
        _ => html! { (text) },
    }
}
