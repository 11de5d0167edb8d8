//! Fake kubelet that runs the static pods of a simulated host.
//!
//! It starts a pod when its manifest appears, and stops it when the manifest changes or disappears.
//! Each container runs as a local process, with mount paths in its command rewritten to host
//! directories. Mainstay's binaries are on the `PATH`, as in the container image. The manifest
//! parser supports only the subset of YAML that kubeadm writes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::mainstay_binary;
use crate::signal::{self, Signal};

/// How often the manifest directory is scanned.
const SCAN_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum time between two starts of a container that keeps exiting.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// Directory of the static pod manifests, relative to the host's root.
const MANIFEST_DIRECTORY: &str = "etc/kubernetes/manifests";

/// Handle to a fake kubelet. Dropping it kills all of its containers.
pub struct FakeKubelet {
    /// Dropped to make the thread exit.
    stop_sender: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
    directory: PathBuf,
}

impl FakeKubelet {
    /// Starts watching `<root>/etc/kubernetes/manifests`. The containers' logs and PID files are
    /// written to `directory`, which is created if necessary.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    pub fn start(root: &Path, directory: &Path) -> FakeKubelet {
        fs::create_dir_all(directory.join("running")).expect("failed to create the PID directory");

        let (stop_sender, stop_receiver) = channel();
        let supervisor = PodSupervisor {
            root: root.to_owned(),
            directory: directory.to_owned(),
            pods: BTreeMap::new(),
            terminating: Vec::new(),
        };
        let thread = std::thread::spawn(move || supervisor.run(&stop_receiver));
        FakeKubelet {
            stop_sender: Some(stop_sender),
            thread: Some(thread),
            directory: directory.to_owned(),
        }
    }

    /// Returns the process ID of a running container.
    pub fn pid(&self, container: &str) -> Option<u32> {
        fs::read_to_string(self.pid_directory().join(container)).ok()?.trim().parse().ok()
    }

    /// Returns the output of a container.
    pub fn log(&self, container: &str) -> String {
        fs::read_to_string(self.directory.join(format!("{container}.log"))).unwrap_or_default()
    }

    /// Writes a fake `crictl`, which replies to `ps [--label io.kubernetes.container.name=NAME] -q`
    /// with the containers that run here. Returns its path.
    ///
    /// # Panics
    /// Panics if the script cannot be written.
    pub fn write_fake_crictl(&self) -> PathBuf {
        let script = format!(
            "#!/bin/sh\nname='*'\nfor word; do case $word in\n\
             io.kubernetes.container.name=*) name=${{word#*=}} ;;\nesac; done\n\
             cd '{}' || exit 1\nfor file in $name; do\n\
             [ ! -e \"$file\" ] || cat \"$file\" 2>/dev/null || true\ndone\n",
            self.pid_directory().display()
        );
        write_executable_script(&self.directory.join("crictl"), &script)
    }

    fn pid_directory(&self) -> PathBuf {
        self.directory.join("running")
    }
}

impl Drop for FakeKubelet {
    fn drop(&mut self) {
        self.stop_sender.take();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic hook has already printed the message.
            let _ = thread.join();
        }
    }
}

/// Writes `script` to an executable file and returns its path.
///
/// # Panics
/// Panics if the file cannot be written.
pub fn write_executable_script(path: &Path, script: &str) -> PathBuf {
    use std::os::unix::fs::PermissionsExt as _;
    fs::write(path, script).expect("failed to write the script");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
        .expect("failed to make the script executable");
    path.to_owned()
}

/// The local process that stands in for a container.
struct ContainerProcess {
    name: String,
    child: Child,
    started_at: Instant,
}

impl ContainerProcess {
    fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

struct RunningPod {
    /// Contents of the manifest from which the pod was started.
    manifest: String,
    processes: Vec<ContainerProcess>,
}

/// State of the kubelet's thread.
struct PodSupervisor {
    root: PathBuf,
    directory: PathBuf,
    /// Running pods, keyed by the file name of their manifest.
    pods: BTreeMap<String, RunningPod>,
    /// Processes that have received SIGTERM.
    terminating: Vec<ContainerProcess>,
}

impl PodSupervisor {
    fn run(mut self, stop_receiver: &Receiver<()>) {
        while let Err(RecvTimeoutError::Timeout) = stop_receiver.recv_timeout(SCAN_INTERVAL) {
            self.reconcile();
        }

        let pod_processes = self.pods.into_values().flat_map(|pod| pod.processes);
        for mut process in pod_processes.chain(self.terminating) {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }

    /// Starts and stops containers so that they match the manifests.
    fn reconcile(&mut self) {
        let manifests = read_manifests(&self.root.join(MANIFEST_DIRECTORY));
        self.terminate_outdated_pods(&manifests);
        self.reap_terminated_containers();
        for (name, manifest) in manifests {
            self.start_missing_containers(name, manifest);
        }
    }

    /// Sends SIGTERM to the containers of every pod whose manifest has changed or was removed.
    fn terminate_outdated_pods(&mut self, manifests: &BTreeMap<String, String>) {
        let outdated_names: Vec<String> = self
            .pods
            .iter()
            .filter(|(name, pod)| manifests.get(*name) != Some(&pod.manifest))
            .map(|(name, _)| name.clone())
            .collect();

        for name in outdated_names {
            let pod = self.pods.remove(&name).expect("the name came from this map");
            for mut process in pod.processes {
                // The PID of a process that has exited may have been reused.
                if process.is_alive() {
                    signal::send(process.child.id(), Signal::TERM);
                }
                self.terminating.push(process);
            }
        }
    }

    fn reap_terminated_containers(&mut self) {
        let pid_directory = self.directory.join("running");
        self.terminating.retain_mut(|process| {
            let is_alive = process.is_alive();
            if !is_alive {
                let _ = fs::remove_file(pid_directory.join(&process.name));
            }
            is_alive
        });
    }

    fn start_missing_containers(&mut self, name: String, manifest: String) {
        let pod = PodManifest::parse(&manifest);

        // A new pod has to wait until earlier containers with the same names have exited.
        let is_terminating = |container: &ContainerSpec| {
            self.terminating.iter().any(|process| process.name == container.name)
        };
        if !self.pods.contains_key(&name) && pod.containers.iter().any(is_terminating) {
            return;
        }

        // Keeping an exited process in the list delays its restart.
        let mut processes = self.pods.remove(&name).map_or_else(Vec::new, |pod| pod.processes);
        processes.retain_mut(|process| {
            process.is_alive() || process.started_at.elapsed() < RESTART_INTERVAL
        });

        for container in &pod.containers {
            if !processes.iter().any(|process| process.name == container.name) {
                processes.push(self.spawn_container(container, &pod.host_paths));
            }
        }
        self.pods.insert(name, RunningPod { manifest, processes });
    }

    fn spawn_container(
        &self,
        container: &ContainerSpec,
        host_paths: &BTreeMap<String, String>,
    ) -> ContainerProcess {
        // Pairs of mount path and host directory.
        let mounts: Vec<(String, String)> = container
            .mounts
            .iter()
            .filter_map(|(path, volume)| {
                let directory = host_paths.get(volume)?;
                Some((path.clone(), format!("{}{directory}", self.root.display())))
            })
            .collect();
        let mut args = container.command.iter().map(|arg| rewrite_mount_paths(arg, &mounts));

        let binary_directory =
            mainstay_binary("etcd").parent().expect("the binary has a parent directory").to_owned();
        let search_path = std::env::var("PATH").unwrap_or_default();
        let log_path = self.directory.join(format!("{}.log", container.name));
        let log_file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(log_path)
            .expect("failed to open the container log");

        let mut executable = args.next().expect("the container has a command");
        if binary_directory.join(&executable).is_file() {
            executable = binary_directory.join(&executable).display().to_string();
        }
        let child = Command::new(&executable)
            .args(args)
            .env("PATH", format!("{}:{search_path}", binary_directory.display()))
            .stdin(Stdio::null())
            .stdout(log_file.try_clone().expect("failed to duplicate the log file handle"))
            .stderr(log_file)
            .spawn()
            .unwrap_or_else(|e| panic!("{executable}: {e}"));

        let pid_file = self.directory.join("running").join(&container.name);
        fs::write(pid_file, format!("{}\n", child.id())).expect("failed to write the PID file");
        ContainerProcess { name: container.name.clone(), child, started_at: Instant::now() }
    }
}

/// Reads all manifests, keyed by file name. Files that disappear during the scan are skipped.
fn read_manifests(directory: &Path) -> BTreeMap<String, String> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    files
        .map(|file| (file.file_name().to_string_lossy().into_owned(), file.path()))
        .filter(|(name, _)| name.ends_with(".yaml") && !name.starts_with('.'))
        .filter_map(|(name, path)| Some((name, fs::read_to_string(path).ok()?)))
        .collect()
}

#[derive(Debug, Default)]
struct ContainerSpec {
    name: String,
    command: Vec<String>,
    /// Pairs of mount path and volume name.
    mounts: Vec<(String, String)>,
}

#[derive(Debug, Default)]
struct PodManifest {
    containers: Vec<ContainerSpec>,
    /// Host path of each volume, keyed by volume name.
    host_paths: BTreeMap<String, String>,
}

impl PodManifest {
    /// Extracts the containers and volumes, relying on kubeadm's exact indentation.
    fn parse(yaml: &str) -> PodManifest {
        let mut pod = PodManifest::default();
        let mut spec_key = "";
        let mut container_key = "";
        let mut path = "";

        for line in yaml.lines() {
            let spec_line = line
                .strip_prefix("  ")
                .filter(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()));
            let container_line = line.strip_prefix("    ").filter(|rest| !rest.starts_with(' '));

            if let Some(key) = spec_line {
                spec_key = key;
                container_key = "";
            } else if spec_key == "containers:" {
                if let Some(name) = line.strip_prefix("  - name: ") {
                    pod.containers
                        .push(ContainerSpec { name: name.to_owned(), ..ContainerSpec::default() });
                    container_key = "";
                    continue;
                }

                let Some(container) = pod.containers.last_mut() else { continue };
                // `Ok` is a list item, `Err` is a key, and `None` is a line at another depth.
                match container_line.map(|rest| rest.strip_prefix("- ").ok_or(rest)) {
                    Some(Ok(arg)) if container_key == "command:" => {
                        container.command.push(arg.to_owned())
                    }
                    Some(Ok(item)) if container_key == "volumeMounts:" => {
                        path = item.strip_prefix("mountPath: ").unwrap_or_default();
                    }
                    Some(Ok(_)) => {}
                    Some(Err(key)) => container_key = key,
                    None => {
                        if let Some(name) = line
                            .strip_prefix("      name: ")
                            .filter(|_| container_key == "volumeMounts:")
                        {
                            container.mounts.push((path.to_owned(), name.to_owned()));
                        }
                    }
                }
            } else if spec_key == "volumes:" {
                if let Some(host_path) = line.strip_prefix("      path: ") {
                    path = host_path;
                } else if let Some(name) = line.strip_prefix("    name: ") {
                    pod.host_paths.insert(name.to_owned(), path.to_owned());
                }
            }
        }
        pod
    }
}

/// Replaces each mount path in `text` with its host directory, matching only whole components.
fn rewrite_mount_paths(text: &str, mounts: &[(String, String)]) -> String {
    let is_name_char =
        |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let mut output = String::new();
    let mut remaining_text = text;

    while let Some(character) = remaining_text.chars().next() {
        let starts_with_path = |path: &str| {
            remaining_text
                .strip_prefix(path)
                .is_some_and(|suffix| !suffix.starts_with(is_name_char))
        };
        let mount = mounts.iter().find(|(path, _)| starts_with_path(path));
        if let Some((path, host_path)) = mount.filter(|_| !output.ends_with(is_name_char)) {
            output.push_str(host_path);
            remaining_text = &remaining_text[path.len()..];
        } else {
            output.push(character);
            remaining_text = &remaining_text[character.len_utf8()..];
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use super::{PodManifest, rewrite_mount_paths};

    #[test]
    fn pod_manifest_parses_shipped_kubeadm_manifest() {
        let pod = PodManifest::parse(include_str!("../../../../deploy/kubeadm-etcd.yaml"));
        let etcd = &pod.containers[0];
        assert_eq!((pod.containers.len(), etcd.name.as_str()), (1, "etcd"));
        assert_eq!(etcd.command[0], "etcd");
        assert!(etcd.command.iter().skip(1).all(|arg| arg.starts_with("--")), "{etcd:?}");
        assert_eq!(etcd.mounts[0], ("/var/lib/etcd".to_owned(), "etcd-data".to_owned()));
        assert_eq!(pod.host_paths["etcd-data"], "/var/lib/etcd");
    }

    #[test]
    fn rewrite_mount_paths_matches_only_whole_components() {
        let mounts =
            [("/a".to_owned(), "/host/a".to_owned()), ("/a-b".to_owned(), "/c".to_owned())];
        assert_eq!(
            rewrite_mount_paths("--x=/a /a/y /a-b/z /ab q/a", &mounts),
            "--x=/host/a /host/a/y /c/z /ab q/a"
        );
    }
}
