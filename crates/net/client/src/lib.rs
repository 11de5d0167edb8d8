//! gRPC client of the etcd v3 API, generated from the protocol files.
//!
//! [`Client::connect`] opens one channel to one endpoint, in plain text, over TLS or over a unix
//! socket. The endpoint's URL selects the kind, as in etcd: `http`, `https`, `unix`, `unixs`, or
//! only `host:port`.

mod client_transport;
mod cluster;
mod connect;
mod encrypted;
mod first_frame;
mod login;

/// Generated stubs.
pub mod stubs {
    /// KV, Watch, Lease, Cluster, Maintenance, Auth.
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
    /// Mainstay's own calls.
    pub mod mainstaypb {
        include!("generated/mainstaypb.rs");
    }
    /// gRPC health.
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
pub use connect::{ConnectError, Dialer, Socket, http_get, probe};
pub use login::Login;

use client_transport::TransportKind;
use cluster::Cluster;
use stubs::mainstaypb::{insight_client::InsightClient, upgrade_client::UpgradeClient};

/// Options of a connection.
#[derive(Clone, Debug)]
pub struct Options {
    /// Timeout for a connection to come up.
    pub dial_timeout: Duration,
    /// Time without a reply after which the next endpoint is dialed in parallel.
    pub attempt_delay: Duration,
    /// Time without traffic after which the connection is probed; less than 10 s count as 10 s.
    pub keepalive_time: Duration,
    /// Timeout for the reply to a probe.
    pub keepalive_timeout: Duration,
    /// Largest message that is sent, in bytes.
    pub send_bytes_max: usize,
    /// Largest message that is accepted, in bytes.
    pub receive_bytes_max: usize,
    /// Uses TLS even if the endpoint's URL does not ask for it. Certificates imply TLS.
    pub wants_tls: bool,
    /// Refuses an endpoint without TLS, which could read the credentials.
    pub requires_tls: bool,
    /// File with the CA certificates in PEM that verify the server. By default those of this
    /// machine.
    pub ca_file: Option<PathBuf>,
    /// Files with the client's certificate and key in PEM.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Accepts any server certificate.
    pub skip_verify: bool,
    /// Name that the server's certificate must be valid for, if it is not the endpoint's host.
    pub server_name: Option<String>,
    /// Credentials for all calls.
    pub login: Option<Login>,
    /// Whether `HTTPS_PROXY` and `NO_PROXY` apply, as in Go's client.
    pub uses_proxy_variables: bool,
}

impl Options {
    /// Returns whether all these endpoints have TLS. Credentials for them must then go to no plain
    /// endpoint that their cluster advertises.
    pub fn have_tls(&self, endpoints: &[String]) -> bool {
        endpoints.iter().all(|endpoint| connect::has_tls(endpoint, self))
    }
}

impl Default for Options {
    /// Returns the defaults of Go's clientv3.
    fn default() -> Options {
        Options {
            dial_timeout: Duration::from_secs(2),
            attempt_delay: Duration::from_millis(20),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            send_bytes_max: 2 << 20,
            receive_bytes_max: i32::MAX as usize,
            wants_tls: false,
            requires_tls: false,
            ca_file: None,
            identity: None,
            skip_verify: false,
            server_name: None,
            login: None,
            uses_proxy_variables: false,
        }
    }
}

/// Client of one endpoint or of a whole cluster. Clones share the connection.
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
    /// Connects to the single endpoint `endpoint`.
    ///
    /// # Errors
    /// The endpoint is invalid, a certificate file cannot be used, no reply arrives in time, or the
    /// server refuses the password.
    pub async fn connect(endpoint: &str, options: &Options) -> Result<Client, ConnectError> {
        Ok(Client::with_transport(
            ClientTransport::connect_to_one(endpoint, options).await?,
            options,
        ))
    }

    /// Returns the connection, for calls of services that etcd does not have.
    pub fn transport(&self) -> ClientTransport {
        self.transport.clone()
    }

    /// Connects to the first member of a cluster that answers.
    ///
    /// A call moves to the next endpoint when no member can have received it. A read also moves
    /// when its reply is lost. When the cluster rejects the token, the client logs in again.
    ///
    /// # Errors
    /// No member answers within `timeout`, an endpoint or a file is invalid, or the login is
    /// refused.
    pub async fn connect_to_any(
        endpoints: &[String],
        options: &Options,
        timeout: Duration,
    ) -> Result<Client, ConnectError> {
        let cluster = Cluster::connect(endpoints, options, timeout).await?;
        Ok(Client::with_transport(ClientTransport(TransportKind::Cluster(cluster)), options))
    }

    fn with_transport(transport: ClientTransport, options: &Options) -> Client {
        let send_bytes_max = options.send_bytes_max;
        let receive_bytes_max = options.receive_bytes_max;
        Client { transport, send_bytes_max, receive_bytes_max }
    }

    /// Returns whether a call or stream that ended with `status` may be retried, at any endpoint or
    /// with a new token. The caller must know that a repetition is harmless.
    pub async fn can_resume(&self, status: &tonic::Status) -> bool {
        match &self.transport.0 {
            TransportKind::Cluster(cluster) => cluster.can_resume(status).await,
            TransportKind::SingleEndpoint(..) => is_transient(status),
        }
    }

    service! {
        /// Keys and values.
        kv -> KvClient
    }
    service! {
        /// Watches.
        watch -> WatchClient
    }
    service! {
        /// Leases.
        lease -> LeaseClient
    }
    service! {
        /// Members.
        cluster -> ClusterClient
    }
    service! {
        /// Users, roles, tokens.
        auth -> AuthClient
    }
    service! {
        /// Status, hashes, snapshots, alarms.
        maintenance -> MaintenanceClient
    }
    service! {
        /// Locks.
        lock -> LockClient
    }
    service! {
        /// Elections.
        election -> ElectionClient
    }
    service! {
        /// Upgrade status of the cluster's version; only on Mainstay.
        upgrade -> UpgradeClient
    }
    service! {
        /// Sizes, traffic and events of one member; only on Mainstay.
        insight -> InsightClient
    }
}
