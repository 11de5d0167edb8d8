//! Leases of the operator: the controller's, the lock for restarts, and the report of each host.
//!
//! Many accounts may write Leases, for their own elections. So the operators sign theirs with a key
//! from `pki/sa.key`, and read a Lease without a valid signature as an empty one.

use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt as _};

use crate::api::{ApiError, Server};
use crate::keys;
use crate::kinds::{GROUP, NAMESPACE};

/// The annotation with the signature.
const SIGNATURE: &str = "signature";

fn api(client: Client) -> Api<Lease> {
    Api::namespaced(client, NAMESPACE)
}

/// Returns a Lease that the API does not have yet.
pub(crate) fn new(name: &str) -> Lease {
    let name = Some(name.to_owned());
    let namespace = Some(NAMESPACE.to_owned());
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

/// Returns the annotations of the operator, but for the signature.
pub(crate) fn notes(lease: &Lease) -> Vec<(&str, &str)> {
    let own = lease.annotations().iter().filter_map(|(name, text)| {
        Some((name.strip_prefix(GROUP)?.strip_prefix('/')?, text.as_str()))
    });
    own.filter(|(name, _)| *name != SIGNATURE).collect()
}

/// Returns everything that the operator reads of a Lease.
fn signed_text(lease: &Lease) -> String {
    let time = lease.spec.as_ref().and_then(|spec| Some(spec.renew_time.as_ref()?.0.as_second()));
    serde_json::json!([lease.name_any(), holder(lease), time, notes(lease)]).to_string()
}

fn signed(key: &hmac::Key, mut lease: Lease) -> Lease {
    let signature = hex::encode(hmac::sign(key, signed_text(&lease).as_bytes()));
    annotate(&mut lease, SIGNATURE, signature);
    lease
}

/// Returns the Lease if an operator has written it, and else an empty one that can replace it.
fn checked(key: &hmac::Key, lease: Lease) -> Lease {
    let signature = hex::decode(annotation(&lease, SIGNATURE).unwrap_or_default());
    let text = signed_text(&lease);
    if signature.is_ok_and(|signature| hmac::verify(key, text.as_bytes(), &signature).is_ok()) {
        return lease;
    }
    let mut empty = new(&lease.name_any());
    empty.metadata.resource_version = lease.metadata.resource_version;
    empty
}

fn key(server: &Server) -> Result<hmac::Key, ApiError> {
    Ok(keys::of_leases(&server.pki.join("sa.key"))?)
}

/// Returns a Lease, which is empty if it is missing.
pub(crate) async fn read(server: &Server, name: &str) -> Result<Lease, ApiError> {
    let lease = server.call(|client| async { api(client).get_opt(name).await }).await?;
    Ok(checked(&key(server)?, lease.unwrap_or_else(|| new(name))))
}

/// Returns all Leases by name.
pub(crate) async fn read_all(server: &Server) -> Result<BTreeMap<String, Lease>, ApiError> {
    let all =
        server.call(|client| async { api(client).list(&ListParams::default()).await }).await?;
    let key = key(server)?;
    Ok(all.into_iter().map(|lease| (lease.name_any(), checked(&key, lease))).collect())
}

/// Creates a new Lease, or replaces one that was read. Another writer in between is a conflict.
pub(crate) async fn write(server: &Server, lease: &Lease) -> Result<Lease, ApiError> {
    let lease = &signed(&key(server)?, lease.clone());
    let write = |client| async move {
        match lease.resource_version() {
            Some(_) => api(client).replace(&lease.name_any(), &PostParams::default(), lease).await,
            None => api(client).create(&PostParams::default(), lease).await,
        }
    };
    server.call(write).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_believed_only_as_an_operator_has_signed_it() {
        let [key, other] = [b"a", b"b"].map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret));
        let mut lease = new("restore");
        renew(&mut lease, Some("node-1".to_owned()));
        annotate(&mut lease, "stop-at", "12".to_owned());
        lease.metadata.resource_version = Some("7".to_owned());
        let ours = signed(&key, lease.clone());
        assert_eq!(checked(&key, ours.clone()), ours);
        let changes: [fn(&mut Lease); 4] = [
            |it| annotate(it, "stop-at", "13".to_owned()),
            |it| it.metadata.name = Some("restart".to_owned()),
            |it| it.spec.as_mut().unwrap().holder_identity = Some("node-2".to_owned()),
            |it| it.spec.as_mut().unwrap().renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH)),
        ];
        let changed = changes.map(|change| {
            let mut changed = ours.clone();
            change(&mut changed);
            changed
        });
        for forged in changed.into_iter().chain([lease.clone(), signed(&other, lease)]) {
            let read = checked(&key, forged);
            assert_eq!((holder(&read), notes(&read)), (None, Vec::new()));
            assert_eq!(read.resource_version().as_deref(), Some("7"));
        }
    }
}
