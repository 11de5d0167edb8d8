//! `etcdctl trial` beside upstream etcd.

mod safety;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use mainstay_interop::signal::{self, Signal};
use mainstay_interop::{Directory, InteractiveProcess, Kind, Member, Start, our_program};
use mainstay_testing::{until, until_some};
use serde_json::Value;

use crate::patient;

/// Returns the output of our etcdctl, which must succeed.
fn ctl(endpoint: &str, line: &str) -> String {
    let mut command = patient::etcdctl(our_program("etcdctl"));
    let told =
        command.args(["--endpoints", endpoint]).args(line.split(' ')).output().expect("it runs");
    assert!(told.status.success(), "{line}: {told:?}");
    String::from_utf8(told.stdout).expect("text")
}

fn revision(endpoint: &str, flags: &str) -> i64 {
    let found: Value =
        serde_json::from_str(&ctl(endpoint, &format!("get none -w json{flags}"))).expect("JSON");
    found["header"]["revision"].as_i64().expect("a revision")
}

/// A trial that runs until it is told to end.
struct Trial {
    running: InteractiveProcess,
    parent: PathBuf,
}

impl Trial {
    fn command(directory: &Directory, endpoint: &str, flags: &str) -> Command {
        let parent = directory.path().join("trial");
        fs::create_dir_all(&parent).expect("a directory");
        let mut command = patient::etcdctl(our_program("etcdctl"));
        command.args(["--endpoints", endpoint, "trial", "-w", "json", "--dir"]).arg(parent);
        command.args(flags.split(' ')).stdin(Stdio::null());
        command
    }

    fn start(directory: &Directory, member: &Member, flags: &str) -> Trial {
        Trial::start_at(directory, &member.endpoint(), flags)
    }

    fn start_at(directory: &Directory, endpoint: &str, flags: &str) -> Trial {
        let running = InteractiveProcess::start(&mut Trial::command(
            directory,
            endpoint,
            &format!("--duration=0 {flags}"),
        ));
        Trial { running, parent: directory.path().join("trial") }
    }

    /// Waits until the copy has a revision, and returns its endpoint.
    fn reaches(&self, wanted: i64) -> String {
        until_some("the copy has the revision", || {
            let socket = fs::read_dir(&self.parent).ok()?.next()?.ok()?.path().join("client");
            let url = format!("unix://{}", socket.display());
            let mut get = Command::new(our_program("etcdctl"));
            let told =
                get.args(["--endpoints", &url, "get", "none", "-w", "json"]).output().ok()?;
            let found: Value = serde_json::from_slice(&told.stdout).ok()?;
            (found["header"]["revision"].as_i64()? >= wanted).then_some(url)
        })
    }

    /// Returns the exit code and the report. Nothing must be left.
    fn report(self) -> (Option<i32>, Value) {
        let report = serde_json::from_str(&self.running.line()).expect("JSON");
        let (code, _) = self.running.end();
        assert_eq!(fs::read_dir(&self.parent).expect("a directory").count(), 0);
        (code, report)
    }

    fn end(self) -> (Option<i32>, Value) {
        self.running.signal(Signal::INT);
        self.report()
    }
}

fn upstream(directory: &Directory) -> Option<Member> {
    Start::new(Kind::Real, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4").run()
}

/// Makes revisions of every kind.
fn write(endpoint: &str, round: usize, flags: &str) {
    let lease = ctl(endpoint, &format!("lease grant 600{flags}"));
    let lease = lease.split(' ').nth(1).expect("an id");
    for n in 0..4 {
        ctl(endpoint, &format!("put /a/{n}/k {round}{flags}"));
        ctl(endpoint, &format!("put /b/{round}/{n} v --lease {lease}{flags}"));
    }
    ctl(endpoint, &format!("del /a/1 /a/3{flags}"));
    if round % 2 == 1 {
        ctl(endpoint, &format!("lease revoke {lease}{flags}"));
    }
}

#[test]
fn a_copy_stays_equal_through_compactions_and_a_restart() {
    let directory = Directory::new("trial");
    let Some(member) = upstream(&directory) else { return };
    let at = member.endpoint();
    let root = " --user=root:p";
    write(&at, 0, "");
    ctl(&at, "user add root:p");
    ctl(&at, "auth enable");
    // This lease is renewed only in etcd, and must not expire in the copy.
    let mut lock = patient::etcdctl(our_program("etcdctl"));
    let holder = InteractiveProcess::start(lock.args([
        "--endpoints",
        &at,
        "--user=root:p",
        "lock",
        "--ttl=2",
        "l",
    ]));
    holder.line();
    let trial = Trial::start(&directory, &member, "--hash --compare-every=1s --user=root:p");
    trial.reaches(revision(&at, root));
    write(&at, 1, root);
    let compacted = revision(&at, root);
    write(&at, 2, root);
    let copy = trial.reaches(revision(&at, root));
    ctl(&at, &format!("compact {compacted}{root}"));
    until("the copy is compacted", || {
        ctl(&copy, "endpoint hashkv -w json").contains(&format!("\"compact_revision\":{compacted}"))
    });
    drop(holder);
    until("the lock has expired", || ctl(&at, &format!("get l/ --prefix{root}")).is_empty());
    let start = member.start().clone();
    member.kill();
    let _member = start.run().expect("it was there");
    write(&at, 3, root);

    let last = revision(&at, root);
    let (code, report) = trial.end();
    assert_eq!(
        (code, &report["equal"], &report["revision"]),
        (Some(0), &true.into(), &last.into()),
        "{report}"
    );
    assert_eq!(report["data"]["rows"][0]["new_snapshots"], 0, "{report}");
    let rows = report["gain"]["rows"].as_array().expect("figures");
    let are_known = |name: &str| {
        rows.iter().any(|row| {
            row["figure"].as_str().is_some_and(|it| it.starts_with(name))
                && row["etcd"].is_number()
                && row["mainstay"].is_number()
        })
    };
    assert!(["memory", "database in use", "list of /b/"].into_iter().all(are_known), "{report}");
}

#[test]
fn a_trial_proposes_nothing_and_names_what_would_not_start() {
    let directory = Directory::new("trial-reads");
    let Some(member) = upstream(&directory) else { return };
    write(&member.endpoint(), 0, "");
    let unit = directory.path().join("trial.service");
    let cert = unit.display();
    let flags = format!(
        "--no-such 1 --experimental-memory-mlock=false --quota-backend-bytes=x --peer-cert-file={cert} --peer-key-file={cert}"
    );
    fs::write(&unit, format!("[Service]\nEnvironment=ETCD_OTHER=1\nExecStart=/bin/etcd {flags}\n"))
        .expect("a file");
    let proposals = || {
        let metrics = member.http_get("/metrics").expect("it answers");
        metrics
            .lines()
            .find(|line| line.starts_with("etcd_server_proposals_committed_total"))
            .map(str::to_owned)
    };
    let before = proposals().expect("etcd has this metric");
    let etcd = member.start().command().expect("it is there").get_program().to_owned();
    let flags = format!("--duration=1ms --config={} --upstream={}", unit.display(), etcd.display());
    let told = Trial::command(&directory, &member.endpoint(), &flags).output().expect("it runs");
    assert_eq!(proposals(), Some(before));

    let report: Value = serde_json::from_slice(&told.stdout).expect("JSON");
    assert_eq!((told.status.code(), &report["equal"]), (Some(1), &true.into()), "{report}");
    let subjects = |refused: bool| {
        let findings = report["findings"].as_array().expect("a list").iter();
        findings
            .filter(|it| it["refused"] == refused)
            .filter_map(|it| it["subject"].as_str())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        subjects(true),
        ["--no-such", "--quota-backend-bytes", "peer-certificates"],
        "{report}"
    );
    assert!(
        subjects(false).contains(&"ETCD_OTHER") && !report.to_string().contains("memory-mlock"),
        "{report}"
    );
    assert!(report["gain"]["rows"][3]["etcd"].is_number(), "{report}");
}

#[test]
fn a_difference_in_the_copy_is_reported_with_its_key() {
    let directory = Directory::new("trial-differs");
    let Some(member) = upstream(&directory) else { return };
    write(&member.endpoint(), 0, "");
    let trial = Trial::start(&directory, &member, "--compare-every=1s");
    trial.reaches(revision(&member.endpoint(), ""));
    write(&member.endpoint(), 1, "");
    ctl(&trial.reaches(revision(&member.endpoint(), "")), "put /planted x");
    let (code, report) = trial.report();
    assert_eq!((code, &report["difference"]["key"]), (Some(1), &"/planted".into()), "{report}");

    // This member starts with one value changed in its db.
    let wrapper = directory.path().join("wrapper");
    let etcd = our_program("etcd");
    let edit = "[ \"$1\" = --version ] || LC_ALL=C /bin/sed -i s/original/replaced/g \"$4/member/snap/db\"";
    fs::write(&wrapper, format!("#!/bin/sh\n{edit}\nexec {} \"$@\"\n", etcd.display()))
        .expect("a file");
    assert!(Command::new("chmod").arg("+x").arg(&wrapper).status().expect("it runs").success());
    ctl(&member.endpoint(), "put /changed original");
    let (code, report) =
        Trial::start(&directory, &member, &format!("--program={}", wrapper.display())).report();
    assert_eq!((code, &report["difference"]["key"]), (Some(1), &"/changed".into()), "{report}");
}

#[test]
fn a_copy_that_falls_behind_starts_again_and_a_killed_trial_leaves_nothing() {
    let directory = Directory::new("trial-behind");
    let Some(member) = upstream(&directory) else { return };
    let at = member.endpoint();
    let trial = Trial::start(&directory, &member, "--compare-every=1s");
    trial.reaches(1);
    write(&at, 0, "");
    trial.reaches(revision(&at, ""));
    trial.running.signal(Signal::STOP);
    let start = member.start().clone();
    member.kill();
    let _member = start.run().expect("it was there");
    write(&at, 1, "");
    ctl(&at, &format!("compact {}", revision(&at, "")));
    trial.running.signal(Signal::CONT);
    while !trial.running.error().contains("fallen behind a compaction: restarting") {}
    let copy = trial.reaches(revision(&at, ""));

    let root = PathBuf::from(copy.replace("unix://", "").replace("/client", ""));
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&root.metadata().expect("it is there")) & 0o777,
        0o700
    );
    let pid = fs::read_to_string(root.join("pid")).expect("a file");
    assert!(signal::send(trial.running.pid(), Signal::KILL));
    let runs = || fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    until("the member and its directory are gone", || !root.exists() && !runs());
}

#[test]
fn an_earlier_comparison_does_not_stand_for_the_last_one() {
    let directory = Directory::new("trial-unfinished");
    let Some(member) = upstream(&directory) else { return };
    let trial = Trial::start(&directory, &member, "--compare-every=1s");
    trial.reaches(1);
    write(&member.endpoint(), 0, "");
    let copy = trial.reaches(revision(&member.endpoint(), ""));
    // The copy is compacted between two comparisons.
    for revision in [2, 3] {
        ctl(&member.endpoint(), &format!("compact {revision}"));
        let compacted = format!("\"compact_revision\":{revision}");
        until("the copy is compacted", || {
            ctl(&copy, "endpoint hashkv -w json").contains(&compacted)
        });
    }
    member.kill();
    trial.running.signal(Signal::TERM);
    let (code, report) = trial.end();
    assert_eq!((code, &report["equal"]), (Some(1), &Value::Null), "{report}");
    assert!(report["revision"].is_number(), "{report}");
}

#[test]
#[ignore = "soak: needs the kube-apiserver of .ci/kubernetes"]
fn a_copy_stays_equal_under_kube_apiserver() {
    let directory = Directory::new("trial-kube");
    let Some(member) = upstream(&directory) else { return };
    let flags = ["--etcd-compaction-interval=2s"];
    let Some(_server) = crate::kube_apiserver::start(&directory, &[member.endpoint()], &flags)
    else {
        return;
    };
    let at = member.endpoint();
    let trial = Trial::start(&directory, &member, "--hash --compare-every=2s");
    until("the API server has started", || {
        !ctl(&at, "get /registry/leases/ --prefix --keys-only").is_empty()
    });
    trial.reaches(revision(&at, "") + 10);
    let start = member.start().clone();
    member.kill();
    let _member = start.run().expect("it was there");
    trial.reaches(revision(&at, "") + 10);
    let (code, report) = trial.end();
    assert_eq!((code, &report["equal"]), (Some(0), &true.into()), "{report}");
    assert!(report["data"]["rows"][0]["compactions"].as_u64() > Some(1), "{report}");
}
