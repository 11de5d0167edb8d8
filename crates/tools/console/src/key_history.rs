//! The page of one key: its revisions, and the value or the changes of one of them.

use mainstay_diagnostics::history::{DecodedKeyHistory, DecodedRevision, HistoryQuery};
use mainstay_diagnostics::{
    Error, ReportCell, ReportSource, format_count, format_local_time, sanitize_line,
};
use mainstay_kube_objects::{
    CHANGES_MAX, DecodedValue, DiffLineKind, as_text, format_hex_dump, printable_text,
};
use mainstay_types::shell_quote_key;
use maud::{Html, html};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::components::{Page, promote_warning, render_card, render_tab};
use crate::keyspace::render_breadcrumbs;
use crate::query::PageQuery;

/// Maximum number of revisions on one page.
const REVISIONS_MAX: usize = 20;
/// The characters that are escaped in the text of a copy button. HTML would change line breaks.
const COPY_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');

/// A way to show a revision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueView {
    Stored,
    Decoded,
    WithManagers,
    Changes,
}

impl ValueView {
    /// Returns the title of the tab, which is also the `view` parameter.
    fn name(self) -> &'static str {
        match self {
            ValueView::Stored => "stored",
            ValueView::Decoded => "decoded",
            ValueView::WithManagers => "with managedFields",
            ValueView::Changes => "changes",
        }
    }

    /// Returns the views of a value, with the default first.
    fn list(object: &DecodedValue, has_previous_value: bool) -> Vec<ValueView> {
        let mut views = if object.is_kubernetes_object() {
            vec![ValueView::Decoded, ValueView::Stored]
        } else if object.has_fields() {
            vec![ValueView::Stored, ValueView::Decoded]
        } else {
            vec![ValueView::Stored]
        };
        views.extend(object.last_field_manager().map(|_| ValueView::WithManagers));
        views.extend(has_previous_value.then_some(ValueView::Changes));
        views
    }
}

pub(crate) async fn key_history_page(
    source: &ReportSource,
    query: &PageQuery,
) -> Result<Page, Error> {
    let key = query.get("key");
    let mut history_query = HistoryQuery {
        key: key.clone(),
        max_revision: query.get_number("from").unwrap_or_default(),
        limit: REVISIONS_MAX,
        should_reveal: query.reveals_secret,
    };
    let mut history = DecodedKeyHistory::fetch(source, history_query.clone()).await?;

    // Later writes may have pushed the requested revision off this page.
    let requested_revision = query.get_number("rev");
    if let Some(revision) = requested_revision
        && history.revisions().all(|(entry, _)| entry.revision != revision)
    {
        history_query.max_revision = revision;
        history = DecodedKeyHistory::fetch(source, history_query.clone()).await?;
    }
    let mut report = history.report();
    let warnings = promote_warning(&mut report, history.staleness_warning.as_deref());

    // Default to the newest revision with a value, so that a deleted key shows its last value.
    let selected_entry = history.revisions().find(|(entry, _)| {
        requested_revision.map_or(entry.object.is_some(), |revision| revision >= entry.revision)
    });
    let selected_revision = selected_entry.map(|(entry, _)| entry.revision);

    let revision_list = html! {
        ol.revisions {
            @for (entry, _) in history.revisions() {
                @let is_selected = selected_revision == Some(entry.revision);
                li { (render_revision_link(query, entry, is_selected)) }
            }
        }
        (render_revision_pager(query, &history, history_query.max_revision))
        @for note in &report.notes { p.note { (sanitize_line(note)) } }
    };
    let render_placeholder =
        |message: &str| render_card("Value", None, &html! { p.empty { (message) } });
    let value_card = match selected_entry {
        Some((DecodedRevision { object: Some(object), revision, .. }, previous_object)) => {
            render_value_card(query, *revision, object, previous_object)
        }
        Some(_) => render_placeholder("This revision deleted the key."),
        None => render_placeholder("There is no value to show."),
    };
    let body = html! {
        (render_breadcrumbs(query, &key))
        div.split {
            (render_card("Revisions", None, &revision_list))
            (value_card)
        }
    };

    let arguments = format_arguments(&history_query);
    Ok(Page { headline: report.summary, warnings, arguments, body })
}

fn format_arguments(query: &HistoryQuery) -> String {
    let mut arguments = vec!["history --diff".to_owned()];
    if query.max_revision > 0 {
        arguments.push(format!("--rev {}", query.max_revision));
    }
    if query.should_reveal {
        arguments.push("--reveal".to_owned());
    }
    arguments.push(shell_quote_key(&query.key));
    arguments.join(" ")
}

fn render_revision_pager(
    query: &PageQuery,
    history: &DecodedKeyHistory,
    max_revision: i64,
) -> Html {
    let link_from =
        |revision: &str| query.link_with(&[("from", revision.as_bytes()), ("rev", b"")]);
    html! {
        p.pager {
            @if max_revision > 0 { a href=(link_from("")) { "Newest" } }
            @if let Some(revision) = history.next_revision() {
                a rel="next" href=(link_from(&revision.to_string())) { "Older revisions" }
            }
        }
        form.field-row action="key" {
            label for="from" { "At revision" }
            input #from name="from" inputmode="numeric" pattern="[1-9][0-9]*" required;
            (query.render_hidden_fields(&["key", "view"]))
            button { "Go" }
        }
    }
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

/// Renders the value at `revision` in the selected view.
fn render_value_card(
    query: &PageQuery,
    revision: i64,
    object: &DecodedValue,
    previous_object: Option<&DecodedValue>,
) -> Html {
    let views = ValueView::list(object, previous_object.is_some());
    let view = *views.iter().find(|view| query.get("view") == view.name()).unwrap_or(&views[0]);
    let view_tabs = html! {
        @for tab in &views {
            @let link = query.link_with(&[("view", tab.name().as_bytes())]);
            (render_tab(&link, tab.name(), *tab == view))
        }
    };

    let content = match (view, previous_object, object.stored_bytes()) {
        (ValueView::Changes, Some(previous_object), _) => render_diff(object, previous_object),
        (ValueView::Stored, _, Some(bytes)) => render_stored_value(bytes),
        (ValueView::WithManagers, _, _) => render_decoded_value(object),
        _ => render_decoded_value(&object.clone().without_managed_fields()),
    };
    let body = html! {
        @if object.is_masked() {
            @let link = query.link_with(&[("rev", revision.to_string().as_bytes())]);
            form.masked method="post" action=(link) {
                "The content of this Secret is hidden."
                button #reveal { "Reveal" }
            }
        }
        (content)
    };
    render_card(&format!("Revision {revision}"), Some(view_tabs), &body)
}

fn render_copy_button(label: &str, text: &str) -> Html {
    let encoded_text = utf8_percent_encode(text, COPY_ESCAPES).to_string();
    html! { button.copy type="button" data-text=(encoded_text) { (label) } }
}

fn render_stored_value(bytes: &[u8]) -> Html {
    html! {
        @match as_text(bytes) {
            Some("") => { p.empty { "The value is empty." } }
            // A browser drops the first newline of this element.
            Some(text) => {
                div.value { pre { "\n" (render_escapes(text)) } (render_copy_button("Copy", text)) }
            }
            None => {
                div.value {
                    pre { (format_hex_dump(bytes)) }
                    (render_copy_button("Copy as Base64", &mainstay_types::base64::encode(bytes)))
                }
            }
        }
    }
}

/// Marks the escapes of invisible characters, so that they differ from a stored backslash.
fn render_escapes(text: &str) -> Html {
    let is_escaped = |character: char| printable_text(&character.to_string()).starts_with("\\x");
    html! {
        @for part in text.split_inclusive(is_escaped) {
            @let (plain, escaped) = part.split_at(part.trim_end_matches(is_escaped).len());
            (plain)
            @if !escaped.is_empty() { span.escape { (printable_text(escaped)) } }
        }
    }
}

fn render_decoded_value(object: &DecodedValue) -> Html {
    let text = object.to_text();
    html! {
        div.value {
            pre { @for line in text.lines() { (highlight_field_name(line)) "\n" } }
            // Nobody wants the placeholders of a masked value.
            @if object.stored_bytes().is_some() { (render_copy_button("Copy decoded", &text)) }
        }
    }
}

fn render_diff(object: &DecodedValue, previous_object: &DecodedValue) -> Html {
    let changes = object.changes(previous_object);
    html! {
        ul.changes {
            @for change in &changes {
                li {
                    code { (sanitize_line(&change.path)) } " " (sanitize_line(&change.description))
                }
            }
        }
        @if changes.is_empty() { p.empty { "The same value was written again." } }
        @if changes.len() >= CHANGES_MAX {
            p.note { "Only the first " (format_count(CHANGES_MAX as u64)) " fields are listed." }
        }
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

/// Highlights the field name in a line of YAML or JSON, if the line has one.
fn highlight_field_name(line: &str) -> Html {
    let colon_index = line.find(": ").or_else(|| line.strip_suffix(':').map(str::len));
    let name_len = colon_index
        .filter(|index| !line[..*index].trim_start_matches([' ', '-']).contains(' '))
        .unwrap_or_default();
    let (name, remainder) = line.split_at(name_len);
    html! { span.field { (name) } (remainder) }
}
