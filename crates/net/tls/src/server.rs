//! TLS for listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use mainstay_certificates::{Certificate, with_handshake_reason};
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::client_expiry::ClientCertificateGuard;
use super::crl::RevocationList;
use super::reload::TlsReloadThread;
use super::{ReloadableConfig, RevocationGuard, TlsError, TlsSettings, common_name, load, san};

use crate::errors::CertificateRejection;

/// Server side of TLS for one listener. Files are reloaded when they change.
pub struct ServerTls {
    config: Arc<ReloadableConfig<ServerConfig>>,
    crl: Option<Arc<RevocationList>>,
    reload_thread: TlsReloadThread,
}

impl ServerTls {
    /// Loads the certificate, key, CAs and revocation list in `settings`, and starts the thread that
    /// reloads them.
    ///
    /// # Errors
    /// Fails if a file or setting is invalid, in which case the error names the flag, or if the
    /// thread cannot be spawned.
    pub fn load(settings: TlsSettings) -> Result<ServerTls, TlsError> {
        let crl = settings.load_crl()?;
        load::warn_if_key_readable_by_others(&settings);
        let config = Arc::new(ReloadableConfig::load(settings, Box::new(load::server_config))?);

        let reloaded_crl = crl.clone();
        let reloaded_config = Arc::clone(&config);
        let reload_thread = TlsReloadThread::start(move || {
            if let Some(crl) = &reloaded_crl {
                crl.reload_if_changed();
            }
            reloaded_config.reload_if_changed();
            reloaded_config.settings.expiry.warn_if_expiring();
        });
        Ok(ServerTls { config, crl, reload_thread: reload_thread.map_err(TlsError::Thread)? })
    }

    /// Performs the handshake with a client of `etcd grpc-proxy`. The caller must apply a timeout,
    /// and run the connection with [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// Fails if the client does not speak TLS or its certificate is rejected.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: IO,
    ) -> io::Result<(TlsStream<IO>, Option<RevocationGuard>)> {
        let acceptor = TlsAcceptor::from(self.reload_config().await);
        let stream = acceptor.accept(io).await.map_err(with_handshake_reason)?;

        let (_, session) = stream.get_ref();
        let guard =
            self.register_connection(session.peer_certificates()).map_err(io::Error::other)?;
        Ok((stream, guard))
    }

    /// Reloads changed files and returns the configuration, so that, as in etcd, the first handshake
    /// after a change uses the new files. If reading a file blocks, the previous configuration is
    /// returned, and later handshakes do not wait for that file.
    pub async fn reload_config(&self) -> Arc<ServerConfig> {
        self.reload_thread.reload().await;
        self.config.current()
    }

    /// Returns the user name in a client's verified certificate. Returns an empty name if the
    /// certificate has no common name, and `None` unless `common_name_is_user` is set.
    pub fn certificate_user_name(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> Option<String> {
        let cert = chain?.first().filter(|_| self.config.settings.common_name_is_user)?;
        Some(common_name(cert).unwrap_or_default())
    }

    /// Tracks the expiry of a client's verified certificate. Peers report their own certificates.
    pub fn track_client_expiry(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> Option<ClientCertificateGuard> {
        let settings = &self.config.settings;
        // The rest of the chain may contain certificates that the verification did not use.
        let leaf = chain?.first().filter(|_| settings.side() == "client")?;
        settings.expiry.track_client(&Certificate::from_der(leaf).ok()?)
    }

    /// Registers a client after its handshake, unless one of its certificates is revoked. The
    /// connection must be run by [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// Fails with upstream's message if a certificate is revoked or malformed.
    pub fn register_connection(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
    ) -> Result<Option<RevocationGuard>, CertificateRejection> {
        let Some((crl, chain)) = self.crl.as_ref().zip(chain) else { return Ok(None) };
        crl.register_connection(chain).map(Some)
    }

    /// Checks after the handshake that the client's address matches its certificate, if the
    /// settings require it. `remote` is the address, which is empty for a unix socket.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or not valid for the address.
    pub async fn check_san(
        &self,
        chain: Option<&[CertificateDer<'static>]>,
        remote: &str,
    ) -> Result<(), CertificateRejection> {
        let TlsSettings { restrict_client_only_certs, check_client_san, .. } = self.config.settings;
        if !restrict_client_only_certs && !check_client_san {
            return Ok(());
        }
        let Some(cert) = chain.and_then(<[_]>::first) else { return Ok(()) };

        let cert = Certificate::from_der(cert)?;
        let remote = remote.parse::<SocketAddr>().ok().map(|remote| remote.ip());
        if restrict_client_only_certs && !cert.allows_server_auth() {
            san::check_client_only_cert(&cert, remote).await?;
        }
        match remote.filter(|_| check_client_san) {
            Some(remote) => san::check_client_address(&cert, remote).await,
            None => Ok(()),
        }
    }
}
