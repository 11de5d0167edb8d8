//! Warns once about each accepted certificate that is weak by current standards.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use mainstay_types::limits::WEAK_CERTIFICATES_LOGGED_MAX;

use crate::certificate::Certificate;

/// File and serial number of the certificates that were logged.
static LOGGED_CERTIFICATES: Mutex<BTreeSet<(String, Vec<u8>)>> = Mutex::new(BTreeSet::new());

fn describe_weaknesses(certificate: &Certificate) -> Vec<String> {
    let mut weaknesses = Vec::new();
    if let Some(bits) = certificate.key.weak_rsa_bits() {
        weaknesses.push(format!("the RSA key has {bits} bits, fewer than 2048"));
    }
    if certificate.version < 3 {
        weaknesses.push(format!(
            "the certificate has X.509 version {}, which has no key usages",
            certificate.version
        ));
    }
    weaknesses
}

/// Logs a warning if a certificate loaded from `file` is weak.
pub(crate) fn warn_if_loaded_cert_is_weak(certificate: &Certificate, file: &Path) {
    warn_if_weak(certificate, Some(file));
}

/// Logs a warning if a certificate accepted from a peer is weak.
pub(crate) fn warn_if_peer_cert_is_weak(certificate: &Certificate) {
    warn_if_weak(certificate, None);
}

fn warn_if_weak(certificate: &Certificate, file: Option<&Path>) {
    let reasons = describe_weaknesses(certificate);
    if reasons.is_empty() {
        return;
    }

    let file_name = file.map(|file| file.display().to_string());
    let path = file_name.unwrap_or_else(|| "shown in a handshake".to_owned());
    let mut logged_certificates =
        LOGGED_CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner);
    if logged_certificates.len() >= WEAK_CERTIFICATES_LOGGED_MAX {
        return;
    }
    let is_first_warning = logged_certificates.insert((path.clone(), certificate.serial.clone()));
    if !is_first_warning {
        return;
    }
    drop(logged_certificates);

    let subject = certificate.description();
    let reason = reasons.join("; ");
    tracing::warn!(certificate = subject, path, reason, "accepted a weak certificate");
}
