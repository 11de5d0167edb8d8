//! Times in which components were away because somebody changed their manifests.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use crate::https::Connection;
use crate::realkube::enter_network;

/// Interval between two looks at the processes of a host.
const INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The components, each with the port and the path at which it says that it is ready.
const COMPONENTS: [(&str, u16, &str); 4] = [
    ("etcd", 2381, "/health"),
    ("kube-apiserver", 6443, "/readyz"),
    ("kube-controller-manager", 10257, "/healthz"),
    ("kube-scheduler", 10259, "/healthz"),
];

/// Time in which a component was away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Away {
    /// Name of the host.
    pub host: String,
    /// Name of the container.
    pub container: &'static str,
    /// Time at which the old process was seen to be gone.
    pub from: Instant,
    /// Latest time at which the component was certainly away. A probe may notice its return late.
    pub confirmed: Instant,
    /// Time at which the next process was ready, if there was one.
    pub until: Option<Instant>,
}

impl fmt::Display for Away {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Away { host, container, from, until, .. } = self;
        match until {
            Some(until) => write!(f, "{container} of {host} was away {:.1?}", *until - *from),
            None => write!(f, "{container} of {host} is away"),
        }
    }
}

/// The restarts of all hosts.
pub(crate) type Restarts = Arc<Mutex<Vec<Away>>>;

/// A thread that notes the restarts of one host, until this value is dropped.
pub(crate) struct Observer {
    _running: Sender<()>,
}

impl Observer {
    /// Starts the thread. `first` is the directory in `/proc` of the host's first process.
    pub(crate) fn start(host: &str, first: PathBuf, restarts: &Restarts) -> Observer {
        let (running, ended) = channel();
        let host = host.to_owned();
        let restarts = Arc::clone(restarts);
        thread::spawn(move || {
            enter_network(&first);
            let mut all = COMPONENTS.map(|probe| Component { probe, ready: None, gone: None });
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let root = first.join("root");
                let processes = processes(&first);
                for component in &mut all {
                    let process = processes.iter().find(|(_, name)| name == component.probe.0);
                    component.look(&host, &root, process.map(|(pid, _)| pid), &restarts);
                }
            }
        });
        Observer { _running: running }
    }
}

/// Returns id and program of each process of a host.
fn processes(first: &Path) -> Vec<(PathBuf, String)> {
    let named = |entry: fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        Some((entry.path(), line.split('\0').next()?.to_owned()))
    };
    let entries = fs::read_dir(first.join("root/proc")).into_iter().flatten().flatten();
    entries.filter_map(named).collect()
}

/// State of one component of a host.
struct Component {
    probe: (&'static str, u16, &'static str),
    /// The process that was ready last, with its manifest.
    ready: Option<(PathBuf, String)>,
    /// Time since which that process is gone.
    gone: Option<Instant>,
}

impl Component {
    fn look(&mut self, host: &str, root: &Path, process: Option<&PathBuf>, restarts: &Restarts) {
        let (container, port, path) = self.probe;
        if process.is_some() && process == self.ready.as_ref().map(|(process, _)| process) {
            return;
        }
        let now = Instant::now();
        let from = *self.gone.get_or_insert(now);
        let mut probe =
            Connection::probe(([127, 0, 0, 1], port).into(), container != "etcd", PROBE_TIMEOUT);
        let ready = process.filter(|_| probe.get(path).is_ok_and(|answer| answer.status == 200));
        let manifest = root.join(format!("etc/kubernetes/manifests/{container}.yaml"));
        let manifest = fs::read_to_string(manifest).unwrap_or_default();
        let mut all = restarts.lock().expect("no observer panics");
        let is_open =
            |away: &Away| away.host == host && away.container == container && away.until.is_none();
        // A process that ends by itself, as after a lost election, is no restart.
        if !all.iter().any(is_open) && self.ready.as_ref().is_some_and(|(_, old)| *old != manifest)
        {
            all.push(Away { host: host.to_owned(), container, from, confirmed: from, until: None });
        }
        if let Some(away) = all.iter_mut().find(|away| is_open(away)) {
            match ready {
                Some(_) => away.until = Some(Instant::now()),
                None => away.confirmed = now,
            }
        }
        if let Some(process) = ready {
            (self.ready, self.gone) = (Some((process.clone(), manifest)), None);
        }
    }
}

/// Returns the pairs of components that were away at the same time. `restarts` are in their order.
pub fn overlaps(restarts: &[Away]) -> Vec<String> {
    let pairs = restarts.windows(2);
    let together = pairs.filter(|pair| pair[0].until.is_none() || pair[0].confirmed > pair[1].from);
    together.map(|pair| format!("{}, and {}", pair[0], pair[1])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_that_are_away_together_are_found() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let from = at(30);
        let confirmed = at(38);
        let until = Some(at(40));
        let first = Away { host: "a".to_owned(), container: "etcd", from, confirmed, until };
        let with =
            |from| overlaps(&[first.clone(), Away { from: at(from), ..first.clone() }]).len();
        assert_eq!((with(37), with(38)), (1, 0));
    }
}
