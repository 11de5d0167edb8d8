//! Tests `deploy/roll.sh` as an operator runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan, RealVersion};
use mainstay_interop::signal::{self, Signal};
use mainstay_interop::{RealProgram, real_program};

/// Processes that the script has started, killed on drop.
struct Started(Vec<PathBuf>);

impl Drop for Started {
    fn drop(&mut self) {
        for file in &self.0 {
            let pid = fs::read_to_string(file).ok().and_then(|pid| pid.trim().parse().ok());
            if let Some(pid) = pid {
                // The process may have ended already.
                signal::send(pid, Signal::KILL);
            }
        }
    }
}

fn script() -> Command {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/roll.sh");
    let mut command = Command::new("bash");
    command.arg(path).env("ETCDCTL_API", "3");
    command.env("ETCDCTL", real_program(RealProgram::Etcdctl).expect("it comes with the etcd"));
    command
}

fn endpoints(cluster: &Cluster) -> String {
    let all: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    all.join(",")
}

/// Returns a shell command that starts member `n` in the background.
fn start_line(cluster: &Cluster, n: usize, pid_file: &Path) -> String {
    let command = cluster.nodes[n].command(&[]).expect("the binary is there");
    let mut words = vec![command.get_program().to_string_lossy().into_owned()];
    words.extend(command.get_args().map(|arg| format!("'{}'", arg.to_string_lossy())));
    let log = cluster.directory().join(format!("{n}.rolled.log"));
    let line = words.join(" ");
    let log = log.display();
    let pid = pid_file.display();
    format!("{line} >'{log}' 2>&1 </dev/null & echo $! >'{pid}'")
}

/// Returns a shell command that stops a process and waits for its end, like `systemctl stop`.
fn stop_line(pid: u32) -> String {
    // The process stays a zombie, because only the test can reap it.
    let gone = format!("grep -q '^State:.Z' /proc/{pid}/status || [ ! -e /proc/{pid} ]");
    format!("kill -TERM {pid}; until {gone}; do sleep 0.05; done")
}

#[test]
fn the_script_rolls_a_cluster() {
    let Some(mut cluster) = Plan::new("script", &[Implementation::Go; 3]).start() else { return };
    cluster.wait_for_cluster_version();
    let load = Load::start(14, &mut cluster, false);
    load.wait_for(&mut cluster, 100);
    // A leader is among those to be rolled, first.
    cluster.move_leader(0);
    let mut started = Started(Vec::new());
    for n in 0..3 {
        let pid_file = cluster.directory().join(format!("{n}.pid"));
        cluster.nodes[n].implementation = Implementation::Ours;
        load.allow_failures(n);
        // The script refuses a cluster that does not answer at once.
        let rolled = cluster.eventually("the cluster is fit", |cluster| {
            let rolled = script()
                .args([
                    "--member",
                    &cluster.nodes[n].endpoint(),
                    "--endpoints",
                    &endpoints(cluster),
                ])
                .arg("--stop")
                .arg(stop_line(cluster.nodes[n].pid().expect("it runs")))
                .args(["--start", &start_line(cluster, n, &pid_file)])
                .output()
                .expect("bash runs");
            let refused = String::from_utf8_lossy(&rolled.stderr).contains("nothing was stopped");
            (!refused).then_some(rolled)
        });
        started.0.push(pid_file);
        load.forbid_failures(n);
        let told = String::from_utf8_lossy(&rolled.stderr).into_owned();
        assert!(rolled.status.success(), "{told}");
        eprint!("{told}");
        load.wait_for_member(&mut cluster, n, 50);
        let version = cluster.cluster_version(n);
        assert_eq!(version, Some(RealVersion::of_this_run().reported_cluster_version()));
    }
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}

#[test]
fn the_script_stops_nothing_in_a_cluster_that_is_not_whole() {
    let Some(mut cluster) = Plan::new("script-unfit", &[Implementation::Go; 3]).start() else {
        return;
    };
    cluster.nodes[2].kill();
    let running = format!("{},{}", cluster.nodes[0].endpoint(), cluster.nodes[1].endpoint());

    for (listed, reason) in [(endpoints(&cluster), "is not healthy"), (running, "is not among")] {
        cluster.eventually(reason, |cluster| {
            let rolled = script()
                .args(["--member", &cluster.nodes[0].endpoint(), "--endpoints", &listed])
                .args(["--stop", "echo STOPPED >&2; false", "--start", ":"])
                .output()
                .expect("bash runs");
            let errors = String::from_utf8_lossy(&rolled.stderr);
            assert_eq!(rolled.status.code(), Some(1), "{errors}");
            assert!(
                errors.contains("nothing was stopped") && !errors.contains("STOPPED"),
                "{errors}"
            );
            errors.contains(reason).then_some(())
        });
    }
}
