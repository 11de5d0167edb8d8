//! Replays the flags, files and calls with which other products manage etcd.
//!
//! The products themselves do not run. `docs/migration/managers.md` has the verdicts.

mod rke2;
mod talos;

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_end_to_end::cluster::ClusterSpec;
use mainstay_end_to_end::{EtcdKind, TestDirectory, free_ports, long_timeouts, mainstay_binary};
use mainstay_testing::{EtcdProcess, MemberPorts, go_env_vars, until};
use serde_json::Value;

use crate::kubeadm::{run_ok, write_certificates};

/// A machine on which a product runs one member with mutual TLS.
struct Node {
    name: String,
    data_dir: PathBuf,
    pki_dir: PathBuf,
    ports: MemberPorts,
    /// The port of `--listen-client-http-urls`.
    http_port: u16,
    process: Option<EtcdProcess>,
}

/// Returns three nodes that share their certificates.
fn create_nodes(directory: &TestDirectory) -> [Node; 3] {
    let pki_dir = directory.path().join("pki");
    write_certificates(&pki_dir, &["member"]);
    ["first", "second", "third"].map(|name| Node {
        name: name.to_owned(),
        data_dir: directory.path().join(name),
        pki_dir: pki_dir.clone(),
        ports: free_ports(),
        http_port: free_ports().client,
        process: None,
    })
}

fn loopback_url(port: u16) -> String {
    format!("https://127.0.0.1:{port}")
}

/// Returns the value of `--initial-cluster`.
fn initial_cluster<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let peers = nodes.into_iter().map(|node| format!("{}={}", node.name, node.peer_url()));
    Vec::from_iter(peers).join(",")
}

fn wait_for_equal_hashes(nodes: &[Node]) {
    until("the members have equal hashes", || {
        let hash_of = |node: &Node| node.query(&["endpoint", "hashkv"])[0]["HashKV"]["hash"].take();
        nodes.iter().all(|node| hash_of(node) == hash_of(&nodes[0]))
    });
}

impl Node {
    fn client_url(&self) -> String {
        loopback_url(self.ports.client)
    }

    fn peer_url(&self) -> String {
        loopback_url(self.ports.peer)
    }

    fn pki_path(&self, name: &str) -> String {
        self.pki_dir.join(name).display().to_string()
    }

    fn launch(&mut self, mut command: Command) {
        command.envs(go_env_vars());
        let log_path = self.data_dir.with_extension("log");
        self.process = Some(EtcdProcess::spawn_with_log_file(command, &log_path));
    }

    fn process(&self) -> &EtcdProcess {
        self.process.as_ref().expect("the member was started")
    }

    /// Kills the member, and leaves an empty data directory.
    fn wipe(&mut self) {
        self.process = None;
        if self.data_dir.exists() {
            fs::remove_dir_all(&self.data_dir).expect("the data directory is removed");
        }
        fs::create_dir(&self.data_dir).expect("the data directory is created");
    }

    fn etcdctl(&self, args: &[&str]) -> Command {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.args(["--endpoints", &self.client_url(), "--cacert", &self.pki_path("ca.crt")]);
        command.args(["--cert", &self.pki_path("member.crt")]);
        command.args(["--key", &self.pki_path("member.key")]).args(args);
        command
    }

    /// Repeats an etcdctl command until it succeeds, as the products do. Returns its output.
    fn retry(&self, args: &[&str]) -> String {
        self.process().wait_for(&format!("etcdctl {args:?} succeeds"), || {
            let output = self.etcdctl(args).arg("--dial-timeout=2s").output();
            let output = output.expect("etcdctl runs");
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        })
    }

    fn query(&self, args: &[&str]) -> Value {
        let output = self.retry(&[args, &["--write-out=json"]].concat());
        serde_json::from_str(&output).expect("etcdctl prints JSON")
    }

    fn read_value(&self, key: &str) -> String {
        self.retry(&["get", key, "--print-value-only"]).trim_end().to_owned()
    }

    /// Returns the hexadecimal ID of the member called `name`, if it is in the cluster.
    fn find_member_id(&self, name: &str) -> Option<String> {
        let list = self.query(&["member", "list"]);
        let members = list["members"].as_array().expect("the list has members");
        let member = members.iter().find(|member| member["name"] == name)?;
        Some(format!("{:x}", member["ID"].as_u64().expect("a member has an ID")))
    }

    /// Adds `node` as a learner, and returns its hexadecimal ID.
    fn add_learner(&self, node: &Node) -> String {
        let args = ["member", "add", &node.name, "--learner", "--peer-urls", &node.peer_url()];
        format!("{:x}", self.query(&args)["member"]["ID"].as_u64().expect("a member has an ID"))
    }

    /// Restores `snapshot` as a cluster of this node, with the product's own `etcdutl`.
    fn restore(&mut self, etcdutl: &Path, snapshot: &Path, extra_flags: &[&str]) {
        self.wipe();
        let mut command = Command::new(etcdutl);
        command.args(["snapshot", "restore"]).arg(snapshot).args(extra_flags);
        command.args(["--name", &self.name, "--initial-cluster-token="]);
        command.args(["--initial-cluster", &initial_cluster([&*self])]);
        command.args(["--initial-advertise-peer-urls", &self.peer_url()]);
        run_ok(command.arg("--data-dir").arg(&self.data_dir));
    }
}

/// Talos, k0s and others take any file in the data directory to mean that the node has joined. They
/// then omit `--initial-cluster`, so a member that left files behind would found its own cluster.
#[test]
fn failed_join_leaves_data_directory_empty() {
    let mut cluster = ClusterSpec::unmixed("failed-join", EtcdKind::Mainstay, 1).start();
    let joiner = cluster.new_node(EtcdKind::Mainstay);
    let stranger = cluster.new_node(EtcdKind::Mainstay);
    cluster.add_member(0, joiner, true).expect("the learner is added");
    let data_dir = cluster.nodes[joiner].data_dir().to_owned();
    fs::create_dir(&data_dir).expect("the data directory is created");
    let assert_empty = |situation: &str| {
        let entries: Vec<_> = fs::read_dir(&data_dir).expect("the directory exists").collect();
        assert!(entries.is_empty(), "{situation}: {entries:?}");
    };

    cluster.join(joiner, &[0, stranger]);
    assert!(!cluster.wait_for_exit(joiner).success());
    assert_empty("wrong member list");

    cluster.stop(0);
    cluster.join(joiner, &[0]);
    assert!(!cluster.wait_for_exit(joiner).success());
    assert_empty("peer is down");

    let peer_address = cluster.nodes[0].peer_url().replace("http://", "");
    let silent_peer = TcpListener::bind(peer_address).expect("the peer's port is free");
    cluster.join(joiner, &[0]);
    let _connection = silent_peer.accept().expect("the joiner connects");
    cluster.nodes[joiner].kill();
    assert_empty("killed while waiting for the peer");
}
