//! Blocking HTTP client for API servers and for probes.
//!
//! A connection is used again until a request fails. No request is sent twice.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde_json::Value;

/// Longest answer that is read. A list of 10,000 Secrets has 10 MB.
const BODY_MAX: usize = 256 << 20;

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

/// Stream of a connection, with or without TLS.
enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.read(buffer),
            Stream::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.write(bytes),
            Stream::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(stream) => stream.flush(),
            Stream::Tls(stream) => stream.flush(),
        }
    }
}

/// Connection to one server, which is opened by the first request.
pub struct Connection {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    patience: Duration,
    open: Option<BufReader<Stream>>,
}

impl Connection {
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
        Connection { address, tls, patience, open: None }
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
        Ok(Connection { address, tls: Some(Arc::new(tls)), patience, open: None })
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
        let mut open = match self.open.take() {
            Some(open) => open,
            None => BufReader::new(self.connect()?),
        };
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nAccept: application/json\r\n\
             Content-Type: {kind}\r\nContent-Length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );
        open.get_mut().write_all(request.as_bytes())?;
        open.get_mut().flush()?;
        let (answer, goes_on) = read_answer(&mut open)?;
        self.open = goes_on.then_some(open);
        Ok(answer)
    }

    fn connect(&self) -> io::Result<Stream> {
        let stream = TcpStream::connect_timeout(&self.address, self.patience)?;
        stream.set_read_timeout(Some(self.patience))?;
        stream.set_write_timeout(Some(self.patience))?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Stream::Plain(stream)) };
        let name = ServerName::from(self.address.ip());
        let session = ClientConnection::new(Arc::clone(tls), name).map_err(io::Error::other)?;
        Ok(Stream::Tls(Box::new(StreamOwned::new(session, stream))))
    }
}

/// Reads one answer. Returns also whether the connection can be used again.
fn read_answer(from: &mut impl BufRead) -> io::Result<(Answer, bool)> {
    let bad = |what: &str| io::Error::other(format!("the answer is no HTTP: {what}"));
    let first = line(from)?;
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| bad(&first))?;
    let (mut length, mut chunked, mut goes_on) = (None, false, true);
    loop {
        let header = line(from)?.to_ascii_lowercase();
        match header.split_once(':').map(|(name, value)| (name, value.trim())) {
            None => break,
            Some(("content-length", value)) => length = value.parse::<usize>().ok(),
            Some(("transfer-encoding", "chunked")) => chunked = true,
            Some(("connection", "close")) => goes_on = false,
            Some(_) => {}
        }
    }
    let mut body = Vec::new();
    let mut piece = |from: &mut dyn BufRead, length: usize| {
        if length > BODY_MAX - body.len() {
            return Err(bad("too long"));
        }
        let at = body.len();
        body.resize(at + length, 0);
        from.read_exact(&mut body[at..])
    };
    if chunked {
        loop {
            let size = line(from)?;
            let size = usize::from_str_radix(&size, 16).map_err(|_| bad(&size))?;
            piece(from, size)?;
            line(from)?;
            if size == 0 {
                break;
            }
        }
    } else if let Some(length) = length {
        piece(from, length)?;
    } else if !matches!(status, 204 | 304) {
        from.take(BODY_MAX as u64).read_to_end(&mut body)?;
        goes_on = false;
    }
    Ok((Answer { status, body }, goes_on))
}

/// Reads a line without its end.
fn line(from: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    if from.take(65536).read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line.trim_end().to_owned())
}

/// Decodes base64 with the usual alphabet.
///
/// # Errors
/// A character is not in the alphabet.
pub fn base64(text: &str) -> io::Result<Vec<u8>> {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let (mut out, mut bits, mut held) = (Vec::new(), 0_u32, 0);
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
    fn answers_are_read_to_their_end() {
        let told =
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n\
                     HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno";
        let mut from = &told[..];
        let (first, goes_on) = read_answer(&mut from).expect("HTTP");
        assert_eq!((first.status, &first.body[..], goes_on), (200, &b"abcd"[..], true));
        let (second, goes_on) = read_answer(&mut from).expect("HTTP");
        assert_eq!((second.status, &second.body[..], goes_on), (404, &b"no"[..], false));
        assert_eq!(base64("aGVsbG8=").expect("base64"), b"hello");
    }
}
