//! `etcd grpc-proxy`: a gRPC proxy in front of a cluster.
//!
//! Most calls are passed on unchanged. The proxy adds these functions:
//!
//! - Equal watches of many clients share one watch of the cluster ([`watch`]).
//! - Serializable reads are answered from a cache ([`cache`]).
//! - Clients can be restricted to the keys below a prefix ([`namespace`]).
//! - The member list names the proxies instead of the members ([`registry`]).
//!
//! Behaviour and texts are those of `server/proxy/grpcproxy`, except where a module names a
//! difference. Everything runs on one thread, so there are no locks.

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
mod upstream;
mod watch;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_client::{ConnectError, Options};
use mainstay_grpc::method::Rpc;
use mainstay_limits::memory::Budget;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::spawn_local;

use kv::Kv;
use metrics::Metrics;
use namespace::Namespace;
use registry::Registry;
use upstream::Upstream;
use watch::Watches;

pub use registry::Resolver;
pub use serve::{ConnectionSettings, Listener};

/// Settings of a proxy.
pub struct Settings {
    /// `--endpoints`.
    pub endpoints: Vec<String>,
    /// Connection options and message limits for the members.
    pub upstream: Options,
    /// Whether members are pinged, and if so, whether also without calls in progress
    /// (`--dial-keepalive-time`, `--permit-without-stream`).
    pub pings: Option<bool>,
    /// `--endpoints-auto-sync-interval`: interval at which the member list is read.
    pub sync_interval: Option<Duration>,
    /// `--advertise-client-url`. If it is empty, clients see the members.
    pub advertise_client_url: String,
    /// Connection options for the proxy's own address.
    pub own: Options,
    /// Registry through which proxies find each other.
    pub resolver: Option<Resolver>,
    /// `--namespace`.
    pub namespace: String,
    /// `--experimental-serializable-ordering`: no read returns an older revision than an earlier
    /// one, by any client.
    pub in_order: bool,
    /// `--experimental-enable-grpc-logging`.
    pub logs_calls: bool,
}

/// A proxy without its listeners.
pub struct Proxy {
    upstream: Rc<Upstream>,
    namespace: Namespace,
    metrics: Rc<Metrics>,
    kv: Rc<Kv>,
    watches: Rc<Watches>,
    registry: Registry,
    own: Options,
    logs_calls: bool,
    budget: Arc<Budget>,
}

impl Proxy {
    /// Starts to connect to the cluster. Must be called in a `LocalSet`.
    ///
    /// # Errors
    /// An endpoint or a certificate cannot be used.
    pub fn start(settings: Settings, budget: Arc<Budget>) -> Result<Rc<Proxy>, ConnectError> {
        let Settings { endpoints, upstream, pings, own, logs_calls, .. } = settings;
        let upstream = Rc::new(Upstream::start(&endpoints, upstream, pings, &budget)?);
        if let Some(interval) = settings.sync_interval {
            let requires_tls = upstream.options().have_tls(&endpoints);
            spawn_local(sync_endpoints(Rc::clone(&upstream), interval, requires_tls));
        }
        let namespace = Namespace(settings.namespace.into());
        let counts = Rc::<Metrics>::default();
        let kv =
            Kv::new(Rc::clone(&upstream), namespace.clone(), Rc::clone(&counts), settings.in_order);
        let kv = Rc::new(kv);
        let watches = Watches::new(Rc::clone(&upstream), namespace.clone(), Rc::clone(&counts));
        let registry = Registry {
            upstream: Rc::clone(&upstream),
            kv: Rc::clone(&kv),
            address: settings.advertise_client_url,
            resolver: settings.resolver,
        };
        Ok(Rc::new(Proxy {
            upstream,
            namespace,
            metrics: counts,
            kv,
            watches,
            registry,
            own,
            logs_calls,
            budget,
        }))
    }
}

/// Reads the member list at each interval, and updates the endpoints. With `requires_tls`, the
/// credentials of clients go to no plain one.
async fn sync_endpoints(upstream: Rc<Upstream>, interval: Duration, requires_tls: bool) {
    loop {
        tokio::time::sleep(interval).await;
        let request = pb::MemberListRequest { linearizable: true };
        let found = upstream.request::<pb::MemberListResponse>(Rpc::MemberList, &request).await;
        let endpoints: Vec<String> = match found {
            // A member without a name has not started yet (clientv3, `Sync`).
            Ok(found) => found
                .members
                .into_iter()
                .filter(|member| !member.name.is_empty() && !member.is_learner)
                .flat_map(|member| member.client_ur_ls)
                .filter(|url| {
                    !requires_tls || upstream.options().have_tls(std::slice::from_ref(url))
                })
                .collect(),
            Err(refusal) => {
                tracing::warn!(error = %refusal.status(), "failed to fetch the member list");
                continue;
            }
        };
        if !endpoints.is_empty()
            && let Err(error) = upstream.set_endpoints(&endpoints)
        {
            tracing::warn!(%error, "the cluster advertises an unusable endpoint");
        }
    }
}
