//! Global flags and environment of one run, and the connections that they describe.

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use mainstay_client::{Client, ConnectError, Login, Options, UNREACHABLE};
use mainstay_dial::dns::Dns;

use crate::error::{BAD_ARGS, BAD_CONNECTION, Failure};
use crate::flags::{ETCDCTL, GLOBAL};
use crate::output::{Printer, print_error};
use crate::password;
use mainstay_cli::args::Line;

/// Pause before a call or a stream is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Default timeout of gRPC for a connection attempt, and for the reply to a ping.
const GRPC_TIMEOUT: Duration = Duration::from_secs(20);

/// One run of the program: its command line, output and endpoints.
pub(crate) struct Session {
    pub(crate) line: Line,
    pub(crate) printer: Printer,
    endpoints: Vec<String>,
    login: Option<Login>,
}

impl Session {
    /// Reads the environment, checks the global flags, and finds the endpoints.
    pub(crate) async fn new(mut line: Line) -> Result<Session, Failure> {
        apply_environment(&mut line)?;
        Session::from_line(line).await
    }

    /// Returns a session for another cluster, which the flags of `make-mirror` with the prefix
    /// `dest-` describe.
    pub(crate) async fn destination(&self, endpoints: &str) -> Result<Session, Failure> {
        let mut line = Line::read(ETCDCTL, &["make-mirror".to_owned()])?;
        for flag in GLOBAL {
            let value = match flag.name {
                "endpoints" => endpoints.as_ref(),
                "cert" | "key" | "cacert" | "insecure-transport" | "user" | "password" => {
                    self.line.bytes(&format!("dest-{}", flag.name))
                }
                "discovery-srv" | "discovery-srv-name" | "auth-jwt-token" | "debug" => continue,
                same => self.line.bytes(same),
            };
            if !value.is_empty() {
                line.set(flag, value.to_owned())?;
            }
        }
        Session::from_line(line).await
    }

    async fn from_line(line: Line) -> Result<Session, Failure> {
        let mut show = Printer::new(line.text("write-out"), line.is("hex"))?;
        show.value_only = line.command.name == "get" && line.is("print-value-only");
        for name in ["cert", "key", "cacert"] {
            if line.given(name) && line.bytes(name).is_empty() {
                let message = format!("empty string is passed to --{name} option");
                return Err(Failure::new(BAD_ARGS, message));
            }
        }
        if line.is("debug") {
            for flag in GLOBAL {
                let is_secret = matches!(flag.name, "user" | "password" | "auth-jwt-token");
                let value = line.bytes(flag.name);
                let shown = if is_secret && !value.is_empty() { "...".as_ref() } else { value };
                print_error(&format!("{}={}", variable(flag.name), shown.display()));
            }
        }
        let (certificate, key) = (line.bytes("cert"), line.bytes("key"));
        if certificate.is_empty() != key.is_empty() {
            return Err(Failure::bad_args(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                key.display(),
                certificate.display()
            )));
        }
        let endpoints = endpoints(&line).await?;
        let login = login(&line)?;
        Ok(Session { line, printer: show, endpoints, login })
    }

    /// Returns the endpoints of the cluster.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    /// Returns a client of the whole cluster, whose calls go to an endpoint that answers.
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        self.connect_any(&self.endpoints).await.map_err(not_connected)
    }

    /// Returns a client of a single endpoint.
    pub(crate) async fn connect(&self, endpoint: &str) -> Result<Client, Failure> {
        self.connect_any(&[endpoint.to_owned()]).await.map_err(not_connected)
    }

    /// Tries once to connect.
    pub(crate) async fn try_connect(&self, endpoint: &str) -> Result<Client, ConnectError> {
        Client::connect(endpoint, &self.options()).await
    }

    /// Tries all endpoints until one answers or the command's timeout has passed, as Go's client
    /// does.
    async fn connect_any(&self, endpoints: &[String]) -> Result<Client, ConnectError> {
        let timeout = self.line.duration("command-timeout");
        let reached = Client::connect_to_any(endpoints, &self.options(), timeout).await;
        if let Err(ConnectError::Unreachable(failed)) = &reached {
            start_log();
            for (endpoint, error) in failed {
                tracing::warn!(endpoint, error, "cannot use the endpoint");
            }
        }
        reached
    }

    /// Returns whether a call or a stream that ended with `status` may be retried. If so, a short
    /// pause has already passed.
    pub(crate) async fn can_resume(&self, client: &Client, status: &tonic::Status) -> bool {
        if !client.can_resume(status).await {
            return false;
        }
        if status.message().starts_with(UNREACHABLE) {
            start_log();
            tracing::warn!(error = status.message(), "waiting for an endpoint");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        true
    }

    /// Retries a call, on another member if necessary, until it succeeds or fails for good. Only
    /// for idempotent calls.
    pub(crate) async fn retry<T>(
        &self,
        client: &Client,
        ask: impl AsyncFn() -> Result<T, tonic::Status>,
    ) -> Result<T, Failure> {
        loop {
            match ask().await {
                Err(status) if self.can_resume(client, &status).await => {}
                answer => return Ok(answer?),
            }
        }
    }

    pub(crate) fn options(&self) -> Options {
        let line = &self.line;
        let path = |name: &str| Some(line.bytes(name)).filter(|p| !p.is_empty()).map(PathBuf::from);
        let or = |n: i64, otherwise| if n > 0 { n as usize } else { otherwise };
        let defaults = Options::default();
        // For Go's client a timeout of 0 means that none is set.
        let timeout = |name| match line.duration(name) {
            Duration::ZERO => GRPC_TIMEOUT,
            given => given,
        };
        Options {
            dial_timeout: timeout("dial-timeout"),
            keepalive_time: line.duration("keepalive-time"),
            keepalive_timeout: timeout("keepalive-timeout"),
            send_bytes_max: or(line.int("max-request-bytes"), defaults.send_bytes_max),
            receive_bytes_max: or(line.int("max-recv-bytes"), defaults.receive_bytes_max),
            wants_tls: !line.is("insecure-transport"),
            ca_file: path("cacert"),
            identity: path("cert").zip(path("key")),
            skip_verify: line.is("insecure-skip-tls-verify"),
            // A forged DNS reply could name any host, so the certificate must be valid for the
            // domain itself.
            server_name: Some(line.text("discovery-srv"))
                .filter(|domain| !domain.is_empty() && !line.is("insecure-discovery"))
                .map(str::to_owned),
            login: self.login.clone(),
            uses_proxy_variables: true,
            ..Default::default()
        }
    }

    /// Runs a short command within `--command-timeout`.
    pub(crate) async fn with_command_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, Failure> {
        match tokio::time::timeout(self.line.duration("command-timeout"), work).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(status)) => Err(status.into()),
            Err(_) => Err(Failure::error("context deadline exceeded")),
        }
    }
}

/// Starts the log on standard error, as etcd's client does.
fn start_log() {
    // The log may run already. Without a log nothing is printed.
    let _ = mainstay_log::init(&mainstay_log::Settings::default());
}

fn not_connected(error: ConnectError) -> Failure {
    match error {
        ConnectError::Refused(status) => Failure { code: BAD_CONNECTION, ..status.into() },
        ConnectError::Transport(_)
        | ConnectError::Lost(_)
        | ConnectError::NoReply
        | ConnectError::Unreachable(_) => Failure::error("context deadline exceeded"),
        ConnectError::File { .. } => Failure::bad_args(error.to_string()),
        ConnectError::Endpoint(_) => Failure::new(BAD_CONNECTION, error.to_string()),
    }
}

/// Returns the endpoints from the records of `--discovery-srv`, else those of `--endpoints`,
/// trimmed.
async fn endpoints(line: &Line) -> Result<Vec<String>, Failure> {
    let domain = line.text("discovery-srv");
    let mut found = Vec::new();
    if !domain.is_empty() {
        let asked = Dns::from_machine().endpoints(domain, line.text("discovery-srv-name")).await;
        found = asked.map_err(Failure::error)?;
    }
    if !line.is("insecure-discovery") {
        found.retain(|endpoint| {
            let is_plain = endpoint.starts_with("http://");
            if is_plain {
                print_error(&format!("ignoring discovered insecure endpoint {endpoint:?}"));
            }
            !is_plain
        });
    }
    if found.is_empty() {
        // etcdctl reads a line of CSV. Docker leaves the quotes of an `--env-file` in a variable.
        let endpoint = |text: &str| text.trim().trim_matches('"').to_owned();
        found = line.text("endpoints").split(',').map(endpoint).collect();
    }
    Ok(found)
}

/// Returns the login that the flags describe. A token takes precedence over a password. For a name
/// without a password, the user is prompted.
fn login(line: &Line) -> Result<Option<Login>, Failure> {
    let token = line.text("auth-jwt-token");
    if !token.is_empty() {
        return Ok(Some(Login::Token(token.to_owned())));
    }
    let (user, password) = (line.text("user"), line.text("password"));
    let (user, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(None),
        _ if !password.is_empty() => (user, password.to_owned()),
        Some((user, password)) => (user, password.to_owned()),
        None => (user, password::read_password("Password: ").map_err(Failure::error)?),
    };
    Ok(Some(Login::Password { user: user.to_owned(), password }))
}

fn variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

/// Applies `ETCDCTL_` variables to the global flags. A variable whose flag is also set is refused,
/// and an unknown one causes a warning.
fn apply_environment(line: &mut Line) -> Result<(), Failure> {
    let known_elsewhere: &[&str] = match line.command.name {
        "watch" => &["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"],
        _ => &[],
    };
    for (name, value) in std::env::vars_os() {
        // Most variables belong to other programs, and may be any bytes.
        let Some(name) = name.to_str().filter(|name| name.starts_with("ETCDCTL_")) else {
            continue;
        };
        // Most scripts set it, and etcd up to 3.5 wants it or takes it without a word.
        if name == "ETCDCTL_API" && value == "3" {
            continue;
        }
        let Some(flag) = GLOBAL.iter().find(|f| variable(f.name) == name) else {
            if !known_elsewhere.contains(&name) {
                print_error(&format!(
                    "{{\"level\":\"warn\",\"msg\":\"unrecognized environment variable\",\"environment-variable\":{:?}}}",
                    format!("{name}={}", value.display())
                ));
            }
            continue;
        };
        if line.given(flag.name) {
            // etcdctl prints this as a log line, not as an error.
            print_error(&format!(
                "{{\"level\":\"fatal\",\"msg\":\"conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag))\",\"environment-variable\":{name:?}}}"
            ));
            return Err(Failure::error(""));
        }
        if value.is_empty() {
            continue;
        }
        line.set(flag, value)?;
    }
    Ok(())
}
