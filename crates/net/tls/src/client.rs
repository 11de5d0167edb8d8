//! TLS for connections to other members.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};

use super::crl::RevocationList;
use super::{ReloadableConfig, RevocationGuard, TlsError, TlsSettings, load};

/// Client side of TLS. Files are reloaded when they change.
pub struct ClientTls {
    config: ReloadableConfig<ClientConfig>,
    crl: Option<Arc<RevocationList>>,
    server_name: Option<String>,
}

impl ClientTls {
    /// Loads the files in `settings`. A server is trusted if its certificate is signed by a CA in
    /// `trusted_ca_file`, accepted by `allowlist` and not listed in `crl_file`. Without a
    /// `trusted_ca_file`, the system's CAs are used.
    ///
    /// # Errors
    /// Fails if a file or setting is invalid. The error names the flag.
    pub fn load(settings: TlsSettings) -> Result<ClientTls, TlsError> {
        ClientTls::load_files(settings, false)
    }

    /// Loads the files for `--peer-auto-tls`, where every server is trusted.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ClientTls::load`].
    pub fn load_trusting_any_server(settings: TlsSettings) -> Result<ClientTls, TlsError> {
        ClientTls::load_files(settings, true)
    }

    fn load_files(settings: TlsSettings, trust_any_server: bool) -> Result<ClientTls, TlsError> {
        let crl = settings.load_crl()?;
        let verifier_crl = crl.clone();
        let build_config = move |settings: &TlsSettings| {
            load::client_config(settings, trust_any_server, verifier_crl.clone())
        };
        let config = ReloadableConfig::load(settings, Box::new(build_config))?;
        Ok(ClientTls { config, crl, server_name: None })
    }

    /// Verifies server certificates against `server_name`, if given, instead of the dialed host.
    #[must_use]
    pub fn with_server_name(self, server_name: Option<String>) -> ClientTls {
        ClientTls { server_name, ..self }
    }

    /// Returns the configuration for the next handshake.
    pub fn current(&self) -> Arc<ClientConfig> {
        self.config.current()
    }

    /// Reloads changed files. Must be called about every second, on a thread that may block.
    pub fn reload_if_changed(&self) {
        if let Some(crl) = &self.crl {
            crl.reload_if_changed();
        }
        self.config.reload_if_changed();
    }

    /// Registers a connection after its handshake. `chain` holds the server's certificates. The
    /// connection must be run by [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// Fails if one of the certificates is revoked or malformed.
    pub fn register_connection(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> io::Result<Option<RevocationGuard>> {
        let Some((crl, chain)) = self.crl.as_ref().zip(chain) else { return Ok(None) };
        crl.register_connection(chain).map(Some).map_err(io::Error::other)
    }

    /// Returns the name that the certificate of `host` must contain.
    ///
    /// # Errors
    /// Fails if the name is neither a valid DNS name nor an IP address.
    pub fn server_name(&self, host: &str) -> io::Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(io::Error::other)
    }
}
