//! Name resolution: the system resolver for addresses, and Mainstay's DNS client for SRV records.

use std::net::IpAddr;

pub(crate) use mainstay_dial::dns::SrvRecord;
use mainstay_dial::dns::{DnsClient, DnsLookupError};

/// Failure of an address or SRV lookup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error(transparent)]
    Host(#[from] std::io::Error),
    #[error(transparent)]
    Service(#[from] DnsLookupError),
    #[error("context deadline exceeded")]
    Timeout,
}

/// DNS lookups, abstracted so that tests can fake them.
pub(crate) trait Resolver {
    /// Returns the addresses of a host in order of preference. The list is never empty.
    async fn lookup_host(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError>;

    /// Returns the SRV records of `_SERVICE._tcp.DOMAIN`. The list is never empty.
    async fn lookup_srv(&self, service: &str, domain: &str)
    -> Result<Vec<SrvRecord>, ResolveError>;
}

/// Resolver that uses the system's DNS configuration.
pub(crate) struct SystemResolver {
    dns: DnsClient,
}

impl SystemResolver {
    /// Reads `/etc/resolv.conf`.
    pub(crate) fn from_resolv_conf() -> SystemResolver {
        SystemResolver { dns: DnsClient::from_system_blocking() }
    }
}

impl Resolver for SystemResolver {
    async fn lookup_host(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError> {
        let addresses = mainstay_dial::resolve(host, port).await?;
        Ok(addresses.iter().map(|address| address.ip()).collect())
    }

    async fn lookup_srv(
        &self,
        service: &str,
        domain: &str,
    ) -> Result<Vec<SrvRecord>, ResolveError> {
        Ok(self.dns.lookup_srv(&format!("_{service}._tcp.{domain}")).await?)
    }
}
