//! The pages of `etcdctl console` (docs/design/insight.md).
//!
//! The server renders every page, with its charts as SVG. One script refreshes a page and moves
//! the cursor of the charts. No request changes the cluster.

mod access;
mod charts;
mod frame;
mod keyspace;
mod pages;
mod parts;
mod query;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use mainstay_diagnostics::Source;
use tokio::net::TcpListener;

use access::{Access, Admission};
use query::Query;

/// Headers of every response.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
    // With `no-referrer` a browser would send no `Origin` with the form that reveals a Secret.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Name, type and content of the files beside the pages.
const FILES: [(&str, &str, &str); 3] = [
    ("console.css", "text/css; charset=utf-8", include_str!("console.css")),
    ("console.js", "text/javascript; charset=utf-8", include_str!("console.js")),
    ("icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// Takes each new link, which works once.
pub type Announce = Box<dyn Fn(&str) + Send + Sync>;

struct Console {
    source: Source,
    /// The endpoints, or the snapshot's file.
    name: String,
    access: Access,
}

/// Listens on loopback.
///
/// # Errors
/// The port is taken.
pub async fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Serves the pages about `source` for ever.
///
/// # Errors
/// The listener fails.
pub async fn serve(
    listener: TcpListener,
    source: Source,
    name: String,
    announce: Announce,
) -> io::Result<()> {
    let access = Access::new(listener.local_addr()?.port(), announce);
    axum::serve(
        listener,
        Router::new().fallback(respond).with_state(Arc::new(Console { source, name, access })),
    )
    .await
}

async fn respond(State(console): State<Arc<Console>>, request: Request) -> Response {
    let (request, _) = request.into_parts();
    let mut response = match console.access.check(&request) {
        Admission::Refused(why) => (StatusCode::FORBIDDEN, why).into_response(),
        Admission::Welcome { cookie, location } => {
            (StatusCode::SEE_OTHER, [(header::SET_COOKIE, cookie), (header::LOCATION, location)])
                .into_response()
        }
        Admission::Admitted(name) => match FILES.iter().find(|file| file.0 == name) {
            Some((_, kind, content)) => ([(header::CONTENT_TYPE, *kind)], *content).into_response(),
            None => {
                let query = Query::parse(
                    name,
                    request.uri.query().unwrap_or_default(),
                    request.method == Method::POST,
                );
                let (status, page) = frame::render(&console, &query).await;
                (status, axum::response::Html(page.into_string())).into_response()
            }
        },
    };
    HEADERS.iter().for_each(|(name, value)| {
        drop(response.headers_mut().insert(*name, HeaderValue::from_static(value)))
    });
    response
}
