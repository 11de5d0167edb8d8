//! Client for a v3 discovery service, with endpoint failover and optional authentication.

use std::time::Duration;

use mainstay_client::stubs::etcdserverpb::auth_client::AuthClient;
use mainstay_client::{Client, ClientOptions};
use mainstay_config::DiscoveryConfig;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::BOOTSTRAP_RESPONSE_BYTES_MAX;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status, Streaming};

use crate::discovery_error::{CallError, DiscoveryError};

/// Uses one endpoint of the discovery service at a time, and moves to the next after a failure.
pub(crate) struct DiscoveryClient<'a> {
    config: &'a DiscoveryConfig,
    options: ClientOptions,
    /// Index of the current endpoint in `config.endpoints`.
    endpoint_index: usize,
    connection: Option<OpenConnection>,
}

struct OpenConnection {
    client: Client,
    token: Option<AsciiMetadataValue>,
}

/// An open watch. Dropping it closes the stream.
pub(crate) struct WatchStream {
    pub(crate) responses: Streaming<pb::WatchResponse>,
    /// Keeps the request half of the stream open.
    _request_sender: mpsc::Sender<pb::WatchRequest>,
}

impl<'a> DiscoveryClient<'a> {
    /// Connects, and authenticates if a user and a password are configured.
    ///
    /// # Errors
    /// Fails if the service rejects the credentials, or if only one of the client certificate and
    /// its key is configured. As in etcd, an unreachable service is not reported until the first
    /// call.
    pub(crate) async fn open(
        config: &'a DiscoveryConfig,
    ) -> Result<DiscoveryClient<'a>, DiscoveryError> {
        if config.cert.is_some() != config.key.is_some() {
            let key = config.key.clone().unwrap_or_default();
            let cert = config.cert.clone().unwrap_or_default();
            return Err(DiscoveryError::IncompleteKeyPair { key, cert });
        }

        let mut client = DiscoveryClient {
            config,
            options: client_options(config),
            endpoint_index: 0,
            connection: None,
        };
        match client.connect().await {
            Ok(_) => Ok(client),
            Err(ConnectFailure::Refused(error)) => Err(error.into()),
            Err(ConnectFailure::Unreachable(_)) => Ok(client),
        }
    }

    /// Reads a range of keys linearizably.
    pub(crate) async fn range(
        &mut self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, CallError> {
        let config = self.config;
        self.call_with_timeout(config.request_timeout, async |connection: &OpenConnection| {
            connection
                .client
                .kv()
                .range(connection.attach_token(request))
                .await
                .map(tonic::Response::into_inner)
        })
        .await
    }

    /// Writes a key, within the configured request timeout.
    pub(crate) async fn put(
        &mut self,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, CallError> {
        let config = self.config;
        self.call_with_timeout(config.request_timeout, async |connection: &OpenConnection| {
            connection
                .client
                .kv()
                .put(connection.attach_token(request))
                .await
                .map(tonic::Response::into_inner)
        })
        .await
    }

    /// Opens a watch. The request timeout applies to opening the stream, not to its responses.
    pub(crate) async fn watch(
        &mut self,
        request: pb::WatchCreateRequest,
    ) -> Result<WatchStream, CallError> {
        let config = self.config;
        self.call_with_timeout(config.request_timeout, async |connection: &OpenConnection| {
            let (sender, receiver) = mpsc::channel(1);
            let create_request = pb::WatchRequest {
                request_union: Some(pb::watch_request::RequestUnion::CreateRequest(request)),
            };
            sender.try_send(create_request).expect("a new channel has capacity");

            let requests = connection.attach_token(ReceiverStream::new(receiver));
            let responses = connection.client.watch().watch(requests).await?.into_inner();
            Ok(WatchStream { responses, _request_sender: sender })
        })
        .await
    }

    /// Drops the connection, so that the next call connects to the next endpoint.
    pub(crate) fn switch_endpoint(&mut self) {
        self.connection = None;
        self.endpoint_index = (self.endpoint_index + 1) % self.config.endpoints.len().max(1);
    }

    /// Connects if necessary and runs `call`. Any failure switches to the next endpoint.
    async fn call_with_timeout<T>(
        &mut self,
        time_limit: Duration,
        call: impl AsyncFnOnce(&OpenConnection) -> Result<T, Status>,
    ) -> Result<T, CallError> {
        let result = timeout(time_limit, async {
            let connection = self.connect().await.map_err(
                |(ConnectFailure::Unreachable(error) | ConnectFailure::Refused(error))| error,
            )?;
            call(connection).await.map_err(CallError::from)
        })
        .await
        .unwrap_or(Err(CallError::Timeout));

        if result.is_err() {
            self.switch_endpoint();
        }
        result
    }

    async fn connect(&mut self) -> Result<&OpenConnection, ConnectFailure> {
        if self.connection.is_none() {
            let endpoint = &self.config.endpoints[self.endpoint_index];
            let connect_future = Client::connect(endpoint.trim(), &self.options);
            let client = timeout(self.options.dial_timeout, connect_future)
                .await
                .map_err(|_| ConnectFailure::Unreachable(CallError::Timeout))?
                .map_err(|error| ConnectFailure::Unreachable(CallError::Connect(error)))?;
            let token = self.authenticate(&client).await?;
            self.connection = Some(OpenConnection { client, token });
        }
        Ok(self.connection.as_ref().expect("the connection was opened above"))
    }

    /// Fetches an auth token. As in the Go client, no token is used unless both a user and a
    /// password are configured and the service has authentication enabled.
    async fn authenticate(
        &self,
        client: &Client,
    ) -> Result<Option<AsciiMetadataValue>, ConnectFailure> {
        let name = &self.config.user;
        let password = self.config.password.plaintext();
        if name.is_empty() || password.is_empty() {
            return Ok(None);
        }

        let request = pb::AuthenticateRequest { name: name.clone(), password: password.to_owned() };
        let mut auth_client: AuthClient<_> = client.auth();
        match auth_client.authenticate(request).await {
            Ok(response) => {
                let token = AsciiMetadataValue::try_from(response.into_inner().token);
                Ok(token.ok())
            }
            Err(status) if status.message() == mainstay_grpc::errors::AUTH_NOT_ENABLED.message => {
                Ok(None)
            }
            Err(status) if status.code() == tonic::Code::Unavailable => {
                Err(ConnectFailure::Unreachable(status.into()))
            }
            Err(status) => Err(ConnectFailure::Refused(status.into())),
        }
    }
}

impl OpenConnection {
    fn attach_token<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Distinguishes an unreachable endpoint from one that rejects the credentials.
enum ConnectFailure {
    Unreachable(CallError),
    Refused(CallError),
}

/// Converts the discovery flags to client options. As in the Go client, TLS is used if a TLS file
/// is configured or insecure transport is disabled. Without a CA file, the system's CAs are used.
fn client_options(config: &DiscoveryConfig) -> ClientOptions {
    ClientOptions {
        dial_timeout: config.dial_timeout,
        keepalive_time: config.keepalive_time,
        keepalive_timeout: config.keepalive_timeout,
        wants_tls: !config.insecure_transport,
        ca_file: config.ca.clone(),
        cert_and_key_files: config.cert.clone().zip(config.key.clone()),
        skip_verify: config.insecure_skip_verify,
        receive_bytes_max: BOOTSTRAP_RESPONSE_BYTES_MAX,
        uses_proxy_variables: true,
        ..ClientOptions::default()
    }
}
