//! The pages about what is stored: sizes, keys, and the revisions of a key.

use mainstay_diagnostics::history::{History, Revision};
use mainstay_diagnostics::storage::{self, Storage, stored_bytes};
use mainstay_diagnostics::{Cell, Error, Source, one_line, shell_word, time};
use mainstay_kube_objects::{LineKind, Object, printable};
use mainstay_proto::mainstaypb::{KeysRequest, UsageRow, keys_request::Order};
use maud::{Markup, html};

use crate::charts::{self, Tile};
use crate::parts::{Page, ROWS_SHOWN, card, link_of, tab, table};
use crate::query::Query;

/// Rows that get a tile of their own.
const TILES_MAX: usize = 40;
/// Revisions that the page of a key reads.
const REVISIONS_SHOWN: usize = 20;
/// Name in the address, title and order of each list of keys.
const ORDERS: [(&str, &str, Order); 5] = [
    ("", "by name", Order::Name),
    ("size", "largest", Order::Size),
    ("writes", "most rewritten", Order::Version),
    ("change", "last changed", Order::Change),
    ("deleted", "deleted", Order::Deletion),
];

/// Returns a name in which each directory is a link.
fn path(query: &Query, name: &[u8]) -> Markup {
    let parts = name.split_inclusive(|byte| *byte == b'/');
    let ends =
        parts.clone().scan(0, |end, part| Some(*end + part.len()).inspect(|next| *end = *next));
    html! {
        p.path {
            a href=(query.link("storage", &[])) { "all keys" } " "
            @for (part, end) in parts.zip(ends) {
                @if part.ends_with(b"/") { a.name href=(query.link("storage", &[("prefix", &name[..end])])) { (printable(part)) } } @else { b.name { (printable(part)) } }
            }
        }
    }
}

pub(crate) async fn storage(source: &Source, query: &Query) -> Result<Page, Error> {
    let prefix = query.get("prefix");
    let by = query.get("by");
    let storage = Storage::fetch(source, prefix.clone()).await?;
    let mut report = storage.report();
    report.notes.retain(|note| Some(note) != storage.db_line().as_ref());
    let controls = html! { @for (name, title) in [("", "bytes"), ("keys", "keys"), ("history", "history")] { (tab(&query.with(&[("by", name.as_bytes())]), title, by == name)) } };
    let lists = html! { @for (name, title, _) in &ORDERS[1..] { (tab(&query.link("keys", &[("prefix", &prefix), ("order", name.as_bytes())]), title, false)) } };
    let map = html! { (charts::treemap(&tiles(query, &storage, &by))) @if by.is_empty() && storage.has_history { p.note { "The pale part of a tile is history." } } };
    let body = html! {
        @if prefix.is_empty() { (db_bar(&storage)) } @else { (path(query, &prefix)) }
        @if !storage.rows.is_empty() { (card("Map", Some(controls), &map)) }
        (card("Sizes", Some(lists), &table(query, report.clone())))
    };
    Ok(Page {
        sentence: report.sentence,
        command: if prefix.is_empty() {
            "etcdctl du".into()
        } else {
            format!("etcdctl du {}", shell_word(&prefix))
        },
        body,
    })
}

fn db_bar(storage: &Storage) -> Markup {
    let Some((db, parts)) = storage.parts() else { return html! {} };
    let colors =
        ["s0", "s2", "s1", "s5"].into_iter().filter(|it| storage.has_history || *it != "s2");
    let parts: Vec<_> = colors.zip(parts).collect();
    // A small db would be invisible beside its quota.
    let whole = db
        .quota
        .filter(|quota| db.bytes > quota / 4)
        .unwrap_or_default()
        .max(parts.iter().map(|it| it.1.1).sum())
        .max(1);
    card(
        "The database",
        None,
        &html! {
            div.wide { (charts::bar(&parts.iter().map(|(color, (_, bytes))| (*color, *bytes as f64 / whole as f64)).collect::<Vec<_>>())) }
            ul.legend { @for (color, (name, bytes)) in &parts { li class=(color) { (name) " " b { (Cell::Bytes(*bytes).text()) } } } }
            p.note { (storage.db_line().unwrap_or_default()) }
        },
    )
}

fn tiles(query: &Query, storage: &Storage, by: &[u8]) -> Vec<Tile> {
    let size = |row: &UsageRow| match by {
        b"keys" => row.keys,
        b"history" => row.history_bytes,
        _ => stored_bytes(row),
    };
    let unit = if by == b"keys" { Cell::Count } else { Cell::Bytes };
    let mut rows: Vec<_> = storage.rows.iter().filter(|it| size(it) > 0).collect();
    rows.sort_by_key(|it| std::cmp::Reverse(size(it)));
    rows.truncate(TILES_MAX);
    let tile = |row: &&UsageRow| {
        let shared =
            if storage.total.prefix.is_empty() { b"/registry/" } else { &storage.total.prefix[..] };
        let name = row
            .prefix
            .strip_prefix(shared)
            .filter(|rest| !rest.is_empty())
            .map_or_else(|| storage.name_of(row).text(), printable);
        let history =
            if by.is_empty() { row.history_bytes as f64 / stored_bytes(row) as f64 } else { 0.0 };
        Tile { link: link_of(query, &storage.name_of(row)), name, size: unit(size(row)), history }
    };
    let rest = size(&storage.total).saturating_sub(rows.iter().map(|it| size(it)).sum());
    let mut tiles: Vec<_> = rows
        .iter()
        .map(tile)
        .chain([Tile { link: None, name: "all others".into(), size: unit(rest), history: 0.0 }])
        .collect();
    tiles.sort_by_key(|tile| std::cmp::Reverse(tile.size.number().map(|size| size as u64)));
    tiles
}

pub(crate) async fn keys(source: &Source, query: &Query) -> Result<Page, Error> {
    let prefix = query.get("prefix");
    let order = ORDERS.iter().find(|it| query.get("order") == it.0).map_or(Order::Name, |it| it.2);
    let request = KeysRequest {
        prefix: prefix.clone(),
        order: order.into(),
        contains: query.get("contains"),
        limit: ROWS_SHOWN as u32,
    };
    let report = storage::keys(source, request).await?;
    let controls = html! { @for (name, title, it) in ORDERS { (tab(&query.with(&[("order", name.as_bytes())]), title, it == order)) } };
    let command = match order {
        Order::Deletion => "history --prefix --deleted",
        Order::Change => "history --prefix",
        Order::Size | Order::Version => "du --keys",
        Order::Name => "get --prefix --keys-only",
    };
    let heading = if report.table.rows.len() < ROWS_SHOWN {
        "Keys".to_owned()
    } else {
        format!("The first {ROWS_SHOWN} keys")
    };
    let body = html! { @if !prefix.is_empty() { (path(query, &prefix)) } (card(&heading, Some(controls), &table(query, report.clone()))) };
    Ok(Page {
        sentence: report.sentence,
        command: format!("etcdctl {command} {}", shell_word(&prefix)),
        body,
    })
}

pub(crate) async fn key(source: &Source, query: &Query) -> Result<Page, Error> {
    let key = query.get("key");
    let history = History::fetch(source, key.clone(), REVISIONS_SHOWN, query.is_revealed).await?;
    let report = history.report();
    // A deleted key opens with its last value.
    let chosen = history.revisions().find(|(it, _)| {
        query.number("rev").map_or(it.object.is_some(), |wanted| wanted == it.revision)
    });
    let body = html! {
        (path(query, &key))
        div.split {
            (card("Revisions", None, &html! {
                ol.revisions { @for (it, _) in history.revisions() { li { (revision(query, it, chosen.is_some_and(|chosen| chosen.0.revision == it.revision))) } } }
                @for note in &report.notes { p.note { (one_line(note)) } }
            }))
            @match chosen {
                Some((Revision { object: Some(object), revision, .. }, older)) => (value(query, *revision, object, older)),
                Some(_) => (card("Value", None, &html! { p.empty { "This revision deleted the key." } })),
                None => (card("Value", None, &html! { p.empty { "The revision has been compacted or is not among the most recent ones." } })),
            }
        }
    };
    Ok(Page {
        sentence: report.sentence,
        command: format!("etcdctl history --diff {}", shell_word(&key)),
        body,
    })
}

fn revision(query: &Query, it: &Revision, is_chosen: bool) -> Markup {
    let client = it
        .writer
        .as_ref()
        .map(|writer| one_line(&writer.client))
        .filter(|client| !client.is_empty());
    let size =
        if it.object.is_some() { Cell::Bytes(it.bytes).text() } else { "deleted".to_owned() };
    let about: Vec<_> = [Some(size), it.object.as_ref().and_then(Object::manager), client]
        .into_iter()
        .flatten()
        .collect();
    html! {
        a href=(query.with(&[("rev", it.revision.to_string().as_bytes())])) aria-current=[is_chosen.then_some("true")] {
            b { (it.revision) } span { @if let Some(writer) = &it.writer { (time(writer.time)) } }
            small { (about.join(" · ")) }
        }
    }
}

fn value(query: &Query, revision: i64, object: &Object, older: Option<&Object>) -> Markup {
    let older_shown = older.filter(|_| query.get("view") == "changes");
    let controls = html! {
        (tab(&query.with(&[("view", b"")]), "value", older_shown.is_none()))
        @if older.is_some() { (tab(&query.with(&[("view", b"changes")]), "changes", older_shown.is_some())) }
    };
    card(
        &format!("Revision {revision}"),
        Some(controls),
        &html! {
            @if object.is_masked() {
                form.masked method="post" action=(query.with(&[("rev", revision.to_string().as_bytes())])) { "The content of this Secret is hidden." button #reveal { "Reveal" } }
            }
            @if let Some(older) = older_shown {
                @let changes = object.changes(older);
                ul.changes { @for it in changes.iter().take(ROWS_SHOWN) { li { code { (one_line(&it.path)) } " " (one_line(&it.what)) } } }
                @if changes.is_empty() { p.empty { "No field has changed." } }
                pre.diff { @for line in object.changed_lines(older) { span.added[line.kind == LineKind::Added].removed[line.kind == LineKind::Removed] { (line) "\n" } } }
            } @else {
                div.value { pre { @for line in object.clone().without_managed_fields().text().lines() { (highlighted(line)) "\n" } } button.copy type="button" { "Copy" } }
            }
        },
    )
}

/// Marks the name of a field in a line of YAML.
fn highlighted(line: &str) -> Markup {
    let end = line.find(": ").or_else(|| line.strip_suffix(':').map(str::len));
    let (name, rest) = line.split_at(
        end.filter(|end| !line[..*end].trim_start_matches([' ', '-']).contains(' '))
            .unwrap_or_default(),
    );
    html! { span.field { (name) } (rest) }
}
