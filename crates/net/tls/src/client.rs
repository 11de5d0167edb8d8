//! TLS for connections to other members.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};

use super::crl::RevocationList;
use super::{HotReload, RevocationGuard, TlsError, TlsSettings, load};

/// Client side of TLS. Files are reloaded when they change.
pub struct ClientTls {
    config: HotReload<ClientConfig>,
    revoked: Option<Arc<RevocationList>>,
    server_name: Option<String>,
}

impl ClientTls {
    /// Loads the files. The member presents the certificate of `files`. Trusted are servers that
    /// `trusted_ca_file` has signed and `allowed` accepts. Without a `trusted_ca_file`, the
    /// CAs of the system are trusted. Certificates in `crl_file` are refused.
    ///
    /// # Errors
    /// The flag whose file is invalid, and the reason.
    pub fn load(files: TlsSettings) -> Result<ClientTls, TlsError> {
        ClientTls::load_with(files, false)
    }

    /// Loads the files for `--peer-auto-tls`, where every server is trusted.
    ///
    /// # Errors
    /// As for [`ClientTls::load`].
    pub fn load_trusting_any_server(files: TlsSettings) -> Result<ClientTls, TlsError> {
        ClientTls::load_with(files, true)
    }

    fn load_with(files: TlsSettings, trust_any_server: bool) -> Result<ClientTls, TlsError> {
        let revoked = files.load_crl()?;
        let known = revoked.clone();
        let make =
            move |files: &TlsSettings| load::client_config(files, trust_any_server, known.clone());
        let config = HotReload::load(files, Box::new(make))?;
        Ok(ClientTls { config, revoked, server_name: None })
    }

    /// Requires `server_name`, if given, in the certificates of all servers instead of their hosts.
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
        if let Some(revoked) = &self.revoked {
            revoked.reload_if_changed();
        }
        self.config.reload_if_changed();
    }

    /// Registers a connection after its handshake. `shown` are the certificates of the server. The
    /// connection must be run by [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// One of the certificates is revoked.
    pub fn register_connection(
        &self,
        shown: Option<&[CertificateDer<'static>]>,
    ) -> io::Result<Option<RevocationGuard>> {
        let Some((revoked, shown)) = self.revoked.as_ref().zip(shown) else { return Ok(None) };
        revoked.register_connection(shown).map(Some).map_err(io::Error::other)
    }

    /// Returns the name that the certificate of `host` must contain.
    ///
    /// # Errors
    /// The name cannot be in a certificate.
    pub fn server_name(&self, host: &str) -> io::Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(io::Error::other)
    }
}
