//! Records the outages of control plane components that are caused by manifest changes.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use crate::https::ControlPlaneConnection;
use crate::realkube::enter_network_namespace;

/// Interval between two scans of a host's processes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of a readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The readiness endpoints of the monitored components.
const PROBES: [ReadinessProbe; 4] = [
    ReadinessProbe { container: "etcd", port: 2381, path: "/health" },
    ReadinessProbe { container: "kube-apiserver", port: 6443, path: "/readyz" },
    ReadinessProbe { container: "kube-controller-manager", port: 10257, path: "/healthz" },
    ReadinessProbe { container: "kube-scheduler", port: 10259, path: "/healthz" },
];

#[derive(Clone, Copy)]
struct ReadinessProbe {
    container: &'static str,
    port: u16,
    path: &'static str,
}

/// A period during which a component was down because its manifest had changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComponentOutage {
    /// Name of the host.
    pub host: String,
    /// Name of the container.
    pub container: &'static str,
    /// When the old process was first found to be missing.
    pub started_at: Instant,
    /// The last time the component was known to be down. A probe may detect its recovery late.
    pub last_seen_down_at: Instant,
    /// When the new process was found to be ready, or `None` while the outage lasts.
    pub recovered_at: Option<Instant>,
}

impl fmt::Display for ComponentOutage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ComponentOutage { host, container, started_at, recovered_at, .. } = self;
        match recovered_at {
            Some(recovered_at) => {
                write!(f, "{container} on {host} was down for {:.1?}", *recovered_at - *started_at)
            }
            None => write!(f, "{container} on {host} is down"),
        }
    }
}

/// The outages of all hosts, shared between the observer threads.
pub(crate) type OutageLog = Arc<Mutex<Vec<ComponentOutage>>>;

/// A thread that records the restarts on one host until this value is dropped.
pub(crate) struct RestartObserver {
    /// Dropping the sender disconnects the channel, which stops the thread.
    _stop_sender: Sender<()>,
}

impl RestartObserver {
    /// Starts the thread. `init_proc_dir` is the `/proc` directory of the host's init process.
    pub(crate) fn start(
        host: &str,
        init_proc_dir: PathBuf,
        outage_log: &OutageLog,
    ) -> RestartObserver {
        let (stop_sender, stop_receiver) = channel();
        let host = host.to_owned();
        let outage_log = Arc::clone(outage_log);

        thread::spawn(move || {
            enter_network_namespace(&init_proc_dir);
            let mut monitors =
                PROBES.map(|probe| ComponentMonitor { probe, last_ready: None, down_since: None });
            while stop_receiver.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let root = init_proc_dir.join("root");
                let processes = list_processes(&init_proc_dir);
                for monitor in &mut monitors {
                    let process =
                        processes.iter().find(|(_, name)| name == monitor.probe.container);
                    monitor.poll(&host, &root, process.map(|(proc_dir, _)| proc_dir), &outage_log);
                }
            }
        });
        RestartObserver { _stop_sender: stop_sender }
    }
}

/// Returns the `/proc` directory and the command name of each process on a host.
fn list_processes(init_proc_dir: &Path) -> Vec<(PathBuf, String)> {
    let read_process = |entry: fs::DirEntry| {
        let cmdline = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        Some((entry.path(), cmdline.split('\0').next()?.to_owned()))
    };
    let entries = fs::read_dir(init_proc_dir.join("root/proc")).into_iter().flatten().flatten();
    entries.filter_map(read_process).collect()
}

/// Tracks the availability of one component on one host.
struct ComponentMonitor {
    probe: ReadinessProbe,
    /// The most recent process that passed the readiness probe.
    last_ready: Option<ReadyProcess>,
    /// When the `last_ready` process was first found to be missing.
    down_since: Option<Instant>,
}

struct ReadyProcess {
    proc_dir: PathBuf,
    /// Contents of the component's manifest when the process became ready.
    manifest: String,
}

impl ComponentMonitor {
    /// Records the start, continuation or end of an outage. `process` is the `/proc` directory of
    /// the component's current process, if it has one.
    fn poll(&mut self, host: &str, root: &Path, process: Option<&PathBuf>, outage_log: &OutageLog) {
        let ReadinessProbe { container, port, path } = self.probe;
        if self.last_ready.as_ref().is_some_and(|last_ready| process == Some(&last_ready.proc_dir))
        {
            return;
        }

        let now = Instant::now();
        let started_at = *self.down_since.get_or_insert(now);
        let mut connection = ControlPlaneConnection::for_probe(
            ([127, 0, 0, 1], port).into(),
            container != "etcd",
            PROBE_TIMEOUT,
        );
        let ready_process =
            process.filter(|_| connection.get(path).is_ok_and(|response| response.status == 200));

        let manifest_path = root.join(format!("etc/kubernetes/manifests/{container}.yaml"));
        let manifest = fs::read_to_string(manifest_path).unwrap_or_default();
        let has_new_manifest =
            self.last_ready.as_ref().is_some_and(|last_ready| last_ready.manifest != manifest);

        let mut outages = outage_log.lock().expect("no observer panics");
        let is_ongoing = |outage: &ComponentOutage| {
            outage.host == host && outage.container == container && outage.recovered_at.is_none()
        };
        // A process that exits on its own, for example after losing an election, is not counted.
        if has_new_manifest && !outages.iter().any(is_ongoing) {
            outages.push(ComponentOutage {
                host: host.to_owned(),
                container,
                started_at,
                last_seen_down_at: started_at,
                recovered_at: None,
            });
        }
        if let Some(outage) = outages.iter_mut().find(|outage| is_ongoing(outage)) {
            match ready_process {
                Some(_) => outage.recovered_at = Some(Instant::now()),
                None => outage.last_seen_down_at = now,
            }
        }

        if let Some(proc_dir) = ready_process {
            self.last_ready = Some(ReadyProcess { proc_dir: proc_dir.clone(), manifest });
            self.down_since = None;
        }
    }
}

/// Describes each pair of consecutive outages that overlap. `outages` must be sorted by time.
pub fn find_overlapping_outages(outages: &[ComponentOutage]) -> Vec<String> {
    outages
        .windows(2)
        .filter(|pair| {
            pair[0].recovered_at.is_none() || pair[0].last_seen_down_at > pair[1].started_at
        })
        .map(|pair| format!("{}, and {}", pair[0], pair[1]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_overlap_only_if_second_starts_while_first_component_is_down() {
        let start = Instant::now();
        let instant_after_secs = |seconds| start + Duration::from_secs(seconds);
        let started_at = instant_after_secs(30);
        let last_seen_down_at = instant_after_secs(38);
        let recovered_at = Some(instant_after_secs(40));
        let outage = ComponentOutage {
            host: "a".to_owned(),
            container: "etcd",
            started_at,
            last_seen_down_at,
            recovered_at,
        };
        let count_overlaps = |start_secs| {
            let next_outage =
                ComponentOutage { started_at: instant_after_secs(start_secs), ..outage.clone() };
            find_overlapping_outages(&[outage.clone(), next_outage]).len()
        };

        assert_eq!(count_overlaps(37), 1);
        assert_eq!(count_overlaps(38), 0);
    }
}
