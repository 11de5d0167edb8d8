//! Runs `etcdctl trial` against an upstream etcd member.
//!
//! A trial starts a local Mainstay member (the "copy") from a snapshot of the cluster, mirrors all
//! later changes into it, and compares the two.

mod safety;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use mainstay_end_to_end::signal::{self, Signal};
use mainstay_end_to_end::{
    EtcdKind, InteractiveProcess, LaunchSpec, StandaloneMember, TestDirectory, mainstay_binary,
};
use mainstay_testing::{until, until_some};
use serde_json::Value;

use crate::long_timeouts;

/// Runs Mainstay's etcdctl, which must succeed, and returns its stdout.
fn run_etcdctl(endpoint: &str, line: &str) -> String {
    let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    let output = command
        .args(["--endpoints", endpoint])
        .args(line.split(' '))
        .output()
        .expect("the command runs");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).expect("a valid string")
}

/// Returns the current revision. `flags` must be empty or start with a space.
fn current_revision(endpoint: &str, flags: &str) -> i64 {
    let response: Value =
        serde_json::from_str(&run_etcdctl(endpoint, &format!("get none -w json{flags}")))
            .expect("valid JSON");
    response["header"]["revision"].as_i64().expect("the header has a revision")
}

/// Returns the revision of the last compaction, or -1 if there was none.
fn compact_revision(endpoint: &str) -> i64 {
    let response: Value = serde_json::from_str(&run_etcdctl(endpoint, "endpoint hashkv -w json"))
        .expect("valid JSON");
    response[0]["HashKV"]["compact_revision"].as_i64().expect("the response has the revision")
}

/// An `etcdctl trial` process that runs until it is interrupted or fails.
struct TrialProcess {
    process: InteractiveProcess,
    work_dir: PathBuf,
}

impl TrialProcess {
    fn command(directory: &TestDirectory, endpoint: &str, flags: &str) -> Command {
        let work_dir = directory.path().join("trial");
        fs::create_dir_all(&work_dir).expect("the directory is created");
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.args(["--endpoints", endpoint, "trial", "-w", "json", "--dir"]).arg(work_dir);
        command.args(flags.split(' ')).stdin(Stdio::null());
        command
    }

    fn start(directory: &TestDirectory, member: &StandaloneMember, flags: &str) -> TrialProcess {
        TrialProcess::start_at(directory, &member.endpoint(), flags)
    }

    fn start_at(directory: &TestDirectory, endpoint: &str, flags: &str) -> TrialProcess {
        let process = InteractiveProcess::start(&mut TrialProcess::command(
            directory,
            endpoint,
            &format!("--duration=0 {flags}"),
        ));
        TrialProcess { process, work_dir: directory.path().join("trial") }
    }

    /// Waits until the trial's copy has reached `min_revision`, and returns the copy's endpoint.
    fn wait_for_revision(&self, min_revision: i64) -> String {
        until_some("the copy has the revision", || {
            let socket = fs::read_dir(&self.work_dir).ok()?.next()?.ok()?.path().join("client");
            let url = format!("unix://{}", socket.display());
            let mut command = Command::new(mainstay_binary("etcdctl"));
            let output =
                command.args(["--endpoints", &url, "get", "none", "-w", "json"]).output().ok()?;
            let response: Value = serde_json::from_slice(&output.stdout).ok()?;
            (response["header"]["revision"].as_i64()? >= min_revision).then_some(url)
        })
    }

    /// Waits for the trial to exit, checks that it has removed its files, and returns its exit code
    /// and report.
    fn wait_for_report(self) -> (Option<i32>, Value) {
        let report = serde_json::from_str(&self.process.next_stdout_line()).expect("valid JSON");
        let (code, _) = self.process.wait_for_exit();
        assert_eq!(fs::read_dir(&self.work_dir).expect("the directory is readable").count(), 0);
        (code, report)
    }

    fn interrupt(self) -> (Option<i32>, Value) {
        self.process.signal(Signal::INT);
        self.wait_for_report()
    }
}

fn start_upstream(directory: &TestDirectory) -> StandaloneMember {
    LaunchSpec::new(EtcdKind::Upstream, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4")
        .run()
}

/// Writes every kind of change: puts, leased puts, a range deletion and, if `batch` is odd, a
/// lease revocation.
fn write_changes(endpoint: &str, batch: usize, flags: &str) {
    let grant_output = run_etcdctl(endpoint, &format!("lease grant 600{flags}"));
    let lease_id = grant_output.split(' ').nth(1).expect("the output contains the lease ID");
    for n in 0..4 {
        run_etcdctl(endpoint, &format!("put /a/{n}/k {batch}{flags}"));
        run_etcdctl(endpoint, &format!("put /b/{batch}/{n} v --lease {lease_id}{flags}"));
    }
    run_etcdctl(endpoint, &format!("del /a/1 /a/3{flags}"));
    if batch % 2 == 1 {
        run_etcdctl(endpoint, &format!("lease revoke {lease_id}{flags}"));
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_trial_stays_in_sync_across_upstream_compaction_and_restart() {
    let directory = TestDirectory::new("trial");
    let member = start_upstream(&directory);
    let endpoint = member.endpoint();
    let root_flag = " --user=root:p";
    write_changes(&endpoint, 0, "");
    run_etcdctl(&endpoint, "user add root:p");
    run_etcdctl(&endpoint, "auth enable");

    // The lock's lease is renewed only on upstream, and must not expire in the copy.
    let mut lock_command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    let lock_holder = InteractiveProcess::start(lock_command.args([
        "--endpoints",
        &endpoint,
        "--user=root:p",
        "lock",
        "--ttl=2",
        "l",
    ]));
    lock_holder.next_stdout_line();

    let trial = TrialProcess::start(&directory, &member, "--hash --compare-every=1s --user=root:p");
    trial.wait_for_revision(current_revision(&endpoint, root_flag));
    write_changes(&endpoint, 1, root_flag);
    let compact_revision = current_revision(&endpoint, root_flag);
    write_changes(&endpoint, 2, root_flag);
    let copy_endpoint = trial.wait_for_revision(current_revision(&endpoint, root_flag));

    run_etcdctl(&endpoint, &format!("compact {compact_revision}{root_flag}"));
    until("the copy is compacted", || {
        run_etcdctl(&copy_endpoint, "endpoint hashkv -w json")
            .contains(&format!("\"compact_revision\":{compact_revision}"))
    });

    drop(lock_holder);
    until("the lock has expired", || {
        run_etcdctl(&endpoint, &format!("get l/ --prefix{root_flag}")).is_empty()
    });
    let spec = member.spec().clone();
    member.kill();
    let _member = spec.run();
    write_changes(&endpoint, 3, root_flag);

    let last_revision = current_revision(&endpoint, root_flag);
    let (code, report) = trial.interrupt();
    assert_eq!(
        (code, &report["equal"], &report["revision"]),
        (Some(0), &true.into(), &last_revision.into()),
        "{report}"
    );
    assert_eq!(report["data"]["rows"][0]["new_snapshots"], 0, "{report}");

    let rows = report["gain"]["rows"].as_array().expect("the report has measurements");
    let has_measurements = |name: &str| {
        rows.iter().any(|row| {
            row["figure"].as_str().is_some_and(|figure| figure.starts_with(name))
                && row["etcd"].is_number()
                && row["mainstay"].is_number()
        })
    };
    assert!(
        ["memory", "database in use", "list of /b/"].into_iter().all(has_measurements),
        "{report}"
    );
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_trial_is_read_only_and_reports_unsupported_flags() {
    let directory = TestDirectory::new("trial-reads");
    let member = start_upstream(&directory);
    write_changes(&member.endpoint(), 0, "");

    let unit_file = directory.path().join("trial.service");
    let cert = unit_file.display();
    let flags = format!(
        "--no-such 1 --experimental-memory-mlock=false --quota-backend-bytes=x --peer-cert-file={cert} --peer-key-file={cert}"
    );
    fs::write(
        &unit_file,
        format!("[Service]\nEnvironment=ETCD_OTHER=1\nExecStart=/bin/etcd {flags}\n"),
    )
    .expect("the file is writable");

    let read_proposal_metric = || {
        let metrics = member.http_get("/metrics").expect("the member responds");
        metrics
            .lines()
            .find(|line| line.starts_with("etcd_server_proposals_committed_total"))
            .map(str::to_owned)
    };
    let proposals_before = read_proposal_metric().expect("etcd has this metric");
    let etcd = member.spec().command().get_program().to_owned();
    let flags =
        format!("--duration=1ms --config={} --upstream={}", unit_file.display(), etcd.display());
    let output = TrialProcess::command(&directory, &member.endpoint(), &flags)
        .output()
        .expect("the command runs");
    assert_eq!(read_proposal_metric(), Some(proposals_before));

    let report: Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    assert_eq!((output.status.code(), &report["equal"]), (Some(1), &true.into()), "{report}");
    let finding_subjects = |is_refused: bool| {
        let findings = report["findings"].as_array().expect("a JSON array").iter();
        findings
            .filter(|finding| finding["refused"] == is_refused)
            .filter_map(|finding| finding["subject"].as_str())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        finding_subjects(true),
        ["--no-such", "--quota-backend-bytes", "peer-certificates"],
        "{report}"
    );
    assert!(
        finding_subjects(false).contains(&"ETCD_OTHER")
            && !report.to_string().contains("memory-mlock"),
        "{report}"
    );
    assert!(report["gain"]["rows"][3]["etcd"].is_number(), "{report}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_trial_reports_key_that_differs_from_upstream() {
    let directory = TestDirectory::new("trial-differs");
    let member = start_upstream(&directory);
    write_changes(&member.endpoint(), 0, "");
    let trial = TrialProcess::start(&directory, &member, "--compare-every=1s");
    trial.wait_for_revision(current_revision(&member.endpoint(), ""));
    write_changes(&member.endpoint(), 1, "");

    run_etcdctl(
        &trial.wait_for_revision(current_revision(&member.endpoint(), "")),
        "put /planted x",
    );
    let (code, report) = trial.wait_for_report();
    assert_eq!((code, &report["difference"]["key"]), (Some(1), &"/planted".into()), "{report}");

    // This wrapper changes one value in the copy's database before it starts Mainstay.
    let wrapper = directory.path().join("wrapper");
    let etcd = mainstay_binary("etcd");
    let edit_command = "[ \"$1\" = --version ] || LC_ALL=C /bin/sed -i s/original/replaced/g \"$4/member/snap/db\"";
    fs::write(&wrapper, format!("#!/bin/sh\n{edit_command}\nexec {} \"$@\"\n", etcd.display()))
        .expect("the file is writable");
    assert!(
        Command::new("chmod").arg("+x").arg(&wrapper).status().expect("the command runs").success()
    );
    run_etcdctl(&member.endpoint(), "put /changed original");
    let (code, report) =
        TrialProcess::start(&directory, &member, &format!("--program={}", wrapper.display()))
            .wait_for_report();
    assert_eq!((code, &report["difference"]["key"]), (Some(1), &"/changed".into()), "{report}");
}

/// Also checks that the copy's process and files disappear when the trial is killed.
#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_trial_takes_new_snapshot_after_falling_behind_compaction() {
    let directory = TestDirectory::new("trial-behind");
    let member = start_upstream(&directory);
    let endpoint = member.endpoint();
    let trial = TrialProcess::start(&directory, &member, "--compare-every=1s");
    trial.wait_for_revision(1);
    write_changes(&endpoint, 0, "");
    trial.wait_for_revision(current_revision(&endpoint, ""));

    // While the trial is suspended, break its watch and compact the revisions that it needs.
    trial.process.signal(Signal::STOP);
    let spec = member.spec().clone();
    member.kill();
    let _member = spec.run();
    write_changes(&endpoint, 1, "");
    run_etcdctl(&endpoint, &format!("compact {}", current_revision(&endpoint, "")));
    trial.process.signal(Signal::CONT);
    while !trial.process.next_stderr_line().contains("fallen behind a compaction: restarting") {}
    let copy_endpoint = trial.wait_for_revision(current_revision(&endpoint, ""));

    let copy_dir = PathBuf::from(copy_endpoint.replace("unix://", "").replace("/client", ""));
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&copy_dir.metadata().expect("the file exists"))
            & 0o777,
        0o700
    );

    let pid = fs::read_to_string(copy_dir.join("pid")).expect("the file is readable");
    assert!(signal::send(trial.process.pid(), Signal::KILL));
    let is_running =
        || fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|cmdline| !cmdline.is_empty());
    until("the member and its directory are gone", || !copy_dir.exists() && !is_running());
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_trial_is_inconclusive_if_final_comparison_cannot_run() {
    let directory = TestDirectory::new("trial-unfinished");
    let member = start_upstream(&directory);
    let trial = TrialProcess::start(&directory, &member, "--compare-every=1s");
    trial.wait_for_revision(1);
    write_changes(&member.endpoint(), 0, "");
    let copy_endpoint = trial.wait_for_revision(current_revision(&member.endpoint(), ""));

    // The trial compacts its copy between comparisons, so two compactions prove that at least one
    // comparison has completed.
    for revision in [2, 3] {
        run_etcdctl(&member.endpoint(), &format!("compact {revision}"));
        until("the copy is compacted", || compact_revision(&copy_endpoint) == revision);
    }

    member.kill();
    trial.process.signal(Signal::TERM);
    let (code, report) = trial.interrupt();
    assert_eq!((code, &report["equal"]), (Some(1), &Value::Null), "{report}");
    assert!(report["revision"].is_number(), "{report}");
}

#[test]
#[ignore = "soak: needs the kube-apiserver of .ci/kubernetes"]
fn soak_etcdctl_trial_stays_in_sync_under_kube_apiserver_load() {
    let directory = TestDirectory::new("trial-kube");
    let member = start_upstream(&directory);
    let flags = ["--etcd-compaction-interval=2s"];
    let _server =
        mainstay_testing::KubeApiserver::start(directory.path(), &[member.endpoint()], &flags);

    let endpoint = member.endpoint();
    let trial = TrialProcess::start(&directory, &member, "--hash --compare-every=2s");
    until("the API server has started", || {
        !run_etcdctl(&endpoint, "get /registry/leases/ --prefix --keys-only").is_empty()
    });
    trial.wait_for_revision(current_revision(&endpoint, "") + 10);

    let spec = member.spec().clone();
    member.kill();
    let _member = spec.run();
    let copy_endpoint = trial.wait_for_revision(current_revision(&endpoint, "") + 10);

    for _ in 0..2 {
        let previous_revision = compact_revision(&copy_endpoint);
        until("the copy is compacted", || compact_revision(&copy_endpoint) > previous_revision);
    }

    let (code, report) = trial.interrupt();
    assert_eq!((code, &report["equal"]), (Some(0), &true.into()), "{report}");
    assert!(report["data"]["rows"][0]["compactions"].as_u64() > Some(1), "{report}");
}
