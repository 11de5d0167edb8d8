//! Check that a client's address matches its certificate (etcd's `checkCertSAN`). Used by peer
//! listeners, unless `--peer-skip-client-san-verification` is set.

use std::net::IpAddr;

use mainstay_certificates::Certificate;
use mainstay_dial::dns::Dns;
use mainstay_dial::resolve;

use crate::errors::Rejection;

/// Checks a verified certificate against the address of its client. A certificate without addresses
/// and hosts is valid everywhere.
///
/// # Errors
/// The error text of Go.
pub(crate) async fn check(cert: &Certificate, remote: IpAddr) -> Result<(), Rejection> {
    let addresses = cert.addresses();
    let hosts = cert.dns_names();
    if addresses.is_empty() && hosts.is_empty() {
        return Ok(());
    }
    let Err(lookup_error) = find_address(cert, remote).await else { return Ok(()) };
    if hosts.is_empty() {
        let named: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        return Err(Rejection::OtherAddress { named: named.join(", "), remote });
    }
    let named: Vec<String> = hosts.iter().map(|host| format!("{host:?}")).collect();
    let named = named.join(" ");
    let why = lookup_error.map(|error| format!(" ({error})")).unwrap_or_default();
    Err(Rejection::OtherHost { named, remote, lookup_error: why })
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
) -> Result<(), Rejection> {
    if let Some(remote) = remote
        && find_address(cert, remote).await.is_ok()
    {
        return Ok(());
    }
    let address = remote.map_or_else(|| "a unix socket".to_owned(), |remote| remote.to_string());
    Err(Rejection::ClientOnly { certificate: cert.to_string(), address })
}

/// Result of a search for an address. The error holds the last lookup that failed, if any did.
type Search = Result<(), Option<String>>;

/// Searches a certificate for an address: directly, by one of the address's names, or among the
/// addresses of the certificate's hosts.
async fn find_address(cert: &Certificate, remote: IpAddr) -> Search {
    let remote = remote.to_canonical();
    let hosts = cert.dns_names();
    if cert.addresses().contains(&remote) {
        return Ok(());
    }
    if hosts.is_empty() {
        return Err(None);
    }
    // Both run at once, because many networks have no server that answers reverse lookups.
    let mut backwards = std::pin::pin!(search_backwards(hosts, remote));
    let mut forwards = std::pin::pin!(search_forwards(hosts, remote));
    let (backwards, forwards) = tokio::select! {
        found = &mut backwards => match found {
            Ok(()) => return Ok(()),
            Err(error) => (Err(error), forwards.await),
        },
        found = &mut forwards => match found {
            Ok(()) => return Ok(()),
            Err(error) => (backwards.await, Err(error)),
        },
    };
    backwards.or_else(|first| forwards.map_err(|last| last.or(first)))
}

async fn search_backwards(hosts: &[String], remote: IpAddr) -> Search {
    let names = Dns::from_machine().lookup_names(remote).await.map_err(|why| why.to_string())?;
    let is_found = names.iter().any(|name| hosts.iter().any(|host| covers(host, name)));
    if is_found { Ok(()) } else { Err(None) }
}

/// Returns whether a host of a certificate stands for `name`. As in etcd, and unlike in the check
/// of a server's name, a wildcard stands for any number of labels.
fn covers(host: &str, name: &str) -> bool {
    match host.strip_prefix('*').filter(|domain| domain.starts_with('.')) {
        Some(domain) => name.ends_with(domain),
        None => name == host,
    }
}

async fn search_forwards(hosts: &[String], remote: IpAddr) -> Search {
    let mut last_error = None;
    // `resolve` takes the empty host for this machine.
    for host in hosts.iter().filter(|host| !host.is_empty() && !host.starts_with("*.")) {
        match resolve(host, 0).await {
            Ok(found) if found.iter().any(|one| one.ip().to_canonical() == remote) => return Ok(()),
            Ok(_) => {}
            Err(error) => last_error = Some(error.to_string()),
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn checked(names: &[&str], remote: [u8; 4]) -> Result<(), Rejection> {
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
        checked(&[], here).expect("accepted");
        checked(&["10.0.0.1", "127.0.0.1"], here).expect("accepted");
        checked(&["localhost"], here).expect("accepted");
        checked(&["10.0.0.1", "localhost"], here).expect("accepted");
        let text = "x509: certificate is valid for 10.0.0.1, ::1, not 127.0.0.1";
        assert_eq!(checked(&["10.0.0.1", "::1"], here).expect_err("rejected").to_string(), text);
        let text = r#"tls: "127.0.0.1" does not match any of DNSNames ["*.etcd.example"]"#;
        assert_eq!(checked(&["*.etcd.example"], here).expect_err("rejected").to_string(), text);
    }

    #[test]
    fn a_wildcard_covers_the_names_below_its_domain() {
        for (host, name, is_covered) in [
            ("m1.example", "m1.example", true),
            ("m1.example", "a.m1.example", false),
            ("*.example", "m1.example", true),
            ("*.example", "m1.etcd.example", true),
            ("*.example", "example", false),
            ("*.example", "m1.badexample", false),
            ("*example", "m1.example", false),
        ] {
            assert_eq!(covers(host, name), is_covered, "{host} {name}");
        }
    }
}
