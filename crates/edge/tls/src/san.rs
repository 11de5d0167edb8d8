//! Check that a client's address matches its certificate (etcd's `checkCertSAN`). Used by peer
//! listeners, unless `--peer-skip-client-san-verification` is set.

use std::net::IpAddr;

use mainstay_certificates::Certificate;

/// Checks a verified certificate against the address of its client. A certificate without addresses
/// and hosts is valid everywhere. etcd also finds hosts by reverse lookups. Here, only the hosts of
/// the certificate are looked up, so a certificate with a wildcard is valid everywhere too.
///
/// # Errors
/// The error text of Go.
pub(crate) async fn check(cert: &Certificate, remote: IpAddr) -> Result<(), String> {
    let (addresses, hosts) = (cert.addresses(), cert.dns_names());
    let is_anywhere = addresses.is_empty() && hosts.is_empty();
    if is_anywhere || hosts.iter().any(|host| host.starts_with("*.")) {
        return Ok(());
    }
    if contains_address(cert, remote).await {
        return Ok(());
    }
    if hosts.is_empty() {
        let named: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        return Err(format!("x509: certificate is valid for {}, not {remote}", named.join(", ")));
    }
    let named: Vec<String> = hosts.iter().map(|host| format!("{host:?}")).collect();
    let named = named.join(" ");
    Err(format!("tls: \"{remote}\" does not match any of DNSNames [{named}]"))
}

/// Checks a certificate that is valid for clients only. A member's certificate contains the address
/// of its client. Certificates of API servers and health checks contain none, or are used
/// elsewhere.
///
/// # Errors
/// Names the certificate, and says how to admit a member that uses it.
pub(crate) async fn check_contained(
    cert: &Certificate,
    remote: Option<IpAddr>,
) -> Result<(), String> {
    if let Some(remote) = remote
        && contains_address(cert, remote).await
    {
        return Ok(());
    }
    let address = remote.map_or_else(|| "a unix socket".to_owned(), |remote| remote.to_string());
    Err(format!(
        "client certificate authentication failed: certificate {cert} is for clients alone and \
         does not name {address}; if a member shows it, add its address to the certificate, or \
         name the certificate in --peer-cert-allowed-cn"
    ))
}

/// Returns whether a certificate contains an address, directly or as the address of one of its
/// hosts.
async fn contains_address(cert: &Certificate, remote: IpAddr) -> bool {
    let remote = remote.to_canonical();
    if cert.addresses().contains(&remote) {
        return true;
    }
    for host in cert.dns_names().iter().filter(|host| !host.contains('*')) {
        // A host without an address does not match.
        let Ok(mut found) = tokio::net::lookup_host((host.as_str(), 0)).await else { continue };
        if found.any(|address| address.ip().to_canonical() == remote) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn checked(names: &[&str], remote: [u8; 4]) -> Result<(), String> {
        let key = KeyPair::generate().expect("a key");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let params = CertificateParams::new(names).expect("parameters");
        let cert = params.self_signed(&key).expect("a certificate");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime starts");
        let cert = Certificate::read(cert.der()).expect("it is read");
        runtime.block_on(check(&cert, remote.into()))
    }

    #[test]
    fn a_certificate_is_good_where_it_says() {
        let here = [127, 0, 0, 1];
        assert_eq!(checked(&[], here), Ok(()));
        assert_eq!(checked(&["10.0.0.1", "127.0.0.1"], here), Ok(()));
        assert_eq!(checked(&["localhost"], here), Ok(()));
        assert_eq!(checked(&["10.0.0.1", "localhost"], here), Ok(()));
        assert_eq!(checked(&["m1.invalid", "*.etcd.example"], here), Ok(()));
        let text = "x509: certificate is valid for 10.0.0.1, ::1, not 127.0.0.1";
        assert_eq!(checked(&["10.0.0.1", "::1"], here), Err(text.to_owned()));
        let text = r#"tls: "10.9.8.7" does not match any of DNSNames ["localhost" "m1.invalid"]"#;
        assert_eq!(checked(&["localhost", "m1.invalid"], [10, 9, 8, 7]), Err(text.to_owned()));
    }
}
