//! The transport under the generated stubs: a single connection, or a cluster with failover.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::body::Body;
use tonic::transport::Channel;
use tower_service::Service;

use crate::ClientOptions;
use crate::cluster::{CallError, ClusterChannel};
use crate::connect::{self, ConnectError};
use crate::login::{TokenCell, authenticate};

/// Transport to which the generated clients send their calls.
#[derive(Clone, Debug)]
pub struct ClientTransport(pub(crate) TransportKind);

#[derive(Clone, Debug)]
pub(crate) enum TransportKind {
    /// One endpoint, and the token for its calls.
    SingleEndpoint(Channel, TokenCell),
    /// Several endpoints, of which the first to respond is used.
    Cluster(ClusterChannel),
}

impl ClientTransport {
    pub(crate) async fn connect_to_endpoint(
        endpoint: &str,
        options: &ClientOptions,
    ) -> Result<ClientTransport, ConnectError> {
        let channel = connect::open_channel(endpoint, options).await?;

        let token_cell = TokenCell::default();
        if let Some(credentials) = &options.credentials
            && let Some(token) = authenticate(channel.clone(), credentials, false).await?
        {
            token_cell.set(&token)?;
        }

        Ok(ClientTransport(TransportKind::SingleEndpoint(channel, token_cell)))
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, CallError>> + Send>>;

impl Service<Request<Body>> for ClientTransport {
    type Response = Response<Body>;
    type Error = CallError;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        match &mut self.0 {
            TransportKind::SingleEndpoint(channel, _) => {
                channel.poll_ready(context).map_err(Into::into)
            }
            TransportKind::Cluster(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        match &mut self.0 {
            TransportKind::SingleEndpoint(channel, token_cell) => {
                token_cell.add_to(request.headers_mut());
                let response_future = channel.call(request);
                Box::pin(async move { Ok(response_future.await?) })
            }
            TransportKind::Cluster(cluster) => {
                let cluster = cluster.clone();
                Box::pin(async move { cluster.call(request).await })
            }
        }
    }
}
