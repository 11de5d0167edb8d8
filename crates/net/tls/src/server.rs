//! TLS for listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mainstay_certificates::{Certificate, with_reason};
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::crl::RevocationList;
use super::{HotReload, RevocationGuard, TlsError, TlsSettings, common_name, load, san};

use crate::errors::Rejection;

/// Most checks of the files that wait in blocking pools. A check outlives an abandoned handshake.
const QUEUED_CHECKS_MAX: usize = 1024;
/// Longest wait of a handshake for the check. A follower may need a new connection to renew a lease.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Server side of TLS for one listener. Files are reloaded when they change.
pub struct ServerTls {
    config: HotReload<ServerConfig>,
    crl: Option<Arc<RevocationList>>,
    queued_checks: Arc<Semaphore>,
}

impl ServerTls {
    /// Loads the files.
    ///
    /// # Errors
    /// The flag whose file is invalid, and the reason.
    pub fn load(files: TlsSettings) -> Result<ServerTls, TlsError> {
        let revoked = files.load_crl()?;
        load::warn_of_open_key(&files);
        Ok(ServerTls {
            config: HotReload::load(files, Box::new(load::server_config))?,
            crl: revoked,
            queued_checks: Arc::new(Semaphore::new(QUEUED_CHECKS_MAX)),
        })
    }

    /// Does the handshake with a client of `etcd grpc-proxy`. The caller must limit its time, and
    /// run the connection with [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// The client does not speak TLS, or its certificate is refused.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        self: &Arc<Self>,
        io: IO,
    ) -> io::Result<(TlsStream<IO>, Option<RevocationGuard>)> {
        let stream =
            TlsAcceptor::from(self.reloaded().await).accept(io).await.map_err(with_reason)?;
        let let_in = self.register_connection(stream.get_ref().1.peer_certificates());
        Ok((stream, let_in.map_err(io::Error::other)?))
    }

    /// Reloads changed files on the runtime's blocking pool, and returns the configuration. So, as
    /// in etcd, the first handshake after a change uses the new files. While a file hangs, the files
    /// that were read last are used.
    pub async fn reloaded(self: &Arc<Self>) -> Arc<ServerConfig> {
        let this = Arc::clone(self);
        let check = async move {
            let permit = Arc::clone(&this.queued_checks).acquire_owned().await;
            let reload = move || {
                this.reload_if_changed();
                drop(permit);
            };
            tokio::task::spawn_blocking(reload).await
        };
        // The task also fails when the runtime shuts down, and the handshake ends then.
        let _ = tokio::time::timeout(CHECK_TIMEOUT, check).await;
        self.config.current()
    }

    /// Reloads changed files, and warns of certificates that expire soon. A file may hang, so the
    /// calling thread must not serve connections.
    pub(super) fn reload_if_changed(&self) {
        if let Some(revoked) = &self.crl {
            revoked.reload_if_changed();
        }
        self.config.reload_if_changed();
        self.config.files.expiry.warn();
    }

    /// Returns the user name in a client's verified certificate. Returns an empty name if the
    /// certificate has no common name.
    pub fn user_of(&self, shown: Option<&[CertificateDer<'static>]>) -> Option<String> {
        let cert = shown?.first().filter(|_| self.config.files.common_name_is_user)?;
        Some(common_name(cert).unwrap_or_default())
    }

    /// Registers a client after its handshake, unless one of its certificates is revoked. The
    /// connection must be run by [`run_until_revoked`](super::run_until_revoked).
    ///
    /// # Errors
    /// The error text of Go.
    pub fn register_connection(
        &self,
        shown: Option<&[CertificateDer<'static>]>,
    ) -> Result<Option<RevocationGuard>, Rejection> {
        let Some((revoked, shown)) = self.crl.as_ref().zip(shown) else { return Ok(None) };
        revoked.register_connection(shown).map(Some)
    }

    /// Checks after the handshake that the client's address matches its certificate, if the
    /// settings require it. `remote` is the address, which is empty for a unix socket.
    ///
    /// # Errors
    /// The error text of Go.
    pub async fn check_san(
        &self,
        shown: Option<&[CertificateDer<'static>]>,
        remote: &str,
    ) -> Result<(), Rejection> {
        let TlsSettings { servers_only, check_client_san, .. } = self.config.files;
        let Some(cert) = shown.and_then(<[_]>::first).filter(|_| servers_only || check_client_san)
        else {
            return Ok(());
        };
        let cert = Certificate::read(cert)?;
        let remote = remote.parse::<SocketAddr>().ok().map(|remote| remote.ip());
        if servers_only && !cert.may_serve() {
            san::check_contained(&cert, remote).await?;
        }
        match remote.filter(|_| check_client_san) {
            Some(remote) => san::check(&cert, remote).await,
            None => Ok(()),
        }
    }
}
