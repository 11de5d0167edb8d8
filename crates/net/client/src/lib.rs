//! A gRPC client for the etcd v3 API, built on stubs generated from the `.proto` files.
//!
//! Start reading at [`Client`]. [`Client::connect`] opens a channel to a single endpoint, and
//! [`Client::connect_to_any`] fails over between the members of a cluster. As in etcd, an endpoint
//! is either `host:port` or a URL whose scheme (`http`, `https`, `unix` or `unixs`) selects the
//! transport.
//!
//! The crate only knows the wire protocol. It must not depend on a member's state or storage.

mod client_transport;
mod cluster;
mod connect;
mod first_frame;
mod login;
mod tls_stream;

/// Service stubs generated from the `.proto` files.
#[expect(clippy::missing_errors_doc, reason = "generated code")]
pub mod stubs {
    /// The KV, Watch, Lease, Cluster, Maintenance and Auth services.
    pub mod etcdserverpb {
        include!("generated/etcdserverpb.rs");
    }
    /// The lock service.
    pub mod v3lockpb {
        include!("generated/v3lockpb.rs");
    }
    /// The election service.
    pub mod v3electionpb {
        include!("generated/v3electionpb.rs");
    }
    /// Services that only Mainstay provides.
    pub mod mainstaypb {
        include!("generated/mainstaypb.rs");
    }
    /// The standard gRPC health checking service.
    pub mod health {
        include!("generated/grpc.health.v1.rs");
    }
}

use std::path::PathBuf;
use std::time::Duration;

use stubs::etcdserverpb::{
    auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use stubs::{v3electionpb::election_client::ElectionClient, v3lockpb::lock_client::LockClient};

pub use client_transport::ClientTransport;
pub use cluster::is_transient;
pub use connect::{ConnectError, Dialer, http_get, probe_endpoint};
pub use login::ClientCredentials;

use client_transport::TransportKind;
use cluster::ClusterChannel;
use stubs::mainstaypb::{insight_client::InsightClient, upgrade_client::UpgradeClient};

/// The largest HTTP/2 frame that a member may send. Each frame is read with a system call of its own,
/// and by default has only 16 KiB.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;

/// Timeouts, message size limits, TLS settings and credentials for a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Timeout for establishing a connection.
    pub dial_timeout: Duration,
    /// How long to wait for an endpoint before dialing the next one in parallel.
    pub attempt_delay: Duration,
    /// Idle time after which a keepalive ping is sent. Values below 10 s are raised to 10 s.
    pub keepalive_time: Duration,
    /// How long to wait for a keepalive ping to be acknowledged.
    pub keepalive_timeout: Duration,
    /// Maximum size of an outgoing message, in bytes.
    pub send_bytes_max: usize,
    /// Maximum size of an incoming message, in bytes.
    pub receive_bytes_max: usize,
    /// Whether to use TLS for `host:port` and `unix` endpoints. Implied by `ca_file`,
    /// `cert_and_key_files` and `skip_verify`.
    pub wants_tls: bool,
    /// Whether to reject plaintext endpoints, which would expose the credentials.
    pub requires_tls: bool,
    /// PEM file with the CA certificates used to verify the server. Defaults to the system's
    /// trust store.
    pub ca_file: Option<PathBuf>,
    /// Paths of the client certificate and its private key, both in PEM format.
    pub cert_and_key_files: Option<(PathBuf, PathBuf)>,
    /// Whether to accept any server certificate without verifying it.
    pub skip_verify: bool,
    /// Name that the server's certificate must be valid for, if it is not the endpoint's host.
    pub server_name: Option<String>,
    /// Credentials for all calls.
    pub credentials: Option<ClientCredentials>,
    /// Whether `HTTPS_PROXY` and `NO_PROXY` apply, as in Go's client.
    pub uses_proxy_variables: bool,
}

impl ClientOptions {
    /// Returns whether all `endpoints` use TLS. If so, their credentials must not be sent to
    /// any plaintext endpoint that the cluster advertises.
    pub fn uses_tls_for_all(&self, endpoints: &[String]) -> bool {
        endpoints.iter().all(|endpoint| connect::has_tls(endpoint, self))
    }
}

impl Default for ClientOptions {
    /// Returns the defaults of Go's clientv3.
    fn default() -> ClientOptions {
        ClientOptions {
            dial_timeout: Duration::from_secs(2),
            attempt_delay: Duration::from_millis(20),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            send_bytes_max: 2 << 20,
            receive_bytes_max: i32::MAX as usize,
            wants_tls: false,
            requires_tls: false,
            ca_file: None,
            cert_and_key_files: None,
            skip_verify: false,
            server_name: None,
            credentials: None,
            uses_proxy_variables: false,
        }
    }
}

/// A client for a single endpoint or a whole cluster. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Client {
    transport: ClientTransport,
    send_bytes_max: usize,
    receive_bytes_max: usize,
}

macro_rules! service {
    ($(#[$doc:meta])* $name:ident -> $client:ident) => {
        $(#[$doc])*
        pub fn $name(&self) -> $client<ClientTransport> {
            $client::new(self.transport.clone())
                .max_encoding_message_size(self.send_bytes_max)
                .max_decoding_message_size(self.receive_bytes_max)
        }
    };
}

impl Client {
    /// Connects to a single endpoint, and logs in if `options` contain credentials.
    ///
    /// # Errors
    /// Fails if the endpoint is invalid or unreachable, a certificate file is unusable, or the
    /// server rejects the password.
    pub async fn connect(endpoint: &str, options: &ClientOptions) -> Result<Client, ConnectError> {
        let transport = ClientTransport::connect_to_endpoint(endpoint, options).await?;
        Ok(Client::with_transport(transport, options))
    }

    /// Returns the underlying transport, for calling services that have no accessor here.
    pub fn transport(&self) -> ClientTransport {
        self.transport.clone()
    }

    /// Connects to the first cluster member that responds.
    ///
    /// A call fails over to the next endpoint if no member can have executed it. A read also
    /// fails over if its response is lost. If the token is rejected, the client logs in again.
    ///
    /// # Errors
    /// Fails if no member responds within `timeout`, the endpoints or certificate files are
    /// invalid, or the login is rejected.
    pub async fn connect_to_any(
        endpoints: &[String],
        options: &ClientOptions,
        timeout: Duration,
    ) -> Result<Client, ConnectError> {
        let cluster = ClusterChannel::connect(endpoints, options, timeout).await?;
        Ok(Client::with_transport(ClientTransport(TransportKind::Cluster(cluster)), options))
    }

    fn with_transport(transport: ClientTransport, options: &ClientOptions) -> Client {
        let send_bytes_max = options.send_bytes_max;
        let receive_bytes_max = options.receive_bytes_max;
        Client { transport, send_bytes_max, receive_bytes_max }
    }

    /// Returns whether a call or stream that failed with `status` may be retried, on another
    /// endpoint or with a new token. The caller must ensure that the call is safe to repeat.
    pub async fn can_resume(&self, status: &tonic::Status) -> bool {
        match &self.transport.0 {
            TransportKind::Cluster(cluster) => cluster.can_resume(status).await,
            TransportKind::SingleEndpoint(..) => is_transient(status),
        }
    }

    service! {
        /// Returns a client for reading and writing keys.
        kv -> KvClient
    }
    service! {
        /// Returns a client for watching keys.
        watch -> WatchClient
    }
    service! {
        /// Returns a client for granting, renewing and revoking leases.
        lease -> LeaseClient
    }
    service! {
        /// Returns a client for managing cluster membership.
        cluster -> ClusterClient
    }
    service! {
        /// Returns a client for authentication and for managing users and roles.
        auth -> AuthClient
    }
    service! {
        /// Returns a client for member status, hashes, snapshots and alarms.
        maintenance -> MaintenanceClient
    }
    service! {
        /// Returns a client for distributed locks.
        lock -> LockClient
    }
    service! {
        /// Returns a client for leader elections between applications.
        election -> ElectionClient
    }
    service! {
        /// Returns a client for inspecting and finalizing cluster upgrades (Mainstay only).
        upgrade -> UpgradeClient
    }
    service! {
        /// Returns a client for a member's storage usage, traffic and events (Mainstay only).
        insight -> InsightClient
    }
}
