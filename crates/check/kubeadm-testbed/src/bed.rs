//! Cluster of control plane hosts, as kubeadm leaves it, with a load balancer for the API.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use mainstay_testing::{missing, tool};

use crate::balancer::Balancer;
use crate::host::Host;
use crate::https::Connection;
use crate::images::{Images, Members};
use crate::realkube::{Realkube, SCRIPT, enter_network};
use crate::restarts::{Away, Restarts};
use crate::wait::eventually;

/// Variable with the directory of the programs that `.ci/kubernetes` has unpacked.
const KUBERNETES: &str = "MAINSTAY_KUBERNETES";
/// Address of the load balancer, which is that of the hosts' switch.
const BALANCER: &str = "192.0.2.1";
/// Port of the API on every host and on the load balancer.
const PORT: u16 = 6443;
/// Certificates for etcdctl on a host.
const ETCDCTL: &str = "ETCDCTL_API=3 etcdctl --endpoints=https://127.0.0.1:2379 \
    --dial-timeout=60s --command-timeout=2m --keepalive-timeout=2m \
    --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/server.crt \
    --key=/etc/kubernetes/pki/etcd/server.key";

/// Running cluster. Dropping it ends all processes and removes all files.
pub struct Bed {
    /// Control plane hosts, from `node-1` on.
    pub hosts: Vec<Host>,
    realkube: Realkube,
    images: Images,
    restarts: Restarts,
    balancer: Option<Balancer>,
}

impl Bed {
    /// Starts a cluster of `count` hosts by `kubeadm init` and `join`. The calling thread moves
    /// into their network. Returns `None` after the test was recorded as one that did not run.
    ///
    /// # Panics
    /// The cluster does not start.
    pub fn start(count: usize, members: &Members) -> Option<Bed> {
        let realkube = Realkube::new(&tools()?);
        let images = Images::make(&realkube, members);
        let hosts = (0..count).map(|n| Host::new(&realkube, n)).collect();
        let mut bed =
            Bed { hosts, realkube, images, restarts: Restarts::default(), balancer: None };
        (0..count).for_each(|n| bed.power_on(n));
        enter_network(&bed.realkube.first_process("switch"));
        let servers: Vec<_> = bed.hosts.iter().map(|host| socket(host.address())).collect();
        bed.balancer = Some(Balancer::start(socket(BALANCER), &servers).expect("a new network"));
        bed.init(&bed.images.first);
        (1..count).for_each(|n| bed.join(n));
        bed.type_in("kubectl wait --for=condition=Ready node --all");
        Some(bed)
    }

    /// Runs `kubeadm init` on the first host, with this image of etcd.
    ///
    /// # Panics
    /// kubeadm fails.
    pub fn init(&self, image: &str) {
        self.realkube.run(&["init", image]);
        let text = self.hosts[0].read("/etc/kubernetes/admin.conf");
        let text = text.replace("//control-plane:", &format!("//{BALANCER}:"));
        fs::write(self.kubeconfig(), text).expect("a file");
    }

    /// Runs `kubeadm join` on host `n`.
    pub fn join(&self, n: usize) {
        self.realkube.run(&["join", &self.hosts[n].number]);
    }

    /// Lets the first host run ordinary pods, with DNS, Services and volumes.
    pub fn start_services(&self) {
        self.realkube.run(&["services"]);
    }

    /// Returns the name of the image with which the members began.
    pub fn first_image(&self) -> &str {
        &self.images.first
    }

    /// Returns the name of our image.
    pub fn our_image(&self) -> &str {
        &self.images.ours
    }

    /// Waits until the API server of host `n` is ready.
    pub fn wait_for_api(&self, n: usize) {
        let ready = || self.server(n).get("/readyz").is_ok_and(|answer| answer.status == 200);
        eventually(&format!("the API server of {}", self.hosts[n].name()), ready, |ready| *ready);
    }

    /// Switches a host on.
    pub fn power_on(&mut self, n: usize) {
        self.hosts[n].power_on(&self.images, &self.restarts);
    }

    /// Cuts the power of a host.
    pub fn power_off(&mut self, n: usize) {
        self.hosts[n].power_off();
    }

    /// Cuts the power of a host and removes its files. [`Bed::power_on`] then makes a new one.
    ///
    /// # Panics
    /// The file system refuses.
    pub fn lose(&mut self, n: usize) {
        self.power_off(n);
        fs::remove_dir_all(self.hosts[n].path("/")).expect("the host is switched off");
    }

    /// Connects a host to all others and to the load balancer, or disconnects it.
    pub fn set_plugged(&self, n: usize, is_plugged: bool) {
        self.realkube.run(&["link", &self.hosts[n].number, if is_plugged { "up" } else { "down" }]);
    }

    /// Returns when components were away because of their manifests, in order.
    ///
    /// # Panics
    /// An observer has panicked.
    pub fn restarts(&self) -> Vec<Away> {
        self.restarts.lock().expect("no observer panics").clone()
    }

    /// Runs a shell line in the administrator's terminal, outside the hosts.
    pub fn terminal(&self, line: &str) -> Output {
        let path = std::env::var("PATH").unwrap_or_default();
        Command::new("bash")
            .args(["-c", line])
            .env("KUBECONFIG", self.kubeconfig())
            .env("PATH", format!("{}/bin:{path}", self.realkube.tools.display()))
            .env("KUBECACHEDIR", self.realkube.directory.join("cache"))
            .env("NO_PROXY", "*")
            .current_dir(&self.realkube.directory)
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
        self.hosts[n].shell(&line).output().expect("the script runs")
    }

    /// Returns a connection to the API server of a host, as the administrator.
    pub fn server(&self, n: usize) -> Connection {
        self.connection(self.hosts[n].address())
    }

    /// Returns a connection to the load balancer, as the administrator.
    pub fn api(&self) -> Connection {
        self.connection(BALANCER)
    }

    fn connection(&self, address: &str) -> Connection {
        let text = fs::read_to_string(self.kubeconfig()).expect("kubeadm wrote it");
        Connection::kubeconfig(&text, socket(address)).expect("kubeadm wrote it")
    }

    fn kubeconfig(&self) -> PathBuf {
        self.realkube.directory.join("admin.conf")
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        for host in self.hosts.iter().filter(|_| std::thread::panicking()) {
            let containers = ["etcd-operator", "kube-apiserver", "etcd"];
            let logs = containers.map(|name| (name, host.log(name))).into_iter();
            for (name, text) in logs.chain([("kubelet", host.read("/var/log/kubelet.log"))]) {
                let lines: Vec<&str> = text.lines().collect();
                let last = lines[lines.len().saturating_sub(30)..].join("\n");
                eprintln!("--- {} {name}\n{last}", host.name());
            }
        }
        self.hosts.clear();
        self.realkube.remove();
    }
}

/// Returns the directory that `realkube install` has filled, if this machine can run hosts.
fn tools() -> Option<PathBuf> {
    let programs = std::env::var_os(KUBERNETES).map(PathBuf::from);
    let tools = programs.as_deref().and_then(Path::parent);
    let Some(tools) = tools.filter(|tools| tools.join("complete").exists()) else {
        let what = format!("Kubernetes 1.34 with containerd ({KUBERNETES})");
        missing(&what, "eval \"$(bash .ci/kubernetes DIRECTORY)\"");
        return None;
    };
    tool("ip").and(tool("busybox"))?;
    if !Command::new(SCRIPT).arg("check").status().is_ok_and(|status| status.success()) {
        missing("a kernel that can run hosts", "run the tests as root, with cgroup v1");
        return None;
    }
    Some(tools.to_owned())
}

fn socket(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().expect("an address"), PORT)
}

/// Returns whether a command has had its effect, perhaps in an attempt whose response was lost.
fn is_done(told: &Output) -> bool {
    told.status.success() || String::from_utf8_lossy(&told.stderr).contains("already exists")
}
