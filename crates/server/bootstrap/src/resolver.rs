//! Name resolution: the machine's resolver for addresses, and our DNS client for SRV records.

use std::net::IpAddr;

use mainstay_dial::dns::Dns;
pub(crate) use mainstay_dial::dns::SrvRecord;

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
        let found = mainstay_dial::resolve(host, port).await.map_err(|e| e.to_string())?;
        Ok(found.iter().map(|address| address.ip()).collect())
    }

    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, String> {
        self.dns.lookup_srv(&format!("_{service}._tcp.{domain}")).await.map_err(|e| e.to_string())
    }
}
