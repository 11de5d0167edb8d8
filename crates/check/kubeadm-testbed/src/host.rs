//! Access to one control plane host: files, shell commands and power control.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::images::{ContainerImages, REPOSITORY};
use crate::outages::{OutageLog, RestartObserver};
use crate::realkube::{Realkube, expect_success};

/// A control plane host that `realkube` runs in its own namespaces.
pub struct KubeadmHost {
    realkube: Realkube,
    /// The 1-based number by which `realkube` identifies the host.
    pub(crate) number: String,
    name: String,
    address: String,
    /// Records component restarts while the host is powered on.
    observer: Option<RestartObserver>,
}

impl KubeadmHost {
    /// Creates the handle for the host with the given 0-based index, without creating any files.
    pub(crate) fn new(realkube: &Realkube, host_index: usize) -> KubeadmHost {
        let number = (host_index + 1).to_string();
        let name = format!("node-{number}");
        let address = format!("192.0.2.1{number}");
        KubeadmHost { realkube: realkube.clone(), number, name, address, observer: None }
    }

    /// Boots the host. A new host receives the images, the Mainstay tools and the `deploy` scripts.
    pub(crate) fn power_on(&mut self, images: &ContainerImages, outage_log: &OutageLog) {
        let is_first_boot = !self.path("/").exists();
        let image_files = images.files.iter().filter(|_| is_first_boot).map(String::as_str);
        let args: Vec<&str> = ["boot", &self.number].into_iter().chain(image_files).collect();
        self.realkube.run(&args);

        if is_first_boot {
            let deploy_dir = Path::new(REPOSITORY).join("deploy");
            let scripts = fs::read_dir(deploy_dir)
                .expect("the deploy directory exists")
                .flatten()
                .map(|file| file.path())
                .filter(|path| path.extension().is_some_and(|extension| extension == "sh"));
            let binaries = ["etcdctl", "etcdutl", "mainstay-operator"];
            for path in scripts.chain(binaries.map(|name| images.binary_dir.join(name))) {
                let name = path.file_name().expect("the path has a file name");
                fs::copy(&path, self.path("/local/bin").join(name))
                    .expect("the file can be copied");
            }
        }

        let init_proc_dir = self.realkube.init_proc_dir(&format!("host-{}", self.number));
        self.observer = Some(RestartObserver::start(&self.name, init_proc_dir, outage_log));
    }

    /// Kills all processes on the host, as a power failure would. The files are preserved.
    pub(crate) fn power_off(&mut self) {
        self.observer = None;
        self.realkube.run(&["halt", &self.number]);
    }

    /// Returns the Kubernetes node name, such as `node-1`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the host's IP address in the cluster network.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Translates a path on the host, such as `/etc/kubernetes`, to a path on this machine.
    pub fn path(&self, path: &str) -> PathBuf {
        let root = self.realkube.state_dir().join(format!("host-{}", self.number));
        root.join(path.trim_start_matches('/'))
    }

    /// Reads a file on the host. Returns an empty string if it is missing or unreadable.
    pub fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// Returns a container's log, as far as the kubelet has retained it.
    pub fn container_log(&self, container: &str) -> String {
        let mut files = self.read_files_under("/var/log/pods");
        files.retain(|path, _| {
            path.parent().is_some_and(|directory| directory.ends_with(container))
        });
        files.values().map(|bytes| String::from_utf8_lossy(bytes)).collect()
    }

    /// Returns a `Command` that runs a shell command line as root on the host.
    pub fn shell(&self, command: &str) -> Command {
        self.realkube.command(&["on", &self.number, "bash", "-c", command])
    }

    /// Runs a shell command as root on the host and returns its stdout.
    ///
    /// # Panics
    /// Panics if the command fails.
    #[track_caller]
    pub fn run(&self, command: &str) -> String {
        let output = self.shell(command).output().expect("realkube can be spawned");
        expect_success(&format!("{}: {command}", self.name), &output)
    }

    /// Returns the IDs of the processes whose command line starts with `name`, one per line.
    pub fn pids(&self, name: &str) -> String {
        self.run(&format!("pgrep -f '^{name}( |$)' || true"))
    }

    /// Edits a static pod manifest with a `sed` script. This avoids `sed -i`, because the kubelet
    /// would mistake its temporary file for a manifest.
    pub fn edit_manifest(&self, name: &str, script: &str) {
        let directory = "/etc/kubernetes/manifests";
        self.run(&format!(
            "cd {directory} && sed '{script}' {name}.yaml >.new && mv .new {name}.yaml"
        ));
    }

    /// Reads all files under a directory recursively, and returns their contents by path.
    pub fn read_files_under(&self, directory: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut pending_dirs = vec![self.path(directory)];
        while let Some(directory) = pending_dirs.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() {
                    pending_dirs.push(path);
                } else if let Ok(bytes) = fs::read(&path) {
                    files.insert(path, bytes);
                }
            }
        }
        files
    }
}
