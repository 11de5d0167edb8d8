//! Creates cluster connections from the global flags, and applies timeouts and retries to calls.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_cli::etcdctl::{GlobalArgs, MakeMirrorArgs};
use mainstay_client::{Client, ClientCredentials, ClientOptions, ConnectError};
use mainstay_dial::dns::DnsClient;

use crate::error::{EXIT_BAD_ARGS, EXIT_BAD_CONNECTION, EtcdctlError};
use crate::output::{Printer, print_error};
use crate::password;

/// The delay before a call or a stream is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// gRPC's default timeout for a connection attempt and for a keepalive ping.
const DEFAULT_GRPC_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of one etcdctl invocation: global flags, output format, endpoints and credentials.
pub(crate) struct Session {
    pub(crate) flags: GlobalArgs,
    /// Whether `--command-timeout` was set explicitly. Long-running commands ignore its default.
    pub(crate) has_command_timeout: bool,
    pub(crate) printer: Printer,
    endpoints: Vec<String>,
    credentials: Option<ClientCredentials>,
}

impl Session {
    /// Validates the global flags, and resolves the endpoints and credentials.
    pub(crate) async fn new(
        flags: GlobalArgs,
        has_command_timeout: bool,
    ) -> Result<Session, EtcdctlError> {
        let printer = Printer::new(&flags.write_out, flags.hex)?;

        for (name, path) in [("cert", &flags.cert), ("key", &flags.key), ("cacert", &flags.cacert)]
        {
            if path.as_deref() == Some(Path::new("")) {
                let message = format!("empty string is passed to --{name} option");
                return Err(EtcdctlError::new(EXIT_BAD_ARGS, message));
            }
        }
        if flags.cert.is_some() != flags.key.is_some() {
            return Err(EtcdctlError::bad_args(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                flags.key.unwrap_or_default().display(),
                flags.cert.unwrap_or_default().display()
            )));
        }

        let endpoints = resolve_endpoints(&flags).await?;
        let credentials = resolve_credentials(&flags)?;
        Ok(Session { flags, has_command_timeout, printer, endpoints, credentials })
    }

    /// Returns a session for the destination of `make-mirror`.
    pub(crate) async fn for_mirror_destination(
        &self,
        endpoints: &str,
        args: &MakeMirrorArgs,
    ) -> Result<Session, EtcdctlError> {
        let non_empty_path =
            |path: &PathBuf| Some(path.clone()).filter(|path| path != Path::new(""));
        let flags = GlobalArgs {
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
            cert: non_empty_path(&args.dest_cert),
            key: non_empty_path(&args.dest_key),
            cacert: non_empty_path(&args.dest_cacert),
            insecure_transport: args.dest_insecure_transport,
            user: args.dest_user.clone(),
            password: args.dest_password.clone(),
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

    /// Connects to the cluster. The client sends its calls to any endpoint that responds.
    pub(crate) async fn connect_to_cluster(&self) -> Result<Client, EtcdctlError> {
        self.connect_any(&self.endpoints).await.map_err(map_connect_error)
    }

    /// Connects to a single endpoint, retrying until the command timeout expires.
    pub(crate) async fn connect_to_endpoint(&self, endpoint: &str) -> Result<Client, EtcdctlError> {
        self.connect_any(&[endpoint.to_owned()]).await.map_err(map_connect_error)
    }

    /// Makes a single attempt to connect to `endpoint`.
    pub(crate) async fn try_connect(&self, endpoint: &str) -> Result<Client, ConnectError> {
        Client::connect(endpoint, &self.client_options()).await
    }

    /// Like the Go client, tries all endpoints until one responds or the command timeout expires.
    async fn connect_any(&self, endpoints: &[String]) -> Result<Client, ConnectError> {
        let timeout = self.flags.command_timeout;
        let result = Client::connect_to_any(endpoints, &self.client_options(), timeout).await;
        if let Err(ConnectError::Unreachable(endpoint_errors)) = &result {
            init_logging();
            for (endpoint, error) in endpoint_errors {
                tracing::warn!(endpoint, error, "cannot use the endpoint");
            }
        }
        result
    }

    /// Returns whether a call or stream that failed with `status` may be retried. If so, this
    /// sleeps briefly before returning, so the caller can retry immediately.
    pub(crate) async fn can_resume(&self, client: &Client, status: &tonic::Status) -> bool {
        if !client.can_resume(status).await {
            return false;
        }

        let cause = std::error::Error::source(status).and_then(|cause| cause.downcast_ref());
        if matches!(cause, Some(ConnectError::Unreachable(_))) {
            init_logging();
            tracing::warn!(error = status.message(), "waiting for an endpoint");
        }

        tokio::time::sleep(RETRY_DELAY).await;
        true
    }

    /// Retries a call, on another member if necessary, until it succeeds or fails permanently.
    /// The call must be idempotent.
    pub(crate) async fn retry<T>(
        &self,
        client: &Client,
        send_request: impl AsyncFn() -> Result<T, tonic::Status>,
    ) -> Result<T, EtcdctlError> {
        loop {
            match send_request().await {
                Err(status) if self.can_resume(client, &status).await => {}
                result => return Ok(result?),
            }
        }
    }

    /// Builds the client options from the global flags.
    pub(crate) fn client_options(&self) -> ClientOptions {
        let flags = &self.flags;
        let limit_or_default =
            |limit: i64, default_limit| if limit > 0 { limit as usize } else { default_limit };
        let defaults = ClientOptions::default();
        // The Go client treats a timeout of 0 as unset.
        let timeout_or_default = |duration| match duration {
            Duration::ZERO => DEFAULT_GRPC_TIMEOUT,
            duration => duration,
        };

        let options = ClientOptions {
            dial_timeout: timeout_or_default(flags.dial_timeout),
            keepalive_time: flags.keepalive_time,
            keepalive_timeout: timeout_or_default(flags.keepalive_timeout),
            send_bytes_max: limit_or_default(flags.max_request_bytes, defaults.send_bytes_max),
            receive_bytes_max: limit_or_default(flags.max_recv_bytes, defaults.receive_bytes_max),
            wants_tls: !flags.insecure_transport,
            ca_file: flags.cacert.clone(),
            cert_and_key_files: flags.cert.clone().zip(flags.key.clone()),
            skip_verify: flags.insecure_skip_tls_verify,
            // A forged DNS reply could name any host, so the certificate must be valid for the
            // domain itself.
            server_name: Some(&flags.discovery_srv)
                .filter(|domain| !domain.is_empty() && !flags.insecure_discovery)
                .cloned(),
            credentials: self.credentials.clone(),
            uses_proxy_variables: true,
            ..Default::default()
        };

        let requires_tls = self.credentials.is_some() && options.uses_tls_for_all(&self.endpoints);
        ClientOptions { requires_tls, ..options }
    }

    /// Awaits `call`, failing if it takes longer than `--command-timeout`.
    pub(crate) async fn with_command_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, EtcdctlError> {
        Ok(self.call_with_timeout(call).await?)
    }

    /// Like [`Session::with_command_timeout`], but returns the gRPC status for callers to inspect.
    pub(crate) async fn call_with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, tonic::Status> {
        let result = tokio::time::timeout(self.flags.command_timeout, call).await;
        result.map_err(|_| tonic::Status::deadline_exceeded("context deadline exceeded"))?
    }
}

/// Enables logging to standard error, which is where the Go client logs too.
fn init_logging() {
    // Logging may already be initialized. Any other error only means that nothing is logged.
    let _ = mainstay_logging::init_for_command(&mainstay_logging::LoggerSettings::default());
}

fn map_connect_error(error: ConnectError) -> EtcdctlError {
    match error {
        ConnectError::LoginRejected(status) => {
            EtcdctlError { exit_code: EXIT_BAD_CONNECTION, ..status.into() }
        }
        ConnectError::Transport(_)
        | ConnectError::Io(_)
        | ConnectError::TimedOut
        | ConnectError::Unreachable(_) => EtcdctlError::general("context deadline exceeded"),
        ConnectError::File { .. } => EtcdctlError::bad_args(error.to_string()),
        ConnectError::InvalidEndpoint(_) | ConnectError::TlsRequired(_) => {
            EtcdctlError::new(EXIT_BAD_CONNECTION, error.to_string())
        }
    }
}

/// Returns the endpoints discovered through `--discovery-srv`, or else those in `--endpoints`.
async fn resolve_endpoints(flags: &GlobalArgs) -> Result<Vec<String>, EtcdctlError> {
    let domain = flags.discovery_srv.as_str();
    let mut endpoints = Vec::new();
    if !domain.is_empty() {
        let lookup_result = DnsClient::from_system()
            .await
            .lookup_client_endpoints(domain, flags.discovery_srv_name.as_str())
            .await;
        endpoints = lookup_result.map_err(|error| EtcdctlError::general(error.to_string()))?;
    }

    if !flags.insecure_discovery {
        endpoints.retain(|endpoint| {
            let is_plaintext = endpoint.starts_with("http://");
            if is_plaintext {
                print_error(&format!("ignoring discovered insecure endpoint {endpoint:?}"));
            }
            !is_plaintext
        });
    }

    if endpoints.is_empty() {
        // Upstream parses the value as one line of CSV, which strips quotes. That matters because
        // Docker keeps the quotes around values in an `--env-file`.
        let endpoint_list = flags.endpoints.join(",");
        let first_line = endpoint_list.trim_start().lines().next().unwrap_or_default();
        endpoints =
            first_line.split(',').map(|field| field.trim().trim_matches('"').to_owned()).collect();
    }
    Ok(endpoints)
}

/// Returns the credentials from the flags. A token takes precedence over a password. Prompts for
/// the password if only a user name is given.
fn resolve_credentials(flags: &GlobalArgs) -> Result<Option<ClientCredentials>, EtcdctlError> {
    let token = flags.auth_jwt_token.as_str();
    if !token.is_empty() {
        return Ok(Some(ClientCredentials::Token(token.to_owned())));
    }

    let user = flags.user.as_str();
    let password = flags.password.as_str();
    let (user, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(None),
        _ if !password.is_empty() => (user, password.to_owned()),
        Some((user, password)) => (user, password.to_owned()),
        None => (
            user,
            password::read_password("Password: ")
                .map_err(|error| EtcdctlError::general(error.to_string()))?,
        ),
    };
    Ok(Some(ClientCredentials::Password { user: user.to_owned(), password }))
}
