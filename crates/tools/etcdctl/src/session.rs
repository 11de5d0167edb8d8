//! Global flags of one run, and the connections that they describe.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_client::{Client, ConnectError, Login, Options};
use mainstay_dial::dns::Dns;

use crate::error::{BAD_ARGS, BAD_CONNECTION, Failure};
use crate::output::{Printer, print_error};
use crate::password;
use mainstay_cli::etcdctl::{Global, MakeMirror};

/// Pause before a call or a stream is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Default timeout of gRPC for a connection attempt, and for the reply to a ping.
const GRPC_TIMEOUT: Duration = Duration::from_secs(20);

/// One run of the program: its global flags, output and endpoints.
pub(crate) struct Session {
    pub(crate) flags: Global,
    /// Whether the user has given `--command-timeout`. Long commands ignore its default.
    pub(crate) has_command_timeout: bool,
    pub(crate) printer: Printer,
    endpoints: Vec<String>,
    login: Option<Login>,
}

impl Session {
    /// Checks the global flags, and finds the endpoints.
    pub(crate) async fn new(flags: Global, has_command_timeout: bool) -> Result<Session, Failure> {
        let printer = Printer::new(&flags.write_out, flags.hex)?;
        for (name, path) in [("cert", &flags.cert), ("key", &flags.key), ("cacert", &flags.cacert)]
        {
            if path.as_deref() == Some(Path::new("")) {
                let message = format!("empty string is passed to --{name} option");
                return Err(Failure::new(BAD_ARGS, message));
            }
        }
        if flags.cert.is_some() != flags.key.is_some() {
            return Err(Failure::bad_args(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                flags.key.unwrap_or_default().display(),
                flags.cert.unwrap_or_default().display()
            )));
        }
        let endpoints = endpoints(&flags).await?;
        let login = login(&flags)?;
        Ok(Session { flags, has_command_timeout, printer, endpoints, login })
    }

    /// Returns a session for the destination of `make-mirror`.
    pub(crate) async fn destination(
        &self,
        endpoints: &str,
        line: &MakeMirror,
    ) -> Result<Session, Failure> {
        let path = |path: &PathBuf| Some(path.clone()).filter(|path| path != Path::new(""));
        let flags = Global {
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
            cert: path(&line.dest_cert),
            key: path(&line.dest_key),
            cacert: path(&line.dest_cacert),
            insecure_transport: line.dest_insecure_transport,
            user: line.dest_user.clone(),
            password: line.dest_password.clone(),
            discovery_srv: String::new(),
            auth_jwt_token: String::new(),
            ..self.flags.clone()
        };
        Session::new(flags, self.has_command_timeout).await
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
        let timeout = self.flags.command_timeout;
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
        let cause = std::error::Error::source(status).and_then(|cause| cause.downcast_ref());
        if matches!(cause, Some(ConnectError::Unreachable(_))) {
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
        let line = &self.flags;
        let or = |n: i64, otherwise| if n > 0 { n as usize } else { otherwise };
        let defaults = Options::default();
        // For Go's client a timeout of 0 means that none is set.
        let timeout = |given| match given {
            Duration::ZERO => GRPC_TIMEOUT,
            given => given,
        };
        let options = Options {
            dial_timeout: timeout(line.dial_timeout),
            keepalive_time: line.keepalive_time,
            keepalive_timeout: timeout(line.keepalive_timeout),
            send_bytes_max: or(line.max_request_bytes, defaults.send_bytes_max),
            receive_bytes_max: or(line.max_recv_bytes, defaults.receive_bytes_max),
            wants_tls: !line.insecure_transport,
            ca_file: line.cacert.clone(),
            identity: line.cert.clone().zip(line.key.clone()),
            skip_verify: line.insecure_skip_tls_verify,
            // A forged DNS reply could name any host, so the certificate must be valid for the
            // domain itself.
            server_name: Some(&line.discovery_srv)
                .filter(|domain| !domain.is_empty() && !line.insecure_discovery)
                .cloned(),
            login: self.login.clone(),
            uses_proxy_variables: true,
            ..Default::default()
        };
        let requires_tls = self.login.is_some() && options.have_tls(&self.endpoints);
        Options { requires_tls, ..options }
    }

    /// Runs a short command within `--command-timeout`.
    pub(crate) async fn with_command_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, Failure> {
        Ok(self.call(work).await?)
    }

    /// Like [`Session::with_command_timeout`], for callers that act on the kind of the error.
    pub(crate) async fn call<T>(
        &self,
        work: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, tonic::Status> {
        let result = tokio::time::timeout(self.flags.command_timeout, work).await;
        result.map_err(|_| tonic::Status::deadline_exceeded("context deadline exceeded"))?
    }
}

/// Starts the log on standard error, as etcd's client does.
fn start_log() {
    // The log may run already. Without a log nothing is printed.
    let _ = mainstay_logging::init(&mainstay_logging::Settings::default());
}

fn not_connected(error: ConnectError) -> Failure {
    match error {
        ConnectError::Refused(status) => Failure { code: BAD_CONNECTION, ..status.into() },
        ConnectError::Transport(_)
        | ConnectError::Lost(_)
        | ConnectError::NoReply
        | ConnectError::Unreachable(_) => Failure::error("context deadline exceeded"),
        ConnectError::File { .. } => Failure::bad_args(error.to_string()),
        ConnectError::Endpoint(_) | ConnectError::Plain(_) => {
            Failure::new(BAD_CONNECTION, error.to_string())
        }
    }
}

/// Returns the endpoints from the records of `--discovery-srv`, else those of `--endpoints`,
/// trimmed.
async fn endpoints(line: &Global) -> Result<Vec<String>, Failure> {
    let domain = line.discovery_srv.as_str();
    let mut found = Vec::new();
    if !domain.is_empty() {
        let asked = Dns::from_machine().endpoints(domain, line.discovery_srv_name.as_str()).await;
        found = asked.map_err(|error| Failure::error(error.to_string()))?;
    }
    if !line.insecure_discovery {
        found.retain(|endpoint| {
            let is_plain = endpoint.starts_with("http://");
            if is_plain {
                print_error(&format!("ignoring discovered insecure endpoint {endpoint:?}"));
            }
            !is_plain
        });
    }
    if found.is_empty() {
        // etcdctl reads one line of CSV. Docker leaves the quotes of an `--env-file` in a variable.
        let all = line.endpoints.join(",");
        let first = all.trim_start().lines().next().unwrap_or_default();
        found = first.split(',').map(|text| text.trim().trim_matches('"').to_owned()).collect();
    }
    Ok(found)
}

/// Returns the login that the flags describe. A token takes precedence over a password. For a name
/// without a password, the user is prompted.
fn login(line: &Global) -> Result<Option<Login>, Failure> {
    let token = line.auth_jwt_token.as_str();
    if !token.is_empty() {
        return Ok(Some(Login::Token(token.to_owned())));
    }
    let user = line.user.as_str();
    let password = line.password.as_str();
    let (user, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(None),
        _ if !password.is_empty() => (user, password.to_owned()),
        Some((user, password)) => (user, password.to_owned()),
        None => (
            user,
            password::read_password("Password: ").map_err(|why| Failure::error(why.to_string()))?,
        ),
    };
    Ok(Some(Login::Password { user: user.to_owned(), password }))
}
