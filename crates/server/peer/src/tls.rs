//! TLS for connections to peers.

use std::io;

use mainstay_certificates::with_reason;
use mainstay_tls::{ClientTls, RevocationGuard};
use mainstay_types::url::Origin;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;

/// Does the TLS handshake with `origin`. The peer's certificate must be for the host of its URL,
/// unless another name is configured. Run the connection with [`mainstay_tls::run_until_revoked`].
///
/// # Errors
/// The error of the socket, or one side does not trust the other.
pub(crate) async fn handshake<IO>(
    tls: &ClientTls,
    origin: &Origin,
    io: IO,
) -> io::Result<(TlsStream<IO>, Option<RevocationGuard>)>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let name = tls.server_name(origin.name())?;
    let connecting = tokio_rustls::TlsConnector::from(tls.current()).connect(name, io);
    let stream = connecting.await.map_err(with_reason)?;
    let let_in = tls.register_connection(stream.get_ref().1.peer_certificates())?;
    Ok((stream, let_in))
}
