//! What Kubernetes' objects reveal about a set of data.

use std::ops::ControlFlow;
use std::path::Path;

use anyhow::Result;
use jiff::Timestamp;
use mainstay_env_os::OsDisk;
use mainstay_kube_objects::DecodedValue;
use mainstay_snapshot_file::scan_changes;

/// The keys of the `kube-system` namespace, with the default prefix and with OpenShift's.
pub(crate) const SYSTEM_NAMESPACE_KEYS: [&str; 2] =
    ["/registry/namespaces/kube-system", "/kubernetes.io/namespaces/kube-system"];
/// The control plane renews a Lease under one of these prefixes every few seconds.
const SYSTEM_LEASE_PREFIXES: [&str; 2] =
    ["/registry/leases/kube-system/", "/kubernetes.io/leases/kube-system/"];

/// What a database shows of the Kubernetes cluster that uses it, if there is one.
pub(crate) struct KubernetesFacts {
    /// The UID of the `kube-system` namespace, which is never deleted.
    pub(crate) uid: Option<String>,
    /// The last renewal of a Lease by the control plane.
    pub(crate) renewed_at: Option<Timestamp>,
}

impl KubernetesFacts {
    /// Reads a whole snapshot or database. Encrypted objects reveal nothing.
    pub(crate) fn read_file(path: &Path) -> Result<KubernetesFacts> {
        let mut namespace = Vec::new();
        let mut last_lease = Vec::new();
        scan_changes(&OsDisk, path, |key, value| {
            if SYSTEM_NAMESPACE_KEYS.iter().any(|name| key == name.as_bytes()) {
                value.unwrap_or_default().clone_into(&mut namespace);
            } else if let Some(value) = value
                && SYSTEM_LEASE_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
            {
                value.clone_into(&mut last_lease);
            }
            ControlFlow::Continue(())
        })?;

        let renewed_at = read_field(&last_lease, "/spec/renewTime");
        Ok(KubernetesFacts {
            uid: read_uid(&namespace),
            renewed_at: renewed_at.and_then(|time| time.parse().ok()),
        })
    }
}

/// Returns the UID of a stored object.
pub(crate) fn read_uid(stored_object: &[u8]) -> Option<String> {
    read_field(stored_object, "/metadata/uid")
}

fn read_field(stored_object: &[u8], pointer: &str) -> Option<String> {
    let object = DecodedValue::decode(b"", stored_object, 0).to_json();
    Some(object.pointer(pointer)?.as_str()?.to_owned())
}
