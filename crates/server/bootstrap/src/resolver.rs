//! Name resolution: the system resolver for addresses, and Mainstay's DNS client for SRV records.

use std::net::IpAddr;

pub(crate) use mainstay_dial::dns::SrvRecord;
use mainstay_dial::dns::{Dns, LookupError};

/// Failure of an address or SRV lookup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error(transparent)]
    Host(#[from] std::io::Error),
    #[error(transparent)]
    Service(#[from] LookupError),
    #[error("context deadline exceeded")]
    Timeout,
}

/// DNS lookups, abstracted so that tests can fake them.
pub(crate) trait Resolver {
    /// Returns the addresses of a host in order of preference. The list is never empty.
    // RENAME addresses=lookup_host
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError>;

    /// Returns the SRV records of `_SERVICE._tcp.DOMAIN`. The list is never empty.
    // RENAME services=lookup_srv
    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, ResolveError>;
}

/// Resolver that uses the system's DNS configuration.
pub(crate) struct SystemResolver {
    dns: Dns,
}

impl SystemResolver {
    /// Reads `/etc/resolv.conf`.
    // RENAME from_machine=from_resolv_conf
    pub(crate) fn from_machine() -> SystemResolver {
        SystemResolver { dns: Dns::from_machine() }
    }
}

impl Resolver for SystemResolver {
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError> {
        let addresses = mainstay_dial::resolve(host, port).await?;
        Ok(addresses.iter().map(|address| address.ip()).collect())
    }

    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, ResolveError> {
        Ok(self.dns.lookup_srv(&format!("_{service}._tcp.{domain}")).await?)
    }
}
