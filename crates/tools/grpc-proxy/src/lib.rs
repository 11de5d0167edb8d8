//! `etcd grpc-proxy`: a gRPC proxy in front of a cluster.
//!
//! Most calls are forwarded unchanged. The proxy adds these features:
//!
//! - Identical watches from many clients share one watch on the cluster (module `watch`).
//! - Serializable reads are served from a cache (module `cache`).
//! - Clients can be restricted to the keys under a prefix (module `namespace`).
//! - The member list can name the proxies instead of the members (module `registry`).
//!
//! Behavior and error messages match etcd's `server/proxy/grpcproxy`, except where a module
//! documents a difference. The *backend* is the cluster that calls are forwarded to.
//!
//! The proxy is an ordinary client of that cluster, and knows nothing about Raft or storage.
//! Everything runs on one thread, so there are no locks. Start reading at [`GrpcProxy::serve`],
//! then follow a request through the module `calls`.

mod backend;
mod cache;
mod calls;
mod grpc;
mod http;
mod kv;
mod lease;
mod metrics;
mod namespace;
mod outbox;
mod registry;
mod serve;
mod watch;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_client::{ClientOptions, ConnectError};
use mainstay_grpc::method::Rpc;
use mainstay_limits::memory::MemoryBudget;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::spawn_local;

use backend::BackendCluster;
use kv::KvProxy;
use metrics::ProxyMetrics;
use namespace::Namespace;
use registry::ProxyRegistry;
use watch::WatchProxy;

pub use registry::ProxyRegistrySettings;
pub use serve::{GrpcProxyListener, ProxyConnectionSettings};

/// The configuration of a proxy, from the flags of `etcd grpc-proxy start`.
pub struct GrpcProxySettings {
    /// `--endpoints`: the client URLs of the cluster's members.
    pub endpoints: Vec<String>,
    /// Connection options and message limits for the members.
    pub backend_options: ClientOptions,
    /// `None` disables keepalive pings to members; `Some(true)` pings idle connections too
    /// (`--dial-keepalive-time`, `--permit-without-stream`).
    pub keepalive_pings: Option<bool>,
    /// `--endpoints-auto-sync-interval`: interval at which the member list is read.
    pub sync_interval: Option<Duration>,
    /// `--advertise-client-url`. If it is empty, `MemberList` returns the cluster's members.
    pub advertise_client_url: String,
    /// Options with which the health check connects to the proxy's own address.
    pub health_check_options: ClientOptions,
    /// Registry through which proxies find each other.
    pub resolver: Option<ProxyRegistrySettings>,
    /// `--namespace`: a prefix that is added to all keys.
    pub namespace: String,
    /// `--experimental-serializable-ordering`: a read never returns an older revision than any
    /// earlier read through this proxy.
    pub enforces_read_order: bool,
    /// `--experimental-enable-grpc-logging`: log the method and client address of each call.
    pub logs_calls: bool,
}

/// The state that all client connections of a gRPC proxy share.
pub struct GrpcProxy {
    backend: Rc<BackendCluster>,
    namespace: Namespace,
    metrics: Rc<ProxyMetrics>,
    kv: Rc<KvProxy>,
    watches: Rc<WatchProxy>,
    registry: ProxyRegistry,
    health_check_options: ClientOptions,
    logs_calls: bool,
    budget: Arc<MemoryBudget>,
}

impl GrpcProxy {
    /// Creates a proxy and starts connecting to the cluster in the background.
    ///
    /// # Errors
    /// Fails if an endpoint or a certificate is invalid.
    ///
    /// # Panics
    /// Panics if called outside a `LocalSet`.
    pub fn start(
        settings: GrpcProxySettings,
        budget: Arc<MemoryBudget>,
    ) -> Result<Rc<GrpcProxy>, ConnectError> {
        let GrpcProxySettings {
            endpoints,
            backend_options,
            keepalive_pings,
            health_check_options,
            logs_calls,
            ..
        } = settings;
        let backend =
            Rc::new(BackendCluster::start(&endpoints, backend_options, keepalive_pings, &budget)?);
        if let Some(interval) = settings.sync_interval {
            let requires_tls = backend.options().uses_tls_for_all(&endpoints);
            spawn_local(sync_endpoints(Rc::clone(&backend), interval, requires_tls));
        }

        let namespace = Namespace(settings.namespace.into());
        let metrics = Rc::<ProxyMetrics>::default();
        let kv = KvProxy::new(
            Rc::clone(&backend),
            namespace.clone(),
            Rc::clone(&metrics),
            settings.enforces_read_order,
        );
        let kv = Rc::new(kv);
        let watches = WatchProxy::new(Rc::clone(&backend), namespace.clone(), Rc::clone(&metrics));
        let registry = ProxyRegistry {
            backend: Rc::clone(&backend),
            kv: Rc::clone(&kv),
            address: settings.advertise_client_url,
            resolver: settings.resolver,
        };

        Ok(Rc::new(GrpcProxy {
            backend,
            namespace,
            metrics,
            kv,
            watches,
            registry,
            health_check_options,
            logs_calls,
            budget,
        }))
    }
}

/// Periodically updates the endpoints from the member list. If `requires_tls` is set, plaintext
/// URLs are ignored, so that client credentials are never sent unencrypted.
async fn sync_endpoints(backend: Rc<BackendCluster>, interval: Duration, requires_tls: bool) {
    loop {
        tokio::time::sleep(interval).await;

        let request = pb::MemberListRequest { linearizable: true };
        let result = backend
            .send_internal_request::<pb::MemberListResponse>(Rpc::MemberList, &request)
            .await;
        let endpoints: Vec<String> = match result {
            // A member without a name has not started yet (clientv3, `Sync`).
            Ok(member_list) => member_list
                .members
                .into_iter()
                .filter(|member| !member.name.is_empty() && !member.is_learner)
                .flat_map(|member| member.client_ur_ls)
                .filter(|url| {
                    !requires_tls || backend.options().uses_tls_for_all(std::slice::from_ref(url))
                })
                .collect(),
            Err(trailers) => {
                tracing::warn!(error = %trailers.status(), "failed to fetch the member list");
                continue;
            }
        };

        if !endpoints.is_empty()
            && let Err(error) = backend.set_endpoints(&endpoints)
        {
            tracing::warn!(%error, "the cluster advertises an unusable endpoint");
        }
    }
}
