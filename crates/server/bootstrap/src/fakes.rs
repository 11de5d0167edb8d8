//! Test doubles: a DNS resolver and an HTTP server with canned responses.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_config::{Config, ConfigOutcome, ConfigSources, load};

use crate::Timeouts;
use crate::resolver::{ResolveError, Resolver, SrvRecord};

/// A timeout that expires only if the test hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_mins(4);

/// Loads a configuration from `args`. Panics if it is invalid.
pub(crate) fn load_config(args: &[&str]) -> Config {
    // Use the maximum election timeout, because dial and request timeouts are derived from it.
    let mut all_args =
        vec!["--data-dir=/nowhere".to_owned(), "--election-timeout=50000".to_owned()];
    all_args.extend(args.iter().map(|&arg| arg.to_owned()));

    let outcome = load(&ConfigSources {
        args: &all_args,
        env: &[],
        read_file: &|path| Err(std::io::Error::other(path.to_owned())),
        default_host: &|| None,
    });
    match outcome {
        ConfigOutcome::Run { config, .. } => *config,
        other => panic!("{args:?}: {other:?}"),
    }
}

/// Returns timeouts that are short where tests expect them to expire, and long elsewhere.
pub(crate) fn test_timeouts() -> Timeouts {
    let short_timeout = Duration::from_millis(300);
    Timeouts {
        resolve: short_timeout,
        resolve_retry_delay: Duration::from_millis(5),
        fetch_members: HANG_TIMEOUT,
        previous_run_check: short_timeout,
        backoff_base: Duration::from_millis(1),
        discovery_request: HANG_TIMEOUT,
        discovery_dial: HANG_TIMEOUT,
        long_poll: HANG_TIMEOUT,
    }
}

/// Resolver with a fixed set of addresses and SRV records.
#[derive(Default)]
pub(crate) struct FakeResolver {
    hosts: BTreeMap<&'static str, IpAddr>,
    services: BTreeMap<(String, String), Vec<SrvRecord>>,
    /// Number of host lookups that will fail before hosts start to resolve.
    pub(crate) remaining_failures: Cell<u32>,
}

impl FakeResolver {
    pub(crate) fn with_host(mut self, name: &'static str, address: &str) -> FakeResolver {
        self.hosts.insert(name, address.parse().expect("valid IP address"));
        self
    }

    pub(crate) fn with_initial_failures(self, count: u32) -> FakeResolver {
        self.remaining_failures.set(count);
        self
    }

    pub(crate) fn with_srv_records(
        mut self,
        service: &str,
        targets: &[(&str, u16)],
    ) -> FakeResolver {
        let records = targets.iter().map(|&(target, port)| SrvRecord {
            priority: 0,
            weight: 0,
            port,
            target: target.to_owned(),
        });
        let key = (service.to_owned(), "example.com".to_owned());
        self.services.insert(key, records.collect());
        self
    }
}

fn no_such_host_error(name: &str) -> ResolveError {
    std::io::Error::other(format!("lookup {name}: no such host")).into()
}

impl Resolver for FakeResolver {
    async fn lookup_host(&self, host: &str, _port: u16) -> Result<Vec<IpAddr>, ResolveError> {
        let make_error = || no_such_host_error(host);
        if self.remaining_failures.get() > 0 {
            self.remaining_failures.set(self.remaining_failures.get() - 1);
            return Err(make_error());
        }

        let address = self.hosts.get(host.trim_end_matches('.'));
        address.map(|address| vec![*address]).ok_or_else(make_error)
    }

    async fn lookup_srv(
        &self,
        service: &str,
        domain: &str,
    ) -> Result<Vec<SrvRecord>, ResolveError> {
        let records = self.services.get(&(service.to_owned(), domain.to_owned()));
        records.cloned().ok_or_else(|| no_such_host_error(&format!("_{service}._tcp.{domain}")))
    }
}

/// A canned HTTP response.
#[derive(Clone)]
pub(crate) struct FakeResponse {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: String,
}

impl FakeResponse {
    pub(crate) fn new(status: u16, body: &str) -> FakeResponse {
        FakeResponse { status, headers: Vec::new(), body: body.to_owned() }
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: &str) -> FakeResponse {
        self.headers.push((name, value.to_owned()));
        self
    }
}

/// Queued responses, keyed by `METHOD path`.
type Routes = Arc<Mutex<BTreeMap<String, Vec<FakeResponse>>>>;

/// HTTP server with canned responses. Listens on a free port until the test process exits.
pub(crate) struct FakePeer {
    address: SocketAddr,
    routes: Routes,
    requests: Arc<Mutex<Vec<String>>>,
}

impl FakePeer {
    pub(crate) fn start() -> FakePeer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("listener is bound");
        let routes = Routes::default();
        let requests = Arc::<Mutex<Vec<String>>>::default();

        let server_routes = Arc::clone(&routes);
        let request_log = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                serve_connection(stream, &server_routes, &request_log);
            }
        });
        FakePeer { address, routes, requests }
    }

    /// Queues a response to `request` (`METHOD path`). The last one queued repeats forever.
    pub(crate) fn queue_response(&self, request: &str, response: FakeResponse) -> &FakePeer {
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        routes.entry(request.to_owned()).or_default().push(response);
        self
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the request line and body of every request received so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Queues a response to `GET /members`.
    pub(crate) fn queue_member_list(&self, cluster_id: &str, members_json: &str) -> &FakePeer {
        self.queue_response(
            "GET /members",
            ok_response(members_json).with_header("X-Etcd-Cluster-ID", cluster_id),
        )
    }
}

/// Returns a `200 OK` response with `body`.
pub(crate) fn ok_response(body: &str) -> FakeResponse {
    FakeResponse::new(200, body)
}

fn serve_connection(stream: TcpStream, routes: &Routes, request_log: &Mutex<Vec<String>>) {
    let mut reader = BufReader::new(&stream);
    let mut request_line = String::new();
    if reader.read_line(&mut request_line).is_err() {
        return;
    }

    let mut content_length = 0;
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header).is_err() || header.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            content_length = value.trim().parse().unwrap_or(0);
        }
    }

    let mut body = vec![0; content_length];
    if reader.read_exact(&mut body).is_err() {
        return;
    }

    let route = request_line.trim_end().trim_end_matches(" HTTP/1.1").to_owned();
    let body = String::from_utf8_lossy(&body).into_owned();
    let log_entry = if body.is_empty() { route.clone() } else { format!("{route} {body}") };
    request_log.lock().unwrap_or_else(PoisonError::into_inner).push(log_entry);

    let response = {
        let mut routes = routes.lock().unwrap_or_else(PoisonError::into_inner);
        match routes.get_mut(&route) {
            Some(responses) if responses.len() > 1 => Some(responses.remove(0)),
            Some(responses) => responses.first().cloned(),
            None => None,
        }
    };
    let FakeResponse { status, headers, body } =
        response.unwrap_or_else(|| FakeResponse::new(404, "404 page not found\n"));

    let mut response_head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n", body.len());
    for (name, value) in headers {
        response_head.push_str(&format!("{name}: {value}\r\n"));
    }
    let _ = (&stream).write_all(format!("{response_head}\r\n{body}").as_bytes());
}
