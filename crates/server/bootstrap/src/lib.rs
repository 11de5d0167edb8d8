//! Bootstrap of a member without a log: decides whether it creates a cluster or joins one.
//!
//! [`bootstrap`] reads the flags as etcd does (http.md 4). The member list comes
//! from one of these sources:
//!
//! - a static list
//! - DNS (`--discovery-srv`)
//! - a v3 discovery service (`--discovery-token`), or an old one (`--discovery`)
//! - a running cluster to join (`--initial-cluster-state=existing`)
//!
//! Where necessary, other members are queried. Errors are in etcd's words. Nothing is written to
//! the disk.

mod bootstrapper;
mod discovery_client;
mod discovery_error;
mod discovery_v2;
mod discovery_v3;
mod error;
mod http;
mod join;
mod list;
mod peers;
mod proxy;
mod resolver;
mod srv;
mod tls;
mod url_compare;

#[cfg(test)]
mod fakes;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mainstay_config::Config;
use mainstay_member_runtime::Bootstrap;

pub use error::Error;
pub use list::{ListError, MemberList};
pub use tls::{dialing_tls, tls_settings};

use bootstrapper::Bootstrapper;
use resolver::SystemResolver;

/// The result of [`bootstrap`].
#[derive(Debug)]
pub struct Bootstrapped {
    /// Whether the member creates a cluster or joins one.
    pub bootstrap: Bootstrap,
    /// Name that the transport must require in the certificates of peers, instead of their hosts.
    pub peer_server_name: Option<String>,
}

/// Decides how the member of `config` begins. Call this only when its data directory has no log.
///
/// The call blocks: for seconds while other members are queried, and for up to 30 seconds while a
/// name does not resolve. While a discovery service is unreachable, or waits for other members, it
/// blocks without a limit. The member registers at the service, so open listeners and do everything
/// else that may fail first.
///
/// # Errors
/// The flags, the other members or the service do not allow the start, in etcd's words.
pub fn bootstrap(config: &Config) -> Result<Bootstrapped, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let names = SystemResolver::from_machine();
    let mut bootstrapper = Bootstrapper::new(config, names, Timeouts::default())?;
    let outcome = runtime.block_on(bootstrapper.run());
    // Do not wait for a lookup that hangs in the system's resolver.
    runtime.shutdown_background();
    Ok(Bootstrapped { bootstrap: outcome?, peer_server_name: bootstrapper.http.server_name })
}

/// Timeouts and pauses.
#[derive(Clone, Copy, Debug)]
struct Timeouts {
    /// Timeout for a name to resolve (etcd: 30 s).
    resolve: Duration,
    /// Pause between two lookups of a name (etcd: 1 s).
    resolve_pause: Duration,
    /// Timeout for the member list of a cluster to join (etcd: 10 s).
    members: Duration,
    /// Timeout for the member list that shows whether this member has run before (etcd: 1 s).
    previous_run: Duration,
    /// Half of the pause after the first failed call of a discovery service (etcd: 1 s).
    backoff: Duration,
    /// Timeout for a reply of the old discovery service (etcd: 5 s).
    discovery: Duration,
    /// Timeout for a connection to the old discovery service (etcd: 30 s).
    discovery_dial: Duration,
    /// Timeout of one wait for a change at the old discovery service. Without it, a dead connection
    /// would block for ever.
    poll: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            resolve: Duration::from_secs(30),
            resolve_pause: Duration::from_secs(1),
            members: Duration::from_secs(10),
            previous_run: Duration::from_secs(1),
            backoff: Duration::from_secs(1),
            discovery: Duration::from_secs(5),
            discovery_dial: Duration::from_secs(30),
            poll: Duration::from_secs(300),
        }
    }
}

impl Timeouts {
    /// Returns the pause after this many failures in a row. The pause doubles up to the eighth
    /// failure, as in etcd.
    fn retry_pause(&self, failures: u32) -> Duration {
        self.backoff * (1 << failures.min(8))
    }
}
