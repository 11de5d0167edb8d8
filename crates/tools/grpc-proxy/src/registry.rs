//! The registry of proxies. Each proxy keeps a leased key under `--resolver-prefix`, in the format
//! of etcd's `clientv3/naming/endpoints`.

use std::rc::Rc;
use std::time::Duration;

use mainstay_grpc::method::Rpc;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use serde_json::{Value, json};

use crate::backend::BackendCluster;
use crate::grpc::{ErrorTrailers, decode_message};
use crate::kv::KvProxy;

/// Delay after a failed registration (etcd, `registerRetryRate`).
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of renewals within the time to live of the lease.
const RENEWALS_PER_TTL: u32 = 3;
/// Timeout for revoking the lease when the proxy stops.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Where and for how long proxies register themselves in the cluster.
#[derive(Clone, Debug)]
pub struct ProxyRegistrySettings {
    /// `--resolver-prefix`: the key prefix under which proxies register.
    pub prefix: String,
    /// `--resolver-ttl`: number of seconds after which a dead proxy is removed.
    pub ttl_seconds: i64,
}

/// Registers this proxy, and lists all proxies in response to `MemberList`.
pub(crate) struct ProxyRegistry {
    pub(crate) backend: Rc<BackendCluster>,
    pub(crate) kv: Rc<KvProxy>,
    /// `--advertise-client-url`.
    pub(crate) address: String,
    pub(crate) resolver: Option<ProxyRegistrySettings>,
}

impl ProxyRegistry {
    /// Returns the registered proxies, or only this one if there are none. As in etcd, the
    /// response has no header.
    pub(crate) async fn members(&self) -> pb::MemberListResponse {
        let mut members = self.fetch_registered_proxies().await.unwrap_or_default();
        if members.is_empty() {
            members = vec![proxy_member(host_name(), self.address.clone())];
        }
        pb::MemberListResponse { members, ..pb::MemberListResponse::default() }
    }

    async fn fetch_registered_proxies(&self) -> Option<Vec<pb::Member>> {
        let prefix = format!("{}/", self.resolver.as_ref()?.prefix);
        let mut range_end = prefix.clone().into_bytes();
        // The last byte is '/', so incrementing it cannot overflow.
        *range_end.last_mut()? += 1;
        let request = pb::RangeRequest {
            key: prefix.into(),
            range_end: range_end.into(),
            serializable: true,
            ..pb::RangeRequest::default()
        };

        let request = request.encode_to_vec().into();
        let response_bytes = self.kv.internal_range(request).await.ok()?;
        let response: pb::RangeResponse = decode_message(response_bytes).ok()?;

        let parse_registration = |kv: &mainstay_proto::mvccpb::KeyValue| {
            let endpoint: Value = serde_json::from_slice(&kv.value).ok()?;
            let metadata: Value = serde_json::from_str(endpoint["Metadata"].as_str()?).ok()?;
            let name = metadata["name"].as_str().unwrap_or_default();
            Some(proxy_member(name.to_owned(), endpoint["Addr"].as_str()?.to_owned()))
        };
        Some(response.kvs.iter().filter_map(parse_registration).collect())
    }

    /// Keeps the proxy registered until `stop` completes, then deregisters it.
    pub(crate) async fn keep_registered(&self, stop: impl Future<Output = ()>) {
        let Some(resolver) = &self.resolver else { return stop.await };

        let lease_id = std::cell::Cell::new(0);
        let registration_loop = async {
            loop {
                let Err(trailers) = self.register_and_renew(resolver, &lease_id).await;
                let status = trailers.status();
                tracing::warn!(error = %status, "not registered; trying again");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = stop => {}
            () = registration_loop => {}
        }

        if lease_id.get() != 0 {
            let request = pb::LeaseRevokeRequest { id: lease_id.get() };
            let revoke_call = self
                .backend
                .send_internal_request::<pb::LeaseRevokeResponse>(Rpc::LeaseRevoke, &request);
            let error = match tokio::time::timeout(REVOKE_TIMEOUT, revoke_call).await {
                Ok(Ok(_)) => return,
                Ok(Err(trailers)) => trailers.status().to_string(),
                Err(_) => format!("no member responded within {REVOKE_TIMEOUT:?}"),
            };
            tracing::warn!(
                "lease-ttl" = resolver.ttl_seconds,
                error,
                "this proxy stays listed until its lease expires"
            );
        }
    }

    /// Registers the proxy under a new lease, and renews the lease until a request fails or it
    /// expires. Stores its ID in `lease_id`, so that the caller can revoke it.
    async fn register_and_renew(
        &self,
        resolver: &ProxyRegistrySettings,
        lease_id: &std::cell::Cell<i64>,
    ) -> Result<!, ErrorTrailers> {
        let ttl = resolver.ttl_seconds;
        let grant_request = pb::LeaseGrantRequest { ttl, id: 0 };
        let lease: pb::LeaseGrantResponse =
            self.backend.send_internal_request(Rpc::LeaseGrant, &grant_request).await?;
        lease_id.set(lease.id);

        let endpoint = json!({
            "Op": 0,
            "Addr": self.address,
            "Metadata": json!({ "name": host_name() }).to_string(),
        });
        let put_request = pb::PutRequest {
            key: self
                .kv
                .namespace()
                .prefix_key(&format!("{}/{}", resolver.prefix, self.address).into()),
            value: endpoint.to_string().into(),
            lease: lease.id,
            ..pb::PutRequest::default()
        };
        self.backend.send_internal_request::<pb::PutResponse>(Rpc::Put, &put_request).await?;
        tracing::info!(addr = self.address, "lease-ttl" = ttl, "registered session with lease");

        let renewal_request = pb::LeaseKeepAliveRequest { id: lease.id };
        let renewal_interval =
            Duration::from_secs(lease.ttl.max(1).unsigned_abs()) / RENEWALS_PER_TTL;
        loop {
            tokio::time::sleep(renewal_interval).await;
            let response: pb::LeaseKeepAliveResponse =
                self.backend.send_internal_request(Rpc::LeaseKeepAlive, &renewal_request).await?;
            if response.ttl <= 0 {
                return Err(mainstay_grpc::errors::LEASE_NOT_FOUND.status().into());
            }
        }
    }
}

fn proxy_member(name: String, client_url: String) -> pb::Member {
    pb::Member { name, client_ur_ls: vec![client_url], ..pb::Member::default() }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
