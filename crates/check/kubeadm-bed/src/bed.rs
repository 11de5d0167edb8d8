//! Cluster of three control-plane hosts, as kubeadm leaves it, with a load balancer for the API.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mainstay_bench::{Hosts, HostsError, own_programs};
use mainstay_testing::missing;

use crate::balancer::Balancer;
use crate::files;
use crate::host::{Host, succeeded};
use crate::https::Connection;
use crate::wait::eventually;

/// Variable with the folder of the programs of Kubernetes 1.34.
const KUBERNETES: &str = "MAINSTAY_KUBERNETES";
/// Variable with the folder of another etcd, such as the real one, for the members.
const MEMBERS: &str = "MAINSTAY_BED_ETCD";
/// Beginning of the names of all folders, followed by the process id.
const FOLDER: &str = "mainstay-bed-";
/// Port of the API on every host and on the load balancer.
const PORT: u16 = 6443;
/// Certificates for etcdctl on a host.
const ETCDCTL: &str = "ETCDCTL_API=3 etcdctl --endpoints=https://127.0.0.1:2379 \
    --dial-timeout=60s --command-timeout=2m --keepalive-timeout=2m \
    --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/server.crt \
    --key=/etc/kubernetes/pki/etcd/server.key";

/// Running cluster. Dropping it ends all processes and removes all files.
pub struct Bed {
    /// Control-plane hosts `node-1` to `node-3`.
    pub hosts: Vec<Host>,
    /// Time from the first file until three nodes were ready.
    pub started_in: Duration,
    network: Hosts,
    kubelet: PathBuf,
    kubernetes: PathBuf,
    folder: PathBuf,
    endpoint: String,
    etcd_version: String,
    _balancer: Balancer,
}

impl Bed {
    /// Starts a cluster. `kubelet` is this crate's program, and `programs` are others that the
    /// hosts need. Returns `None` after the test was recorded as one that did not run, because
    /// Kubernetes or the right to make namespaces is missing.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start(kubelet: &Path, programs: impl FnOnce() -> Vec<PathBuf>) -> Option<Bed> {
        let Some(kubernetes) = std::env::var_os(KUBERNETES).map(PathBuf::from) else {
            missing(
                &format!("Kubernetes 1.34 ({KUBERNETES})"),
                "eval \"$(bash .ci/kubernetes FOLDER)\"",
            );
            return None;
        };
        let network = match Hosts::new(3) {
            Ok(network) => network,
            Err(HostsError::Missing(_)) => {
                missing("ip", "apt-get install iproute2");
                return None;
            }
            Err(why) => {
                missing(
                    &format!("the right to make namespaces ({why})"),
                    "run the tests as root outside a container",
                );
                return None;
            }
        };
        let programs = programs();
        let begun = Instant::now();
        let mut bed = Bed::make(network, kubernetes, kubelet, &programs).expect("the files");
        bed.found();
        bed.started_in = begun.elapsed();
        Some(bed)
    }

    /// Writes the files of all hosts.
    fn make(
        network: Hosts,
        kubernetes: PathBuf,
        kubelet: &Path,
        programs: &[PathBuf],
    ) -> io::Result<Bed> {
        let folder = new_folder()?;
        let balanced = network.bridge_address();
        let endpoint = format!("{balanced}:{PORT}");
        let address = |host: &str| -> SocketAddr {
            format!("{host}:{PORT}").parse().expect("an address and a port")
        };
        let servers: Vec<SocketAddr> = (0..3).map(|n| address(&network.address(n))).collect();
        let balancer = Balancer::start(address(&balanced), &servers)?;
        let members = members();
        let mut bed = Bed {
            hosts: Vec::new(),
            started_in: Duration::ZERO,
            network,
            kubelet: kubelet.to_owned(),
            kubernetes,
            folder,
            endpoint,
            etcd_version: etcd_version(&members[0])?,
            _balancer: balancer,
        };
        let mut all = programs.to_vec();
        for name in ["apiserver", "controller-manager", "scheduler"] {
            all.push(bed.kubernetes.join(format!("kube-{name}")));
        }
        all.extend(["kubeadm", "kubectl"].map(|name| bed.kubernetes.join(name)));
        all.extend(members);
        for n in 0..3 {
            let (name, address) = (format!("node-{}", n + 1), bed.network.address(n));
            let host = Host::new(bed.folder.join(&name), &name, &address, &all)?;
            files::write(
                &bed.kubernetes.join("kubeadm"),
                &host,
                bed.hosts.first(),
                &bed.endpoint,
                &bed.etcd_version,
            )?;
            bed.hosts.push(host);
        }
        fs::copy(bed.hosts[0].path("/etc/kubernetes/admin.conf"), bed.folder.join("admin.conf"))?;
        Ok(bed)
    }

    /// Starts the first host and lets the others join, as kubeadm does.
    fn found(&mut self) {
        self.power_on(0);
        for n in 1..3 {
            self.join(n);
        }
        let first = &self.hosts[0];
        self.wait_for_api(0);
        // `kubeadm init` does the same with the credentials that only its first host has.
        for line in [
            "kubectl --kubeconfig /etc/kubernetes/super-admin.conf create clusterrolebinding \
             kubeadm:cluster-admins --clusterrole=cluster-admin --group=kubeadm:cluster-admins",
            "kubeadm init phase upload-config kubeadm --config /root/kubeadm.yaml",
        ] {
            eventually(line, || first.shell(line).output().expect("nsenter is there"), is_done);
        }
        (0..3).for_each(|n| self.mark_control_plane(n));
        eventually(
            "three nodes that are ready",
            || self.type_in("kubectl get nodes --no-headers"),
            |nodes| nodes.matches(" Ready ").count() == 3,
        );
    }

    /// Labels the Node of host `n`, as `kubeadm init phase mark-control-plane` does.
    pub fn mark_control_plane(&self, n: usize) {
        self.wait_for_api(n);
        let name = self.hosts[n].name();
        self.type_in(&format!(
            "kubectl label --overwrite node {name} node-role.kubernetes.io/control-plane="
        ));
    }

    /// Waits until the API server of host `n` is ready.
    pub fn wait_for_api(&self, n: usize) {
        let ready = || self.server(n).get("/readyz").is_ok_and(|answer| answer.status == 200);
        eventually(&format!("the API server of {}", self.hosts[n].name()), ready, |ready| *ready);
    }

    /// Replaces host `n` by a new one with the same name and address, which is not switched on.
    ///
    /// # Panics
    /// The file system refuses.
    pub fn replace(&mut self, n: usize) {
        self.hosts[n].power_off();
        for path in ["/etc/kubernetes", "/var/lib/etcd", "/run", "/var/log/containers"] {
            let path = self.hosts[n].path(path);
            fs::remove_dir_all(&path).expect("the host is switched off");
            fs::create_dir_all(&path).expect("a folder");
        }
        fs::create_dir_all(self.hosts[n].path("/run/kubelet")).expect("a folder");
        let (first, host) = (&self.hosts[usize::from(n == 0)], &self.hosts[n]);
        let kubeadm = self.kubernetes.join("kubeadm");
        files::write(&kubeadm, host, Some(first), &self.endpoint, &self.etcd_version)
            .expect("the files");
    }

    /// Adds the member of host `n` to the cluster, switches the host on, and promotes the member, as
    /// `kubeadm join` does.
    pub fn join(&mut self, n: usize) {
        let (name, address) = (self.hosts[n].name().to_owned(), self.hosts[n].address().to_owned());
        let add = format!("member add {name} --learner --peer-urls=https://{address}:2380");
        eventually(&add, || self.etcdctl(0, &add), is_done);
        let members: Vec<String> = self.hosts[..=n]
            .iter()
            .map(|host| format!("{}=https://{}:2380", host.name(), host.address()))
            .collect();
        files::join_etcd(&self.hosts[n], &members.join(",")).expect("the manifest");
        self.power_on(n);
        let promoted = || {
            let list = self.etcdctl(0, "member list");
            let list = String::from_utf8_lossy(&list.stdout).into_owned();
            let learner = list.lines().find(|line| line.ends_with(" true"));
            let Some(id) = learner.and_then(|line| line.split(',').next()) else {
                return list.lines().count() == n + 1;
            };
            self.etcdctl(0, &format!("member promote {id}")).status.success()
        };
        eventually("the promotion of a member", promoted, |done| *done);
    }

    /// Switches a host on.
    pub fn power_on(&mut self, n: usize) {
        self.hosts[n].start(&self.network, n, &self.kubelet);
    }

    /// Disconnects a host from all others and from the load balancer.
    pub fn unplug(&self, n: usize) {
        self.network.disconnect(n).expect("root");
    }

    /// Connects a host again.
    pub fn plug(&self, n: usize) {
        self.network.reconnect(n).expect("root");
    }

    /// Runs a shell line in the administrator's terminal, outside the hosts.
    pub fn terminal(&self, line: &str) -> Output {
        let path = std::env::var("PATH").unwrap_or_default();
        Command::new("bash")
            .args(["-c", line])
            .env("KUBECONFIG", self.folder.join("admin.conf"))
            .env("PATH", format!("{}:{path}", self.kubernetes.display()))
            .env("KUBECACHEDIR", self.folder.join("cache"))
            .current_dir(&self.folder)
            .output()
            .expect("bash is there")
    }

    /// Runs a shell line in the administrator's terminal until it succeeds, and returns its output.
    /// The load balancer may lead to an API server that is about to restart.
    ///
    /// # Panics
    /// The line never succeeds.
    pub fn type_in(&self, line: &str) -> String {
        let told = eventually(line, || self.terminal(line), is_done);
        String::from_utf8_lossy(&told.stdout).into_owned()
    }

    /// Runs etcdctl on a host, with the host's certificates.
    pub fn etcdctl(&self, n: usize, arguments: &str) -> Output {
        let line = format!("{ETCDCTL} {arguments}");
        self.hosts[n].shell(&line).output().expect("nsenter is there")
    }

    /// Returns a connection to the API server of a host, as the administrator.
    pub fn server(&self, n: usize) -> Connection {
        let address = format!("{}:{PORT}", self.hosts[n].address());
        self.connection(Some(address.parse().expect("an address and a port")))
    }

    /// Returns a connection to the load balancer, as the administrator.
    pub fn api(&self) -> Connection {
        self.connection(None)
    }

    fn connection(&self, address: Option<SocketAddr>) -> Connection {
        let text = fs::read_to_string(self.folder.join("admin.conf")).expect("kubeadm wrote it");
        Connection::kubeconfig(&text, address).expect("kubeadm wrote it")
    }

    /// Returns the path of the administrator's kubeconfig file.
    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.join("admin.conf")
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in &self.hosts {
                for log in ["etcd-operator", "kube-apiserver", "etcd"] {
                    let text = host.read(&format!("/var/log/containers/{log}.log"));
                    let lines: Vec<&str> = text.lines().collect();
                    let last = lines[lines.len().saturating_sub(30)..].join("\n");
                    eprintln!("--- {} {log}\n{last}", host.name());
                }
            }
        }
        // The processes write into the folder until they end.
        self.hosts.clear();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Returns whether a command has had its effect, perhaps in an attempt whose answer was lost.
fn is_done(told: &Output) -> bool {
    told.status.success() || String::from_utf8_lossy(&told.stderr).contains("already exists")
}

fn etcd_version(etcd: &Path) -> io::Result<String> {
    let text = succeeded("etcd --version", &Command::new(etcd).arg("--version").output()?);
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    let version = version.and_then(|version| version.split(['+', '-']).next());
    version.map(str::to_owned).ok_or_else(|| io::Error::other(format!("no version in {text}")))
}

/// Returns the members' programs: ours, or those of the folder that the variable names.
fn members() -> Vec<PathBuf> {
    let programs = ["etcd", "etcdctl", "etcdutl"];
    match std::env::var_os(MEMBERS).map(PathBuf::from) {
        Some(folder) => programs.map(|name| folder.join(name)).to_vec(),
        None => our(&programs),
    }
}

/// Returns the paths of our own programs, which are built first if they are not up to date. If
/// `MAINSTAY_OURS` names a folder, the programs in this folder are used unchanged.
///
/// # Panics
/// The build fails.
pub fn our(programs: &[&str]) -> Vec<PathBuf> {
    let given = std::env::var_os("MAINSTAY_OURS").map(PathBuf::from);
    let folder = given.unwrap_or_else(|| {
        let folder = own_programs::build_folder().expect("a running program has a path");
        own_programs::build(env!("CARGO"), &folder, programs, &[]).expect("our own programs build");
        folder
    });
    programs.iter().map(|name| folder.join(name)).collect()
}

/// Creates a folder, and removes those of processes that were killed.
fn new_folder() -> io::Result<PathBuf> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let all = std::env::temp_dir();
    for entry in fs::read_dir(&all)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(FOLDER).and_then(|rest| rest.split('-').next());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            // Another process may remove it at the same time.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let n = COUNT.fetch_add(1, Ordering::Relaxed);
    let folder = all.join(format!("{FOLDER}{}-{n}", std::process::id()));
    fs::create_dir_all(&folder)?;
    Ok(folder)
}
