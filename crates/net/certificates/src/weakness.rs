//! Logs accepted certificates that are weak by today's standards, each of them once.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use mainstay_types::limits::WEAK_CERTIFICATES_LOGGED_MAX;

use crate::certificate::Certificate;

/// File and serial number of the certificates that were logged.
static LOGGED: Mutex<BTreeSet<(String, Vec<u8>)>> = Mutex::new(BTreeSet::new());

/// Returns descriptions of a certificate's weaknesses.
fn reasons(certificate: &Certificate) -> Vec<String> {
    let bits = certificate.key.short_bits();
    let short = bits.map(|bits| format!("the RSA key has {bits} bits, fewer than 2048"));
    let old = (certificate.version < 3).then(|| {
        format!(
            "the certificate has X.509 version {}, which has no key usages",
            certificate.version
        )
    });
    short.into_iter().chain(old).collect()
}

/// Logs the weakness of a certificate in a file.
pub(crate) fn warn_if_file_weak(certificate: &Certificate, file: &Path) {
    warn_if_weak(certificate, Some(file));
}

/// Logs the weakness of an accepted certificate of the other side.
pub(crate) fn warn_if_peer_weak(certificate: &Certificate) {
    warn_if_weak(certificate, None);
}

fn warn_if_weak(certificate: &Certificate, file: Option<&Path>) {
    let reasons = reasons(certificate);
    if reasons.is_empty() {
        return;
    }
    let file_name = file.map(|file| file.display().to_string());
    let path = file_name.unwrap_or_else(|| "shown in a handshake".to_owned());
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_full = logged.len() >= WEAK_CERTIFICATES_LOGGED_MAX;
    if is_full || !logged.insert((path.clone(), certificate.serial.clone())) {
        return;
    }
    drop(logged);
    let subject = certificate.description();
    let reason = reasons.join("; ");
    tracing::warn!(certificate = subject, path, reason, "accepted a weak certificate");
}
