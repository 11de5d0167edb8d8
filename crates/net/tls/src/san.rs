//! Checks that a client's address matches its certificate (etcd's `checkCertSAN`). Used by peer
//! listeners, unless `--peer-skip-client-san-verification` is set.

use std::net::IpAddr;

use mainstay_certificates::Certificate;
use mainstay_dial::dns::DnsClient;
use mainstay_dial::resolve;

use crate::errors::CertificateRejection;

/// Checks a verified certificate against the client's address. A certificate that lists no IP
/// addresses or DNS names is valid from any address.
///
/// # Errors
/// Fails with upstream's message if the address does not match.
pub(crate) async fn check_client_address(
    cert: &Certificate,
    remote: IpAddr,
) -> Result<(), CertificateRejection> {
    let addresses = cert.addresses();
    let hosts = cert.dns_names();
    if addresses.is_empty() && hosts.is_empty() {
        return Ok(());
    }
    let Err(lookup_error) = find_address_in_cert(cert, remote).await else { return Ok(()) };

    if hosts.is_empty() {
        let valid_addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        return Err(CertificateRejection::AddressMismatch {
            valid_names: valid_addresses.join(", "),
            remote,
        });
    }
    let quoted_hosts: Vec<String> = hosts.iter().map(|host| format!("{host:?}")).collect();
    let error_suffix = lookup_error.map(|error| format!(" ({error})")).unwrap_or_default();
    Err(CertificateRejection::HostMismatch {
        valid_names: quoted_hosts.join(" "),
        remote,
        lookup_error: error_suffix,
    })
}

/// Requires a client-only certificate to list the client's address. A member's certificate does.
/// Certificates of API servers and health checks list no address, or not the one they connect from.
///
/// # Errors
/// Returns `ClientOnly`, whose message explains how to admit a member with this certificate.
pub(crate) async fn check_client_only_cert(
    cert: &Certificate,
    remote: Option<IpAddr>,
) -> Result<(), CertificateRejection> {
    if let Some(remote) = remote
        && find_address_in_cert(cert, remote).await.is_ok()
    {
        return Ok(());
    }
    let address = remote.map_or_else(|| "a unix socket".to_owned(), |remote| remote.to_string());
    Err(CertificateRejection::ClientOnly { certificate: cert.to_string(), address })
}

/// Result of a search for an address. The error holds the last lookup that failed, if any did.
type AddressSearchResult = Result<(), Option<String>>;

/// Looks for `remote` among the certificate's IP addresses, and then matches it against the
/// certificate's DNS names by reverse and forward lookups.
async fn find_address_in_cert(cert: &Certificate, remote: IpAddr) -> AddressSearchResult {
    let remote = remote.to_canonical();
    let hosts = cert.dns_names();
    if cert.addresses().contains(&remote) {
        return Ok(());
    }
    if hosts.is_empty() {
        return Err(None);
    }

    // Run both lookups concurrently, because reverse lookups time out in many networks.
    let mut reverse_search = std::pin::pin!(search_by_reverse_lookup(hosts, remote));
    let mut forward_search = std::pin::pin!(search_by_forward_lookup(hosts, remote));
    let (reverse_result, forward_result) = tokio::select! {
        result = &mut reverse_search => match result {
            Ok(()) => return Ok(()),
            Err(error) => (Err(error), forward_search.await),
        },
        result = &mut forward_search => match result {
            Ok(()) => return Ok(()),
            Err(error) => (reverse_search.await, Err(error)),
        },
    };
    match (reverse_result, forward_result) {
        (Err(reverse_error), Err(forward_error)) => Err(forward_error.or(reverse_error)),
        _ => Ok(()),
    }
}

async fn search_by_reverse_lookup(hosts: &[String], remote: IpAddr) -> AddressSearchResult {
    let dns = DnsClient::from_system().await;
    let names = dns.lookup_names(remote).await.map_err(|error| error.to_string())?;
    let has_match = names.iter().any(|name| hosts.iter().any(|host| matches_dns_name(host, name)));
    if has_match { Ok(()) } else { Err(None) }
}

/// Returns whether `pattern`, a DNS name from a certificate, matches `name`. As in etcd, and unlike
/// in server name verification, a wildcard matches any number of labels.
fn matches_dns_name(pattern: &str, name: &str) -> bool {
    match pattern.strip_prefix('*').filter(|domain| domain.starts_with('.')) {
        Some(domain) => name.ends_with(domain),
        None => name == pattern,
    }
}

async fn search_by_forward_lookup(hosts: &[String], remote: IpAddr) -> AddressSearchResult {
    let mut last_error = None;
    // Skip empty hosts, which `resolve` would treat as the local machine.
    for host in hosts.iter().filter(|host| !host.is_empty() && !host.starts_with("*.")) {
        match resolve(host, 0).await {
            Ok(addresses)
                if addresses.iter().any(|address| address.ip().to_canonical() == remote) =>
            {
                return Ok(());
            }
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

    fn check_cert_with_names(names: &[&str], remote: [u8; 4]) -> Result<(), CertificateRejection> {
        let key = KeyPair::generate().expect("generate key");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let params = CertificateParams::new(names).expect("valid names");
        let cert = params.self_signed(&key).expect("sign certificate");

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build runtime");
        let cert = Certificate::from_der(cert.der()).expect("parse certificate");
        runtime.block_on(check_client_address(&cert, remote.into()))
    }

    #[test]
    fn san_check_requires_matching_address_unless_cert_has_no_names() {
        let loopback = [127, 0, 0, 1];
        check_cert_with_names(&[], loopback).expect("accepted");
        check_cert_with_names(&["10.0.0.1", "127.0.0.1"], loopback).expect("accepted");
        check_cert_with_names(&["localhost"], loopback).expect("accepted");
        check_cert_with_names(&["10.0.0.1", "localhost"], loopback).expect("accepted");

        let expected = "x509: certificate is valid for 10.0.0.1, ::1, not 127.0.0.1";
        assert_eq!(
            check_cert_with_names(&["10.0.0.1", "::1"], loopback)
                .expect_err("rejected")
                .to_string(),
            expected
        );
        let expected = r#"tls: "127.0.0.1" does not match any of DNSNames ["*.etcd.example"]"#;
        assert_eq!(
            check_cert_with_names(&["*.etcd.example"], loopback).expect_err("rejected").to_string(),
            expected
        );
    }

    #[test]
    fn san_wildcard_matches_subdomains_at_any_depth() {
        for (pattern, name, expects_match) in [
            ("m1.example", "m1.example", true),
            ("m1.example", "a.m1.example", false),
            ("*.example", "m1.example", true),
            ("*.example", "m1.etcd.example", true),
            ("*.example", "example", false),
            ("*.example", "m1.badexample", false),
            ("*example", "m1.example", false),
        ] {
            assert_eq!(matches_dns_name(pattern, name), expects_match, "{pattern} {name}");
        }
    }
}
