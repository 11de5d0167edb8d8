//! The cluster file, which describes the desired hosts, certificates and settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use jiff::{SignedDuration, Timestamp};
use mainstay_user_files::yaml::{self, null_as_empty};
use serde::Deserialize;

use super::output::OutputDir;
use crate::host_address::HostAddress;

pub(super) const CLUSTER_FILE: &str = "cluster.yaml";
/// Mainstay's own version.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(super) const ROOT_USER: &str = "root";
/// The client whose certificate has no common name. Once authentication is enabled, the JSON
/// gateway accepts only such certificates.
pub(super) const ANONYMOUS_CLIENT: &str = "anonymous";
/// The common name of the members' certificates, which is the only one that the peer port accepts.
pub(super) const MEMBER_COMMON_NAME: &str = "etcd-member";
/// Maximum length of a common name in RFC 5280.
const COMMON_NAME_LEN_MAX: usize = 64;

/// Flags and variables by name. One without a value is not set.
type Settings = BTreeMap<String, Option<String>>;

/// The contents of [`CLUSTER_FILE`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct ClusterSpec {
    /// Tells this cluster's hosts from those of any other. Unlike etcd's ID, it survives a restore.
    pub(super) id: String,
    pub(super) version: String,
    ssh_user: Option<String>,
    #[serde(deserialize_with = "null_as_empty")]
    pub(super) hosts: Vec<HostSpec>,
    pub(super) certificates: CertificateSpec,
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(super) settings: Settings,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HostSpec {
    pub(super) address: HostAddress,
    /// The destination for `ssh`, if it is not the address.
    ssh: Option<String>,
    /// These take precedence over the cluster's settings.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(super) settings: Settings,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct CertificateSpec {
    /// The day at whose start, in UTC, all certificates expire.
    expire: String,
    #[serde(default, deserialize_with = "null_as_empty")]
    clients: BTreeSet<String>,
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(super) alt_names: BTreeSet<HostAddress>,
}

/// Returns the text of a new cluster file.
pub(super) fn render_new(hosts: &[HostAddress], ssh_user: Option<&str>) -> Result<String> {
    let mut random_bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut random_bytes).ok().context("no random numbers are available")?;
    let id = hex::encode(random_bytes);
    let ssh_line = ssh_user.map_or("# ssh-user: root".into(), |user| format!("ssh-user: {user}"));
    let host_lines: Vec<String> =
        hosts.iter().map(|host| format!("  - address: \"{host}\"")).collect();
    let host_lines = host_lines.join("\n");
    let expiry_date =
        (Timestamp::now() + SignedDuration::from_hours(365 * 24)).strftime("%Y-%m-%d");

    Ok(format!(
        "\
# Edit this file, and run `mainstay-operator cluster apply`. See docs/guides/cluster.md.

# The hosts accept only a file with this ID.
id: etcd-{id}
# The version of Mainstay. To upgrade, change it, and run that version's mainstay-operator.
version: {VERSION}
# Without this, your SSH configuration decides. A user other than root needs sudo.
{ssh_line}

# A host can also have its own `settings`, and an `ssh` destination such as admin@db-1.
hosts:
{host_lines}

certificates:
  # To renew all certificates, enter a later date.
  expire: {expiry_date}
  # Users who get a client certificate, in addition to root and anonymous.
  clients: []
  # More names for the members' certificates, such as a load balancer's.
  alt-names: []

# Flags of etcd. Names in upper case, such as AWS_REGION, are environment variables.
settings:
  # Keep one hour of history.
  auto-compaction-mode: periodic
  auto-compaction-retention: 1h
  # Refuse writes at 8 GiB, and accept them again once the database has shrunk to 80% of that.
  quota-backend-bytes: 8589934592
  quota-auto-disarm-percent: 80
  listen-metrics-urls: https://0.0.0.0:2381
"
    ))
}

impl ClusterSpec {
    /// Reads the cluster file of a directory, and also returns its text.
    pub(super) fn load(dir: &OutputDir) -> Result<(ClusterSpec, String)> {
        let path = dir.root().join(CLUSTER_FILE);
        let path = path.display();
        let text = dir.read_edited(CLUSTER_FILE)?.with_context(|| {
            format!(
                "{path} does not exist. Select the cluster's directory with --dir. If it is lost, \
                 run `mainstay-operator cluster import HOST`, and for a new cluster, `cluster init`"
            )
        })?;
        let spec = ClusterSpec::parse(&text).with_context(|| format!("{path} is invalid"))?;
        Ok((spec, text))
    }

    pub(super) fn parse(text: &str) -> Result<ClusterSpec> {
        let spec: ClusterSpec = yaml::parse(text)?;
        spec.expiry()?;
        ensure!(!spec.hosts.is_empty(), "it lists no hosts");
        let mut seen_hosts = BTreeSet::new();
        for host in spec.addresses() {
            ensure!(seen_hosts.insert(host), "the host {host} is listed twice");
        }

        // A host's copy of the file can name a destination too, and `ssh` may pass it to a shell.
        for name in spec.hosts.iter().filter_map(|host| host.ssh.as_ref()).chain(&spec.ssh_user) {
            let is_plain =
                name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@:/[]".contains(c));
            ensure!(is_plain && !name.starts_with('-'), "{name:?} is not a user or host for ssh");
        }

        let ips: Vec<IpAddr> = spec.addresses().filter_map(HostAddress::ip).collect();
        ensure!(
            ips.iter().all(IpAddr::is_ipv4) || ips.iter().all(IpAddr::is_ipv6),
            "use either IPv4 or IPv6 for all hosts, because a peer must connect from the address \
             in its certificate"
        );

        for user in &spec.certificates.clients {
            ensure!(user != MEMBER_COMMON_NAME, "clients: {user} is reserved for the members");
            // The name is also a directory's name.
            ensure!(
                user.len() <= COMMON_NAME_LEN_MAX
                    && user.starts_with(char::is_alphanumeric)
                    && user.chars().all(|c| c.is_alphanumeric() || "-_.:@".contains(c)),
                "clients: {user:?} must start with a letter or digit, contain only letters, \
                 digits and -_.:@, and have at most {COMMON_NAME_LEN_MAX} bytes"
            );
        }
        Ok(spec)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &HostAddress> {
        self.hosts.iter().map(|host| &host.address)
    }

    /// Returns the destination for `ssh`, also for a host that the file does not list.
    pub(super) fn ssh_destination(&self, address: &HostAddress) -> String {
        let host = self.hosts.iter().find(|host| host.address == *address);
        match (host.and_then(|host| host.ssh.clone()), &self.ssh_user) {
            (Some(destination), _) => destination,
            (None, Some(user)) => format!("{user}@{address}"),
            (None, None) => address.to_string(),
        }
    }

    pub(super) fn expiry(&self) -> Result<Timestamp> {
        // Go's tools add the time when they save the file.
        const MIDNIGHT: &str = "T00:00:00Z";
        let midnight = format!("{}{MIDNIGHT}", self.certificates.expire.trim_end_matches(MIDNIGHT));
        midnight.parse().ok().context("expire must be a date such as 2030-01-31")
    }

    /// Returns the names of all clients, including the two that every cluster has.
    pub(super) fn all_clients(&self) -> BTreeSet<&str> {
        let users = self.certificates.clients.iter().map(String::as_str);
        users.chain([ROOT_USER, ANONYMOUS_CLIENT]).collect()
    }
}
