//! The keyspace pages: storage usage, key lists and the history of a key.

use mainstay_diagnostics::history::{DecodedKeyHistory, DecodedRevision};
use mainstay_diagnostics::storage::{self, StorageUsage, stored_bytes};
use mainstay_diagnostics::{
    Error, ReportCell, ReportSource, format_local_time, sanitize_line, shell_quote,
};
use mainstay_kube_objects::{DecodedValue, DiffLineKind, printable};
use mainstay_proto::mainstaypb::{KeysRequest, UsageRow, keys_request::Order};
use maud::{Html, html};

use crate::charts::{self, TreemapTile};
use crate::components::{Page, TABLE_ROWS_MAX, cell_link, render_card, render_tab, render_table};
use crate::query::PageQuery;

/// Maximum number of prefixes with their own treemap tile. The rest share one tile.
const TILES_MAX: usize = 40;
/// Maximum number of revisions fetched for the history of a key.
const REVISIONS_MAX: usize = 20;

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
fn render_breadcrumbs(query: &PageQuery, key: &[u8]) -> Html {
    let mut breadcrumbs = Vec::new();
    let mut prefix_len = 0;
    for segment in key.split_inclusive(|byte| *byte == b'/') {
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
        }
    }
}

pub(crate) async fn storage_page(source: &ReportSource, query: &PageQuery) -> Result<Page, Error> {
    let prefix = query.get("prefix");
    let size_metric = query.get("by");
    let storage = StorageUsage::fetch(source, prefix.clone()).await?;
    let mut report = storage.report();
    // Omit the note about the database size, which the database card already shows.
    report.notes.retain(|note| Some(note) != storage.describe_db().as_ref());

    let metric_tabs = html! {
        @for (name, title) in [("", "bytes"), ("keys", "keys"), ("history", "history")] {
            (render_tab(&query.link_with(&[("by", name.as_bytes())]), title, size_metric == name))
        }
    };
    let key_list_tabs = html! {
        @for tab in &SORT_TABS[1..] {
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
        @if !storage.rows.is_empty() { (render_card("Map", Some(metric_tabs), &treemap)) }
        (render_card("Sizes", Some(key_list_tabs), &render_table(query, report.clone())))
    };

    let command = if prefix.is_empty() {
        "etcdctl du".into()
    } else {
        format!("etcdctl du {}", shell_quote(&prefix))
    };
    Ok(Page { headline: report.summary, command, body })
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
        ..Default::default()
    };
    let report = storage::keys_report(source, request).await?;

    let sort_tabs = html! {
        @for tab in SORT_TABS {
            @let link = query.link_with(&[("order", tab.parameter.as_bytes())]);
            (render_tab(&link, tab.title, tab.order == order))
        }
    };
    let command = match order {
        Order::Deletion => "history --prefix --deleted",
        Order::Change => "history --prefix",
        Order::Size | Order::Version => "du --keys",
        Order::Name => "get --prefix --keys-only",
    };
    let heading = if report.table.rows.len() < TABLE_ROWS_MAX {
        "Keys".to_owned()
    } else {
        format!("The first {TABLE_ROWS_MAX} keys")
    };
    let body = html! {
        @if !prefix.is_empty() { (render_breadcrumbs(query, &prefix)) }
        (render_card(&heading, Some(sort_tabs), &render_table(query, report.clone())))
    };

    Ok(Page {
        headline: report.summary,
        command: format!("etcdctl {command} {}", shell_quote(&prefix)),
        body,
    })
}

pub(crate) async fn key_history_page(
    source: &ReportSource,
    query: &PageQuery,
) -> Result<Page, Error> {
    let key = query.get("key");
    let history =
        DecodedKeyHistory::fetch(source, key.clone(), REVISIONS_MAX, query.reveals_secret).await?;
    let report = history.report();

    // Default to the newest revision with a value, so that a deleted key shows its last value.
    let selected_entry = history.revisions().find(|(entry, _)| {
        query
            .get_number("rev")
            .map_or(entry.object.is_some(), |revision| revision == entry.revision)
    });
    let selected_revision = selected_entry.map(|(entry, _)| entry.revision);

    let revision_list = html! {
        ol.revisions {
            @for (entry, _) in history.revisions() {
                @let is_selected = selected_revision == Some(entry.revision);
                li { (render_revision_link(query, entry, is_selected)) }
            }
        }
        @for note in &report.notes { p.note { (sanitize_line(note)) } }
    };
    let render_placeholder =
        |message: &str| render_card("Value", None, &html! { p.empty { (message) } });
    let value_card = match selected_entry {
        Some((DecodedRevision { object: Some(object), revision, .. }, previous_object)) => {
            render_value_card(query, *revision, object, previous_object)
        }
        Some(_) => render_placeholder("This revision deleted the key."),
        None => render_placeholder(
            "The revision has been compacted or is not among the most recent ones.",
        ),
    };
    let body = html! {
        (render_breadcrumbs(query, &key))
        div.split {
            (render_card("Revisions", None, &revision_list))
            (value_card)
        }
    };

    Ok(Page {
        headline: report.summary,
        command: format!("etcdctl history --diff {}", shell_quote(&key)),
        body,
    })
}

fn render_revision_link(query: &PageQuery, entry: &DecodedRevision, is_selected: bool) -> Html {
    let client = entry
        .writer
        .as_ref()
        .map(|writer| sanitize_line(&writer.client))
        .filter(|client| !client.is_empty());
    let size = if entry.object.is_some() {
        ReportCell::Bytes(entry.bytes).to_text()
    } else {
        "deleted".to_owned()
    };
    let details: Vec<_> =
        [Some(size), entry.object.as_ref().and_then(DecodedValue::last_field_manager), client]
            .into_iter()
            .flatten()
            .collect();
    let link = query.link_with(&[("rev", entry.revision.to_string().as_bytes())]);

    html! {
        a href=(link) aria-current=[is_selected.then_some("true")] {
            b { (entry.revision) }
            span { @if let Some(writer) = &entry.writer { (format_local_time(writer.time)) } }
            small { (details.join(" · ")) }
        }
    }
}

/// Renders the value at `revision`, or its diff if the "changes" tab is selected.
fn render_value_card(
    query: &PageQuery,
    revision: i64,
    object: &DecodedValue,
    previous_object: Option<&DecodedValue>,
) -> Html {
    let diff_base = previous_object.filter(|_| query.get("view") == "changes");
    let view_tabs = html! {
        (render_tab(&query.link_with(&[("view", b"")]), "value", diff_base.is_none()))
        @if previous_object.is_some() {
            (render_tab(&query.link_with(&[("view", b"changes")]), "changes", diff_base.is_some()))
        }
    };

    let body = html! {
        @if object.is_masked() {
            @let link = query.link_with(&[("rev", revision.to_string().as_bytes())]);
            form.masked method="post" action=(link) {
                "The content of this Secret is hidden."
                button #reveal { "Reveal" }
            }
        }
        @if let Some(diff_base) = diff_base {
            (render_diff(object, diff_base))
        } @else {
            div.value {
                pre {
                    @for line in object.clone().without_managed_fields().to_text().lines() {
                        (highlight_field_name(line)) "\n"
                    }
                }
                button.copy type="button" { "Copy" }
            }
        }
    };
    render_card(&format!("Revision {revision}"), Some(view_tabs), &body)
}

fn render_diff(object: &DecodedValue, previous_object: &DecodedValue) -> Html {
    let changes = object.changes(previous_object);
    html! {
        ul.changes {
            @for change in changes.iter().take(TABLE_ROWS_MAX) {
                li {
                    code { (sanitize_line(&change.path)) } " " (sanitize_line(&change.description))
                }
            }
        }
        @if changes.is_empty() { p.empty { "No field has changed." } }
        pre.diff {
            @for line in object.changed_lines(previous_object) {
                @let is_added = line.kind == DiffLineKind::Added;
                @let is_removed = line.kind == DiffLineKind::Removed;
                span.added[is_added].removed[is_removed] {
                    (line) "\n"
                }
            }
        }
    }
}

/// Highlights the field name in a line of YAML, if the line has one.
fn highlight_field_name(line: &str) -> Html {
    let colon_index = line.find(": ").or_else(|| line.strip_suffix(':').map(str::len));
    let name_len = colon_index
        .filter(|index| !line[..*index].trim_start_matches([' ', '-']).contains(' '))
        .unwrap_or_default();
    let (name, remainder) = line.split_at(name_len);
    html! { span.field { (name) } (remainder) }
}
