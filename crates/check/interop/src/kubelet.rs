//! Fake kubelet for a simulated host: starts the pods in the directory of static manifests, and
//! ends those that are removed from it.
//!
//! The parser supports only the YAML that kubeadm writes. Each container runs as a process of this
//! machine, with directories of the host in place of mounts. Mainstay's programs are found in the
//! `PATH`, as in an image.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::our_program;
use crate::signal::{self, Signal};

/// Interval at which the directory is read.
const TICK: Duration = Duration::from_millis(20);
/// Shortest time between two starts of a container that keeps ending.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// Directory of a host's static manifests.
const MANIFESTS: &str = "etc/kubernetes/manifests";

/// Running fake kubelet, whose containers end when it is dropped.
pub struct Kubelet {
    quit: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
    directory: PathBuf,
}

impl Kubelet {
    /// Watches `ROOT/etc/kubernetes/manifests`. Logs and the list of running containers are in
    /// `directory`, which is created.
    ///
    /// # Panics
    /// The directory cannot be created.
    pub fn start(root: &Path, directory: &Path) -> Kubelet {
        fs::create_dir_all(directory.join("running")).expect("a directory");
        let (quit, quits) = channel();
        let host = Host {
            root: root.to_owned(),
            directory: directory.to_owned(),
            pods: BTreeMap::new(),
            ending: Vec::new(),
        };
        let thread = std::thread::spawn(move || host.run(&quits));
        Kubelet { quit: Some(quit), thread: Some(thread), directory: directory.to_owned() }
    }

    /// Returns the process id of a running container.
    pub fn pid(&self, container: &str) -> Option<u32> {
        fs::read_to_string(self.running().join(container)).ok()?.trim().parse().ok()
    }

    /// Returns the output of a container.
    pub fn log(&self, container: &str) -> String {
        fs::read_to_string(self.directory.join(format!("{container}.log"))).unwrap_or_default()
    }

    /// Writes a fake `crictl`, which replies to `ps [--label io.kubernetes.container.name=NAME] -q`
    /// with the containers that run here. Returns its path.
    ///
    /// # Panics
    /// The program cannot be written.
    pub fn crictl(&self) -> PathBuf {
        let script = format!(
            "#!/bin/sh\nname='*'\nfor word; do case $word in\n\
             io.kubernetes.container.name=*) name=${{word#*=}} ;;\nesac; done\n\
             cd '{}' || exit 1\nfor file in $name; do\n\
             [ ! -e \"$file\" ] || cat \"$file\" 2>/dev/null || true\ndone\n",
            self.running().display()
        );
        program(&self.directory.join("crictl"), &script)
    }

    fn running(&self) -> PathBuf {
        self.directory.join("running")
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        self.quit.take();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was already reported.
            let _ = thread.join();
        }
    }
}

/// Writes an executable script.
///
/// # Panics
/// The file system refuses.
pub fn program(path: &Path, script: &str) -> PathBuf {
    use std::os::unix::fs::PermissionsExt as _;
    fs::write(path, script).expect("a file");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("its mode");
    path.to_owned()
}

/// Process of a container.
struct Running {
    name: String,
    child: Child,
    started: Instant,
}

impl Running {
    fn lives(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

/// State of the kubelet's thread.
struct Host {
    root: PathBuf,
    directory: PathBuf,
    /// Text and processes of each manifest, by file name.
    pods: BTreeMap<String, (String, Vec<Running>)>,
    /// Processes that have received SIGTERM.
    ending: Vec<Running>,
}

impl Host {
    fn run(mut self, quits: &Receiver<()>) {
        while let Err(RecvTimeoutError::Timeout) = quits.recv_timeout(TICK) {
            self.tick();
        }
        for mut running in std::mem::take(&mut self.pods).into_values().flat_map(|(_, all)| all) {
            let _ = running.child.kill();
            let _ = running.child.wait();
        }
        for running in &mut self.ending {
            let _ = running.child.kill();
            let _ = running.child.wait();
        }
    }

    /// Starts and ends containers, so that they match the manifests.
    fn tick(&mut self) {
        let wanted = manifests(&self.root.join(MANIFESTS));
        let gone: Vec<String> = self
            .pods
            .iter()
            .filter(|(name, (text, _))| wanted.get(*name) != Some(text))
            .map(|(name, _)| name.clone())
            .collect();
        for name in gone {
            let (_, containers) = self.pods.remove(&name).expect("it was listed just now");
            for mut running in containers {
                // The id of a process that has ended may belong to another one.
                if running.lives() {
                    signal::send(running.child.id(), Signal::TERM);
                }
                self.ending.push(running);
            }
        }
        let running = self.directory.join("running");
        self.ending.retain_mut(|ended| {
            let lives = ended.lives();
            if !lives {
                let _ = fs::remove_file(running.join(&ended.name));
            }
            lives
        });
        for (name, text) in wanted {
            let pod = Pod::read(&text);
            // Wait until an earlier container of this name has ended.
            let busy = |c: &Container| self.ending.iter().any(|ended| ended.name == c.name);
            if !self.pods.contains_key(&name) && pod.containers.iter().any(busy) {
                continue;
            }
            let mut all = self.pods.remove(&name).map_or_else(Vec::new, |(_, all)| all);
            all.retain_mut(|container| {
                container.lives() || container.started.elapsed() < RESTART_INTERVAL
            });
            for container in &pod.containers {
                if !all.iter().any(|running| running.name == container.name) {
                    all.push(self.start(container, &pod.directories));
                }
            }
            self.pods.insert(name, (text, all));
        }
    }

    fn start(&self, container: &Container, directories: &BTreeMap<String, String>) -> Running {
        let mounts: Vec<(String, String)> = container
            .mounts
            .iter()
            .filter_map(|(path, volume)| {
                let directory = directories.get(volume)?;
                Some((path.clone(), format!("{}{directory}", self.root.display())))
            })
            .collect();
        let mut words = container.command.iter().map(|word| mapped(word, &mounts));
        let programs =
            our_program("etcd").parent().expect("a program lies in a directory").to_owned();
        let search = std::env::var("PATH").unwrap_or_default();
        let log = self.directory.join(format!("{}.log", container.name));
        let log = fs::OpenOptions::new().create(true).append(true).open(log).expect("a log");
        let mut first = words.next().expect("a command");
        if programs.join(&first).is_file() {
            first = programs.join(&first).display().to_string();
        }
        let child = Command::new(&first)
            .args(words)
            .env("PATH", format!("{}:{search}", programs.display()))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn();
        let child = child.unwrap_or_else(|e| panic!("{first}: {e}"));
        let file = self.directory.join("running").join(&container.name);
        fs::write(file, format!("{}\n", child.id())).expect("a file");
        Running { name: container.name.clone(), child, started: Instant::now() }
    }
}

/// Reads the manifests by name. A file that disappears meanwhile is skipped.
fn manifests(directory: &Path) -> BTreeMap<String, String> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let named = files.map(|file| (file.file_name().to_string_lossy().into_owned(), file.path()));
    named
        .filter(|(name, _)| name.ends_with(".yaml") && !name.starts_with('.'))
        .filter_map(|(name, path)| Some((name, fs::read_to_string(path).ok()?)))
        .collect()
}

#[derive(Debug, Default)]
struct Container {
    name: String,
    command: Vec<String>,
    /// Mounts: path in the container, and name of the volume.
    mounts: Vec<(String, String)>,
}

#[derive(Debug, Default)]
struct Pod {
    containers: Vec<Container>,
    /// Path on the host for each volume's name.
    directories: BTreeMap<String, String>,
}

impl Pod {
    fn read(text: &str) -> Pod {
        let mut pod = Pod::default();
        let mut part = "";
        let mut list = "";
        let mut path = "";
        let mut block = false;
        for line in text.lines() {
            let inner = line.strip_prefix("    ").filter(|rest| !rest.starts_with(' '));
            if let Some(rest) = line
                .strip_prefix("  ")
                .filter(|rest| rest.starts_with(|c: char| c.is_ascii_lowercase()))
            {
                (part, list, block) = (rest, "", false);
            } else if part == "containers:" {
                if let Some(name) = line.strip_prefix("  - name: ") {
                    pod.containers
                        .push(Container { name: name.to_owned(), ..Container::default() });
                    (list, block) = ("", false);
                    continue;
                }
                let Some(container) = pod.containers.last_mut() else { continue };
                match inner.map(|rest| rest.strip_prefix("- ").ok_or(rest)) {
                    Some(Ok("|")) if list == "command:" => {
                        block = true;
                        container.command.push(String::new());
                    }
                    Some(Ok(word)) if list == "command:" => container.command.push(word.to_owned()),
                    Some(Ok(item)) if list == "volumeMounts:" => {
                        path = item.strip_prefix("mountPath: ").unwrap_or_default();
                    }
                    Some(Ok(_)) => {}
                    Some(Err(key)) => (list, block) = (key, false),
                    None if block => {
                        let word = container.command.last_mut().expect("the block's own");
                        word.push_str(line.strip_prefix("      ").unwrap_or_default());
                        word.push('\n');
                    }
                    None => {
                        if let Some(name) =
                            line.strip_prefix("      name: ").filter(|_| list == "volumeMounts:")
                        {
                            container.mounts.push((path.to_owned(), name.to_owned()));
                        }
                    }
                }
            } else if part == "volumes:" {
                if let Some(host) = line.strip_prefix("      path: ") {
                    path = host;
                } else if let Some(name) = line.strip_prefix("    name: ") {
                    pod.directories.insert(name.to_owned(), path.to_owned());
                }
            }
        }
        pod
    }
}

/// Replaces the paths of mounts by the host's directories.
fn mapped(text: &str, mounts: &[(String, String)]) -> String {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let mut out = String::new();
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let whole =
            |path: &str| rest.strip_prefix(path).is_some_and(|after| !after.starts_with(is_name));
        let mount = mounts.iter().find(|(path, _)| whole(path));
        if let Some((path, host)) = mount.filter(|_| !out.ends_with(is_name)) {
            out.push_str(host);
            rest = &rest[path.len()..];
        } else {
            out.push(c);
            rest = &rest[c.len_utf8()..];
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{Pod, mapped};

    #[test]
    fn manifests_are_read_as_they_are_shipped() {
        let pod = Pod::read(include_str!("../../../../deploy/kubeadm-etcd.yaml"));
        let etcd = &pod.containers[0];
        assert_eq!((pod.containers.len(), etcd.name.as_str()), (1, "etcd"));
        assert_eq!(etcd.command[0], "etcd");
        assert!(etcd.command.iter().skip(1).all(|word| word.starts_with("--")), "{etcd:?}");
        assert_eq!(etcd.mounts[0], ("/var/lib/etcd".to_owned(), "etcd-data".to_owned()));
        assert_eq!(pod.directories["etcd-data"], "/var/lib/etcd");
        let pod = Pod::read(include_str!("../../../../deploy/restore-etcd-pod.yaml"));
        let command = &pod.containers[0].command;
        assert_eq!(command[..2], ["/bin/sh", "-c"]);
        assert!(command[2].starts_with("set -eu\n") && command[2].ends_with("peer.key\n"));
        assert_eq!(pod.containers[0].mounts.len(), 3);
    }

    #[test]
    fn only_whole_paths_are_mapped() {
        let mounts =
            [("/a".to_owned(), "/host/a".to_owned()), ("/a-b".to_owned(), "/c".to_owned())];
        assert_eq!(
            mapped("--x=/a /a/y /a-b/z /ab q/a", &mounts),
            "--x=/host/a /host/a/y /c/z /ab q/a"
        );
    }
}
