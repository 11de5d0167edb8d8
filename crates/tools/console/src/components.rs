//! HTML components shared by the pages: cards, tabs, tables and copyable commands.

use mainstay_diagnostics::keys::ListPage;
use mainstay_diagnostics::{DiagnosticReport, ReportCell, format_count, pluralize, sanitize_line};
use maud::{Html, html};

use crate::charts;
use crate::query::PageQuery;

/// Maximum number of rows on one page of a table.
pub(crate) const TABLE_ROWS_MAX: usize = 100;

/// The content of a page, without the shared layout.
pub(crate) struct Page {
    /// A short summary shown as the main heading.
    pub(crate) headline: String,
    /// The reasons why the facts are old or incomplete, shown above the heading.
    pub(crate) warnings: Vec<String>,
    /// The quoted arguments with which `etcdctl` prints the same information.
    pub(crate) arguments: String,
    pub(crate) body: Html,
}

/// Takes `warning` out of the notes of `report`, so that it can be shown above the heading.
pub(crate) fn promote_warning(report: &mut DiagnosticReport, warning: Option<&str>) -> Vec<String> {
    report.notes.retain(|note| Some(note.as_str()) != warning);
    Vec::from_iter(warning.map(str::to_owned))
}

pub(crate) fn render_tab(link: &str, name: &str, is_current: bool) -> Html {
    html! { a href=(link) aria-current=[is_current.then_some("true")] { (name) } }
}

/// Renders a shell command with a copy button.
pub(crate) fn render_command(text: &str) -> Html {
    html! { span.command { code { (sanitize_line(text)) } button.copy type="button" { "Copy" } } }
}

/// Renders a box with a heading, and with `controls` to the right of the heading.
pub(crate) fn render_card(heading: &str, controls: Option<Html>, body: &Html) -> Html {
    html! {
        section.card {
            div.head {
                h2 { (heading) }
                @if let Some(controls) = controls { div.tabs { (controls) } }
            }
            (body)
        }
    }
}

/// Renders a field that selects the prefix of `page`.
pub(crate) fn render_prefix_form(query: &PageQuery, page: &str) -> Html {
    html! {
        form.field-row action=(page) {
            label for="prefix" { "Prefix" }
            input #prefix.name name="prefix" value=(query.get_text("prefix"));
            (query.render_hidden_fields(&["contains", "order"]))
            button { "Open" }
        }
    }
}

/// Renders the page of a complete report that the parameter `skip` selects.
pub(crate) fn render_long_table(query: &PageQuery, mut report: DiagnosticReport) -> Html {
    let rows = &mut report.table.rows;
    let total_rows = rows.len();
    let start = query.get_number("skip").map_or(0, |skip| skip as usize).min(total_rows);
    let end = total_rows.min(start + TABLE_ROWS_MAX);
    rows.truncate(end);
    rows.drain(..start);

    let page =
        ListPage { earlier_rows: start as u64, later_rows: (total_rows - end) as u64, next: None };
    let next_link =
        (end < total_rows).then(|| query.link_with(&[("skip", end.to_string().as_bytes())]));
    let pager = render_pager(query, &page, end - start, next_link);
    render_table_with_pager(query, report, &pager)
}

/// Renders a report that holds one page of a list.
pub(crate) fn render_list_page(
    query: &PageQuery,
    report: DiagnosticReport,
    page: &ListPage,
) -> Html {
    let next_link = page.next.as_ref().map(|position| query.link_after(position));
    let pager = render_pager(query, page, report.table.rows.len(), next_link);
    render_table_with_pager(query, report, &pager)
}

fn render_pager(
    query: &PageQuery,
    page: &ListPage,
    row_count: usize,
    next_link: Option<String>,
) -> Html {
    let last_row = page.earlier_rows + row_count as u64;
    html! {
        @if page.earlier_rows > 0 || page.later_rows > 0 {
            p.pager {
                @if row_count > 0 {
                    span {
                        "Rows " (format_count(page.earlier_rows + 1)) " to " (format_count(last_row))
                        " of " (format_count(last_row + page.later_rows))
                    }
                }
                @if page.earlier_rows > 0 { a href=(query.link_with(&[])) { "First page" } }
                @if let Some(link) = next_link {
                    a rel="next" href=(link) { (pluralize(page.later_rows, "more row", "more rows")) }
                }
            }
        }
    }
}

/// Renders all rows of a short report, followed by its notes.
pub(crate) fn render_table(query: &PageQuery, report: DiagnosticReport) -> Html {
    render_table_with_pager(query, report, &html! {})
}

fn render_table_with_pager(query: &PageQuery, report: DiagnosticReport, pager: &Html) -> Html {
    let DiagnosticReport { table, notes, .. } = report;
    let columns: Vec<_> = table
        .populated_columns()
        .into_iter()
        .map(|column| (column, table.is_numeric(column)))
        .collect();

    html! {
        @if table.rows.is_empty() {
            p.empty { "Nothing to list." }
        } @else {
            div.scroll {
                table {
                    thead {
                        tr {
                            @for (column, is_numeric) in &columns {
                                th.number[*is_numeric] { (table.heading(*column)) }
                            }
                        }
                    }
                    tbody {
                        @for row in &table.rows {
                            tr {
                                @for (column, is_numeric) in &columns {
                                    td.number[*is_numeric] { (render_cell(query, &row[*column])) }
                                }
                            }
                        }
                    }
                }
            }
        }
        (pager)
        @for note in &notes { p.note { (sanitize_line(note)) } }
    }
}

/// Returns the URL of the page for a key or prefix cell, or `None` for any other cell.
pub(crate) fn cell_link(query: &PageQuery, cell: &ReportCell) -> Option<String> {
    match cell {
        ReportCell::Key(key) => Some(query.link_to("key", &[("key", key)])),
        // The key group without a prefix consists of the keys without a slash.
        ReportCell::Prefix(prefix) if prefix.is_empty() => {
            Some(query.link_to("keys", &[("top-level", b"1")]))
        }
        ReportCell::Prefix(prefix) => Some(query.link_to("storage", &[("prefix", prefix)])),
        _ => None,
    }
}

fn render_cell(query: &PageQuery, cell: &ReportCell) -> Html {
    let text = cell.to_text();
    match cell {
        ReportCell::Key(_) | ReportCell::Prefix(_) => {
            html! { a.name href=[cell_link(query, cell)] { (text) } }
        }
        ReportCell::Share(fraction) => html! {
            span.share {
                (charts::render_stacked_bar(&[("s0", *fraction)]))
                (ReportCell::Percent(*fraction).to_text())
            }
        },
        ReportCell::Stages(stages) => charts::render_stage_bar(stages, &text),
        ReportCell::Unknown => html! { span.faint { "–" } },
        ReportCell::Text(_) if text.len() > 48 => html! { span.long { (text) } },
        _ => html! { (text) },
    }
}
