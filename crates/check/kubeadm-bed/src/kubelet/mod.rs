//! Fake kubelet, which runs static pods as processes of a simulated host.
//!
//! The program is the first process of its host, so that every container ends with it. Each
//! container sees the programs of the host and the paths that its manifest mounts, nothing else of
//! `/etc/kubernetes` or `/var`. Initial delays and the periods of startup probes are shortened,
//! because the programs here start in a second.
//!
//! Files in `/run/kubelet` change its behaviour:
//!
//! | file | effect |
//! | --- | --- |
//! | `stopped` | no pod is started or ended, and the node's lease is not renewed |
//! | `restart` | crashed containers start again at once; the file is removed |
//! | `beside` | the old container of a changed pod runs on beside the new one (kubernetes#112814) |
//!
//! `/run/kubelet/events` lists starts, ends and failed probes: milliseconds since 1970, event, container.

mod container;
mod probe;
mod report;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use container::Slot;
use report::{Reporter, Status};

use crate::pod::Pod;

/// Interval at which the manifests are read.
const TICK: Duration = Duration::from_millis(200);
/// Number of ticks between two descriptions for the API.
const REPORT_TICKS: u64 = 10;
/// Folder of the manifests.
const MANIFESTS: &str = "/etc/kubernetes/manifests";
/// Folder of the files that change the behaviour.
pub(crate) const CONTROL: &str = "/run/kubelet";

/// Runs the kubelet of this host until the standard input ends.
pub fn run(node: &str, address: &str) {
    thread::spawn(|| {
        // The process that made the host holds the other end, and closes it when it dies.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    let shown = Arc::new(Mutex::new(Vec::new()));
    let reporter = Reporter::new(node, address, Arc::clone(&shown));
    thread::spawn(move || reporter.run());
    let facts = BTreeMap::from([
        ("spec.nodeName", node.to_owned()),
        ("status.hostIP", address.to_owned()),
        ("status.podIP", address.to_owned()),
    ]);
    let mut kubelet = Kubelet { facts, pods: Vec::new(), read: BTreeMap::new() };
    for tick in 0_u64.. {
        kubelet.tick();
        if tick % REPORT_TICKS == 0 {
            *shown.lock().expect("no thread panics with it") = kubelet.statuses();
        }
        thread::sleep(TICK);
    }
}

/// Returns whether a file that changes the behaviour is there.
pub(crate) fn asked(name: &str) -> bool {
    Path::new(CONTROL).join(name).exists()
}

/// Appends a line to the list of events.
fn event(kind: &str, container: &str) {
    event_at(SystemTime::now(), kind, container);
}

fn event_at(time: SystemTime, kind: &str, container: &str) {
    let now = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let line = format!("{} {kind} {container}\n", now.as_millis());
    let file = OpenOptions::new().create(true).append(true).open(format!("{CONTROL}/events"));
    // A full disk must not end the host.
    let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
}

/// Static pod with its containers.
struct Running {
    pod: Arc<Pod>,
    slots: Vec<Slot>,
    /// The manifest has changed or is gone.
    leaves: bool,
}

struct Kubelet {
    /// Values of field references.
    facts: BTreeMap<&'static str, String>,
    pods: Vec<Running>,
    /// Text and pod of each manifest, by file. A manifest that cannot be read has no pod.
    read: BTreeMap<String, (String, Option<Arc<Pod>>)>,
}

impl Kubelet {
    /// Starts and ends containers, so that they match the manifests.
    fn tick(&mut self) {
        if asked("stopped") {
            return;
        }
        let restart = asked("restart");
        if restart {
            // The test sees by the file's absence that the request was taken.
            let _ = fs::remove_file(Path::new(CONTROL).join("restart"));
        }
        let wanted = self.manifests();
        let beside = asked("beside");
        for running in self.pods.iter_mut().filter(|running| !running.leaves) {
            let stays = wanted.iter().any(|pod| pod.hash == running.pod.hash);
            running.leaves = !stays && !beside;
        }
        for running in &mut self.pods {
            for slot in &mut running.slots {
                slot.tick(&running.pod, running.leaves, restart, &self.facts);
            }
        }
        self.pods.retain(|running| !running.leaves || running.slots.iter().any(Slot::runs));
        for pod in wanted {
            // A changed pod starts when its former version has ended.
            let busy = self.pods.iter().any(|running| {
                let same = running.pod.hash == pod.hash;
                same || running.pod.full_name() == pod.full_name() && !beside
            });
            if !busy {
                let slots = pod.spec.containers.iter().cloned().map(Slot::new).collect();
                self.pods.push(Running { pod, slots, leaves: false });
            }
        }
    }

    /// Reads the manifests. One that cannot be read counts as absent, as for the real kubelet.
    fn manifests(&mut self) -> Vec<Arc<Pod>> {
        let files = fs::read_dir(MANIFESTS).into_iter().flatten().flatten();
        let mut pods: Vec<Arc<Pod>> = Vec::new();
        for file in files {
            let name = file.file_name().to_string_lossy().into_owned();
            // The kubelet passes over names that begin with a dot. Files may disappear meanwhile.
            let Some(text) =
                fs::read_to_string(file.path()).ok().filter(|_| !name.starts_with('.'))
            else {
                continue;
            };
            if self.read.get(&name).is_none_or(|(known, _)| *known != text) {
                let pod = Pod::read(&text).map_err(|why| eprintln!("kubelet: {name}: {why}")).ok();
                let twin = pods.iter().find(|twin| {
                    pod.as_ref().is_some_and(|pod: &Pod| pod.full_name() == twin.full_name())
                });
                if let Some(twin) = twin {
                    eprintln!("kubelet: {name}: another file has the pod {:?}", twin.full_name());
                }
                self.read.insert(name.clone(), (text, pod.map(Arc::new)));
            }
            let pod = self.read.get(&name).and_then(|(_, pod)| pod.clone());
            let is_new =
                |pod: &Arc<Pod>| pods.iter().all(|twin| twin.full_name() != pod.full_name());
            pods.extend(pod.filter(is_new));
        }
        pods
    }

    /// Describes the pods for the API.
    fn statuses(&self) -> Vec<Status> {
        let present = self.pods.iter().filter(|running| !running.leaves);
        present
            .map(|running| Status {
                pod: Arc::clone(&running.pod),
                containers: running.slots.iter().map(Slot::status).collect(),
            })
            .collect()
    }
}

/// Returns the time until `instant`, or nothing if it has passed.
fn left(instant: Instant) -> Duration {
    instant.saturating_duration_since(Instant::now())
}
