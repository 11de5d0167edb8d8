//! Restarts the container of a static pod, and finds errors in its log.
//!
//! Before the kubelet replaces a changed pod, it asks the host's API server to delete the old
//! mirror pod. While the local etcd is down, that request hangs for 34 seconds. A container that
//! exits is restarted immediately, so sending a signal is the faster way to restart it.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mainstay_client::{ClientOptions, http_get};
use mainstay_operator_plan::KubeComponent;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};

/// Time between SIGTERM and SIGKILL. It matches the grace period of kubeadm's pods.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a container's exit counts toward the kubelet's restart backoff: the maximum delay of
/// five minutes, plus the ten minutes that the next container must run to reset the backoff.
const BACKOFF_WINDOW: Duration = Duration::from_mins(15);
/// The default address of the kubelet's `/healthz` endpoint.
const KUBELET_URL: &str = "http://127.0.0.1:10248";
/// Timeout of the kubelet's health check.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(2);
/// How much of a log's tail is searched. etcd prints its long usage text after some errors.
const LOG_TAIL_BYTES: u64 = 256 << 10;
/// Maximum length, in characters, of a logged error that is copied into a condition.
const ERROR_CHARS_MAX: usize = 500;
/// Substrings of the log lines in which etcd and the Kubernetes components report why they exit.
const ERROR_PATTERNS: [&str; 8] = [
    r#""level":"fatal""#,
    r#""level":"panic""#,
    r#""level":"error""#,
    "failed to verify flags",
    "flag provided but not defined",
    "invalid value ",
    "command failed",
    "Error: ",
];

/// The pidfds of the processes in one container.
pub(crate) struct ContainerProcesses(Vec<OwnedFd>);

impl ContainerProcesses {
    /// Finds the processes that run `command`. Returns `None` if none of them can be signaled, or
    /// if the kubelet, which has to restart the container, does not respond.
    pub(crate) async fn find_restartable(command: &[String]) -> Option<ContainerProcesses> {
        let options = ClientOptions::default();
        let health_check =
            tokio::time::timeout(KUBELET_TIMEOUT, http_get(KUBELET_URL, &options, "/healthz"));
        health_check.await.ok()?.ok()?;
        ContainerProcesses::find(command)
    }

    fn find(command: &[String]) -> Option<ContainerProcesses> {
        let expected_cmdline: String = command.iter().flat_map(|arg| [arg, "\0"]).collect();
        let open_if_matching = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            // Open the pidfd first, so that a process that reuses the PID is never signaled.
            let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;
            let cmdline = fs::read(entry.path().join("cmdline")).ok()?;
            let is_match = !cmdline.is_empty() && cmdline == expected_cmdline.as_bytes();
            (is_match && test_kill_process(pid).is_ok()).then_some(pidfd)
        };

        let pidfds: Vec<OwnedFd> =
            fs::read_dir("/proc").ok()?.flatten().filter_map(open_if_matching).collect();
        (!pidfds.is_empty()).then_some(ContainerProcesses(pidfds))
    }

    /// Sends SIGTERM now, and SIGKILL after the grace period.
    pub(crate) fn stop(self) {
        self.signal(Signal::TERM);
        tokio::spawn(async move {
            tokio::time::sleep(GRACE_PERIOD).await;
            self.signal(Signal::KILL);
        });
    }

    fn signal(&self, signal: Signal) {
        for process in &self.0 {
            // The process may have exited already.
            let _ = pidfd_send_signal(process, signal);
        }
    }
}

/// Returns whether the kubelet might delay the next start of a container by more than ten seconds.
/// The delay doubles with each consecutive restart, up to five minutes. A new pod has no delay.
pub(crate) fn has_long_restart_backoff(root: &Path, component: KubeComponent) -> bool {
    let logs = list_logs(root, component, SystemTime::now() - BACKOFF_WINDOW);
    let [.., previous_log, newest_log] = &logs[..] else { return false };

    // Each log file is named after its container's restart count.
    let parse_restart_count = |log: &Path| log.file_stem()?.to_str()?.parse::<u32>().ok();
    let is_same_pod = previous_log.parent() == newest_log.parent();
    is_same_pod && parse_restart_count(newest_log) > Some(1)
}

/// Returns the logs of a component's containers that were written after `since`, oldest first.
fn list_logs(root: &Path, component: KubeComponent, since: SystemTime) -> Vec<PathBuf> {
    let name = component.name();
    let is_component_pod = |pod: &PathBuf| {
        let directory = pod.file_name().and_then(|directory| directory.to_str());
        directory.is_some_and(|directory| directory.starts_with(&format!("kube-system_{name}-")))
    };
    let pod_dirs = list_dir(&root.join("var/log/pods")).filter(is_component_pod);

    let logs = pod_dirs.flat_map(|pod| list_dir(&pod.join(name)));
    let logs_with_mtime =
        logs.filter_map(|log| Some((fs::metadata(&log).ok()?.modified().ok()?, log)));
    let mut recent_logs: Vec<_> = logs_with_mtime.filter(|(time, _)| *time >= since).collect();
    recent_logs.sort();
    recent_logs.into_iter().map(|(_, log)| log).collect()
}

/// Returns the last error that a component has logged after `since`.
pub(crate) fn last_error(
    root: &Path,
    component: KubeComponent,
    since: SystemTime,
) -> Option<String> {
    // Search the two newest logs. The newest container may not have logged its error yet, and
    // containers before these two may have run the previous manifest.
    list_logs(root, component, since)
        .iter()
        .rev()
        .take(2)
        .find_map(|log| find_last_error(&read_tail(log)?))
}

fn list_dir(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn read_tail(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let mut bytes = Vec::new();
    let len = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the last error in a container log, whose lines start with a time, a stream and a tag.
fn find_last_error(log: &str) -> Option<String> {
    let mut lines = log.lines().rev().filter_map(|line| line.splitn(4, ' ').nth(3));
    let line = lines.find(|line| ERROR_PATTERNS.iter().any(|pattern| line.contains(pattern)))?;
    let fields: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    let text = match (fields["msg"].as_str(), fields["error"].as_str()) {
        (Some(message), Some(error)) => format!("{message}: {error}"),
        _ => line.to_owned(),
    };
    Some(text.chars().take(ERROR_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn container_stop_signals_only_process_with_exact_command_line() {
        let seconds = format!("1000.{}", std::process::id());
        let command = ["sleep".to_owned(), seconds.clone()];
        let mut target_child = Command::new("sleep").arg(&seconds).spawn().unwrap();
        let mut other_child = Command::new("sleep").args([&seconds, "1"]).spawn().unwrap();
        assert!(ContainerProcesses::find(&[]).is_none());

        let processes = mainstay_testing::until_some("the process to start", || {
            ContainerProcesses::find(&command)
        });
        processes.stop();
        other_child.kill().unwrap();
        assert_eq!(
            [&mut target_child, &mut other_child].map(|child| child.wait().unwrap().signal()),
            [15, 9].map(Some)
        );
    }

    #[test]
    fn kubelet_backoff_counts_as_long_after_two_recent_restarts() {
        let root = mainstay_testing::temp_path("backoff");
        let directory = root.join("var/log/pods/kube-system_etcd-a_1/etcd");
        fs::create_dir_all(&directory).unwrap();
        let touch_log_and_check_backoff = |restart_count: u32, minutes_ago: u64| {
            let log = File::create(directory.join(format!("{restart_count}.log"))).unwrap();
            log.set_modified(SystemTime::now() - Duration::from_secs(60 * minutes_ago)).unwrap();
            has_long_restart_backoff(&root, KubeComponent::Etcd)
        };

        assert!(!touch_log_and_check_backoff(0, 20));
        assert!(!touch_log_and_check_backoff(1, 5));
        assert!(touch_log_and_check_backoff(2, 0));
        assert!(!touch_log_and_check_backoff(1, 19));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn last_error_is_extracted_from_container_log() {
        let format_log = |lines: &[&str]| -> String {
            lines.iter().map(|line| format!("2026-01-01T00:00:00Z stderr F {line}\n")).collect()
        };

        let flag_error = "flag provided but not defined: -x";
        assert_eq!(
            find_last_error(&format_log(&[flag_error, "Usage:", ""])).as_deref(),
            Some(flag_error)
        );

        let fatal_line =
            r#"{"level":"fatal","msg":"discovery failed","error":"open a.crt: no such file"}"#;
        let error = find_last_error(&format_log(&[r#"{"level":"info"}"#, fatal_line]));
        assert_eq!(error.as_deref(), Some("discovery failed: open a.crt: no such file"));

        assert_eq!(find_last_error(&format_log(&["all is well"])), None);
    }
}
