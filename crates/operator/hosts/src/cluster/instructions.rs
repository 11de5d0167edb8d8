//! The settings for clients of the cluster. `.ci/hosts` uses them.

use std::path::Path;

use anyhow::{Context as _, Result};
use mainstay_types::shell_quote;

use super::spec::ClusterSpec;
use crate::host_address::HostAddress;

/// Returns instructions for kubeadm and Patroni.
pub(super) fn render_client_settings(spec: &ClusterSpec) -> String {
    let urls = join_hosts(spec, |host| format!("\"{}\"", host.client_url()), ", ");
    let addresses = join_hosts(spec, |host| format!("\"{}\"", host.client_address()), ", ");
    format!(
        "\
kubeadm: copy clients/root to /etc/kubernetes/pki/etcd, and add to ClusterConfiguration:
  etcd:
    external:
      endpoints: [{urls}]
      caFile: /etc/kubernetes/pki/etcd/ca.crt
      certFile: /etc/kubernetes/pki/etcd/client.crt
      keyFile: /etc/kubernetes/pki/etcd/client.key

Patroni: copy clients/anonymous to /etc/patroni/etcd, owned by postgres, and configure:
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
pub(super) fn render_etcdctl_env(absolute_dir: &Path, spec: &ClusterSpec) -> Result<String> {
    let endpoints = join_hosts(spec, HostAddress::client_url, ",");
    let dir = quote_path(absolute_dir)?;
    let archive_line = match spec.settings.get("archive-url").and_then(Option::as_ref) {
        Some(url) => format!("export ETCD_ARCHIVE_URL={}\n", shell_quote(url)),
        None => String::new(),
    };
    Ok(format!(
        "\
export ETCDCTL_ENDPOINTS='{endpoints}'
export ETCDCTL_CACERT={dir}/clients/root/ca.crt
export ETCDCTL_CERT={dir}/clients/root/client.crt
export ETCDCTL_KEY={dir}/clients/root/client.key
{archive_line}"
    ))
}

fn join_hosts(spec: &ClusterSpec, format: fn(&HostAddress) -> String, separator: &str) -> String {
    spec.addresses().map(format).collect::<Vec<_>>().join(separator)
}

pub(super) fn quote_path(path: &Path) -> Result<String> {
    let text = path.to_str().context("--dir must be valid UTF-8")?;
    Ok(shell_quote(text.trim_end_matches('/')))
}
