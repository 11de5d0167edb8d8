//! Name resolution: the machine's resolver for addresses, and our DNS client for SRV records.

use std::net::IpAddr;

use mainstay_client::dns::Dns;
pub(crate) use mainstay_client::dns::SrvRecord;

/// Resolver for hosts and services.
pub(crate) trait Resolver {
    /// Returns the addresses of a host, the preferred one first; at least one.
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, String>;

    /// Returns the records of `_SERVICE._tcp.DOMAIN`; at least one.
    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, String>;
}

/// Resolver of the machine.
pub(crate) struct SystemResolver {
    dns: Dns,
}

impl SystemResolver {
    /// Reads `/etc/resolv.conf`.
    pub(crate) fn from_machine() -> SystemResolver {
        SystemResolver { dns: Dns::from_machine() }
    }
}

impl Resolver for SystemResolver {
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, String> {
        let wrong = |why: String| format!("lookup {host}: {why}");
        let found = tokio::net::lookup_host((host, port)).await;
        let found: Vec<IpAddr> =
            found.map_err(|e| wrong(go_text(&e)))?.map(|address| address.ip()).collect();
        if found.is_empty() { Err(wrong("no such host".to_owned())) } else { Ok(found) }
    }

    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, String> {
        self.dns.lookup_srv(&format!("_{service}._tcp.{domain}")).await
    }
}

/// Replaces the C library's text for an unknown name by Go's, which etcd's users know.
fn go_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let unknown = ["Name or service not known", "No address associated with hostname"];
    if unknown.iter().any(|words| text.ends_with(words)) { "no such host".to_owned() } else { text }
}
