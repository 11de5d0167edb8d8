//! The pages of storage usage and of key lists.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use mainstay_diagnostics::keys::{KeyList, ListPage};
use mainstay_diagnostics::storage::{StorageUsage, stored_bytes};
use mainstay_diagnostics::{Error, ReportCell, ReportSource};
use mainstay_kube_objects::printable;
use mainstay_proto::mainstaypb::{KeysRequest, UsageRow, keys_request::Order};
use mainstay_types::{shell_quote, shell_quote_key};
use maud::{Html, html};

use crate::charts::{self, TreemapTile};
use crate::components::{
    Page, TABLE_ROWS_MAX, cell_link, promote_warning, render_card, render_list_page,
    render_prefix_form, render_tab,
};
use crate::query::PageQuery;

/// Maximum number of prefixes with their own treemap tile. The rest share one tile.
const TILES_MAX: usize = 40;
/// Maximum number of parts of a path. Each link holds a whole prefix, so their sizes add up.
const BREADCRUMBS_MAX: usize = 32;

/// A tab that selects the sort order of the key list.
struct SortTab {
    /// The value of the `order` URL parameter.
    parameter: &'static str,
    title: &'static str,
    order: Order,
}

const SORT_TABS: [SortTab; 5] = [
    SortTab { parameter: "", title: "by name", order: Order::Name },
    SortTab { parameter: "size", title: "largest", order: Order::Size },
    SortTab { parameter: "writes", title: "most rewritten", order: Order::Version },
    SortTab { parameter: "change", title: "last changed", order: Order::Change },
    SortTab { parameter: "deleted", title: "deleted", order: Order::Deletion },
];

/// Renders a key or prefix in which each directory links to its storage page.
pub(crate) fn render_breadcrumbs(query: &PageQuery, key: &[u8]) -> Html {
    let mut breadcrumbs = Vec::new();
    let mut prefix_len = 0;
    for segment in key.split_inclusive(|byte| *byte == b'/').take(BREADCRUMBS_MAX) {
        prefix_len += segment.len();
        breadcrumbs.push((segment, &key[..prefix_len]));
    }

    html! {
        p.path {
            a href=(query.link_to("storage", &[])) { "all keys" } " "
            @for (segment, prefix) in breadcrumbs {
                @if segment.ends_with(b"/") {
                    a.name href=(query.link_to("storage", &[("prefix", prefix)])) {
                        (printable(segment))
                    }
                } @else {
                    b.name { (printable(segment)) }
                }
            }
            b.name { (printable(&key[prefix_len..])) }
        }
    }
}

pub(crate) async fn storage_page(source: &ReportSource, query: &PageQuery) -> Result<Page, Error> {
    let prefix = query.get("prefix");
    let size_metric = query.get("by");
    let position = query.list_position();
    let storage =
        StorageUsage::fetch_page(source, prefix.clone(), position, TABLE_ROWS_MAX as u32).await?;
    let mut report = storage.report();
    let warnings = promote_warning(&mut report, storage.staleness_warning.as_deref());
    // Omit the note about the database size, which the database card already shows.
    report.notes.retain(|note| Some(note) != storage.describe_db().as_ref());

    let metric_tabs = html! {
        @for (name, title) in [("", "bytes"), ("keys", "keys"), ("history", "history")] {
            (render_tab(&query.link_with(&[("by", name.as_bytes())]), title, size_metric == name))
        }
    };
    let key_list_tabs = html! {
        @for tab in &SORT_TABS {
            @let order = tab.parameter.as_bytes();
            @let link = query.link_to("keys", &[("prefix", &prefix), ("order", order)]);
            (render_tab(&link, tab.title, false))
        }
    };
    let treemap = html! {
        (charts::render_treemap(&build_tiles(query, &storage, &size_metric)))
        @if size_metric.is_empty() && storage.has_history {
            p.note { "The pale part of a tile is history." }
        }
    };
    let body = html! {
        @if prefix.is_empty() {
            (render_database_card(&storage))
        } @else {
            (render_breadcrumbs(query, &prefix))
        }
        @if !storage.rows.is_empty() && storage.page.earlier_rows == 0 {
            (render_card("Map", Some(metric_tabs), &treemap))
        }
        @let table = render_list_page(query, report.clone(), &storage.page);
        (render_card("Sizes", Some(key_list_tabs), &table))
    };

    let arguments = format!("du {} {}", format_limit_flag(&storage.page), shell_quote_key(&prefix));
    Ok(Page { headline: report.summary, warnings, arguments, body })
}

/// Returns the flag with which a command prints the rows up to the end of `page`.
fn format_limit_flag(page: &ListPage) -> String {
    format!("--limit {}", page.earlier_rows + TABLE_ROWS_MAX as u64)
}

fn render_database_card(storage: &StorageUsage) -> Html {
    let Some((db, size_categories)) = storage.db_breakdown() else { return html! {} };
    let colors =
        ["s0", "s2", "s1", "s5"].into_iter().filter(|color| storage.has_history || *color != "s2");
    let colored_categories: Vec<_> = colors.zip(size_categories).collect();

    // Scale the bar to the quota only if the database is large enough to remain visible.
    let quota_bytes = db.quota.filter(|quota| db.bytes > quota / 4).unwrap_or_default();
    let total_bytes = colored_categories.iter().map(|(_, (_, bytes))| *bytes).sum();
    let full_scale_bytes = quota_bytes.max(total_bytes).max(1);
    let segments: Vec<_> = colored_categories
        .iter()
        .map(|(color, (_, bytes))| (*color, *bytes as f64 / full_scale_bytes as f64))
        .collect();

    let body = html! {
        div.wide { (charts::render_stacked_bar(&segments)) }
        ul.legend {
            @for (color, (name, bytes)) in &colored_categories {
                li class=(color) { (name) " " b { (ReportCell::Bytes(*bytes).to_text()) } }
            }
        }
        p.note { (storage.describe_db().unwrap_or_default()) }
    };
    render_card("The database", None, &body)
}

/// Returns the treemap tiles, largest first. `size_metric` is the `by` URL parameter.
fn build_tiles(query: &PageQuery, storage: &StorageUsage, size_metric: &[u8]) -> Vec<TreemapTile> {
    let row_size = |row: &UsageRow| match size_metric {
        b"keys" => row.keys,
        b"history" => row.history_bytes,
        _ => stored_bytes(row),
    };
    let to_cell = if size_metric == b"keys" { ReportCell::Count } else { ReportCell::Bytes };

    let mut rows: Vec<_> = storage.rows.iter().filter(|row| row_size(row) > 0).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row_size(row)));
    rows.truncate(TILES_MAX);

    let common_prefix =
        if storage.total.prefix.is_empty() { b"/registry/" } else { &storage.total.prefix[..] };
    let build_tile = |row: &&UsageRow| {
        let name = row
            .prefix
            .strip_prefix(common_prefix)
            .filter(|suffix| !suffix.is_empty())
            .map_or_else(|| storage.key_or_prefix_cell(row).to_text(), printable);
        let history_fraction = if size_metric.is_empty() {
            row.history_bytes as f64 / stored_bytes(row) as f64
        } else {
            0.0
        };
        let link = cell_link(query, &storage.key_or_prefix_cell(row));
        TreemapTile { link, name, size: to_cell(row_size(row)), history_fraction }
    };
    let mut tiles: Vec<_> = rows.iter().map(build_tile).collect();

    let remaining_size =
        row_size(&storage.total).saturating_sub(rows.iter().map(|row| row_size(row)).sum());
    tiles.push(TreemapTile {
        link: None,
        name: "all others".into(),
        size: to_cell(remaining_size),
        history_fraction: 0.0,
    });
    tiles.sort_by_key(|tile| std::cmp::Reverse(tile.size.as_number().map(|size| size as u64)));
    tiles
}

pub(crate) async fn key_list_page(source: &ReportSource, query: &PageQuery) -> Result<Page, Error> {
    let prefix = query.get("prefix");
    let order = SORT_TABS
        .iter()
        .find(|tab| query.get("order") == tab.parameter)
        .map_or(Order::Name, |tab| tab.order);
    let request = KeysRequest {
        prefix: prefix.clone(),
        order: order.into(),
        contains: query.get("contains"),
        limit: TABLE_ROWS_MAX as u32,
        after: query.list_position(),
        top_level: !query.get("top-level").is_empty(),
    };
    let list = KeyList::fetch_page(source, request.clone()).await?;
    let mut report = list.report(source).await;
    let warnings = promote_warning(&mut report, list.staleness_warning.as_deref());

    let sort_tabs = html! {
        @for tab in SORT_TABS {
            @let link = query.link_with(&[("order", tab.parameter.as_bytes())]);
            (render_tab(&link, tab.title, tab.order == order))
        }
    };
    let heading = if request.top_level { "Keys without a slash" } else { "Keys" };
    let table = render_list_page(query, report.clone(), &list.page);
    let body = html! {
        @if !prefix.is_empty() { (render_breadcrumbs(query, &prefix)) }
        (render_prefix_form(query, "keys"))
        (render_card(heading, Some(sort_tabs), &table))
    };

    let arguments = format_key_list_arguments(&request, &list.page);
    Ok(Page { headline: report.summary, warnings, arguments, body })
}

fn format_key_list_arguments(request: &KeysRequest, page: &ListPage) -> String {
    let command = match request.order() {
        Order::Deletion => "history --prefix --deleted",
        Order::Change => "history --prefix",
        Order::Size => "du --keys",
        Order::Version => "du --keys --sort writes",
        Order::Name => "du --keys --sort name",
    };

    let mut arguments = vec![command.to_owned(), format_limit_flag(page)];
    if !request.contains.is_empty() {
        arguments.push(format!("--contains={}", shell_quote(OsStr::from_bytes(&request.contains))));
    }
    if request.top_level {
        arguments.push("--top-level".to_owned());
    }
    arguments.push(shell_quote_key(&request.prefix));
    arguments.join(" ")
}
