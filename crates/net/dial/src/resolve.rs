//! Finds the addresses of a host with the system's resolver.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use mainstay_types::url::split_host_port;

use crate::hosts::HostsFile;
use crate::lookup::SharedLookups;

static HOST_LOOKUPS: SharedLookups<Result<Vec<SocketAddr>, Arc<io::Error>>> = SharedLookups::new();

/// Splits `host:port` or `[host]:port`.
///
/// # Errors
/// Returns `InvalidInput` if `address` has any other form.
pub fn parse_host_and_port(address: &str) -> io::Result<(&str, u16)> {
    let parts = split_host_port(address).and_then(|(host, port)| Some((host, port.parse().ok()?)));
    parts.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("address {address} is not host:port"))
    })
}

/// Returns the addresses of `host` in order of preference. The list is never empty.
///
/// An empty host means 0.0.0.0. An IPv6 address must not have brackets, and may have a zone after
/// `%` or its URL encoding `%25`.
///
/// # Errors
/// Fails with Go's error message if the host cannot be resolved.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_ip_literal(host) {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let look_up = |host: &str| resolve_blocking(host, 0).map_err(Arc::new);
    let mut addresses = HOST_LOOKUPS.run(host, look_up).await?.map_err(io::Error::other)?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Like [`resolve`], but blocks the thread.
///
/// # Errors
/// Fails under the same conditions as [`resolve`].
pub fn resolve_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_ip_literal(host) {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let name = match host.split_once("%25") {
        Some((address, zone)) if !zone.is_empty() => format!("{address}%{zone}"),
        _ => host.to_owned(),
    };
    let (mut addresses, failure_reason) = match (name.as_str(), port).to_socket_addrs() {
        Ok(addresses) => (Vec::from_iter(addresses), NO_SUCH_HOST.to_owned()),
        Err(error) => (Vec::new(), to_go_error_message(&error)),
    };

    // The C library stops at the first matching line of `/etc/hosts`, unless `/etc/host.conf` has
    // `multi on`, and container images rarely include that file. Add the remaining lines, except if
    // the addresses came from another source.
    let hosts_file_addresses = HostsFile::read_blocking().addresses(host);
    if addresses.iter().all(|address| hosts_file_addresses.contains(&address.ip())) {
        for address in
            hosts_file_addresses.into_iter().map(|address| SocketAddr::new(address, port))
        {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }

    if addresses.is_empty() {
        Err(io::Error::other(format!("lookup {host}: {failure_reason}")))
    } else {
        Ok(addresses)
    }
}

const NO_SUCH_HOST: &str = "no such host";

fn parse_ip_literal(host: &str) -> Option<IpAddr> {
    if host.is_empty() { Some(Ipv4Addr::UNSPECIFIED.into()) } else { host.parse().ok() }
}

/// Replaces the C library's message for an unknown host with Go's, which etcd users recognize.
fn to_go_error_message(error: &io::Error) -> String {
    let message = error.to_string();
    let unknown_host_messages =
        ["Name or service not known", "No address associated with hostname"];
    if unknown_host_messages.iter().any(|suffix| message.ends_with(suffix)) {
        NO_SUCH_HOST.to_owned()
    } else {
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn resolve_accepts_empty_host_and_ipv6_zones() {
        for (address, expected) in [
            (":1", "0.0.0.0:1"),
            ("[::1]:2", "[::1]:2"),
            ("[fe80::1%lo]:3", "[fe80::1%1]:3"),
            ("[fe80::1%25lo]:4", "[fe80::1%1]:4"),
        ] {
            let (host, port) = parse_host_and_port(address).expect(address);
            assert_eq!(resolve(host, port).await.expect(address)[0].to_string(), expected);
        }
    }
}
