//! Tests `mainstay-operator roll` as an administrator runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::signal::{self, Signal};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, UpstreamVersion, mainstay_binary};
use mainstay_proto::etcdserverpb as pb;

/// Processes that the command has started, killed on drop.
struct SpawnedProcesses {
    pid_files: Vec<PathBuf>,
}

impl Drop for SpawnedProcesses {
    fn drop(&mut self) {
        for file in &self.pid_files {
            let pid = fs::read_to_string(file).ok().and_then(|pid| pid.trim().parse().ok());
            if let Some(pid) = pid {
                // The process may have exited already.
                signal::send(pid, Signal::KILL);
            }
        }
    }
}

fn roll_command() -> Command {
    let mut command = Command::new(mainstay_binary("mainstay-operator"));
    command.arg("roll");
    command
}

fn all_endpoints(cluster: &ProcessCluster) -> String {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    endpoints.join(",")
}

/// Returns a shell command that starts `member` in the background.
fn shell_start_command(cluster: &ProcessCluster, member: usize, pid_file: &Path) -> String {
    let command = cluster.nodes[member].command(&[]);
    let mut argv = vec![command.get_program().to_string_lossy().into_owned()];
    argv.extend(command.get_args().map(|arg| format!("'{}'", arg.to_string_lossy())));
    let log_path = cluster.directory().join(format!("{member}.rolled.log"));
    let command_line = argv.join(" ");
    format!(
        "{command_line} >'{}' 2>&1 </dev/null & echo $! >'{}'",
        log_path.display(),
        pid_file.display()
    )
}

/// Returns a shell command that stops a process and waits for it to exit, like `systemctl stop`.
fn shell_stop_command(pid: u32) -> String {
    // The process stays a zombie, because only the test can reap it.
    let exit_condition = format!("grep -q '^State:.Z' /proc/{pid}/status || [ ! -e /proc/{pid} ]");
    format!("kill -TERM {pid}; until {exit_condition}; do sleep 0.05; done")
}

#[test]
#[ignore = "needs upstream etcd"]
fn roll_replaces_all_upstream_members_under_load() {
    let mut cluster = ClusterSpec::new("roll", &[EtcdKind::Upstream; 3]).start();
    cluster.wait_for_cluster_version();
    let load = cluster.start_load(14, false);
    cluster.wait_for_writes(&load, 100);

    // Make sure that the first member to be replaced is the leader.
    cluster.move_leader(0);
    let mut processes = SpawnedProcesses { pid_files: Vec::new() };
    for member in 0..3 {
        let pid_file = cluster.directory().join(format!("{member}.pid"));
        cluster.nodes[member].kind = EtcdKind::Mainstay;
        load.allow_failures(member);

        // Retry, because the command refuses to proceed if a member is slow to respond.
        let output = cluster.eventually("the command accepts the cluster", |cluster| {
            let output = roll_command()
                .args([
                    "--member",
                    &cluster.nodes[member].endpoint(),
                    "--endpoints",
                    &all_endpoints(cluster),
                ])
                .arg("--stop")
                .arg(shell_stop_command(
                    cluster.nodes[member].pid().expect("the member is running"),
                ))
                .args(["--start", &shell_start_command(cluster, member, &pid_file)])
                .output()
                .expect("the operator runs");
            let was_refused =
                String::from_utf8_lossy(&output.stderr).contains("nothing was stopped");
            (!was_refused).then_some(output)
        });
        processes.pid_files.push(pid_file);
        load.forbid_failures(member);

        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        eprint!("{stderr}");
        cluster.wait_for_writes_via(&load, member, 50);
        let version = cluster.cluster_version(member);
        assert_eq!(version, Some(UpstreamVersion::from_env().reported_cluster_version()));
    }

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// Runs `roll` until it fails with `reason`, and returns its stderr. Its stop command always fails.
fn wait_for_failure(cluster: &mut ProcessCluster, args: &[&str], reason: &str) -> String {
    cluster.eventually(reason, |cluster| {
        let output = roll_command()
            .env("ETCDCTL_ENDPOINTS", cluster.nodes[0].endpoint())
            .args(["--stop", "echo STOPPED $HOST >&2; false", "--start", ":"])
            .args(args)
            .output()
            .expect("the operator runs");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        (stderr.contains(reason) || stderr.contains("STOPPED")).then_some(stderr)
    })
}

fn assert_refused(cluster: &mut ProcessCluster, args: &[&str], reason: &str) {
    let stderr = wait_for_failure(cluster, args, reason);
    assert!(stderr.contains("nothing was stopped") && !stderr.contains("STOPPED"), "{stderr}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn roll_after_failed_swap_restarts_only_stopped_member() {
    let mut cluster = ClusterSpec::new("roll-swap", &[EtcdKind::Upstream; 3]).start();
    let pid_file = cluster.directory().join("2.pid");
    let stop = shell_stop_command(cluster.nodes[2].pid().expect("the member is running"));
    let start = shell_start_command(&cluster, 2, &pid_file);
    let _processes = SpawnedProcesses { pid_files: vec![pid_file] };
    let roll_with_swap = |cluster: &mut ProcessCluster, swap: &str| {
        cluster.eventually("the command accepts the cluster", |cluster| {
            let output = roll_command()
                .args(["--endpoints", &all_endpoints(cluster)])
                .args(["--member", &cluster.nodes[2].endpoint()])
                .args(["--stop", &stop, "--swap", swap, "--start", &start])
                .output()
                .expect("the operator runs");
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            (!stderr.contains("nothing was stopped")).then_some(stderr)
        })
    };

    let stderr = roll_with_swap(&mut cluster, "false");
    assert!(stderr.contains("run again with --member"), "{stderr}");

    // The stopped member is noticed although it is not among the endpoints.
    let healthy_endpoint = cluster.nodes[0].endpoint();
    assert_refused(&mut cluster, &["--member", &healthy_endpoint], "is not healthy");
    assert_refused(&mut cluster, &[], "is not healthy");
    assert_refused(&mut cluster, &["--member", "typo"], "exactly one voter");

    let stderr = roll_with_swap(&mut cluster, "true");
    assert!(stderr.ends_with("is back\n"), "{stderr}");
}

fn raise_alarm(cluster: &mut ProcessCluster, alarm: pb::AlarmType) {
    let action = pb::alarm_request::AlarmAction::Activate.into();
    cluster.eventually("the alarm is raised", |cluster| {
        let member_id = cluster.list_members(0).ok()?[0].id;
        let request = pb::AlarmRequest { action, member_id, alarm: alarm.into() };
        cluster.query(0, |client| async move { client.maintenance().alarm(request).await }).ok()
    });
}

#[test]
#[ignore = "needs upstream etcd"]
fn roll_allows_only_restart_during_nospace_and_nothing_during_corrupt() {
    let mut cluster = ClusterSpec::new("roll-alarm", &[EtcdKind::Upstream; 3]).start();

    raise_alarm(&mut cluster, pb::AlarmType::Nospace);
    assert_refused(&mut cluster, &["--swap", ":"], "NOSPACE");
    let stderr = wait_for_failure(&mut cluster, &[], "STOPPED");
    assert!(stderr.contains("STOPPED 127.0.0.1\n"), "{stderr}");

    raise_alarm(&mut cluster, pb::AlarmType::Corrupt);
    assert_refused(&mut cluster, &[], "CORRUPT");
}

#[test]
fn roll_passes_no_hostile_url_or_name_to_shell() {
    // The unspecified address names no host, so it must not reach `ssh` either.
    let hostile_url = "http://0.0.0.0:1";
    for (name, url, reason) in
        [("m1", hostile_url, "does not name a host"), ("$(id)", "http://127.0.0.1:1", "is unsafe")]
    {
        let directory = TestDirectory::new("roll-hostile");
        let mut spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("data"));
        spec.flags.extend([
            format!("--name={name}"),
            format!("--initial-cluster={name}=http://127.0.0.1:{}", spec.ports.peer),
            format!("--advertise-client-urls={url}"),
        ]);
        let member = spec.run();

        let mut command = roll_command();
        command.args(["--unit", "etcd", "--endpoints", &member.endpoint()]);
        let stderr = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(stderr.contains(reason), "{stderr}");
    }
}
