//! What surrounds every page.

use axum::http::StatusCode;
use mainstay_diagnostics::{one_line, time};
use maud::{DOCTYPE, Markup, html};

use crate::parts::{Page, command, tab};
use crate::query::Query;
use crate::{Console, keyspace, pages};

/// Name and title of the pages in the side bar.
const PAGES: [(&str, &str); 8] = [
    ("", "Overview"),
    ("storage", "Storage"),
    ("keys", "Keys"),
    ("traffic", "Traffic"),
    ("latency", "Latency"),
    ("watches", "Watches"),
    ("leases", "Leases"),
    ("events", "Events"),
];
const RANGES: [(u32, &str); 4] = [(300, "5 min"), (3600, "1 h"), (21_600, "6 h"), (86_400, "24 h")];

pub(crate) async fn render(console: &Console, query: &Query) -> (StatusCode, Markup) {
    let source = &console.source;
    let failed =
        |sentence| Page { sentence, command: "etcdctl endpoint status".into(), body: html! {} };
    let page = match query.page.as_str() {
        "" => pages::overview(source, query).await,
        "storage" => keyspace::storage(source, query).await,
        "keys" => keyspace::keys(source, query).await,
        "key" => keyspace::key(source, query).await,
        "traffic" | "latency" | "watches" | "leases" | "events" => {
            pages::activity(source, query).await
        }
        _ => {
            return (
                StatusCode::NOT_FOUND,
                frame(
                    console,
                    &Query::parse("", "", false),
                    &failed("There is no such page.".into()),
                    false,
                ),
            );
        }
    };
    // Pages about keys stay as they are while somebody reads them, and cost upstream etcd a scan.
    let has_time =
        !source.is_snapshot() && !["storage", "keys", "key"].contains(&query.page.as_str());
    match page {
        Ok(page) => (StatusCode::OK, frame(console, query, &page, has_time)),
        Err(error) => (
            StatusCode::BAD_GATEWAY,
            frame(console, query, &failed(format!("Cannot read the data: {error}.")), has_time),
        ),
    }
}

fn frame(console: &Console, query: &Query, page: &Page, has_time: bool) -> Markup {
    let span = query.span();
    let current = if query.page == "key" { "keys" } else { &query.page };
    let title = PAGES.iter().find(|it| it.0 == current).map_or("", |it| it.1);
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
                nav {
                    a.brand href="./" { img src="icon.svg" alt=""; "Mainstay" }
                    @for (name, title) in PAGES {
                        a href=(query.link(name, &[])) aria-current=[(name == current).then_some("page")] { (title) }
                    }
                    small { @if console.source.is_snapshot() { "Snapshot" } @else { "Cluster" } br; (one_line(&console.name)) }
                }
                header {
                    form action="keys" role="search" {
                        input #search type="search" name="contains" placeholder="Search keys  ( / )" aria-label="Search keys" value=(String::from_utf8_lossy(&query.get("contains")));
                    }
                    @if has_time {
                        div.tabs {
                            @for (seconds, name) in RANGES {
                                (tab(&query.with(&[("range", seconds.to_string().as_bytes()), ("until", b"")]), name, span.seconds == seconds && span.until == 0))
                            }
                        }
                        span #state.live[span.until == 0] { @if span.until == 0 { "live" } @else { "until " (time(span.until)) } }
                    }
                }
                main {
                    p.title { (title) }
                    h1 { (one_line(&page.sentence)) }
                    (page.body)
                    footer { "In a terminal: " (command(&page.command)) }
                }
            }
        }
    }
}
