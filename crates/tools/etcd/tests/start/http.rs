//! An HTTP/1.1 test client for TCP, Unix sockets and TLS, and the certificate files for TLS.

use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use mainstay_testing::ca::{TestCa, replace_file};
use mainstay_testing::http::{TestHttpClient, TestHttpStream};
use rcgen::{CertificateParams, SanType};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::process::{TIMEOUT, TestDir};

/// The status code and body of an HTTP response.
pub(crate) type StatusAndBody = (u16, String);

/// Sends a GET request to an `http://host:port` or `unix://path` URL. Panics on I/O errors.
pub(crate) fn get(url: &str, path: &str) -> StatusAndBody {
    request(url, "GET", path, None).unwrap_or_else(|error| panic!("{url}{path}: {error}"))
}

/// Like [`get`], but returns only the status code.
pub(crate) fn get_status(url: &str, path: &str) -> u16 {
    let (status, _) = get(url, path);
    status
}

/// Sends a request without a body. Uses TLS if `tls_client` is given.
pub(crate) fn request(
    url: &str,
    method: &str,
    path: &str,
    tls_client: Option<&TlsClient>,
) -> std::io::Result<StatusAndBody> {
    let url = url.to_owned();
    let tls_config = tls_client.map(TlsClient::build_config);
    let client = TestHttpClient::new(move || connect(&url, tls_config.as_ref()));
    let response = client.request_once(method, path, &[], b"")?;
    Ok((response.status, response.text()))
}

fn connect(
    url: &str,
    tls_config: Option<&Arc<ClientConfig>>,
) -> std::io::Result<Box<dyn TestHttpStream>> {
    let (scheme, address) = url.split_once("://").expect("the value is a URL");
    if scheme == "unix" {
        return Ok(Box::new(UnixStream::connect(address)?));
    }

    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let Some(tls_config) = tls_config else { return Ok(Box::new(socket)) };

    let (host, _) = address.rsplit_once(':').expect("the address has a port");
    let server_name = ServerName::try_from(host.to_owned()).expect("the host name is valid");
    let connection = ClientConnection::new(Arc::clone(tls_config), server_name)
        .map_err(std::io::Error::other)?;
    Ok(Box::new(StreamOwned::new(connection, socket)))
}

/// A CA with server, peer and client certificates, laid out as kubeadm does.
pub(crate) struct TestPki {
    directory: String,
    ca: TestCa,
}

/// The CA that a client trusts, and the certificate and key that it presents.
pub(crate) struct TlsClient {
    ca_path: String,
    cert_and_key_paths: Option<(String, String)>,
}

impl TestPki {
    /// Writes `ca.crt` and `{server,peer,client}.{crt,key}` into `directory`.
    pub(crate) fn new(directory: &TestDir) -> TestPki {
        let ca = TestCa::named(&directory.file_path("ca"));
        directory.write("ca.crt", &ca.pem());

        let pki = TestPki { directory: directory.file_path(""), ca };
        for name in ["server", "peer", "client"] {
            pki.issue(name, |_| {});
        }
        pki
    }

    /// Writes `NAME.crt` and `NAME.key`. `customize` can change the certificate before signing.
    pub(crate) fn issue(&self, name: &str, customize: impl FnOnce(&mut CertificateParams)) {
        let leaf = self.ca.issue_cert_with(|params| {
            params.subject_alt_names.push(SanType::IpAddress([127, 0, 0, 2].into()));
            customize(params);
        });
        leaf.write_files(Path::new(&self.directory), name);
    }

    /// Replaces a file atomically, as certificate renewal tools do.
    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        replace_file(Path::new(&self.directory), name, bytes);
    }

    /// Writes a DER-encoded certificate revocation list with the given serial numbers.
    pub(crate) fn write_crl(&self, name: &str, serials: &[&[u8]]) {
        self.write(name, &self.ca.issue_crl(serials));
    }

    /// Returns the path of a file in the directory.
    pub(crate) fn file_path(&self, name: &str) -> String {
        format!("{}{name}", self.directory)
    }

    /// Returns a client that trusts this CA and presents the named certificate, if any.
    pub(crate) fn tls_client(&self, name: Option<&str>) -> TlsClient {
        let to_paths =
            |name| (self.file_path(&format!("{name}.crt")), self.file_path(&format!("{name}.key")));
        TlsClient { ca_path: self.file_path("ca.crt"), cert_and_key_paths: name.map(to_paths) }
    }
}

impl TlsClient {
    /// Creates a client from the paths of a trusted CA, a certificate and its key.
    pub(crate) fn new(ca_path: String, cert_path: String, key_path: String) -> TlsClient {
        TlsClient { ca_path, cert_and_key_paths: Some((cert_path, key_path)) }
    }

    fn build_config(&self) -> Arc<ClientConfig> {
        let read_cert =
            |path: &str| CertificateDer::from_pem_file(path).expect("the file is valid PEM");
        let mut roots = RootCertStore::empty();
        roots.add(read_cert(&self.ca_path)).expect("the CA certificate is valid");

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the default versions are supported")
            .with_root_certificates(roots);
        Arc::new(match &self.cert_and_key_paths {
            None => builder.with_no_client_auth(),
            Some((cert_path, key_path)) => {
                let key = PrivateKeyDer::from_pem_file(key_path).expect("the file is valid PEM");
                builder
                    .with_client_auth_cert(vec![read_cert(cert_path)], key)
                    .expect("the key matches the certificate")
            }
        })
    }
}
