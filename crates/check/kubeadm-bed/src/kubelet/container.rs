//! Containers of a pod: start, probes, end, and restart after a crash.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_testing::signal::{self, Signal};
use rustix::process::{Pid, kill_process_group};
use serde_json::{Value, json};

use super::probe::{self, Life};
use super::{event, left};
use crate::pod::{Container, Pod, Volume};

/// Folder with one file for each running container, which `crictl` reads.
const RUNNING: &str = "/run/crictl";
/// Folder of the logs.
const LOGS: &str = "/var/log/containers";
/// Longest pause before a crashed container starts again. The real kubelet waits up to 5 minutes.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Longest time between SIGTERM and SIGKILL. An API server waits a minute for its watches to end.
const GRACE_MAX: Duration = Duration::from_secs(10);
/// Programs of all images.
const PATH: &str = "/usr/local/bin:/usr/local/sbin:/usr/bin:/usr/sbin:/bin:/sbin";

/// Makes the root directory of a container from the programs of the host and the mounts, and runs
/// the command in it. Arguments: folder, image, then `FROM TO ro|rw` for each mount, `--`, command.
/// Our own image has no program of the system but `sh`.
const IMAGE: &str = r#"
image=$1 name=$2; shift 2
mkdir -p "$image"
mount -t tmpfs -o mode=755 image "$image"
cd "$image"
mkdir etc proc sys dev usr tmp run var
cp /etc/passwd /etc/group /etc/hosts /etc/nsswitch.conf /etc/resolv.conf etc/
for path in /bin /sbin /lib /lib32 /lib64; do
  if [ -L $path ]; then cp -P $path .; elif [ -d $path ]; then mkdir .$path; mount --rbind $path .$path; fi
done
for path in /usr /proc /sys /dev; do mount --rbind $path .$path; done
case $name in localhost/mainstay/*)
  for path in usr/bin usr/sbin bin sbin; do [ -L $path ] || mount -t tmpfs empty $path; done
  cp /bin/sh bin/sh
esac
while [ "$1" != -- ]; do
  if [ -d "$1" ]; then mkdir -p ".$2"; else mkdir -p "$(dirname ".$2")"; : >".$2"; fi
  mount --rbind "$1" ".$2"
  [ "$3" = rw ] || mount -o remount,bind,ro ".$2"
  shift 3
done
shift
exec chroot . "$@"
"#;

/// Container of a pod with its process, if it runs.
pub(super) struct Slot {
    container: Container,
    process: Option<Process>,
    restarts: u32,
    /// Time of the next start.
    due: Instant,
}

struct Process {
    child: Child,
    life: Arc<Life>,
    since: String,
    begun: Instant,
    /// Time of the SIGKILL, after a SIGTERM.
    ends: Option<Instant>,
    was_ready: bool,
}

/// Description of a container for the API, except for its state.
pub(super) struct ContainerStatus {
    pub(super) ready: bool,
    pub(super) value: Value,
}

impl Slot {
    pub(super) fn new(container: Container) -> Slot {
        Slot { container, process: None, restarts: 0, due: Instant::now() }
    }

    pub(super) fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the container, notices its end, or ends it when the pod `leaves` or a probe asks for
    /// it.
    pub(super) fn tick(
        &mut self,
        pod: &Pod,
        leaves: bool,
        restart: bool,
        facts: &BTreeMap<&str, String>,
    ) {
        let name = self.container.name.clone();
        let Some(process) = &mut self.process else {
            if !leaves && (restart || left(self.due).is_zero()) {
                match self.start(pod, facts) {
                    Ok(process) => self.process = Some(process),
                    Err(why) => {
                        eprintln!("kubelet: {name}: {why}");
                        self.crashed(Duration::ZERO);
                    }
                }
            }
            return;
        };
        if let Ok(Some(status)) = process.child.try_wait() {
            let pid = process.child.id();
            process.life.end();
            // Processes that the container has started end with it.
            let group = i32::try_from(pid).ok().and_then(Pid::from_raw);
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
            let _ = fs::remove_file(Path::new(RUNNING).join(pid.to_string()));
            let lasted = process.begun.elapsed();
            self.process = None;
            event("exit", &name);
            if !leaves {
                eprintln!("kubelet: {name} has ended: {status}");
                self.crashed(lasted);
                // Tests kill a container hundreds of times.
                if status.signal() == Some(Signal::KILL.as_raw()) {
                    self.due = Instant::now();
                }
            }
            return;
        }
        let ready = process.life.ready();
        if ready != process.was_ready {
            event(if ready { "ready" } else { "unready" }, &name);
            process.was_ready = ready;
        }
        match process.ends {
            None if leaves || process.life.failed() => {
                event(if leaves { "stop" } else { "unhealthy" }, &name);
                signal::send(process.child.id(), Signal::TERM);
                let grace = Duration::from_secs(pod.spec.termination_grace_period_seconds);
                process.ends = Some(Instant::now() + grace.min(GRACE_MAX));
            }
            Some(end) if left(end).is_zero() => {
                signal::send(process.child.id(), Signal::KILL);
            }
            _ => {}
        }
    }

    /// Plans the next start: at once, and then after growing pauses.
    fn crashed(&mut self, lasted: Duration) {
        if lasted > BACKOFF_MAX * 6 {
            self.restarts = 0;
        }
        let pause = match self.restarts {
            0 => Duration::ZERO,
            n => Duration::from_secs(1 << (n - 1).min(10)).min(BACKOFF_MAX),
        };
        self.restarts += 1;
        self.due = Instant::now() + pause;
    }

    fn start(&self, pod: &Pod, facts: &BTreeMap<&str, String>) -> Result<Process, String> {
        let container = &self.container;
        let mut environment = vec![
            // Nine programs of Go start on one machine, which has more memory than processors.
            ("GOGC".to_owned(), "400".to_owned()),
            ("GOMAXPROCS".to_owned(), "1".to_owned()),
            ("PATH".to_owned(), PATH.to_owned()),
            ("HOSTNAME".to_owned(), facts["spec.nodeName"].clone()),
        ];
        environment.extend(container.environment(facts));
        let line = container.command_line(&environment);
        if line.is_empty() {
            return Err("the manifest has no command, and there is no image".to_owned());
        }
        let wrong = |e: std::io::Error| e.to_string();
        for folder in [RUNNING, LOGS] {
            fs::create_dir_all(folder).map_err(wrong)?;
        }
        let log = format!("{LOGS}/{}.log", container.name);
        let log = OpenOptions::new().create(true).append(true).open(log).map_err(wrong)?;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation", "private", "sh", "-euc", IMAGE, "image"])
            .arg(format!("/run/images/{}.{}", pod.name, container.name))
            .arg(&container.image)
            .args(mounts(pod, container)?)
            .arg("--")
            .args(line)
            .env_clear()
            .envs(environment.iter().cloned())
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(wrong)?)
            .stderr(log);
        let child = command.spawn().map_err(wrong)?;
        event("start", &container.name);
        let since = format!("{:.0}", jiff::Timestamp::now());
        let image = if container.image.is_empty() { "none" } else { &container.image };
        let row = format!(
            "{} {image} {since} {} {} {}\n",
            child.id(),
            container.name,
            pod.name,
            self.restarts
        );
        fs::write(Path::new(RUNNING).join(child.id().to_string()), row).map_err(wrong)?;
        let life = probe::watch(container, child.id(), facts["status.hostIP"].clone(), environment);
        let begun = Instant::now();
        Ok(Process { child, life, since, begun, ends: None, was_ready: false })
    }

    pub(super) fn status(&self) -> ContainerStatus {
        let ready = self.process.as_ref().is_some_and(|process| process.was_ready);
        let state = match &self.process {
            Some(process) => json!({"running": {"startedAt": process.since}}),
            None if self.restarts > 1 => json!({"waiting": {"reason": "CrashLoopBackOff"}}),
            None => json!({"waiting": {"reason": "ContainerCreating"}}),
        };
        let value = json!({
            "name": self.container.name,
            "image": self.container.image,
            "imageID": "",
            "ready": ready,
            "restartCount": self.restarts,
            "started": ready,
            "state": state,
        });
        ContainerStatus { ready, value }
    }
}

/// Returns the arguments of [`IMAGE`] for the mounts, and makes the paths that the kubelet would.
fn mounts(pod: &Pod, container: &Container) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    for mount in &container.volume_mounts {
        let volume = pod.spec.volumes.iter().find(|volume| volume.name == mount.name);
        let volume = volume.ok_or_else(|| format!("there is no volume {}", mount.name))?;
        let mut from = host_path(pod, volume)?;
        if !mount.sub_path.is_empty() {
            from = format!("{from}/{}", mount.sub_path);
        }
        let access = if mount.read_only { "ro" } else { "rw" };
        all.extend([from, mount.mount_path.clone(), access.to_owned()]);
    }
    // A folder must be mounted before those in it.
    let mut all: Vec<[String; 3]> =
        all.chunks_exact(3).map(|row| [row[0].clone(), row[1].clone(), row[2].clone()]).collect();
    all.sort_by(|a, b| a[1].cmp(&b[1]));
    Ok(all.into_iter().flatten().collect())
}

fn host_path(pod: &Pod, volume: &Volume) -> Result<String, String> {
    let Some(host) = &volume.host_path else {
        let folder = format!("/run/volumes/{}-{}/{}", pod.name, pod.hash, volume.name);
        fs::create_dir_all(&folder).map_err(|e| format!("{folder}: {e}"))?;
        return Ok(folder);
    };
    let path = Path::new(&host.path);
    let made = match host.kind.as_str() {
        "Directory" if !path.is_dir() => return Err(format!("{} is no directory", host.path)),
        "File" if !path.is_file() => return Err(format!("{} is no file", host.path)),
        "FileOrCreate" if !path.exists() => fs::write(path, ""),
        "" | "DirectoryOrCreate" if !path.exists() => fs::create_dir_all(path),
        _ => Ok(()),
    };
    made.map_err(|e| format!("{}: {e}", host.path))?;
    Ok(host.path.clone())
}
