//! The read-only web interface served by `etcdctl console` (docs/design/insight.md).
//!
//! Every page is rendered on the server, with SVG charts. A single script refreshes the page, warns
//! if it is out of date, and moves the chart cursor. No request modifies the cluster.
//!
//! All data comes from a [`ReportSource`], so this crate knows nothing about how to connect to a
//! cluster. Start reading at [`serve`]; `layout::render_page` routes requests.

mod access;
mod charts;
mod commands;
mod components;
mod failure;
mod key_history;
mod keyspace;
mod layout;
mod long_values;
mod pages;
mod query;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use mainstay_diagnostics::ReportSource;
use tokio::net::TcpListener;

use access::{AccessControl, AccessDecision};
pub use commands::{SourceDescription, SourceFlag};
use long_values::LongValues;
use query::PageQuery;

/// Headers added to every response.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
    // `no-referrer` would be too strict: browsers would then omit the origin from the form that
    // reveals a Secret, and the access check would reject that form.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// A file that is embedded in the binary and served unchanged.
struct StaticFile {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
}

const STATIC_FILES: [StaticFile; 3] = [
    StaticFile {
        name: "console.css",
        content_type: "text/css; charset=utf-8",
        content: include_str!("console.css"),
    },
    StaticFile {
        name: "console.js",
        content_type: "text/javascript; charset=utf-8",
        content: include_str!("console.js"),
    },
    StaticFile {
        name: "icon.svg",
        content_type: "image/svg+xml",
        content: include_str!("icon.svg"),
    },
];

/// A callback that shows each new single-use login link to the user.
pub type LoginLinkCallback = Box<dyn Fn(&str) + Send + Sync>;

struct ConsoleState {
    source: ReportSource,
    description: SourceDescription,
    long_values: Arc<LongValues>,
    access: AccessControl,
}

impl ConsoleState {
    /// Describes the source with an endpoint that responds, so that commands work during a fault.
    fn reachable_source(&self) -> SourceDescription {
        self.description.clone().with_endpoint(self.source.substitute_endpoint())
    }
}

/// Binds `port` on the IPv4 loopback address. Port 0 selects a free port.
///
/// # Errors
/// Fails if the port cannot be bound, for example because it is in use.
pub async fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Serves the console for `source` until the future is dropped.
///
/// `announce_link` receives a login link at startup, and a new one whenever a link is used.
///
/// # Errors
/// Fails if the listener reports an I/O error.
pub async fn serve(
    listener: TcpListener,
    source: ReportSource,
    description: SourceDescription,
    announce_link: LoginLinkCallback,
) -> io::Result<()> {
    let access = AccessControl::new(listener.local_addr()?.port(), announce_link);
    let console =
        Arc::new(ConsoleState { source, description, long_values: Arc::default(), access });
    let router = Router::new().fallback(handle_request).with_state(console);
    axum::serve(listener, router).await
}

async fn handle_request(State(console): State<Arc<ConsoleState>>, request: Request) -> Response {
    let (request, _) = request.into_parts();
    let mut response = match console.access.check(&request) {
        AccessDecision::Refused(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
        AccessDecision::LoggedIn { cookie, location } => {
            (StatusCode::SEE_OTHER, [(header::SET_COOKIE, cookie), (header::LOCATION, location)])
                .into_response()
        }
        AccessDecision::Admitted(name) => {
            match STATIC_FILES.iter().find(|file| file.name == name) {
                Some(file) => {
                    ([(header::CONTENT_TYPE, file.content_type)], file.content).into_response()
                }
                None => {
                    // The only form that uses POST is the one that reveals a Secret.
                    let reveals_secret = request.method == Method::POST;
                    let query_string = request.uri.query().unwrap_or_default();
                    let long_values = Arc::clone(&console.long_values);
                    let query = PageQuery::parse(name, query_string, reveals_secret, long_values);
                    let (status, page) = layout::render_page(&console, &query).await;
                    (status, axum::response::Html(page.into_string())).into_response()
                }
            }
        }
    };

    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
