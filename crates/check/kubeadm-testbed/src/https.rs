//! Blocking HTTP client for API servers and for probes.
//!
//! A connection is used again until a request fails. No request is sent twice.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use mainstay_testing::http::{Client, Stream};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde_json::Value;

/// Answer of a server.
#[derive(Debug)]
pub struct Answer {
    /// Status code, such as 200.
    pub status: u16,
    /// Body without its transfer encoding.
    pub body: Vec<u8>,
}

impl Answer {
    /// Returns the body as JSON, or `null` if it is none.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// Connection to one server, which is opened by the first request.
pub struct Connection {
    address: SocketAddr,
    client: Client,
}

impl Connection {
    fn new(address: SocketAddr, tls: Option<Arc<ClientConfig>>, patience: Duration) -> Connection {
        let client = Client::new(move || connect(address, tls.as_ref(), patience));
        Connection { address, client }
    }

    /// Returns a connection for probes: the certificate of the server is not checked, as in a
    /// kubelet.
    pub fn probe(address: SocketAddr, tls: bool, patience: Duration) -> Connection {
        let tls = tls.then(|| {
            let provider = Arc::new(aws_lc_rs::default_provider());
            let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .expect("the provider has all versions")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(Unchecked(provider)));
            Arc::new(builder.with_no_client_auth())
        });
        Connection::new(address, tls, patience)
    }

    /// Returns a connection to `address` for the user of a kubeconfig file.
    ///
    /// # Errors
    /// The text is not a kubeconfig with certificates in it.
    pub fn kubeconfig(text: &str, address: SocketAddr) -> io::Result<Connection> {
        let file: Value = serde_saphyr::from_str(text).map_err(io::Error::other)?;
        let word = |path: &str| {
            file.pointer(path)
                .and_then(Value::as_str)
                .ok_or_else(|| io::Error::other(format!("the kubeconfig has no {path}")))
        };
        // Each part is in the file, or in one of its own.
        let pem = |path: &str| match word(&format!("{path}-data")) {
            Ok(data) => base64(data),
            Err(_) => std::fs::read(word(path)?),
        };
        let mut roots = RootCertStore::empty();
        let authority = pem("/clusters/0/cluster/certificate-authority")?;
        let authority = CertificateDer::from_pem_slice(&authority).map_err(io::Error::other)?;
        roots.add(authority).map_err(io::Error::other)?;
        let chain = pem("/users/0/user/client-certificate")?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
        let key = PrivateKeyDer::from_pem_slice(&pem("/users/0/user/client-key")?);
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.map_err(io::Error::other)?, key.map_err(io::Error::other)?)
            .map_err(io::Error::other)?;
        let patience = Duration::from_secs(10);
        Ok(Connection::new(address, Some(Arc::new(tls)), patience))
    }

    /// Requests `path`.
    ///
    /// # Errors
    /// The server cannot be reached, or its response is no HTTP.
    pub fn get(&mut self, path: &str) -> io::Result<Answer> {
        self.request("GET", path, "application/json", "")
    }

    /// Sends one request and reads the response. After an error the next request opens a new
    /// connection.
    ///
    /// # Errors
    /// The server cannot be reached, or its response is no HTTP. The request may have had its
    /// effect.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        kind: &str,
        body: &str,
    ) -> io::Result<Answer> {
        let host = self.address.to_string();
        let headers = [("Host", &*host), ("Accept", "application/json"), ("Content-Type", kind)];
        let response = self.client.request(method, path, &headers, body.as_bytes())?;
        Ok(Answer { status: response.status, body: response.body })
    }
}

/// Connects from the network namespace of the calling thread.
fn connect(
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
    patience: Duration,
) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect_timeout(&address, patience)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let name = ServerName::from(address.ip());
    let session = ClientConnection::new(Arc::clone(tls), name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, stream)))
}

/// Decodes base64 with the usual alphabet.
///
/// # Errors
/// A character is not in the alphabet.
pub fn base64(text: &str) -> io::Result<Vec<u8>> {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = Vec::new();
    let mut bits = 0_u32;
    let mut held = 0;
    for byte in text.bytes().filter(|byte| !b"=\n".contains(byte)) {
        let value = ALPHABET.iter().position(|known| *known == byte);
        let value = value.ok_or_else(|| io::Error::other("the text is no base64"))?;
        bits = bits << 6 | u32::try_from(value).expect("below 64");
        held += 6;
        if held >= 8 {
            held -= 8;
            out.push(u8::try_from(bits >> held & 0xff).expect("eight bits"));
        }
    }
    Ok(out)
}

/// Accepts every certificate, as a kubelet's probes do.
#[derive(Debug)]
struct Unchecked(Arc<CryptoProvider>);

impl ServerCertVerifier for Unchecked {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_decoded() {
        assert_eq!(base64("aGVsbG8=").expect("base64"), b"hello");
    }
}
