//! Restores all members of a cluster from one file.

use std::path::{Path, PathBuf};
use std::time::Instant;

use mainstay_interop::{Directory, Kind, RealProgram, free_ports, our_program, real_program};

use crate::restore::files::are_same;
use crate::restore::support::{Running, TIMEOUT, run, run_ok, save};

struct Trio {
    directory: Directory,
    ports: Vec<(u16, u16)>,
}

impl Trio {
    fn new(name: &str) -> Trio {
        let ports = (0..3).map(|_| free_ports()).collect();
        Trio { directory: Directory::new(&format!("restore-{name}")), ports }
    }

    fn peer_url(&self, n: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[n].1)
    }

    fn cluster(&self) -> String {
        let all: Vec<String> = (0..3).map(|n| format!("m{n}={}", self.peer_url(n))).collect();
        all.join(",")
    }

    fn dir(&self, by: &str, n: usize) -> PathBuf {
        self.directory.path().join(format!("{by}-m{n}.etcd"))
    }

    /// Restores all three members with one program.
    fn restore(&self, program: &Path, by: &str, file: &Path, more: &[&str]) {
        for n in 0..3 {
            let dir = self.dir(by, n);
            let mut args = vec![
                "snapshot".to_owned(),
                "restore".to_owned(),
                file.display().to_string(),
                format!("--data-dir={}", dir.display()),
                format!("--name=m{n}"),
                format!("--initial-cluster={}", self.cluster()),
                "--initial-cluster-token=another".to_owned(),
                format!("--initial-advertise-peer-urls={}", self.peer_url(n)),
            ];
            args.extend(more.iter().map(|arg| (*arg).to_owned()));
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            run_ok(program, &args);
        }
    }

    /// Starts all three members, which must form a cluster, have every key, and accept writes.
    fn check_serves(&self, etcd: &Path, by: &str, revision: i64) {
        // An election after a stall of the machine would fail the put.
        let flags = [crate::patient::PATIENT_ELECTIONS];
        let members: Vec<Running> = (0..3)
            .map(|n| {
                let dir = self.dir(by, n);
                let name = format!("m{n}");
                Running::start(etcd, &dir, &name, self.ports[n], &self.cluster(), &flags)
            })
            .collect();
        let endpoints: Vec<String> =
            (0..3).map(|n| format!("127.0.0.1:{}", self.ports[n].0)).collect();
        let all = format!("--endpoints={}", endpoints.join(","));
        let ctl = our_program("etcdctl");
        let patience = Instant::now() + TIMEOUT;
        while run(&ctl, &["endpoint", "health", "--command-timeout=5s", &all]).code != Some(0) {
            assert!(Instant::now() < patience, "{by}: no cluster in {TIMEOUT:?}");
        }
        let put = run_ok(&ctl, &["put", "whole", by, "-w", "json", &all]);
        let put: serde_json::Value = serde_json::from_str(&put.out).expect("JSON");
        assert_eq!(put["header"]["revision"], revision + 1, "{by}");
        for endpoint in &endpoints {
            let one = format!("--endpoints={endpoint}");
            let got = run_ok(&ctl, &["get", "whole", "--print-value-only", &one]);
            assert_eq!(got.out, format!("{by}\n"));
        }
        let hashes = run_ok(&ctl, &["endpoint", "hashkv", "-w", "json", &all]);
        let hashes: serde_json::Value = serde_json::from_str(&hashes.out).expect("JSON");
        let hashes = hashes.as_array().expect("a list").iter();
        let hashes: Vec<&serde_json::Value> = hashes.map(|one| &one["HashKV"]["hash"]).collect();
        assert!(
            hashes.len() == 3 && hashes.windows(2).all(|pair| pair[0] == pair[1]),
            "{hashes:?}"
        );
        drop(members);
    }
}

#[test]
fn three_members_from_one_file() {
    let (Some(etcd), Some(utl)) =
        (real_program(RealProgram::Etcd), real_program(RealProgram::Etcdutl))
    else {
        return;
    };
    for kind in [Kind::Real, Kind::Ours] {
        let flags: &[&str] =
            if kind == Kind::Ours { &["--initial-cluster-version=3.5"] } else { &[] };
        let Some(saved) = save(kind, "trio", flags) else { return };
        let trio = Trio::new("trio");
        trio.restore(&our_program("etcdutl"), "ours", &saved.file, &[]);
        trio.restore(&utl, "theirs", &saved.file, &[]);
        for n in 0..3 {
            let what = format!("{kind:?}'s file, member {n}");
            are_same(&trio.dir("ours", n), &trio.dir("theirs", n), &what);
        }
        // Start each kind of member on the other tool's directories, and Mainstay on its own.
        trio.check_serves(&our_program("etcd"), "theirs", saved.state.revision);
        if kind == Kind::Real {
            trio.check_serves(&etcd, "ours", saved.state.revision);
        } else {
            trio.check_serves(&our_program("etcd"), "ours", saved.state.revision);
        }
    }
}

/// With a raised revision, all files must also equal those of the real tool.
#[test]
fn a_raised_revision_is_written_as_etcd_writes_it() {
    let Some(utl) = real_program(RealProgram::Etcdutl) else { return };
    let Some(saved) = save(Kind::Real, "raised", &[]) else { return };
    let trio = Trio::new("raised");
    let more = ["--bump-revision=1000000000", "--mark-compacted"];
    trio.restore(&our_program("etcdutl"), "ours", &saved.file, &more);
    trio.restore(&utl, "theirs", &saved.file, &more);
    for n in 0..3 {
        are_same(&trio.dir("ours", n), &trio.dir("theirs", n), &format!("member {n}"));
    }
}
