//! The hosts and clients of a cluster, which are remembered between runs.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use rustls_pki_types::DnsName;
use serde::{Deserialize, Serialize};

use super::output::OutputDir;

pub(super) const INVENTORY_FILE: &str = "cluster.json";
pub(super) const ROOT_USER: &str = "root";
/// The client whose certificate has no common name. Once authentication is enabled, the JSON
/// gateway accepts only such certificates.
pub(super) const ANONYMOUS_CLIENT: &str = "anonymous";
/// The common name of the members' certificates, which is the only one that the peer port accepts.
pub(super) const MEMBER_COMMON_NAME: &str = "etcd-member";
/// Maximum length of a common name in RFC 5280.
const COMMON_NAME_LEN_MAX: usize = 64;

/// The arguments that change the inventory.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct InventoryArgs {
    /// DNS names or IP addresses of a new cluster's hosts.
    #[arg(value_name = "HOST")]
    pub(super) hosts: Vec<HostAddress>,
    /// Add this host to an existing cluster. May be repeated.
    #[arg(long, value_name = "HOST", conflicts_with = "hosts")]
    add: Vec<HostAddress>,
    /// Forget this host and delete its files. May be repeated.
    #[arg(long, value_name = "HOST", conflicts_with = "hosts")]
    pub(super) remove: Vec<HostAddress>,
    /// Also issue a client certificate for this etcd user. May be repeated.
    #[arg(long, value_name = "USER")]
    client: Vec<String>,
    /// Another name or address for all members' certificates, such as a load balancer's. May be
    /// repeated.
    #[arg(long, value_name = "NAME")]
    alt_name: Vec<HostAddress>,
    /// Lifetime of the members' and clients' certificates (default: as before, or 365).
    #[arg(long, value_name = "N")]
    days: Option<u16>,
}

/// A DNS name or an IP address, in canonical form. It is also the name of the host's member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct HostAddress(String);

/// A host that is neither a DNS name nor the IP address of a single machine.
#[derive(Debug, thiserror::Error)]
#[error("expected the DNS name or IP address of one host, without a scheme, user or port")]
pub(super) struct InvalidHostAddress;

impl HostAddress {
    /// Returns the IP address, or `None` for a DNS name.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// Returns the host as it is written in a URL: an IPv6 address is in brackets.
    fn url_host(&self) -> String {
        match self.ip() {
            Some(IpAddr::V6(_)) => format!("[{self}]"),
            _ => self.to_string(),
        }
    }

    pub(super) fn client_address(&self) -> String {
        format!("{}:2379", self.url_host())
    }

    pub(super) fn client_url(&self) -> String {
        format!("https://{}", self.client_address())
    }

    pub(super) fn peer_url(&self) -> String {
        format!("https://{}:2380", self.url_host())
    }
}

impl FromStr for HostAddress {
    type Err = InvalidHostAddress;

    fn from_str(text: &str) -> Result<HostAddress, InvalidHostAddress> {
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        match unbracketed.unwrap_or(text).parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(InvalidHostAddress),
            Ok(ip) => Ok(HostAddress(ip.to_canonical().to_string())),
            Err(_) => {
                DnsName::try_from(text).map_err(|_| InvalidHostAddress)?;
                Ok(HostAddress(text.trim_end_matches('.').to_ascii_lowercase()))
            }
        }
    }
}

impl TryFrom<String> for HostAddress {
    type Error = InvalidHostAddress;

    fn try_from(text: String) -> Result<HostAddress, InvalidHostAddress> {
        text.parse()
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The contents of [`INVENTORY_FILE`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Inventory {
    /// The hosts in the order in which they were added. Supervisors must agree on the first one.
    pub(super) hosts: Vec<HostAddress>,
    pub(super) alt_names: BTreeSet<HostAddress>,
    /// The users given with `--client`.
    clients: BTreeSet<String>,
    /// Lifetime of the members' and clients' certificates.
    pub(super) days: u16,
}

impl Default for Inventory {
    fn default() -> Inventory {
        Inventory {
            hosts: Vec::new(),
            alt_names: BTreeSet::new(),
            clients: BTreeSet::new(),
            days: 365,
        }
    }
}

impl Inventory {
    /// Reads the inventory of the previous run, if there was one.
    pub(super) fn read(output: &OutputDir) -> Result<Option<Inventory>> {
        let Some(json) = output.read(INVENTORY_FILE)? else {
            ensure!(
                !output.root().join("hosts").exists(),
                "{} is missing. Restore it from a backup, or use another --dir for a new cluster",
                output.root().join(INVENTORY_FILE).display()
            );
            return Ok(None);
        };
        let inventory = serde_json::from_str(&json).with_context(|| {
            format!("{} is invalid", output.root().join(INVENTORY_FILE).display())
        })?;
        Ok(Some(inventory))
    }

    pub(super) fn add_to(&self, output: &mut OutputDir) -> Result<()> {
        output.add(INVENTORY_FILE, serde_json::to_string_pretty(self)? + "\n");
        Ok(())
    }

    /// Applies the command line, and validates the result.
    pub(super) fn update(mut self, args: &InventoryArgs) -> Result<Inventory> {
        for host in &args.remove {
            ensure!(self.hosts.contains(host), "--remove: {host} is not a host of this cluster");
            ensure!(!args.add.contains(host), "--remove: {host} is also listed as a host to add");
            self.hosts.retain(|other| other != host);
            // New hosts that know none of the existing ones would bootstrap a second cluster.
            ensure!(!self.hosts.is_empty(), "--remove: at least one existing host must remain");
        }

        check_unique(&args.hosts)?;
        ensure!(
            self.hosts.is_empty()
                || args.hosts.is_empty()
                || BTreeSet::from_iter(&self.hosts) == BTreeSet::from_iter(&args.hosts),
            "{INVENTORY_FILE} already lists other hosts. Change them with --add and --remove, or \
             use another --dir for a new cluster"
        );
        for host in args.hosts.iter().chain(&args.add) {
            if !self.hosts.contains(host) {
                self.hosts.push(host.clone());
            }
        }
        self.alt_names.extend(args.alt_name.iter().cloned());
        self.clients.extend(args.client.iter().cloned());
        self.days = args.days.unwrap_or(self.days);

        self.validate()?;
        Ok(self)
    }

    fn validate(&self) -> Result<()> {
        ensure!(self.days > 0, "--days must be at least 1");
        ensure!(!self.hosts.is_empty(), "{INVENTORY_FILE} lists no hosts");
        check_unique(&self.hosts)?;

        let ips: Vec<IpAddr> = self.hosts.iter().filter_map(HostAddress::ip).collect();
        ensure!(
            ips.iter().all(IpAddr::is_ipv4) || ips.iter().all(IpAddr::is_ipv6),
            "use either IPv4 or IPv6 for all hosts, because a peer must connect from the address \
             in its certificate"
        );

        for user in &self.clients {
            ensure!(user != MEMBER_COMMON_NAME, "--client: {user} is reserved for the members");
            // The name is also a directory's name.
            ensure!(
                user.len() <= COMMON_NAME_LEN_MAX
                    && user.starts_with(char::is_alphanumeric)
                    && user.chars().all(|c| c.is_alphanumeric() || "-_.:@".contains(c)),
                "--client: {user:?} must start with a letter or digit, contain only letters, \
                 digits and -_.:@, and have at most {COMMON_NAME_LEN_MAX} bytes"
            );
        }
        Ok(())
    }

    /// Returns the names of all clients, including the two that every cluster has.
    pub(super) fn all_clients(&self) -> BTreeSet<&str> {
        self.clients.iter().map(String::as_str).chain([ROOT_USER, ANONYMOUS_CLIENT]).collect()
    }
}

fn check_unique(hosts: &[HostAddress]) -> Result<()> {
    let mut seen_hosts = BTreeSet::new();
    for host in hosts {
        ensure!(seen_hosts.insert(host), "the host {host} is listed twice");
    }
    Ok(())
}
