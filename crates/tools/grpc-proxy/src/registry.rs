//! Registry of proxies: each has a key below `--resolver-prefix`, with a lease, in the form of Go's
//! `clientv3/naming/endpoints`.

use std::rc::Rc;
use std::time::Duration;

use mainstay_grpc::method::Rpc;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use serde_json::{Value, json};

use crate::grpc::{Refusal, own_headers, read};
use crate::kv::Kv;
use crate::upstream::Upstream;

/// Pause after a failed registration (etcd, `registerRetryRate`).
const RETRY: Duration = Duration::from_secs(1);
/// Number of renewals within the time to live of the lease.
const RENEWALS_PER_TTL: u32 = 3;
/// Timeout for revoking the lease when the proxy stops.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Location of the registry.
#[derive(Clone, Debug)]
pub struct Resolver {
    /// `--resolver-prefix`.
    pub prefix: String,
    /// `--resolver-ttl`: number of seconds after which a dead proxy is removed.
    pub ttl_seconds: i64,
}

/// Source of the member list for clients.
pub(crate) struct Registry {
    pub(crate) upstream: Rc<Upstream>,
    pub(crate) kv: Rc<Kv>,
    /// `--advertise-client-url`.
    pub(crate) address: String,
    pub(crate) resolver: Option<Resolver>,
}

impl Registry {
    /// Returns the registered proxies, or only this one if there are none. Like etcd's, the reply
    /// has no header.
    pub(crate) async fn members(&self) -> pb::MemberListResponse {
        let mut members = self.registered().await.unwrap_or_default();
        if members.is_empty() {
            members = vec![member(host_name(), self.address.clone())];
        }
        pb::MemberListResponse { members, ..pb::MemberListResponse::default() }
    }

    async fn registered(&self) -> Option<Vec<pb::Member>> {
        let prefix = format!("{}/", self.resolver.as_ref()?.prefix);
        let mut range_end = prefix.clone().into_bytes();
        // The prefix ends with '/', which has a successor.
        *range_end.last_mut()? += 1;
        let request = pb::RangeRequest {
            key: prefix.into(),
            range_end: range_end.into(),
            serializable: true,
            ..pb::RangeRequest::default()
        };
        let request = request.encode_to_vec().into();
        let answer = self.kv.call(Rpc::Range, &own_headers(), request).await.ok()?;
        let found: pb::RangeResponse = read(answer).ok()?;
        let read = |kv: &mainstay_proto::mvccpb::KeyValue| {
            let endpoint: Value = serde_json::from_slice(&kv.value).ok()?;
            let metadata: Value = serde_json::from_str(endpoint["Metadata"].as_str()?).ok()?;
            let name = metadata["name"].as_str().unwrap_or_default();
            Some(member(name.to_owned(), endpoint["Addr"].as_str()?.to_owned()))
        };
        Some(found.kvs.iter().filter_map(read).collect())
    }

    /// Keeps the proxy registered until `stop`, then removes it.
    pub(crate) async fn keep_registered(&self, stop: impl Future<Output = ()>) {
        let Some(resolver) = &self.resolver else { return stop.await };
        let lease = std::cell::Cell::new(0);
        let staying = async {
            loop {
                let Err(refusal) = self.register_once(resolver, &lease).await;
                let status = refusal.status();
                tracing::warn!(error = %status, "not registered; trying again");
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = stop => {}
            () = staying => {}
        }
        if lease.get() != 0 {
            let request = pb::LeaseRevokeRequest { id: lease.get() };
            let revoking =
                self.upstream.request::<pb::LeaseRevokeResponse>(Rpc::LeaseRevoke, &request);
            let error = match tokio::time::timeout(REVOKE_TIMEOUT, revoking).await {
                Ok(Ok(_)) => return,
                Ok(Err(refusal)) => refusal.status().to_string(),
                Err(_) => format!("no member responded within {REVOKE_TIMEOUT:?}"),
            };
            tracing::warn!(
                "lease-ttl" = resolver.ttl_seconds,
                error,
                "this proxy stays listed until its lease expires"
            );
        }
    }

    /// Registers the proxy with a new lease, and renews it until it ends.
    async fn register_once(
        &self,
        resolver: &Resolver,
        lease: &std::cell::Cell<i64>,
    ) -> Result<std::convert::Infallible, Refusal> {
        let ttl = resolver.ttl_seconds;
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted: pb::LeaseGrantResponse =
            self.upstream.request(Rpc::LeaseGrant, &grant).await?;
        lease.set(granted.id);
        let endpoint = json!({
            "Op": 0,
            "Addr": self.address,
            "Metadata": json!({ "name": host_name() }).to_string(),
        });
        let put = pb::PutRequest {
            key: self.kv.namespace().key(&format!("{}/{}", resolver.prefix, self.address).into()),
            value: endpoint.to_string().into(),
            lease: granted.id,
            ..pb::PutRequest::default()
        };
        self.upstream.request::<pb::PutResponse>(Rpc::Put, &put).await?;
        tracing::info!(addr = self.address, "lease-ttl" = ttl, "registered session with lease");
        let renewal = pb::LeaseKeepAliveRequest { id: granted.id };
        let pause = Duration::from_secs(granted.ttl.max(1).unsigned_abs()) / RENEWALS_PER_TTL;
        loop {
            tokio::time::sleep(pause).await;
            let renewed: pb::LeaseKeepAliveResponse =
                self.upstream.request(Rpc::LeaseKeepAlive, &renewal).await?;
            if renewed.ttl <= 0 {
                return Err(mainstay_grpc::errors::LEASE_NOT_FOUND.status().into());
            }
        }
    }
}

fn member(name: String, client_url: String) -> pb::Member {
    pb::Member { name, client_ur_ls: vec![client_url], ..pb::Member::default() }
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim_end().to_owned()
}
