//! Name resolution: the machine's resolver for addresses, and our DNS client for SRV records.

use std::net::IpAddr;

pub(crate) use mainstay_dial::dns::SrvRecord;
use mainstay_dial::dns::{Dns, LookupError};

/// Reason why a name was not resolved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error(transparent)]
    Host(#[from] std::io::Error),
    #[error(transparent)]
    Service(#[from] LookupError),
    #[error("context deadline exceeded")]
    Timeout,
}

/// Resolver for hosts and services.
pub(crate) trait Resolver {
    /// Returns the addresses of a host, the preferred one first; at least one.
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError>;

    /// Returns the records of `_SERVICE._tcp.DOMAIN`; at least one.
    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, ResolveError>;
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
    async fn addresses(&self, host: &str, port: u16) -> Result<Vec<IpAddr>, ResolveError> {
        let found = mainstay_dial::resolve(host, port).await?;
        Ok(found.iter().map(|address| address.ip()).collect())
    }

    async fn services(&self, service: &str, domain: &str) -> Result<Vec<SrvRecord>, ResolveError> {
        Ok(self.dns.lookup_srv(&format!("_{service}._tcp.{domain}")).await?)
    }
}
