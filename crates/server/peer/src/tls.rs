//! TLS for connections to peers.

use std::io;

use mainstay_certificates::with_handshake_reason;
use mainstay_tls::{ClientTls, RevocationGuard};
use mainstay_types::url::UrlOrigin;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;

/// Performs the TLS handshake with `origin`. The peer's certificate must match the host in its URL,
/// unless another name is configured. Run the connection with [`mainstay_tls::run_until_revoked`].
///
/// # Errors
/// Fails on a socket error, or if either side does not trust the other.
pub(crate) async fn handshake<IO>(
    tls: &ClientTls,
    origin: &UrlOrigin,
    io: IO,
) -> io::Result<(TlsStream<IO>, Option<RevocationGuard>)>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let server_name = tls.server_name(origin.server_name())?;
    let connector = tokio_rustls::TlsConnector::from(tls.current());
    let stream = connector.connect(server_name, io).await.map_err(with_handshake_reason)?;

    let (_, session) = stream.get_ref();
    let revocation_guard = tls.register_connection(session.peer_certificates())?;
    Ok((stream, revocation_guard))
}
