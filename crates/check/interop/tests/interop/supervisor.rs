//! Runs `mainstay-operator supervise` on three loopback hosts, as systemd or Compose would. The
//! `helm_chart` scenario of `crates/check/kubeadm-testbed` covers resizing the cluster.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use mainstay_interop::{
    TestDirectory, UpstreamBinary, find_upstream_binary, free_ports, mainstay_binary,
};
use mainstay_testing::{until, until_some};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::patient;

struct SupervisedHosts {
    processes: [Option<Child>; 3],
    client_port: u16,
    peer_port: u16,
    supervisor_flags: Vec<String>,
    member_flags: Vec<String>,
    directory: TestDirectory,
}

impl SupervisedHosts {
    fn new(name: &str) -> SupervisedHosts {
        let directory = TestDirectory::new(name);
        let password_file = directory.path().join("password");
        fs::write(&password_file, "secret\n").expect("the file is writable");

        let (client_port, peer_port) = free_ports();
        SupervisedHosts {
            processes: Default::default(),
            client_port,
            peer_port,
            supervisor_flags: vec![format!("--root-password-file={}", password_file.display())],
            member_flags: Vec::new(),
            directory,
        }
    }

    fn data_dir(&self, n: usize) -> PathBuf {
        self.directory.path().join(format!("m{n}"))
    }

    fn client_url(&self, n: usize) -> String {
        format!("http://127.0.0.1{n}:{}", self.client_port)
    }

    fn peer_url(&self, n: usize) -> String {
        format!("http://127.0.0.1{n}:{}", self.peer_port)
    }

    fn start(&mut self, n: usize) {
        let mut command = Command::new(mainstay_binary("mainstay-operator"));
        command
            .arg("supervise")
            .args(&self.supervisor_flags)
            .arg("--")
            .arg(mainstay_binary("etcd"));
        self.spawn(n, command);
    }

    /// Appends host `n`'s member flags to a command that ends with an etcd binary, and runs it.
    fn spawn(&mut self, n: usize, mut command: Command) {
        let client_url = self.client_url(n);
        let peer_url = self.peer_url(n);
        let initial_cluster: Vec<String> =
            (0..3).map(|n| format!("m{n}={}", self.peer_url(n))).collect();
        command.arg(format!("--name=m{n}")).arg("--data-dir").arg(self.data_dir(n));
        command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command
            .args(["--initial-cluster", &initial_cluster.join(","), "--bcrypt-cost=4"])
            .args(&self.member_flags);

        let log =
            fs::File::create(self.data_dir(n).with_extension("log")).expect("the file is writable");
        self.processes[n] =
            Some(command.stderr(log).process_group(0).spawn().expect("the process starts"));
    }

    fn kill(&mut self, n: usize) {
        if let Some(mut child) = self.processes[n].take() {
            // The process group is empty if the supervisor has already exited.
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            child.wait().expect("the child can be waited for");
            let peer_address = self.peer_url(n).replace("http://", "");
            until("the member is gone", || std::net::TcpStream::connect(&peer_address).is_err());
        }
    }

    fn kill_and_wipe(&mut self, n: usize) {
        self.kill(n);
        fs::remove_dir_all(self.data_dir(n)).expect("the directory exists");
    }

    /// Stops a host, and returns a copy of its data directory.
    fn stop_and_copy(&mut self, n: usize) -> PathBuf {
        self.kill(n);
        let copy = self.data_dir(n).with_extension("copy");
        let status = Command::new("cp").arg("-a").arg(self.data_dir(n)).arg(&copy).status();
        assert!(status.expect("cp runs").success());
        copy
    }

    fn restore_data_dir(&mut self, n: usize, copy: &Path) {
        self.kill_and_wipe(n);
        fs::rename(copy, self.data_dir(n)).expect("the copy exists");
    }

    fn wait_for_exit_code(&mut self, n: usize) -> Option<i32> {
        let child = self.processes[n].as_mut().expect("the host was started");
        until_some("the host exits", || child.try_wait().expect("the child can be waited for"))
            .code()
    }

    /// Waits until host `n` logs `message`, and returns the rest of that line.
    fn wait_for_log(&self, n: usize, message: &str) -> String {
        until_some(message, || {
            let log = fs::read_to_string(self.data_dir(n).with_extension("log")).ok()?;
            let (_, log_tail) = log.split_once(message)?;
            let (rest_of_line, _) = log_tail.split_once('\n')?;
            Some(rest_of_line.to_owned())
        })
    }

    /// Retries an etcdctl command as root until it succeeds, and returns its output.
    fn run_etcdctl(&self, n: usize, line: &str) -> String {
        until_some(line, || {
            let mut command = patient::etcdctl(mainstay_binary("etcdctl"));
            command.args(["--user=root:secret", "--endpoints", &self.client_url(n)]);
            let output = command.args(line.split(' ')).output().expect("the command runs");
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        })
    }

    /// Waits until all hosts are voters that serve the test key, and returns their member IDs.
    fn wait_for_voter_ids(&self) -> Vec<String> {
        for n in 0..3 {
            assert_eq!(self.run_etcdctl(n, "get key"), "key\nvalue\n");
        }

        until_some("three voters", || {
            let member_list = self.run_etcdctl(0, "member list");
            let voter_id = |n| {
                let line = member_list.lines().find(|line| line.contains(&format!(", m{n}, ")))?;
                // The last column shows whether the member is a learner.
                line.split(',').next().filter(|_| line.ends_with("false")).map(str::to_owned)
            };
            (0..3).map(voter_id).collect::<Option<_>>().filter(|_| member_list.lines().count() == 3)
        })
    }

    /// Starts all hosts, writes the test key, and returns the member IDs.
    fn bootstrap_cluster(&mut self) -> Vec<String> {
        for n in 0..3 {
            self.start(n);
        }
        self.run_etcdctl(0, "put key value");
        self.wait_for_voter_ids()
    }

    /// Returns how many databases of replaced members the supervisor has retained on a host.
    fn count_retained_databases(&self, n: usize) -> usize {
        let entries = fs::read_dir(self.data_dir(n)).expect("the directory is readable").flatten();
        entries.filter(|entry| entry.path().join("member/snap/db").exists()).count()
    }
}

impl Drop for SupervisedHosts {
    fn drop(&mut self) {
        for n in 0..3 {
            self.kill(n);
        }
    }
}

#[test]
fn supervisor_replaces_wiped_damaged_or_removed_member_with_new_id() {
    let mut hosts = SupervisedHosts::new("supervisor-replace");
    let original_ids = hosts.bootstrap_cluster();
    assert!(hosts.run_etcdctl(0, "auth status").contains("Status: true"));

    // The first host must not bootstrap a second cluster, even while its peers are down.
    for n in 0..3 {
        hosts.kill(n);
    }
    hosts.kill_and_wipe(0);
    hosts.start(0);
    hosts.wait_for_log(0, "none is bootstrapped while m1, m2 may hold data");
    for n in 1..3 {
        hosts.start(n);
    }
    let new_ids = hosts.wait_for_voter_ids();
    assert!(
        new_ids[0] != original_ids[0] && new_ids[1..] == original_ids[1..],
        "{original_ids:?} {new_ids:?}"
    );

    hosts.kill(1);
    fs::remove_dir_all(hosts.data_dir(1).join("member/wal")).expect("the directory exists");
    hosts.start(1);
    assert_ne!(hosts.wait_for_voter_ids()[1], original_ids[1]);

    hosts.run_etcdctl(0, &format!("member remove {}", original_ids[2]));
    hosts.wait_for_log(2, "joining as learner");
    assert_ne!(hosts.wait_for_voter_ids()[2], original_ids[2]);
    assert_eq!([0, 1, 2].map(|n| hosts.count_retained_databases(n)), [0, 1, 1]);
}

#[test]
fn supervisor_recovers_lost_quorum_only_via_logged_command() {
    let mut hosts = SupervisedHosts::new("supervisor-recover");
    let original_ids = hosts.bootstrap_cluster();
    for n in 0..2 {
        hosts.kill(n);
    }
    // The recovery request is ignored while the other hosts may still return with their data.
    fs::write(hosts.data_dir(2).join("recover"), "").expect("the file is writable");
    hosts.wait_for_log(2, "the request is ignored");

    for n in 0..2 {
        hosts.kill_and_wipe(n);
        hosts.start(n);
    }
    hosts.wait_for_log(0, "data is on m2, and may be the last copy");
    let command = hosts.wait_for_log(2, "may lack the latest writes, run: ");
    assert!(
        Command::new("sh").args(["-c", &command]).status().expect("the command runs").success()
    );
    assert_eq!(
        (&hosts.wait_for_voter_ids()[2], hosts.count_retained_databases(2)),
        (&original_ids[2], 1)
    );
}

#[test]
fn supervisor_on_empty_hosts_restores_existing_archive_only_with_flag() {
    let mut hosts = SupervisedHosts::new("supervisor-archive");
    let url = format!("file://{}/archive", hosts.directory.path().display());
    hosts.member_flags.push(format!("--archive-url={url}"));
    hosts.bootstrap_cluster();
    hosts.run_etcdctl(0, "put last write");
    let archive_get = format!("archive get {url} --latest last");
    until("the archive has the write", || hosts.run_etcdctl(0, &archive_get).contains("write"));

    for flag in [None, Some(format!("--restore-archive={url}"))] {
        for n in 0..3 {
            hosts.kill_and_wipe(n);
        }
        hosts.supervisor_flags.extend(flag.clone());
        for n in 0..3 {
            hosts.start(n);
        }
        let expected_message = if flag.is_none() {
            "contains the data of a cluster"
        } else {
            "bootstrapped a cluster"
        };
        hosts.wait_for_log(0, expected_message);
    }
    hosts.wait_for_voter_ids();
}

#[test]
fn supervisor_replaces_wiped_member_of_upstream_cluster() {
    let Some(etcd) = find_upstream_binary(UpstreamBinary::Etcd) else { return };
    let mut hosts = SupervisedHosts::new("supervisor-mixed");
    for n in 0..3 {
        hosts.spawn(n, Command::new(&etcd));
    }
    hosts.run_etcdctl(0, "put key value");
    let original_ids = hosts.wait_for_voter_ids();

    hosts.kill_and_wipe(1);
    hosts.member_flags.push("--unsafe-old-members-with-auth".to_owned());
    hosts.start(1);
    assert_ne!(hosts.wait_for_voter_ids()[1], original_ids[1]);
    until("authentication is on", || hosts.run_etcdctl(1, "auth status").contains("Status: true"));
}

#[test]
fn supervisor_does_not_bootstrap_if_initial_cluster_flags_disagree() {
    let mut hosts = SupervisedHosts::new("supervisor-lists");
    let initial_cluster =
        |order: [usize; 3]| order.map(|n| format!("m{n}={}", hosts.peer_url(n))).join(",");
    let reordered_flag = format!("--initial-cluster={}", initial_cluster([1, 0, 2]));

    for (n, flag) in [(2, "--name=m1"), (1, &reordered_flag), (0, "--name=m0")] {
        hosts.member_flags = vec![flag.to_owned()];
        hosts.start(n);
        let expected_message = if n == 2 {
            "missing from --initial-advertise-peer-urls"
        } else {
            "none is bootstrapped"
        };
        hosts.wait_for_log(n, expected_message);
    }

    hosts.kill(2);
    hosts.member_flags.clear();
    hosts.start(2);
    hosts.wait_for_log(0, "none is bootstrapped while m1 may hold data");
}

#[test]
fn missing_root_password_blocks_bootstrap_but_not_restart() {
    let mut hosts = SupervisedHosts::new("supervisor-password");
    let password_file = hosts.directory.path().join("password");
    fs::write(&password_file, "").expect("the file is writable");
    for n in 0..3 {
        hosts.start(n);
    }
    hosts.wait_for_log(0, "has no password");
    assert!(!hosts.data_dir(0).join("member").exists());

    fs::write(&password_file, "secret").expect("the file is writable");
    hosts.run_etcdctl(0, "put key value");
    let original_ids = hosts.wait_for_voter_ids();

    for n in 0..3 {
        hosts.kill(n);
    }
    fs::remove_file(&password_file).expect("the file exists");
    for n in 0..3 {
        hosts.start(n);
    }
    assert_eq!(hosts.wait_for_voter_ids(), original_ids);
}

#[test]
fn supervisor_replaces_member_only_for_damage_or_lost_entries() {
    let mut hosts = SupervisedHosts::new("supervisor-exit-code");
    let original_ids = hosts.bootstrap_cluster();
    let copy = hosts.stop_and_copy(1);

    // A locked database is not damaged, so the member keeps its ID.
    let db = fs::File::open(hosts.data_dir(1).join("member/snap/db")).unwrap();
    db.lock().unwrap();
    hosts.start(1);
    assert_eq!(hosts.wait_for_exit_code(1), Some(1));
    db.unlock().unwrap();
    hosts.start(1);
    hosts.run_etcdctl(1, "put later write");
    assert_eq!(hosts.wait_for_voter_ids(), original_ids);

    // On outdated data the member is replaced, unless an election lets it catch up.
    hosts.restore_data_dir(1, &copy);
    hosts.start(1);
    assert_eq!(hosts.run_etcdctl(1, "get later"), "later\nwrite\n");
    hosts.wait_for_voter_ids();

    hosts.kill(2);
    fs::write(hosts.data_dir(2).join("member/snap/db"), [0xff; 16384]).unwrap();
    hosts.member_flags.push("--repair-from-peers=false".to_owned());
    hosts.start(2);
    assert_ne!(hosts.wait_for_voter_ids()[2], original_ids[2]);
    assert_eq!(hosts.count_retained_databases(2), 1);
}

#[test]
fn diverged_member_stops_and_keeps_data_until_removed() {
    let mut hosts = SupervisedHosts::new("supervisor-diverged");
    let original_ids = hosts.bootstrap_cluster();
    hosts.kill(2);
    let copy = hosts.stop_and_copy(1);
    hosts.start(1);
    for _ in 0..10 {
        hosts.run_etcdctl(0, "put lost write");
    }

    let query_term = |hosts: &SupervisedHosts, n| {
        let response = hosts.run_etcdctl(n, "get key -w json");
        serde_json::from_str::<serde_json::Value>(&response).unwrap()["header"]["raft_term"]
            .as_u64()
    };
    let old_term = query_term(&hosts, 0);

    // Hosts 1 and 2 form a quorum that lacks the writes that host 0 has committed.
    hosts.kill(0);
    hosts.restore_data_dir(1, &copy);
    hosts.start(1);
    hosts.start(2);
    // Without a later term, host 0 could win an election, and the other two would stop.
    for n in [1, 2].into_iter().cycle() {
        if query_term(&hosts, 2) > old_term {
            break;
        }
        hosts.kill(n);
        hosts.start(n);
    }

    hosts.start(0);
    let command = hosts.wait_for_log(0, "run on another member: etcdctl ");
    hosts.kill(0);
    hosts.start(0);
    hosts.wait_for_log(0, "records that a leader contradicted");
    hosts.wait_for_log(0, "this member has diverged");
    assert_eq!(hosts.count_retained_databases(0), 0);

    hosts.run_etcdctl(1, &command);
    assert_ne!(hosts.wait_for_voter_ids()[0], original_ids[0]);
    assert_eq!(hosts.count_retained_databases(0), 1);
}

#[test]
fn cloned_volumes_start_only_as_separate_cluster() {
    let mut original = SupervisedHosts::new("supervisor-original");
    let original_ids = original.bootstrap_cluster();
    until("the database has the key", || {
        let db = fs::read(original.data_dir(0).join("member/snap/db")).unwrap();
        db.windows(5).any(|bytes| bytes == b"value")
    });
    // The pages of a commit are written before it is complete, so wait for the next one as well.
    original.run_etcdctl(0, "put next commit");
    until("the database has the next write", || {
        let db = fs::read(original.data_dir(0).join("member/snap/db")).unwrap();
        db.windows(6).any(|bytes| bytes == b"commit")
    });

    let mut clone = SupervisedHosts::new("supervisor-clone");
    for n in 0..3 {
        fs::rename(original.stop_and_copy(n), clone.data_dir(n)).unwrap();
    }
    // The WAL alone must reveal the original's address, or this clone would repair itself from
    // the original cluster.
    fs::write(clone.data_dir(2).join("member/snap/db"), [0xff; 16384]).unwrap();
    for n in 0..3 {
        clone.start(n);
        clone.wait_for_log(n, &format!("it belongs to {}", original.peer_url(n)));
    }

    // Either intact copy may be the newest. The host with the damaged copy logs which one it is.
    let advice = clone.wait_for_log(2, "no host has a usable member. The log of m");
    let newest_host: usize = advice[..1].parse().unwrap();
    let command = clone.wait_for_log(newest_host, "may lack the latest writes, run: ");
    assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());
    assert!(clone.wait_for_voter_ids().iter().all(|id| !original_ids.contains(id)));
    assert_eq!([0, 1, 2].map(|n| clone.count_retained_databases(n)), [1, 1, 1]);
}
