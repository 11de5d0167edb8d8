//! Finds the addresses of a host with the system's resolver.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use mainstay_types::url::split_host_port;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::hosts::Hosts;

/// Result of a lookup; `None` while it runs.
type Outcome = Option<Result<Vec<SocketAddr>, Arc<io::Error>>>;

/// Lookups in progress, by host. A lookup cannot be cancelled, and takes many seconds while no name
/// server answers. Without sharing, each attempt to connect would leave a thread behind.
static RUNNING: Mutex<BTreeMap<String, watch::Receiver<Outcome>>> = Mutex::new(BTreeMap::new());

/// Splits `host:port` or `[host]:port`.
///
/// # Errors
/// The text has another form.
pub fn host_and_port(address: &str) -> io::Result<(&str, u16)> {
    let parts = split_host_port(address).and_then(|(host, port)| Some((host, port.parse().ok()?)));
    parts.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("address {address} is not host:port"))
    })
}

/// Returns the addresses of a host, the preferred one first; at least one. The empty host is
/// 0.0.0.0. An IPv6 address has no brackets, and may have a zone behind `%` or a URL's `%25`.
///
/// # Errors
/// The host is unknown, in Go's words.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = literal(host) {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut lookup = join_lookup(host)?;
    let outcome = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
    let mut found = outcome.expect("it was waited for").map_err(io::Error::other)?;
    found.iter_mut().for_each(|address| address.set_port(port));
    Ok(found)
}

/// Like [`resolve`], but blocks the thread.
///
/// # Errors
/// As for [`resolve`].
pub fn resolve_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = literal(host) {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let name = match host.split_once("%25") {
        Some((address, zone)) if !zone.is_empty() => format!("{address}%{zone}"),
        _ => host.to_owned(),
    };
    let (mut found, why) = match (name.as_str(), port).to_socket_addrs() {
        Ok(found) => (Vec::from_iter(found), NO_SUCH_HOST.to_owned()),
        Err(error) => (Vec::new(), go_text(&error)),
    };
    // The C library stops at the first line of a name, unless `/etc/host.conf` says `multi on`.
    // Images rarely have that file. A response from another source than `/etc/hosts` stays as it
    // is.
    let listed = Hosts::from_machine().addresses(host);
    if found.iter().all(|address| listed.contains(&address.ip())) {
        for address in listed.into_iter().map(|address| SocketAddr::new(address, port)) {
            if !found.contains(&address) {
                found.push(address);
            }
        }
    }
    if found.is_empty() {
        Err(io::Error::other(format!("lookup {host}: {why}")))
    } else {
        Ok(found)
    }
}

const NO_SUCH_HOST: &str = "no such host";

fn literal(host: &str) -> Option<IpAddr> {
    if host.is_empty() { Some(Ipv4Addr::UNSPECIFIED.into()) } else { host.parse().ok() }
}

/// Returns the running lookup of a host, or starts one. Its thread is not of tokio's pool, for
/// which the end of a runtime waits.
fn join_lookup(host: &str) -> io::Result<watch::Receiver<Outcome>> {
    let mut running = RUNNING.lock();
    if let Some(lookup) = running.get(host) {
        return Ok(lookup.clone());
    }
    let (done, lookup) = watch::channel(None);
    let name = host.to_owned();
    std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        let found = resolve_blocking(&name, 0).map_err(Arc::new);
        RUNNING.lock().remove(&name);
        done.send_replace(Some(found));
    })?;
    running.insert(host.to_owned(), lookup.clone());
    Ok(lookup)
}

/// Replaces the C library's text for an unknown name by Go's, which etcd's users know.
fn go_text(error: &io::Error) -> String {
    let text = error.to_string();
    let unknown = ["Name or service not known", "No address associated with hostname"];
    if unknown.iter().any(|words| text.ends_with(words)) { NO_SUCH_HOST.to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hosts_have_the_forms_that_go_accepts() {
        for (text, first) in [
            (":1", "0.0.0.0:1"),
            ("[::1]:2", "[::1]:2"),
            ("[fe80::1%lo]:3", "[fe80::1%1]:3"),
            ("[fe80::1%25lo]:4", "[fe80::1%1]:4"),
        ] {
            let (host, port) = host_and_port(text).expect(text);
            assert_eq!(resolve(host, port).await.expect(text)[0].to_string(), first);
        }
    }

    #[tokio::test]
    async fn callers_share_a_lookup_in_progress() {
        let (done, lookup) = watch::channel(None);
        RUNNING.lock().insert("slow.invalid".to_owned(), lookup);
        let answer = async { done.send_replace(Some(Ok(vec![([10, 0, 0, 1], 0).into()]))) };
        let (one, two, _) =
            tokio::join!(resolve("slow.invalid", 1), resolve("slow.invalid", 2), answer);
        assert_eq!(one.expect("an address"), [([10, 0, 0, 1], 1).into()]);
        assert_eq!(two.expect("an address"), [([10, 0, 0, 1], 2).into()]);
        resolve("localhost", 1).await.expect("this machine");
        assert!(!RUNNING.lock().contains_key("localhost"), "a result is not kept");
    }
}
