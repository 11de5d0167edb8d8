//! Exchanges snapshots with 3.6 and 3.7, whose servers are built from etcd's modules.

use std::path::Path;

use mainstay_interop::cluster::RealVersion;
use mainstay_interop::{Directory, RealProgram, free_ports, our_program, real_program};

use crate::restore::support::{Running, run_ok};

/// Returns the compared state: every key with its revisions and lease, and the hash of the history.
fn read_state(member: &Running) -> (serde_json::Value, serde_json::Value) {
    let ask = |args: &[&str]| -> serde_json::Value {
        let said = member.ctl(args);
        assert_eq!(said.code, Some(0), "{said:?}");
        serde_json::from_str(&said.out).expect("JSON")
    };
    let all = ask(&["get", "--prefix", "k", "-w", "json"]);
    let hash = ask(&["endpoint", "hashkv", "--rev=30", "-w", "json"]);
    (all["kvs"].clone(), hash[0]["HashKV"]["hash"].clone())
}

fn write(member: &Running) {
    for n in 0..30 {
        member.ctl(&["put", &format!("k{}", n % 7), &format!("v{n}")]);
    }
    member.ctl(&["del", "k3"]);
    let lease = member.ctl(&["lease", "grant", "10000"]).out;
    let lease = lease.split(' ').nth(1).expect("a lease").to_owned();
    member.ctl(&["put", "kl", "x", "--lease", &lease]);
}

/// Restores `file` with our tool for each of `starts` (a server, and the target version), and
/// checks that the started member has the saved state.
fn check_restores(
    directory: &Directory,
    file: &Path,
    before: &(serde_json::Value, serde_json::Value),
    starts: &[(&Path, &str)],
) {
    for (at, (etcd, target)) in starts.iter().enumerate() {
        let ports = free_ports();
        let dir = directory.path().join(format!("restored-{at}"));
        let peer = format!("http://127.0.0.1:{}", ports.1);
        let mut args = vec!["snapshot".to_owned(), "restore".to_owned()];
        args.push(file.display().to_string());
        args.push(format!("--data-dir={}", dir.display()));
        args.extend(["--name=m1".to_owned(), format!("--initial-cluster=m1={peer}")]);
        args.push(format!("--initial-advertise-peer-urls={peer}"));
        if !target.is_empty() {
            args.push(format!("--target-version={target}"));
        }
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        run_ok(&our_program("etcdutl"), &args);
        let member = Running::alone(etcd, &dir, ports, &[]);
        assert_eq!(read_state(&member), *before, "{} for {target:?}", etcd.display());
        drop(member);
        std::fs::remove_dir_all(&dir).expect("our own directory");
    }
}

fn check_both_directions(real: RealVersion) {
    let (Some(etcd), Some(old)) = (real.binary(), real_program(RealProgram::Etcd)) else { return };
    let version = real.cluster_version();
    let flag = format!("--initial-cluster-version={version}");
    let ours = our_program("etcd");
    for (maker, flags) in [(&etcd, &[][..]), (&ours, &[flag.as_str()][..])] {
        let directory = Directory::new(&format!("restore-{version}"));
        let file = directory.path().join("s.db");
        let ports = free_ports();
        let member = Running::alone(maker, &directory.path().join("source"), ports, flags);
        write(&member);
        let before = read_state(&member);
        assert!(before.0.as_array().is_some_and(|kvs| kvs.len() == 7), "{before:?}");
        let saved = member.ctl(&["snapshot", "save", &file.display().to_string()]);
        assert_eq!(saved.code, Some(0), "{saved:?}");
        assert!(saved.out.contains("Server version 3."), "{saved:?}");
        drop(member);
        let starts: [(&Path, &str); 5] =
            [(&ours, ""), (&etcd, ""), (&ours, "3.5"), (&old, "3.5"), (&etcd, "3.6")];
        check_restores(&directory, &file, &before, &starts);
    }
}

#[test]
#[ignore = "soak: builds etcd's server module"]
fn snapshots_of_3_6_and_ours_at_3_6() {
    check_both_directions(RealVersion::V36);
}

#[test]
#[ignore = "soak: builds etcd's server module"]
fn snapshots_of_3_7_and_ours_at_3_7() {
    check_both_directions(RealVersion::V37);
}
