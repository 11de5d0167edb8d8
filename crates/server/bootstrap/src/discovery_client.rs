//! Client of a v3 discovery service: tries its endpoints in turn, and logs in if a user is given.

use std::time::Duration;

use mainstay_client::stubs::etcdserverpb::auth_client::AuthClient;
use mainstay_client::{Client, Options};
use mainstay_config::DiscoveryConfig;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::BOOTSTRAP_RESPONSE_BYTES_MAX;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status, Streaming};

use crate::discovery_error::{CallError, DiscoveryError};

/// Connection to one of the service's endpoints. After a failure the next endpoint is used.
pub(crate) struct DiscoveryClient<'a> {
    settings: &'a DiscoveryConfig,
    options: Options,
    /// Index of the endpoint in use.
    endpoint: usize,
    open: Option<OpenConnection>,
}

struct OpenConnection {
    client: Client,
    token: Option<AsciiMetadataValue>,
}

/// A watch, which ends when this value is dropped.
pub(crate) struct Watch {
    /// Responses of the service.
    pub(crate) responses: Streaming<pb::WatchResponse>,
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl<'a> DiscoveryClient<'a> {
    /// Connects, and logs in if there are a user and a password.
    ///
    /// # Errors
    /// The service refuses the login. As in etcd, an unreachable service is no error yet: the first
    /// call reports it.
    pub(crate) async fn open(
        settings: &'a DiscoveryConfig,
    ) -> Result<DiscoveryClient<'a>, DiscoveryError> {
        if settings.cert.is_some() != settings.key.is_some() {
            let key = settings.key.clone().unwrap_or_default();
            let cert = settings.cert.clone().unwrap_or_default();
            return Err(DiscoveryError::HalfIdentity { key, cert });
        }
        let mut service =
            DiscoveryClient { settings, options: options(settings), endpoint: 0, open: None };
        match service.connect().await {
            Ok(_) => Ok(service),
            Err(ConnectFailure::Refused(why)) => Err(why.into()),
            Err(ConnectFailure::Unreachable(_)) => Ok(service),
        }
    }

    /// Reads a range of keys linearizably.
    pub(crate) async fn range(
        &mut self,
        ask: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, CallError> {
        let settings = self.settings;
        self.with_timeout(settings.request_timeout, async |open: &OpenConnection| {
            open.client.kv().range(open.with_token(ask)).await.map(tonic::Response::into_inner)
        })
        .await
    }

    /// Puts a key.
    pub(crate) async fn put(&mut self, ask: pb::PutRequest) -> Result<pb::PutResponse, CallError> {
        let settings = self.settings;
        self.with_timeout(settings.request_timeout, async |open: &OpenConnection| {
            open.client.kv().put(open.with_token(ask)).await.map(tonic::Response::into_inner)
        })
        .await
    }

    /// Opens a watch. Only the opening has a timeout, not the responses.
    pub(crate) async fn watch(&mut self, ask: pb::WatchCreateRequest) -> Result<Watch, CallError> {
        let settings = self.settings;
        self.with_timeout(settings.request_timeout, async |open: &OpenConnection| {
            let (asks, stream) = mpsc::channel(1);
            let union = pb::watch_request::RequestUnion::CreateRequest(ask);
            let first = pb::WatchRequest { request_union: Some(union) };
            asks.try_send(first).expect("a new channel has room");
            let answers =
                open.client.watch().watch(open.with_token(ReceiverStream::new(stream))).await;
            Ok(Watch { responses: answers?.into_inner(), _requests: asks })
        })
        .await
    }

    /// Selects the next endpoint, on a new connection, for the next call.
    pub(crate) fn next_endpoint(&mut self) {
        self.open = None;
        self.endpoint = (self.endpoint + 1) % self.settings.endpoints.len().max(1);
    }

    async fn with_timeout<T>(
        &mut self,
        limit: Duration,
        call: impl AsyncFnOnce(&OpenConnection) -> Result<T, Status>,
    ) -> Result<T, CallError> {
        let outcome = timeout(limit, async {
            let open = self
                .connect()
                .await
                .map_err(|(ConnectFailure::Unreachable(why) | ConnectFailure::Refused(why))| why)?;
            call(open).await.map_err(CallError::from)
        })
        .await
        .unwrap_or(Err(CallError::Timeout));
        if outcome.is_err() {
            self.next_endpoint();
        }
        outcome
    }

    async fn connect(&mut self) -> Result<&OpenConnection, ConnectFailure> {
        if self.open.is_none() {
            let endpoint = &self.settings.endpoints[self.endpoint];
            let connecting = Client::connect(endpoint.trim(), &self.options);
            let client = timeout(self.options.dial_timeout, connecting)
                .await
                .map_err(|_| ConnectFailure::Unreachable(CallError::Timeout))?
                .map_err(|e| ConnectFailure::Unreachable(CallError::Connect(e)))?;
            let token = self.token(&client).await?;
            self.open = Some(OpenConnection { client, token });
        }
        Ok(self.open.as_ref().expect("it was just filled"))
    }

    /// Like Go's client, log in only with both a user and a password. A service without
    /// authentication is no error.
    async fn token(&self, client: &Client) -> Result<Option<AsciiMetadataValue>, ConnectFailure> {
        let name = &self.settings.user;
        let password = self.settings.password.text();
        if name.is_empty() || password.is_empty() {
            return Ok(None);
        }
        let ask = pb::AuthenticateRequest { name: name.clone(), password: password.to_owned() };
        let mut auth: AuthClient<_> = client.auth();
        match auth.authenticate(ask).await {
            Ok(answer) => {
                let token = AsciiMetadataValue::try_from(answer.into_inner().token);
                Ok(token.ok())
            }
            Err(status) if status.message() == mainstay_grpc::errors::AUTH_NOT_ENABLED.text => {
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
    fn with_token<T>(&self, ask: T) -> Request<T> {
        let mut request = Request::new(ask);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Reason why a connection failed.
enum ConnectFailure {
    Unreachable(CallError),
    Refused(CallError),
}

/// Returns the options that the flags describe, as Go's client reads them: TLS is used if a file is
/// given or if plain connections are refused. Without a CA file, the machine's CAs apply.
fn options(settings: &DiscoveryConfig) -> Options {
    Options {
        dial_timeout: settings.dial_timeout,
        keepalive_time: settings.keepalive_time,
        keepalive_timeout: settings.keepalive_timeout,
        wants_tls: !settings.insecure_transport,
        ca_file: settings.ca.clone(),
        identity: settings.cert.clone().zip(settings.key.clone()),
        skip_verify: settings.insecure_skip_verify,
        receive_bytes_max: BOOTSTRAP_RESPONSE_BYTES_MAX,
        uses_proxy_variables: true,
        ..Options::default()
    }
}
