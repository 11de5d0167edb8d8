//! Blocking HTTP client for API servers and for probes.
//!
//! A connection is reused until a request fails. Requests are never retried.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use mainstay_testing::http::{TestHttpClient, TestHttpStream};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde_json::Value;

/// HTTP response from a control plane component.
#[derive(Debug)]
pub struct ControlPlaneResponse {
    /// Status code, such as 200.
    pub status: u16,
    /// Response body, with the transfer encoding removed.
    pub body: Vec<u8>,
}

impl ControlPlaneResponse {
    /// Parses the body as JSON. Returns `null` if it is not valid JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// HTTP connection to a control plane component, opened lazily by the first request.
pub struct ControlPlaneConnection {
    address: SocketAddr,
    client: TestHttpClient,
}

impl ControlPlaneConnection {
    fn new(
        address: SocketAddr,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> ControlPlaneConnection {
        let client = TestHttpClient::new(move || connect(address, tls.as_ref(), timeout));
        ControlPlaneConnection { address, client }
    }

    /// Creates a connection for health probes. Like the kubelet, it does not verify the server's
    /// certificate.
    pub fn for_probe(
        address: SocketAddr,
        use_tls: bool,
        timeout: Duration,
    ) -> ControlPlaneConnection {
        let tls = use_tls.then(|| {
            let provider = Arc::new(aws_lc_rs::default_provider());
            let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .expect("the provider supports the default TLS versions")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)));
            Arc::new(builder.with_no_client_auth())
        });
        ControlPlaneConnection::new(address, tls, timeout)
    }

    /// Creates a connection to `address` that authenticates as the first user of a kubeconfig.
    ///
    /// # Errors
    /// Fails if `kubeconfig_yaml` is malformed or lacks a valid CA, client certificate and key.
    pub fn from_kubeconfig(
        kubeconfig_yaml: &str,
        address: SocketAddr,
    ) -> io::Result<ControlPlaneConnection> {
        let kubeconfig: Value =
            serde_saphyr::from_str(kubeconfig_yaml).map_err(io::Error::other)?;
        let read_string_field = |path: &str| {
            kubeconfig
                .pointer(path)
                .and_then(Value::as_str)
                .ok_or_else(|| io::Error::other(format!("the kubeconfig has no {path}")))
        };
        // A certificate or key is either embedded in the kubeconfig or stored in a separate file.
        let read_pem = |path: &str| match read_string_field(&format!("{path}-data")) {
            Ok(data) => decode_base64(data),
            Err(_) => std::fs::read(read_string_field(path)?),
        };

        let mut root_store = RootCertStore::empty();
        let ca_pem = read_pem("/clusters/0/cluster/certificate-authority")?;
        let ca_certificate = CertificateDer::from_pem_slice(&ca_pem).map_err(io::Error::other)?;
        root_store.add(ca_certificate).map_err(io::Error::other)?;

        let chain_pem = read_pem("/users/0/user/client-certificate")?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain_pem).collect();
        let key = PrivateKeyDer::from_pem_slice(&read_pem("/users/0/user/client-key")?);
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(root_store)
            .with_client_auth_cert(chain.map_err(io::Error::other)?, key.map_err(io::Error::other)?)
            .map_err(io::Error::other)?;

        let timeout = Duration::from_secs(10);
        Ok(ControlPlaneConnection::new(address, Some(Arc::new(tls)), timeout))
    }

    /// Sends a GET request for `path`.
    ///
    /// # Errors
    /// Fails if the server is unreachable or its response is not valid HTTP.
    pub fn get(&mut self, path: &str) -> io::Result<ControlPlaneResponse> {
        self.request("GET", path, "application/json", "")
    }

    /// Sends one request and reads the response. After an error the next request opens a new
    /// connection.
    ///
    /// # Errors
    /// Fails if the server is unreachable or its response is not valid HTTP. The request may
    /// still have taken effect.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &str,
    ) -> io::Result<ControlPlaneResponse> {
        let host = self.address.to_string();
        let headers =
            [("Host", &*host), ("Accept", "application/json"), ("Content-Type", content_type)];
        let response = self.client.request(method, path, &headers, body.as_bytes())?;
        Ok(ControlPlaneResponse { status: response.status, body: response.body })
    }
}

/// Connects from the network namespace of the calling thread.
fn connect(
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
    timeout: Duration,
) -> io::Result<Box<dyn TestHttpStream>> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;

    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let name = ServerName::from(address.ip());
    let session = ClientConnection::new(Arc::clone(tls), name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, stream)))
}

/// Decodes base64 with the standard alphabet, ignoring padding and newlines.
///
/// # Errors
/// Fails if a character is not in the alphabet.
pub fn decode_base64(text: &str) -> io::Result<Vec<u8>> {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

    let mut bytes = Vec::new();
    let mut bits = 0_u32;
    let mut bit_count = 0;
    for byte in text.bytes().filter(|byte| !b"=\n".contains(byte)) {
        let digit = ALPHABET
            .iter()
            .position(|symbol| *symbol == byte)
            .ok_or_else(|| io::Error::other("the text is not valid base64"))?;
        bits = bits << 6 | u32::try_from(digit).expect("a base64 digit is below 64");
        bit_count += 6;
        if bit_count >= 8 {
            bit_count -= 8;
            bytes.push(
                u8::try_from(bits >> bit_count & 0xff).expect("the value is masked to a byte"),
            );
        }
    }
    Ok(bytes)
}

/// Accepts every certificate, as a kubelet's probes do.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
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
    fn decode_base64_accepts_padded_input() {
        assert_eq!(decode_base64("aGVsbG8=").expect("base64"), b"hello");
    }
}
