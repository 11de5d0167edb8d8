//! Leases of the operator: the controller's, the lock for restarts, and the report of each host.

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt as _};

use crate::api::{ApiError, Server};
use crate::kinds::{GROUP, NAMESPACE};

pub(crate) fn api(client: Client) -> Api<Lease> {
    Api::namespaced(client, NAMESPACE)
}

/// Returns a Lease that the API does not have yet.
pub(crate) fn new(name: &str) -> Lease {
    let (name, namespace) = (Some(name.to_owned()), Some(NAMESPACE.to_owned()));
    Lease { metadata: ObjectMeta { name, namespace, ..ObjectMeta::default() }, spec: None }
}

/// Returns the name of the Lease with the report of a Node.
pub(crate) fn of_host(node: &str) -> String {
    format!("mainstay-operator-{node}")
}

pub(crate) fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

/// Sets the holder, and the time of the renewal.
pub(crate) fn renew(lease: &mut Lease, holder: Option<String>) {
    let spec = lease.spec.get_or_insert_with(LeaseSpec::default);
    (spec.holder_identity, spec.renew_time) = (holder, Some(MicroTime(Timestamp::now())));
}

/// Returns whether the holder of a Lease has renewed it lately.
pub(crate) fn is_fresh(lease: &Lease, age_max: u64) -> bool {
    let time = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    time.is_some_and(|time| Timestamp::now().as_second().abs_diff(time.0.as_second()) < age_max)
}

/// Returns an annotation of the operator.
pub(crate) fn annotation<'a>(lease: &'a Lease, name: &str) -> Option<&'a str> {
    lease.annotations().get(&format!("{GROUP}/{name}")).map(String::as_str)
}

pub(crate) fn annotate(lease: &mut Lease, name: &str, text: String) {
    lease.annotations_mut().insert(format!("{GROUP}/{name}"), text);
}

/// Creates a new Lease, or replaces one that was read. Another writer in between is a conflict.
pub(crate) async fn write(server: &Server, lease: &Lease) -> Result<Lease, ApiError> {
    let write = |client| async move {
        match lease.resource_version() {
            Some(_) => api(client).replace(&lease.name_any(), &PostParams::default(), lease).await,
            None => api(client).create(&PostParams::default(), lease).await,
        }
    };
    server.call(write).await
}
