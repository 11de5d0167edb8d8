//! Converts the TLS flags to the settings of listeners and of connections to peers.

use std::sync::Arc;

use mainstay_config::{Config, TlsFiles};
use mainstay_tls::{CertificateAllowList, ClientTls, TlsError, TlsExpiryTracker, TlsSettings};

/// Loads the certificates and CAs for dialing peers. Returns `None` without a peer certificate.
///
/// # Errors
/// Fails if a TLS file is unreadable or invalid.
pub fn load_peer_client_tls(
    config: &Config,
    expiry: &Arc<TlsExpiryTracker>,
) -> Result<Option<ClientTls>, TlsError> {
    let files = &config.peer_tls;
    let client_files = match (&files.client_cert, &files.client_key) {
        (Some(cert), Some(key)) => {
            TlsFiles { cert: Some(cert.clone()), key: Some(key.clone()), ..files.clone() }
        }
        _ => files.clone(),
    };

    // Certificates from `--peer-auto-tls` are self-signed, so they cannot be verified.
    let load_client_tls =
        if files.auto { ClientTls::load_trusting_any_server } else { ClientTls::load };
    tls_settings(config, &client_files, "peer-", expiry).map(load_client_tls).transpose()
}

/// Converts the TLS flags for clients (`prefix` is empty) or peers (`prefix` is `peer-`). Returns
/// `None` if no certificate is configured.
pub fn tls_settings(
    config: &Config,
    files: &TlsFiles,
    prefix: &'static str,
    expiry: &Arc<TlsExpiryTracker>,
) -> Option<TlsSettings> {
    let (cert, key) = files.cert.as_ref().zip(files.key.as_ref())?;
    let allowlist = CertificateAllowList {
        common_names: files.allowed_cns.clone(),
        hosts: files.allowed_hostnames.clone(),
    };

    Some(TlsSettings {
        flag_prefix: prefix,
        trusted_ca_file: files.trusted_ca.clone(),
        client_cert_auth: files.requires_client_cert(),
        common_name_is_user: prefix.is_empty() && files.cert_auth,
        crl_file: files.crl.clone(),
        // If members dial with a separate client certificate, the listener's certificate may be
        // valid only for server authentication.
        restrict_client_only_certs: prefix == "peer-"
            && allowlist.allows_all()
            && files.client_cert.is_none(),
        allowlist,
        check_client_san: prefix == "peer-" && !files.skip_client_san_verification,
        min_version: config.tls_min_version,
        max_version: config.tls_max_version,
        cipher_suites: config.cipher_suites.clone(),
        expiry: Arc::clone(expiry),
        ..TlsSettings::new(cert, key)
    })
}
