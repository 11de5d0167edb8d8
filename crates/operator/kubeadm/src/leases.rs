//! The operator's Kubernetes Leases: leader election, the restart lock, restore announcements and
//! each host's report.
//!
//! Many service accounts have permission to write Leases, for their own leader elections, and could
//! forge these. The operators therefore sign their Leases with a key derived from `pki/sa.key`, and
//! treat a Lease without a valid signature as empty.

use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt as _};

use crate::api::{ApiClient, ApiError};
use crate::keys;
use crate::kinds::{API_GROUP, NAMESPACE};

/// The annotation that holds the hex-encoded HMAC of a Lease.
const SIGNATURE_ANNOTATION: &str = "signature";

fn api(client: Client) -> Api<Lease> {
    Api::namespaced(client, NAMESPACE)
}

/// Returns an empty Lease that has not been stored yet.
pub(crate) fn new(name: &str) -> Lease {
    let name = Some(name.to_owned());
    let namespace = Some(NAMESPACE.to_owned());
    Lease { metadata: ObjectMeta { name, namespace, ..ObjectMeta::default() }, spec: None }
}

/// Returns the name of the Lease that holds a Node's report.
pub(crate) fn host_lease_name(node: &str) -> String {
    format!("mainstay-operator-{node}")
}

pub(crate) fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

/// Sets the holder, and sets the renewal time to now.
pub(crate) fn renew(lease: &mut Lease, holder: Option<String>) {
    let spec = lease.spec.get_or_insert_with(LeaseSpec::default);
    spec.holder_identity = holder;
    spec.renew_time = Some(MicroTime(Timestamp::now()));
}

/// Returns whether the Lease's renewal time is less than `max_age_secs` from now.
pub(crate) fn is_fresh(lease: &Lease, max_age_secs: u64) -> bool {
    let renew_time = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    renew_time.is_some_and(|renew_time| {
        Timestamp::now().as_second().abs_diff(renew_time.0.as_second()) < max_age_secs
    })
}

/// Returns the annotation `name`, which is qualified with the operator's API group.
pub(crate) fn annotation<'a>(lease: &'a Lease, name: &str) -> Option<&'a str> {
    lease.annotations().get(&format!("{API_GROUP}/{name}")).map(String::as_str)
}

pub(crate) fn annotate(lease: &mut Lease, name: &str, value: String) {
    lease.annotations_mut().insert(format!("{API_GROUP}/{name}"), value);
}

/// Returns the operator's annotations, except for the signature.
pub(crate) fn signed_annotations(lease: &Lease) -> Vec<(&str, &str)> {
    let annotations = lease.annotations().iter().filter_map(|(name, value)| {
        Some((name.strip_prefix(API_GROUP)?.strip_prefix('/')?, value.as_str()))
    });
    annotations.filter(|(name, _)| *name != SIGNATURE_ANNOTATION).collect()
}

/// Serializes the signed fields of a Lease. They include every field that the operator relies on.
fn signature_payload(lease: &Lease) -> String {
    let renew_time =
        lease.spec.as_ref().and_then(|spec| Some(spec.renew_time.as_ref()?.0.as_second()));
    serde_json::json!([lease.name_any(), holder(lease), renew_time, signed_annotations(lease)])
        .to_string()
}

fn sign_lease(key: &hmac::Key, mut lease: Lease) -> Lease {
    let signature = hex::encode(hmac::sign(key, signature_payload(&lease).as_bytes()));
    annotate(&mut lease, SIGNATURE_ANNOTATION, signature);
    lease
}

/// Returns the Lease if its signature is valid. Otherwise returns an empty Lease with the same
/// resource version, so that writing it replaces the invalid one.
fn clear_unless_signed(key: &hmac::Key, lease: Lease) -> Lease {
    let signature = hex::decode(annotation(&lease, SIGNATURE_ANNOTATION).unwrap_or_default());
    let payload = signature_payload(&lease);
    if signature.is_ok_and(|signature| hmac::verify(key, payload.as_bytes(), &signature).is_ok()) {
        return lease;
    }

    let mut empty_lease = new(&lease.name_any());
    empty_lease.metadata.resource_version = lease.metadata.resource_version;
    empty_lease
}

fn signing_key(server: &ApiClient) -> Result<hmac::Key, ApiError> {
    Ok(keys::derive_lease_key(&server.pki_dir.join("sa.key"))?)
}

/// Reads a Lease. Returns an empty one if it is missing or its signature is invalid.
pub(crate) async fn read(server: &ApiClient, name: &str) -> Result<Lease, ApiError> {
    let lease = server.call(|client| async { api(client).get_opt(name).await }).await?;
    Ok(clear_unless_signed(&signing_key(server)?, lease.unwrap_or_else(|| new(name))))
}

/// Returns all Leases by name.
pub(crate) async fn read_all(server: &ApiClient) -> Result<BTreeMap<String, Lease>, ApiError> {
    let leases =
        server.call(|client| async { api(client).list(&ListParams::default()).await }).await?;
    let key = signing_key(server)?;
    Ok(leases
        .into_iter()
        .map(|lease| (lease.name_any(), clear_unless_signed(&key, lease)))
        .collect())
}

/// Signs a Lease and creates it, or replaces it if it has a resource version. Fails with a conflict
/// if another writer has changed it since it was read.
pub(crate) async fn write(server: &ApiClient, lease: &Lease) -> Result<Lease, ApiError> {
    let lease = &sign_lease(&signing_key(server)?, lease.clone());
    let create_or_replace = |client| async move {
        match lease.resource_version() {
            Some(_) => api(client).replace(&lease.name_any(), &PostParams::default(), lease).await,
            None => api(client).create(&PostParams::default(), lease).await,
        }
    };
    server.call(create_or_replace).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsigned_or_tampered_kubernetes_lease_is_read_as_empty() {
        let [key, other_key] = [b"a", b"b"].map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret));
        let mut lease = new("restore");
        renew(&mut lease, Some("node-1".to_owned()));
        annotate(&mut lease, "stop-at", "12".to_owned());
        lease.metadata.resource_version = Some("7".to_owned());
        let signed_lease = sign_lease(&key, lease.clone());
        assert_eq!(clear_unless_signed(&key, signed_lease.clone()), signed_lease);

        let changes: [fn(&mut Lease); 4] = [
            |lease| annotate(lease, "stop-at", "13".to_owned()),
            |lease| lease.metadata.name = Some("restart".to_owned()),
            |lease| lease.spec.as_mut().unwrap().holder_identity = Some("node-2".to_owned()),
            |lease| {
                lease.spec.as_mut().unwrap().renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH))
            },
        ];
        let tampered_leases = changes.map(|change| {
            let mut tampered_lease = signed_lease.clone();
            change(&mut tampered_lease);
            tampered_lease
        });
        for forged_lease in
            tampered_leases.into_iter().chain([lease.clone(), sign_lease(&other_key, lease)])
        {
            let result = clear_unless_signed(&key, forged_lease);
            assert_eq!((holder(&result), signed_annotations(&result)), (None, Vec::new()));
            assert_eq!(result.resource_version().as_deref(), Some("7"));
        }
    }
}
