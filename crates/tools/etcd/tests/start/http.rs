//! Client for plain HTTP/1.1 over TCP, unix sockets and TLS.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use mainstay_testing::http::{Client, Stream};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::program::{Directory, TIMEOUT};

/// Status and body.
pub(crate) type HttpReply = (u16, String);

/// GET `path` of `http://host:port` or `unix://path`.
pub(crate) fn get(url: &str, path: &str) -> HttpReply {
    request(url, "GET", path, None).unwrap_or_else(|e| panic!("{url}{path}: {e}"))
}

/// Sends any method, over `https://` with the certificates of `trust`.
pub(crate) fn request(
    url: &str,
    method: &str,
    path: &str,
    trust: Option<&Trust>,
) -> std::io::Result<HttpReply> {
    let url = url.to_owned();
    let tls = trust.map(Trust::config);
    let client = Client::new(move || connect(&url, tls.as_ref()));
    let response = client.request_once(method, path, &[], b"")?;
    Ok((response.status, response.text()))
}

fn connect(url: &str, tls: Option<&Arc<ClientConfig>>) -> std::io::Result<Box<dyn Stream>> {
    let (scheme, place) = url.split_once("://").expect("a URL");
    if scheme == "unix" {
        return Ok(Box::new(UnixStream::connect(place)?));
    }
    let socket = TcpStream::connect(place)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    let host = place.rsplit_once(':').expect("a port").0.to_owned();
    let name = ServerName::try_from(host).expect("a host");
    let tls = ClientConnection::new(Arc::clone(tls), name).map_err(std::io::Error::other)?;
    Ok(Box::new(StreamOwned::new(tls, socket)))
}

/// A CA with a server's, a peer's and a client's certificate, as kubeadm lays them out.
pub(crate) struct Pki {
    directory: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The CA that a client trusts, and the certificate and key that it sends.
pub(crate) struct Trust {
    ca: String,
    client_certificate: Option<(String, String)>,
}

impl Pki {
    /// Writes `ca.crt` and `{server,peer,client}.{crt,key}` into `directory`.
    pub(crate) fn new(directory: &Directory) -> Pki {
        let ca_key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, directory.at("ca"));
        directory.write("ca.crt", &params.self_signed(&ca_key).expect("a certificate").pem());
        let pki = Pki { directory: directory.at(""), issuer: Issuer::new(params, ca_key) };
        for name in ["server", "peer", "client"] {
            pki.issue(name, |_| {});
        }
        pki
    }

    /// Writes `NAME.crt` and `NAME.key`, for a certificate that `change` adjusts.
    pub(crate) fn issue(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let key = KeyPair::generate().expect("a key");
        let names = ["localhost", "127.0.0.1", "127.0.0.2"].map(str::to_owned).to_vec();
        let mut params = CertificateParams::new(names).expect("parameters");
        change(&mut params);
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        self.write(&format!("{name}.crt"), cert.pem().as_bytes());
        self.write(&format!("{name}.key"), key.serialize_pem().as_bytes());
    }

    /// Replaces a file in one step, as tools do that renew certificates.
    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        let part = self.at(&format!("{name}.part"));
        std::fs::write(&part, bytes).expect("the directory takes files");
        let mode = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(&part, mode).expect("our own");
        std::fs::rename(part, self.at(name)).expect("renamed");
    }

    /// Writes a list that revokes these serial numbers, in DER.
    pub(crate) fn revoke(&self, name: &str, serials: &[&[u8]]) {
        let then = date_time_ymd(2025, 1, 1);
        let revoked = |serial: &&[u8]| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: then,
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        self.write(name, list.signed_by(&self.issuer).expect("a list").der());
    }

    /// Returns the path of a file in the directory.
    pub(crate) fn at(&self, name: &str) -> String {
        format!("{}{name}", self.directory)
    }

    /// Returns a client that sends the certificate `name`, or none.
    pub(crate) fn trust(&self, name: Option<&str>) -> Trust {
        let pair = |name| (self.at(&format!("{name}.crt")), self.at(&format!("{name}.key")));
        Trust { ca: self.at("ca.crt"), client_certificate: name.map(pair) }
    }
}

impl Trust {
    /// Returns a client that trusts this CA and sends this certificate.
    pub(crate) fn of(ca: String, shown: (String, String)) -> Trust {
        Trust { ca, client_certificate: Some(shown) }
    }

    fn config(&self) -> Arc<ClientConfig> {
        let cert = |path: &str| CertificateDer::from_pem_file(path).expect("PEM");
        let mut roots = RootCertStore::empty();
        roots.add(cert(&self.ca)).expect("an authority");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("known versions")
            .with_root_certificates(roots);
        Arc::new(match &self.client_certificate {
            None => config.with_no_client_auth(),
            Some((path, key)) => {
                let key = PrivateKeyDer::from_pem_file(key).expect("PEM");
                config.with_client_auth_cert(vec![cert(path)], key).expect("they fit")
            }
        })
    }
}
