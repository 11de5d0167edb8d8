//! The next steps and client settings that the command prints. `.ci/hosts` follows them.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::authority::CertificateAuthority;
use super::inventory::{HostAddress, Inventory};
use super::settings::HOST_DIR;

const START_COMMAND: &str = "systemctl mask --now etcd && systemctl enable --now etcd-supervised";
const RELOAD_COMMAND: &str = "systemctl reload etcd-supervised";

/// Returns the command's output. `previous` is the inventory before this run, if there was one.
pub(super) fn render(
    dir: &Path,
    absolute_dir: &Path,
    previous: Option<&Inventory>,
    inventory: &Inventory,
    ca: &CertificateAuthority,
) -> Result<String> {
    let dir = quote_path(dir)?;
    let hosts = &inventory.hosts;
    let previous_hosts = previous.map_or(&[][..], |previous| &previous.hosts);
    let (existing_hosts, new_hosts): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|host| previous_hosts.contains(host));

    let mut text = String::new();
    let action = if previous.is_some() { "Updated the" } else { "Prepared a new" };
    writeln!(text, "{action} cluster in {dir}. Keep this directory private, and back it up.")?;
    writeln!(text, "Hosts: {}", join_hosts(hosts, HostAddress::to_string, " "))?;
    let expiry_date = ca.leaf_expiry.strftime("%Y-%m-%d");
    let remedy = if ca.leaf_expiry < ca.expiry {
        format!(
            "To renew them:\n  mainstay-operator prepare-cluster --dir {}",
            quote_path(absolute_dir)?
        )
    } else {
        "So does the CA: see docs/guides/tls.md.".to_owned()
    };
    writeln!(text, "The certificates expire on {expiry_date}. {remedy}")?;
    if hosts.len() < 3 {
        writeln!(text, "Warning: with fewer than three hosts, every failure is an outage.")?;
    } else if hosts.len().is_multiple_of(2) {
        let count = hosts.len();
        writeln!(
            text,
            "Warning: {count} hosts tolerate only as many failures as {} hosts.",
            count - 1
        )?;
    }

    for host in previous_hosts.iter().filter(|host| !hosts.contains(host)) {
        writeln!(
            text,
            "\nIf {host} is still a member, disable its unit and run `etcdctl member remove`."
        )?;
    }
    if !new_hosts.is_empty() {
        writeln!(
            text,
            "\nInstall etcd-server on the new hosts, and start them. This stops their etcd.service:"
        )?;
        write_copy_commands(&mut text, &dir, &new_hosts, START_COMMAND)?;
    }
    if !existing_hosts.is_empty() {
        writeln!(text, "\nUpdate the running hosts:")?;
        write_copy_commands(&mut text, &dir, &existing_hosts, RELOAD_COMMAND)?;
        writeln!(text, "\nOn a host that has not been started yet, replace the reload with:")?;
        writeln!(text, "  {START_COMMAND}")?;
    }

    writeln!(text, "\nSet up etcdctl, and wait for the cluster:")?;
    writeln!(text, "  . {dir}/etcdctl.env")?;
    writeln!(text, "  until etcdctl endpoint health; do sleep 1; done")?;
    if previous.is_some() {
        writeln!(
            text,
            "\nIf the hosts or settings have changed, restart the members one at a time:"
        )?;
        writeln!(text, "  /usr/share/mainstay/roll.sh --unit etcd-supervised")?;
    }
    Ok(text + &render_client_settings(&dir, hosts))
}

fn write_copy_commands(
    text: &mut String,
    dir: &str,
    hosts: &[&HostAddress],
    command: &str,
) -> Result<()> {
    for host in hosts {
        writeln!(text, "  tar -cC {dir}/hosts/{host} . | ssh root@{host} '")?;
        writeln!(text, "    mkdir -p {HOST_DIR} && tar -xoC {HOST_DIR} &&")?;
        writeln!(text, "    {command}'")?;
    }
    Ok(())
}

fn render_client_settings(dir: &str, hosts: &[HostAddress]) -> String {
    let urls = join_hosts(hosts, |host| format!("\"{}\"", host.client_url()), ", ");
    let addresses = join_hosts(hosts, |host| format!("\"{}\"", host.client_address()), ", ");
    format!(
        "
kubeadm: copy {dir}/clients/root to /etc/kubernetes/pki/etcd, and add to ClusterConfiguration:
  etcd:
    external:
      endpoints: [{urls}]
      caFile: /etc/kubernetes/pki/etcd/ca.crt
      certFile: /etc/kubernetes/pki/etcd/client.crt
      keyFile: /etc/kubernetes/pki/etcd/client.key

Patroni: copy {dir}/clients/anonymous to /etc/patroni/etcd, owned by postgres, and configure:
  etcd3:
    hosts: [{addresses}]
    use_proxies: true
    protocol: https
    cacert: /etc/patroni/etcd/ca.crt
    cert: /etc/patroni/etcd/client.crt
    key: /etc/patroni/etcd/client.key
"
    )
}

/// Returns a shell script that points `etcdctl` at the cluster.
pub(super) fn render_etcdctl_env(absolute_dir: &Path, inventory: &Inventory) -> Result<String> {
    let endpoints = join_hosts(&inventory.hosts, HostAddress::client_url, ",");
    let dir = quote_path(absolute_dir)?;
    Ok(format!(
        "\
export ETCDCTL_ENDPOINTS='{endpoints}'
export ETCDCTL_CACERT={dir}/clients/root/ca.crt
export ETCDCTL_CERT={dir}/clients/root/client.crt
export ETCDCTL_KEY={dir}/clients/root/client.key
"
    ))
}

fn join_hosts(
    hosts: &[HostAddress],
    format: fn(&HostAddress) -> String,
    separator: &str,
) -> String {
    hosts.iter().map(format).collect::<Vec<_>>().join(separator)
}

fn quote_path(path: &Path) -> Result<String> {
    let text = path.to_str().context("--dir must be valid UTF-8")?;
    Ok(shlex::try_quote(text.trim_end_matches('/'))?.into_owned())
}
