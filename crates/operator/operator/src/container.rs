//! The container of a static pod: its restart, and the error in its log.
//!
//! The kubelet replaces a changed pod only after it has asked the host's API server to delete the
//! old mirror pod. Without its etcd that server gives no response for 34 seconds. A container that
//! ends is started again at once, so a signal is the quick way to a restart.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mainstay_client::{Options, http_get};
use mainstay_operator_plan::Component;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};

/// Time between SIGTERM and SIGKILL, as for the pods of kubeadm.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Time after the end of a container for which the kubelet counts it: its longest delay, and ten
/// minutes in which the next one runs.
const BACKOFF_MEMORY: Duration = Duration::from_secs(15 * 60);
/// Address of the kubelet's `/healthz`, unless its configuration has another one.
const KUBELET: &str = "http://127.0.0.1:10248";
/// Time in which the kubelet has to answer.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(2);
/// Bytes at the end of a log in which an error is looked for. etcd prints its usage after some.
const LOG_TAIL_BYTES: u64 = 256 << 10;
/// Characters of an error that go into a condition.
const ERROR_CHARS_MAX: usize = 500;
/// Parts of the lines in which etcd and the programs of Kubernetes report why they end.
const ERROR_MARKS: [&str; 8] = [
    r#""level":"fatal""#,
    r#""level":"panic""#,
    r#""level":"error""#,
    "failed to verify flags",
    "flag provided but not defined",
    "invalid value ",
    "command failed",
    "Error: ",
];

/// The processes of one container.
pub(crate) struct Processes(Vec<OwnedFd>);

impl Processes {
    /// Finds the processes that run `command`. Returns `None` if there are none that take a signal,
    /// or if no kubelet answers that would start the container again.
    pub(crate) async fn restartable(command: &[String]) -> Option<Processes> {
        let options = Options::default();
        let asked = tokio::time::timeout(KUBELET_TIMEOUT, http_get(KUBELET, &options, "/healthz"));
        asked.await.ok()?.ok()?;
        Processes::find(command)
    }

    fn find(command: &[String]) -> Option<Processes> {
        let wanted: String = command.iter().flat_map(|word| [word, "\0"]).collect();
        let open = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            // Opened before the comparison, so that no later owner of the id gets a signal.
            let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
            let line = fs::read(entry.path().join("cmdline")).ok()?;
            let is_wanted = !line.is_empty() && line == wanted.as_bytes();
            (is_wanted && test_kill_process(pid).is_ok()).then_some(process)
        };
        let found: Vec<OwnedFd> = fs::read_dir("/proc").ok()?.flatten().filter_map(open).collect();
        (!found.is_empty()).then_some(Processes(found))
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
            // The process may have ended.
            let _ = pidfd_send_signal(process, signal);
        }
    }
}

/// Returns whether the kubelet might delay the next start of a container by more than ten seconds.
/// The delay doubles with each restart in a row, up to five minutes. A new pod has none.
pub(crate) fn has_long_backoff(root: &Path, component: Component) -> bool {
    let logs = logs(root, component, SystemTime::now() - BACKOFF_MEMORY);
    // A log is named after the number of restarts before its container.
    let restarts = |log: &Path| log.file_stem()?.to_str()?.parse::<u32>().ok();
    matches!(&logs[..], [.., earlier, newest]
        if earlier.parent() == newest.parent() && restarts(newest) > Some(1))
}

/// Returns the logs of a component's containers that were written after `since`, oldest first.
fn logs(root: &Path, component: Component, since: SystemTime) -> Vec<PathBuf> {
    let name = component.name();
    let is_own = |pod: &PathBuf| {
        let directory = pod.file_name().and_then(|directory| directory.to_str());
        directory.is_some_and(|directory| directory.starts_with(&format!("kube-system_{name}-")))
    };
    let pods = entries(&root.join("var/log/pods")).filter(is_own);
    let logs = pods.flat_map(|pod| entries(&pod.join(name)));
    let dated = logs.filter_map(|log| Some((fs::metadata(&log).ok()?.modified().ok()?, log)));
    let mut logs: Vec<_> = dated.filter(|(time, _)| *time >= since).collect();
    logs.sort();
    logs.into_iter().map(|(_, log)| log).collect()
}

/// Returns the last error that a component has logged after `since`.
pub(crate) fn last_error(root: &Path, component: Component, since: SystemTime) -> Option<String> {
    // The newest container may have only just started. Older ones may be of the former revision.
    logs(root, component, since).iter().rev().take(2).find_map(|log| error_in(&tail(log)?))
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn tail(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let mut bytes = Vec::new();
    let len = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the last error of a log. The runtime puts a time, a stream and a tag before each line.
fn error_in(log: &str) -> Option<String> {
    let mut lines = log.lines().rev().filter_map(|line| line.splitn(4, ' ').nth(3));
    let line = lines.find(|line| ERROR_MARKS.iter().any(|mark| line.contains(mark)))?;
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
    async fn only_the_process_with_the_whole_command_is_stopped() {
        let seconds = format!("1000.{}", std::process::id());
        let command = ["sleep".to_owned(), seconds.clone()];
        let mut wanted = Command::new("sleep").arg(&seconds).spawn().unwrap();
        let mut other = Command::new("sleep").args([&seconds, "1"]).spawn().unwrap();
        assert!(Processes::find(&[]).is_none());
        let found = mainstay_testing::until_some("the process", || Processes::find(&command));
        found.stop();
        other.kill().unwrap();
        assert_eq!(
            [&mut wanted, &mut other].map(|it| it.wait().unwrap().signal()),
            [15, 9].map(Some)
        );
    }

    #[test]
    fn two_recent_restarts_make_a_long_backoff() {
        let root = mainstay_testing::temp_path("backoff");
        let directory = root.join("var/log/pods/kube-system_etcd-a_1/etcd");
        fs::create_dir_all(&directory).unwrap();
        let with = |restarts: u32, minutes_ago: u64| {
            let log = File::create(directory.join(format!("{restarts}.log"))).unwrap();
            log.set_modified(SystemTime::now() - Duration::from_secs(60 * minutes_ago)).unwrap();
            has_long_backoff(&root, Component::Etcd)
        };
        assert_eq!([with(0, 20), with(1, 5), with(2, 0), with(1, 19)], [false, false, true, false]);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn errors_are_found_before_other_output() {
        let log = |lines: &[&str]| -> String {
            lines.iter().map(|line| format!("2026-01-01T00:00:00Z stderr F {line}\n")).collect()
        };
        let flag = "flag provided but not defined: -x";
        assert_eq!(error_in(&log(&[flag, "Usage:", ""])).as_deref(), Some(flag));
        let fatal =
            r#"{"level":"fatal","msg":"discovery failed","error":"open a.crt: no such file"}"#;
        let found = error_in(&log(&[r#"{"level":"info"}"#, fatal]));
        assert_eq!(found.as_deref(), Some("discovery failed: open a.crt: no such file"));
        assert_eq!(error_in(&log(&["all is well"])), None);
    }
}
