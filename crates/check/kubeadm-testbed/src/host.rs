//! One control plane host: its files, its shell and its power.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::images::{Images, REPOSITORY};
use crate::realkube::{Realkube, succeeded};
use crate::restarts::{Observer, Restarts};

/// A host of `realkube`.
pub struct Host {
    realkube: Realkube,
    /// The number in `realkube`, from 1.
    pub(crate) number: String,
    name: String,
    address: String,
    /// Notes restarts while the host is switched on.
    observer: Option<Observer>,
}

impl Host {
    /// Describes host `n`, from 0, which has no files yet.
    pub(crate) fn new(realkube: &Realkube, n: usize) -> Host {
        let number = (n + 1).to_string();
        let name = format!("node-{number}");
        let address = format!("192.0.2.1{number}");
        Host { realkube: realkube.clone(), number, name, address, observer: None }
    }

    /// Switches the host on. A new host gets the images, our tools and the scripts of `deploy`.
    pub(crate) fn power_on(&mut self, images: &Images, restarts: &Restarts) {
        let is_new = !self.path("/").exists();
        let files = images.files.iter().filter(|_| is_new).map(String::as_str);
        let args: Vec<&str> = ["boot", &self.number].into_iter().chain(files).collect();
        self.realkube.run(&args);
        if is_new {
            let deploy = fs::read_dir(Path::new(REPOSITORY).join("deploy")).expect("a directory");
            let scripts = deploy.flatten().map(|file| file.path());
            let scripts = scripts.filter(|path| path.extension().is_some_and(|end| end == "sh"));
            let programs = ["etcdctl", "etcdutl", "mainstay-operator"];
            for path in scripts.chain(programs.map(|it| images.programs.join(it))) {
                let name = path.file_name().expect("a file");
                fs::copy(&path, self.path("/local/bin").join(name)).expect("a copy");
            }
        }
        let first = self.realkube.first_process(&format!("host-{}", self.number));
        self.observer = Some(Observer::start(&self.name, first, restarts));
    }

    /// Ends all processes of the host at once, as a power failure does. The files stay.
    pub(crate) fn power_off(&mut self) {
        self.observer = None;
        self.realkube.run(&["halt", &self.number]);
    }

    /// Returns the name of the node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the IP address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the path on this machine of a path of the host, such as `/etc/kubernetes`.
    pub fn path(&self, path: &str) -> PathBuf {
        let root = self.realkube.state().join(format!("host-{}", self.number));
        root.join(path.trim_start_matches('/'))
    }

    /// Reads a file of the host. A missing file is empty.
    pub fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// Returns the output of a container, as far as the kubelet has kept it.
    pub fn log(&self, container: &str) -> String {
        let mut files = self.files("/var/log/pods");
        files.retain(|path, _| {
            path.parent().is_some_and(|directory| directory.ends_with(container))
        });
        files.values().map(|bytes| String::from_utf8_lossy(bytes)).collect()
    }

    /// Returns a command that runs a shell line as root on the host.
    pub fn shell(&self, line: &str) -> Command {
        self.realkube.command(&["on", &self.number, "bash", "-c", line])
    }

    /// Runs a shell line as root on the host, and returns its output.
    ///
    /// # Panics
    /// The line fails.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let told = self.shell(line).output().expect("the script runs");
        succeeded(&format!("{}: {line}", self.name), &told)
    }

    /// Returns the ids of the processes that have this name, one in a line.
    pub fn pids(&self, name: &str) -> String {
        self.run(&format!("pgrep -f '^{name}( |$)' || true"))
    }

    /// Changes a manifest with a script of `sed`. The kubelet would take the temporary file of
    /// `sed -i` for a manifest.
    pub fn edit_manifest(&self, name: &str, script: &str) {
        let directory = "/etc/kubernetes/manifests";
        self.run(&format!(
            "cd {directory} && sed '{script}' {name}.yaml >.new && mv .new {name}.yaml"
        ));
    }

    /// Returns every file below a directory with its content, by path.
    pub fn files(&self, directory: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut all = BTreeMap::new();
        let mut todo = vec![self.path(directory)];
        while let Some(directory) = todo.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() {
                    todo.push(path);
                } else if let Ok(bytes) = fs::read(&path) {
                    all.insert(path, bytes);
                }
            }
        }
        all
    }
}
