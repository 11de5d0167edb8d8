//! Files of a control-plane host, written by the real kubeadm.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::host::{Host, succeeded};
use crate::https::base64;

/// Files that all control-plane hosts share, as kubeadm's documentation lists them.
const SHARED: [&str; 8] = [
    "ca.crt",
    "ca.key",
    "sa.key",
    "sa.pub",
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
    "etcd/ca.crt",
    "etcd/ca.key",
];

/// Writes certificates, kubeconfig files and manifests to the host. `first` is the host from which
/// the shared files are copied, and `endpoint` the address of the load balancer.
///
/// # Panics
/// kubeadm fails.
pub(crate) fn write(
    kubeadm: &Path,
    host: &Host,
    first: Option<&Host>,
    endpoint: &str,
    etcd_version: &str,
) -> io::Result<()> {
    let (name, address) = (host.name(), host.address());
    // kubeadm chooses etcd's flags by the tag. Long timeouts and few controllers suit a busy machine.
    let leases = "
  extraArgs:
  - {name: leader-elect-lease-duration, value: 120s}
  - {name: leader-elect-renew-deadline, value: 100s}
  - {name: leader-elect-retry-period, value: 10s}";
    let stage = if etcd_version.starts_with("3.5.") { "experimental-" } else { "" };
    let progress = format!("{stage}watch-progress-notify-interval");
    let config = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint:
  advertiseAddress: {address}
  bindPort: 6443
nodeRegistration:
  name: {name}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
clusterName: kubernetes
encryptionAlgorithm: ECDSA-P256
controlPlaneEndpoint: {endpoint}
etcd:
  local:
    imageTag: {etcd_version}
    extraArgs:
    - {{name: heartbeat-interval, value: '300'}}
    - {{name: election-timeout, value: '3000'}}
    - {{name: {progress}, value: 1m}}
controllerManager:{leases}
  - {{name: controllers, value: 'nodelifecycle,namespace,podgc,serviceaccount,root-ca-cert-publisher'}}
scheduler:{leases}
networking:
  serviceSubnet: 10.96.0.0/16
"
    );
    fs::write(host.path("/root/kubeadm.yaml"), config)?;
    if let Some(first) = first {
        fs::create_dir_all(host.path("/etc/kubernetes/pki/etcd"))?;
        for file in SHARED {
            let path = format!("/etc/kubernetes/pki/{file}");
            fs::copy(first.path(&path), host.path(&path))?;
        }
    }
    for phase in ["certs all", "kubeconfig all", "control-plane all", "etcd local"] {
        let mut command = Command::new(kubeadm);
        command.args(["init", "phase"]).args(phase.split(' '));
        command.args(["--config", "/root/kubeadm.yaml", "--rootfs"]).arg(host.path("/"));
        let told = command.output()?;
        succeeded(&format!("kubeadm init phase {phase}"), &told);
    }
    first.map_or(Ok(()), |_| bootstrap_kubelet(host))
}

/// Gives a joined host the `kubelet.conf` that a kubelet writes when it joins: without the node's
/// name, and with the certificate in a file.
fn bootstrap_kubelet(host: &Host) -> io::Result<()> {
    const CERTIFICATE: &str = "/var/lib/kubelet/pki/kubelet-client-current.pem";
    let path = host.path("/etc/kubernetes/kubelet.conf");
    let file: Value =
        serde_saphyr::from_str(&fs::read_to_string(&path)?).map_err(io::Error::other)?;
    let word = |path: &str| file.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let mut certificate = base64(word("/users/0/user/client-certificate-data"))?;
    certificate.extend(base64(word("/users/0/user/client-key-data"))?);
    fs::create_dir_all(host.path("/var/lib/kubelet/pki"))?;
    fs::write(host.path(CERTIFICATE), certificate)?;
    let text = format!(
        "apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {}
    server: {}
  name: default-cluster
contexts:
- context:
    cluster: default-cluster
    namespace: default
    user: default-auth
  name: default-context
current-context: default-context
kind: Config
preferences: {{}}
users:
- name: default-auth
  user:
    client-certificate: {CERTIFICATE}
    client-key: {CERTIFICATE}
",
        word("/clusters/0/cluster/certificate-authority-data"),
        word("/clusters/0/cluster/server"),
    );
    fs::write(path, text)
}

/// Sets the flags of etcd's manifest with which kubeadm lets a host join a cluster.
pub(crate) fn join_etcd(host: &Host, members: &str) -> io::Result<()> {
    let path = host.path("/etc/kubernetes/manifests/etcd.yaml");
    let text = fs::read_to_string(&path)?;
    let lines = text.lines().map(|line| match line.split_once("--initial-cluster=") {
        Some((before, _)) => format!(
            "{before}--initial-cluster={members}\n{before}--initial-cluster-state=existing\n"
        ),
        None => format!("{line}\n"),
    });
    fs::write(path, lines.collect::<String>())
}
