//! `mainstay-operator supervise` with three hosts on loopback addresses, as under systemd or Compose.
//! The scenario `helm_chart` of `crates/check/kubeadm-testbed` covers changes of the size.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use mainstay_interop::{Directory, RealProgram, free_ports, our_program, real_program};
use mainstay_testing::{until, until_some};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::patient;

struct Hosts {
    running: [Option<Child>; 3],
    ports: (u16, u16),
    /// Flags of the supervisors, and of the members.
    flags: [Vec<String>; 2],
    directory: Directory,
}

impl Hosts {
    fn new(name: &str) -> Hosts {
        let directory = Directory::new(name);
        let password = directory.path().join("password");
        fs::write(&password, "secret\n").expect("a file");
        let flags = [vec![format!("--root-password-file={}", password.display())], Vec::new()];
        Hosts { running: Default::default(), ports: free_ports(), flags, directory }
    }

    fn data(&self, n: usize) -> PathBuf {
        self.directory.path().join(format!("m{n}"))
    }

    fn urls(&self, n: usize) -> [String; 2] {
        [self.ports.0, self.ports.1].map(|port| format!("http://127.0.0.1{n}:{port}"))
    }

    fn start(&mut self, n: usize) {
        let mut command = Command::new(our_program("mainstay-operator"));
        command.arg("supervise").args(&self.flags[0]).arg("--").arg(our_program("etcd"));
        self.spawn(n, command);
    }

    /// Runs a command that ends with the program `etcd`.
    fn spawn(&mut self, n: usize, mut command: Command) {
        let [client, peer] = self.urls(n);
        let all: Vec<String> = (0..3).map(|n| format!("m{n}={}", self.urls(n)[1])).collect();
        command.arg(format!("--name=m{n}")).arg("--data-dir").arg(self.data(n));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &all.join(","), "--bcrypt-cost=4"]).args(&self.flags[1]);
        let log = fs::File::create(self.data(n).with_extension("log")).expect("a file");
        self.running[n] = Some(command.stderr(log).process_group(0).spawn().expect("it starts"));
    }

    fn kill(&mut self, n: usize) {
        if let Some(mut child) = self.running[n].take() {
            // The group is empty if the supervisor has exited.
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            child.wait().expect("it was started");
            let peer = self.urls(n)[1].replace("http://", "");
            until("the member is gone", || std::net::TcpStream::connect(&peer).is_err());
        }
    }

    fn lose(&mut self, n: usize) {
        self.kill(n);
        fs::remove_dir_all(self.data(n)).expect("it has data");
    }

    /// Stops a host, and returns a copy of its data directory.
    fn stop_and_copy(&mut self, n: usize) -> PathBuf {
        self.kill(n);
        let copy = self.data(n).with_extension("copy");
        let status = Command::new("cp").arg("-a").arg(self.data(n)).arg(&copy).status();
        assert!(status.expect("cp runs").success());
        copy
    }

    fn restore(&mut self, n: usize, copy: &Path) {
        self.lose(n);
        fs::rename(copy, self.data(n)).expect("the copy exists");
    }

    fn exit_code(&mut self, n: usize) -> Option<i32> {
        let child = self.running[n].as_mut().expect("the host was started");
        until_some("the host exits", || child.try_wait().expect("a child")).code()
    }

    /// Waits for a line of the log, and returns what follows the words.
    fn logs(&self, n: usize, words: &str) -> String {
        until_some(words, || {
            let log = fs::read_to_string(self.data(n).with_extension("log")).ok()?;
            Some(log.split_once(words)?.1.split_once('\n')?.0.to_owned())
        })
    }

    /// Repeats a command of root until it succeeds, and returns its output.
    fn ctl(&self, n: usize, line: &str) -> String {
        until_some(line, || {
            let mut command = patient::etcdctl(our_program("etcdctl"));
            command.args(["--user=root:secret", "--endpoints", &self.urls(n)[0]]);
            let told = command.args(line.split(' ')).output().expect("it runs");
            told.status.success().then(|| String::from_utf8_lossy(&told.stdout).into_owned())
        })
    }

    /// Waits until all hosts are voters that have the key, and returns their ids.
    fn settle(&self) -> Vec<String> {
        (0..3).for_each(|n| assert_eq!(self.ctl(n, "get key"), "key\nvalue\n"));
        until_some("three voters", || {
            let list = self.ctl(0, "member list");
            let id = |n| {
                let line = list.lines().find(|line| line.contains(&format!(", m{n}, ")))?;
                line.split(',').next().filter(|_| line.ends_with("false")).map(str::to_owned)
            };
            (0..3).map(id).collect::<Option<_>>().filter(|_| list.lines().count() == 3)
        })
    }

    fn found(&mut self) -> Vec<String> {
        (0..3).for_each(|n| self.start(n));
        self.ctl(0, "put key value");
        self.settle()
    }

    /// Returns the number of former members whose db is kept on a host.
    fn kept(&self, n: usize) -> usize {
        let entries = fs::read_dir(self.data(n)).expect("a directory").flatten();
        entries.filter(|entry| entry.path().join("member/snap/db").exists()).count()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        (0..3).for_each(|n| self.kill(n));
    }
}

#[test]
fn a_member_that_is_lost_damaged_or_removed_comes_back_with_a_new_id() {
    let mut hosts = Hosts::new("supervisor-replace");
    let first = hosts.found();
    assert!(hosts.ctl(0, "auth status").contains("Status: true"));

    // The founder must not found again, also while nobody answers.
    (0..3).for_each(|n| hosts.kill(n));
    hosts.lose(0);
    hosts.start(0);
    hosts.logs(0, "none is bootstrapped while m1, m2 may hold data");
    (1..3).for_each(|n| hosts.start(n));
    let second = hosts.settle();
    assert!(second[0] != first[0] && second[1..] == first[1..], "{first:?} {second:?}");

    hosts.kill(1);
    fs::remove_dir_all(hosts.data(1).join("member/wal")).expect("it has a log");
    hosts.start(1);
    assert_ne!(hosts.settle()[1], first[1]);

    hosts.ctl(0, &format!("member remove {}", first[2]));
    hosts.logs(2, "joining as learner");
    assert_ne!(hosts.settle()[2], first[2]);
    assert_eq!([0, 1, 2].map(|n| hosts.kept(n)), [0, 1, 1]);
}

#[test]
fn a_lost_quorum_is_recovered_only_by_the_command_in_the_log() {
    let mut hosts = Hosts::new("supervisor-recover");
    let first = hosts.found();
    (0..2).for_each(|n| hosts.kill(n));
    // The others may come back with their data.
    fs::write(hosts.data(2).join("recover"), "").expect("a file");
    hosts.logs(2, "the request is ignored");

    for n in 0..2 {
        hosts.lose(n);
        hosts.start(n);
    }
    hosts.logs(0, "data is on m2, and may be the last copy");
    let command = hosts.logs(2, "may lack the latest writes, run: ");
    assert!(Command::new("sh").args(["-c", &command]).status().expect("it runs").success());
    assert_eq!((&hosts.settle()[2], hosts.kept(2)), (&first[2], 1));
}

#[test]
fn empty_hosts_beside_an_archive_wait_until_they_are_told_to_restore_it() {
    let mut hosts = Hosts::new("supervisor-archive");
    let url = format!("file://{}/archive", hosts.directory.path().display());
    hosts.flags[1].push(format!("--archive-url={url}"));
    hosts.found();
    hosts.ctl(0, "put last write");
    let read = format!("archive get {url} --latest last");
    until("the archive has the write", || hosts.ctl(0, &read).contains("write"));
    for flag in [None, Some(format!("--restore-archive={url}"))] {
        (0..3).for_each(|n| hosts.lose(n));
        hosts.flags[0].extend(flag.clone());
        (0..3).for_each(|n| hosts.start(n));
        hosts.logs(
            0,
            if flag.is_none() {
                "contains the data of a cluster"
            } else {
                "bootstrapped a cluster"
            },
        );
    }
    hosts.settle();
}

#[test]
fn an_empty_host_replaces_its_member_among_members_of_etcd() {
    let Some(etcd) = real_program(RealProgram::Etcd) else { return };
    let mut hosts = Hosts::new("supervisor-mixed");
    (0..3).for_each(|n| hosts.spawn(n, Command::new(&etcd)));
    hosts.ctl(0, "put key value");
    let first = hosts.settle();
    hosts.lose(1);
    hosts.flags[1].push("--unsafe-old-members-with-auth".to_owned());
    hosts.start(1);
    assert_ne!(hosts.settle()[1], first[1]);
    until("authentication is on", || hosts.ctl(1, "auth status").contains("Status: true"));
}

#[test]
fn lists_that_do_not_agree_found_nothing_and_replace_nobody() {
    let mut hosts = Hosts::new("supervisor-lists");
    let list = |order: [usize; 3]| order.map(|n| format!("m{n}={}", hosts.urls(n)[1])).join(",");
    let other_order = format!("--initial-cluster={}", list([1, 0, 2]));
    for (n, flag) in [(2, "--name=m1"), (1, &other_order), (0, "--name=m0")] {
        hosts.flags[1] = vec![flag.to_owned()];
        hosts.start(n);
        hosts.logs(
            n,
            if n == 2 {
                "missing from --initial-advertise-peer-urls"
            } else {
                "none is bootstrapped"
            },
        );
    }
    hosts.kill(2);
    hosts.flags[1].clear();
    hosts.start(2);
    hosts.logs(0, "none is bootstrapped while m1 may hold data");
}

#[test]
fn a_missing_password_stops_no_member_and_founds_no_open_cluster() {
    let mut hosts = Hosts::new("supervisor-password");
    let password = hosts.directory.path().join("password");
    fs::write(&password, "").expect("a file");
    (0..3).for_each(|n| hosts.start(n));
    hosts.logs(0, "has no password");
    assert!(!hosts.data(0).join("member").exists());
    fs::write(&password, "secret").expect("a file");
    hosts.ctl(0, "put key value");
    let before = hosts.settle();

    (0..3).for_each(|n| hosts.kill(n));
    fs::remove_file(&password).expect("it is there");
    (0..3).for_each(|n| hosts.start(n));
    assert_eq!(hosts.settle(), before);
}

#[test]
fn member_is_replaced_for_damage_or_lost_entries_but_not_for_other_failures() {
    let mut hosts = Hosts::new("supervisor-exit-code");
    let first = hosts.found();
    let copy = hosts.stop_and_copy(1);

    let db = fs::File::open(hosts.data(1).join("member/snap/db")).unwrap();
    db.lock().unwrap();
    hosts.start(1);
    assert_eq!(hosts.exit_code(1), Some(1));
    db.unlock().unwrap();
    hosts.start(1);
    hosts.ctl(1, "put later write");
    assert_eq!(hosts.settle(), first);

    // The member is replaced, unless an election lets it catch up.
    hosts.restore(1, &copy);
    hosts.start(1);
    assert_eq!(hosts.ctl(1, "get later"), "later\nwrite\n");
    hosts.settle();

    hosts.kill(2);
    fs::write(hosts.data(2).join("member/snap/db"), [0xff; 16384]).unwrap();
    hosts.flags[1].push("--repair-from-peers=false".to_owned());
    hosts.start(2);
    assert_ne!(hosts.settle()[2], first[2]);
    assert_eq!(hosts.kept(2), 1);
}

#[test]
fn diverged_member_stops_and_keeps_its_data_until_it_is_removed() {
    let mut hosts = Hosts::new("supervisor-diverged");
    let first = hosts.found();
    hosts.kill(2);
    let copy = hosts.stop_and_copy(1);
    hosts.start(1);
    for _ in 0..10 {
        hosts.ctl(0, "put lost write");
    }
    let term = |hosts: &Hosts, n| {
        let response = hosts.ctl(n, "get key -w json");
        serde_json::from_str::<serde_json::Value>(&response).unwrap()["header"]["raft_term"]
            .as_u64()
    };
    let old_term = term(&hosts, 0);
    hosts.kill(0);
    hosts.restore(1, &copy);
    hosts.start(1);
    hosts.start(2);
    // Without a later term, host 0 could win an election, and the other two would stop.
    for n in [1, 2].into_iter().cycle() {
        if term(&hosts, 2) > old_term {
            break;
        }
        hosts.kill(n);
        hosts.start(n);
    }

    hosts.start(0);
    let command = hosts.logs(0, "run on another member: etcdctl ");
    hosts.kill(0);
    hosts.start(0);
    hosts.logs(0, "records that a leader contradicted");
    hosts.logs(0, "this member has diverged");
    assert_eq!(hosts.kept(0), 0);

    hosts.ctl(1, &command);
    assert_ne!(hosts.settle()[0], first[0]);
    assert_eq!(hosts.kept(0), 1);
}

#[test]
fn cloned_volumes_start_only_as_a_separate_cluster() {
    let mut original = Hosts::new("supervisor-original");
    let original_ids = original.found();
    until("the database has the key", || {
        let db = fs::read(original.data(0).join("member/snap/db")).unwrap();
        db.windows(5).any(|bytes| bytes == b"value")
    });
    // The pages of a commit are written before it is complete, so wait for the next one as well.
    original.ctl(0, "put next commit");
    until("the database has the next write", || {
        let db = fs::read(original.data(0).join("member/snap/db")).unwrap();
        db.windows(6).any(|bytes| bytes == b"commit")
    });
    let mut clone = Hosts::new("supervisor-clone");
    for n in 0..3 {
        fs::rename(original.stop_and_copy(n), clone.data(n)).unwrap();
    }
    // The log alone must reveal the address, or this copy would repair itself from the original.
    fs::write(clone.data(2).join("member/snap/db"), [0xff; 16384]).unwrap();
    for n in 0..3 {
        clone.start(n);
        clone.logs(n, &format!("it belongs to {}", original.urls(n)[1]));
    }

    // Either intact copy may be the newest. The host with the damaged one names it.
    let advice = clone.logs(2, "no host has a usable member. The log of m");
    let newest: usize = advice[..1].parse().unwrap();
    let command = clone.logs(newest, "may lack the latest writes, run: ");
    assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());
    assert!(clone.settle().iter().all(|id| !original_ids.contains(id)));
    assert_eq!([0, 1, 2].map(|n| clone.kept(n)), [1, 1, 1]);
}
