//! Tests `deploy/roll.sh` as an operator runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_interop::cluster::{
    ClusterLoad, ClusterSpec, Implementation, ProcessCluster, UpstreamVersion,
};
use mainstay_interop::signal::{self, Signal};
use mainstay_interop::{UpstreamBinary, find_upstream_binary};

/// Processes that the script has started, killed on drop.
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

fn roll_script_command() -> Command {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/roll.sh");
    let mut command = Command::new("bash");
    command.arg(path).env("ETCDCTL_API", "3");
    command.env(
        "ETCDCTL",
        find_upstream_binary(UpstreamBinary::Etcdctl).expect("etcdctl is installed with etcd"),
    );
    command
}

fn all_endpoints(cluster: &ProcessCluster) -> String {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    endpoints.join(",")
}

/// Returns a shell command that starts `member` in the background.
fn shell_start_command(cluster: &ProcessCluster, member: usize, pid_file: &Path) -> String {
    let command = cluster.nodes[member].command(&[]).expect("the etcd binary exists");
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
fn roll_script_replaces_all_upstream_members_under_load() {
    let Some(mut cluster) = ClusterSpec::new("script", &[Implementation::Upstream; 3]).start()
    else {
        return;
    };
    cluster.wait_for_cluster_version();
    let load = ClusterLoad::start(14, &mut cluster, false);
    load.wait_for_writes(&mut cluster, 100);

    // Make sure that the first member to be replaced is the leader.
    cluster.move_leader(0);
    let mut processes = SpawnedProcesses { pid_files: Vec::new() };
    for member in 0..3 {
        let pid_file = cluster.directory().join(format!("{member}.pid"));
        cluster.nodes[member].implementation = Implementation::Mainstay;
        load.allow_failures(member);

        // Retry, because the script refuses to proceed if a member is slow to respond.
        let output = cluster.eventually("the script accepts the cluster", |cluster| {
            let output = roll_script_command()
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
                .expect("bash runs");
            let was_refused =
                String::from_utf8_lossy(&output.stderr).contains("nothing was stopped");
            (!was_refused).then_some(output)
        });
        processes.pid_files.push(pid_file);
        load.forbid_failures(member);

        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        eprint!("{stderr}");
        load.wait_for_writes_via(&mut cluster, member, 50);
        let version = cluster.cluster_version(member);
        assert_eq!(version, Some(UpstreamVersion::from_env().reported_cluster_version()));
    }

    let report = load.finish(&mut cluster).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{}\n{:#?}", report.summary_line(), report.failure_counts);
}

#[test]
fn roll_script_stops_nothing_if_member_is_unhealthy_or_unlisted() {
    let Some(mut cluster) =
        ClusterSpec::new("script-unfit", &[Implementation::Upstream; 3]).start()
    else {
        return;
    };
    cluster.nodes[2].kill();
    let live_endpoints = format!("{},{}", cluster.nodes[0].endpoint(), cluster.nodes[1].endpoint());

    for (endpoints, reason) in
        [(all_endpoints(&cluster), "is not healthy"), (live_endpoints, "is not among")]
    {
        cluster.eventually(reason, |cluster| {
            let output = roll_script_command()
                .args(["--member", &cluster.nodes[0].endpoint(), "--endpoints", &endpoints])
                .args(["--stop", "echo STOPPED >&2; false", "--start", ":"])
                .output()
                .expect("bash runs");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{stderr}");
            assert!(
                stderr.contains("nothing was stopped") && !stderr.contains("STOPPED"),
                "{stderr}"
            );
            stderr.contains(reason).then_some(())
        });
    }
}
