//! TLS for listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_certificates::{Certificate, with_handshake_reason};
use mainstay_env_os::threads;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::client_expiry::ClientCertificateGuard;
use super::crl::RevocationList;
use super::{ReloadableConfig, RevocationGuard, TlsError, TlsSettings, common_name, load, san};

use crate::errors::CertificateRejection;

/// Maximum number of reloads queued in blocking pools. The limit is needed because a reload stays
/// queued even if its handshake is abandoned.
const QUEUED_RELOADS_MAX: usize = 1024;
/// Maximum time that a handshake waits for a reload. It is short because a follower may need a new
/// connection to renew a lease.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Server side of TLS for one listener. Files are reloaded when they change.
pub struct ServerTls {
    config: ReloadableConfig<ServerConfig>,
    crl: Option<Arc<RevocationList>>,
    reload_permits: Arc<Semaphore>,
    /// The last reload that a handshake has given up on.
    overdue_reload: Mutex<Option<JoinHandle<()>>>,
}

impl ServerTls {
    /// Loads the certificate, key, CAs and revocation list in `settings`.
    ///
    /// # Errors
    /// Fails if a file or setting is invalid. The error names the flag.
    pub fn load(settings: TlsSettings) -> Result<ServerTls, TlsError> {
        let crl = settings.load_crl()?;
        load::warn_if_key_readable_by_others(&settings);
        Ok(ServerTls {
            config: ReloadableConfig::load(settings, Box::new(load::server_config))?,
            crl,
            reload_permits: Arc::new(Semaphore::new(QUEUED_RELOADS_MAX)),
            overdue_reload: Mutex::default(),
        })
    }

    /// Performs the handshake with a client of `etcd grpc-proxy`. The caller must apply a timeout,
    /// and run the connection with [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// Fails if the client does not speak TLS or its certificate is rejected.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        self: &Arc<Self>,
        io: IO,
    ) -> io::Result<(TlsStream<IO>, Option<RevocationGuard>)> {
        let acceptor = TlsAcceptor::from(self.reload_config().await);
        let stream = acceptor.accept(io).await.map_err(with_handshake_reason)?;

        let (_, session) = stream.get_ref();
        let guard =
            self.register_connection(session.peer_certificates()).map_err(io::Error::other)?;
        Ok((stream, guard))
    }

    /// Reloads changed files on the runtime's blocking pool and returns the configuration, so that,
    /// as in etcd, the first handshake after a change uses the new files. If reading a file blocks,
    /// the previous configuration is returned, and later handshakes do not wait for that file.
    pub async fn reload_config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let are_files_stalled =
            self.overdue_reload.lock().as_ref().is_some_and(|reload| !reload.is_finished());
        if !are_files_stalled {
            self.reload_until(Instant::now() + RELOAD_TIMEOUT).await;
        }
        self.config.current()
    }

    async fn reload_until(self: &Arc<Self>, deadline: Instant) {
        let permit_request = Arc::clone(&self.reload_permits).acquire_owned();
        let Ok(permit) = timeout_at(deadline, permit_request).await else { return };

        let tls = Arc::clone(self);
        let mut reload = threads::spawn_blocking(move || {
            tls.reload_if_changed();
            drop(permit);
        });
        // The task itself fails only if the runtime shuts down, which aborts the handshake anyway.
        if timeout_at(deadline, &mut reload).await.is_err() {
            *self.overdue_reload.lock() = Some(reload);
        }
    }

    /// Reloads changed files and warns about certificates that expire soon. Reading a file may
    /// block indefinitely, so the calling thread must not serve connections.
    pub(super) fn reload_if_changed(&self) {
        if let Some(crl) = &self.crl {
            crl.reload_if_changed();
        }
        self.config.reload_if_changed();
        self.config.settings.expiry.warn_if_expiring();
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
