//! The host on which a runbook runs: its paths, its programs, its containers and its terminal.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail, ensure};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::{files, manifest};

pub(super) const KUBERNETES: &str = "/etc/kubernetes";
pub(super) const MANIFESTS: &str = "/etc/kubernetes/manifests";
pub(super) const RESOURCES: &str = "/etc/kubernetes/static-pod-resources";
/// Client URL of the member, unless a flag or a manifest has one.
pub(super) const ENDPOINT: &str = "https://localhost:2379";
/// The pods of a control plane besides etcd, in the order of their start.
pub(super) const OTHERS: [&str; 3] =
    ["kube-apiserver", "kube-controller-manager", "kube-scheduler"];

/// Variables of etcdctl for its CA, certificate and key, with the flags of etcd for the same files.
const TLS_FILES: [(&str, &str); 3] = [
    ("ETCDCTL_CACERT", "trusted-ca-file"),
    ("ETCDCTL_CERT", "cert-file"),
    ("ETCDCTL_KEY", "key-file"),
];

/// The installer that has laid out the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Kubeadm,
    OpenShift,
}

impl Layout {
    /// Returns the name of a pod's manifest. A second name would make two pods of one.
    pub(super) fn manifest(self, pod: &str) -> String {
        match self {
            Layout::Kubeadm => format!("{pod}.yaml"),
            Layout::OpenShift => format!("{pod}-pod.yaml"),
        }
    }
}

pub(super) struct Host {
    pub(super) root: PathBuf,
    /// Local time of the start, as a part of file names.
    pub(super) time: String,
    is_interrupted: Arc<AtomicBool>,
}

impl Host {
    /// From here on, SIGINT and SIGTERM only make [`Host::check_signals`] fail.
    pub(super) fn new(root: &Path) -> anyhow::Result<Host> {
        let root = root.canonicalize().with_context(|| format!("--root {}", root.display()))?;
        let is_interrupted = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
        }
        Ok(Host { root, time: local_time(), is_interrupted })
    }

    pub(super) fn check_signals(&self) -> anyhow::Result<()> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted by a signal");
        Ok(())
    }

    pub(super) fn check_user(&self, why: &str) -> anyhow::Result<()> {
        let is_allowed = self.root != Path::new("/") || rustix::process::geteuid().is_root();
        ensure!(is_allowed, "it must be run as root: {why}");
        Ok(())
    }

    /// Returns the place of a path of the host, such as `/var/lib/etcd`.
    pub(super) fn path(&self, on_host: impl AsRef<str>) -> PathBuf {
        self.root.join(on_host.as_ref().trim_start_matches('/'))
    }

    pub(super) fn has_admin_conf(&self) -> bool {
        self.path(KUBERNETES).join("admin.conf").exists()
    }

    /// Returns whether the operator has kept revisions of this cluster. `kubeadm reset` leaves
    /// those of the former one.
    pub(super) fn has_operators_revisions(&self) -> bool {
        let noted = fs::read(self.path(RESOURCES).join("ca.crt")).ok();
        noted.is_some() && noted == fs::read(self.path(KUBERNETES).join("pki/ca.crt")).ok()
    }

    /// Returns the newest revision of a pod, as `NAME-pod-N`.
    pub(super) fn newest_revision(&self, pod: &str, only_healthy: bool) -> Option<String> {
        let prefix = format!("{pod}-pod-");
        let revisions = list(&self.path(RESOURCES)).into_iter().filter_map(|(name, path)| {
            let revision: u64 = name.strip_prefix(&prefix)?.parse().ok()?;
            let is_wanted = path.is_dir() && (!only_healthy || path.join(files::HEALTHY).exists());
            is_wanted.then_some((revision, name))
        });
        revisions.max().map(|(_, name)| name)
    }

    /// Returns the ids of the running containers with this name.
    pub(super) fn containers(&self, layout: Layout, name: &str) -> anyhow::Result<Vec<String>> {
        if layout == Layout::OpenShift {
            let label = format!("io.kubernetes.container.name={name}");
            let ids = output(program("crictl").args(["ps", "--label", &label, "-q"]))?;
            return Ok(ids.split_whitespace().map(str::to_owned).collect());
        }
        // A kubeadm host may lack crictl, so its processes are looked at.
        let network = |process: &Path| fs::metadata(process.join("ns/net")).ok().map(|it| it.ino());
        let own_network = network(Path::new("/proc/self"));
        let directory = format!("{}/", self.path(KUBERNETES).display());
        let is_wanted = |process: &Path| {
            let line = fs::read(process.join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line);
            let program = Path::new(line.split('\0').next().unwrap_or_default());
            program.ends_with(name) && line.contains(&directory) && network(process) == own_network
        };
        let processes = list(Path::new("/proc")).into_iter();
        Ok(processes.filter(|(_, process)| is_wanted(process)).map(|(id, _)| id).collect())
    }
}

/// What etcdctl needs to reach the member of this host.
pub(super) struct Member {
    pub(super) endpoint: String,
    /// CA, certificate and key.
    pub(super) tls: [Option<PathBuf>; 3],
}

impl Member {
    /// Takes each file from the environment, or else from kubeadm's manifest, or else from the
    /// variables that the host's own scripts use.
    pub(super) fn of_host(host: &Host, endpoint: &str, manifest: Option<&str>) -> Member {
        let scripts = host.path(RESOURCES).join("etcd-certs/configmaps/etcd-scripts/etcd.env");
        let scripts = fs::read_to_string(scripts).unwrap_or_default();
        let of_scripts = |variable: &str| {
            let prefix = format!("export {variable}=");
            let file = scripts.lines().rev().find_map(|line| line.strip_prefix(&prefix))?;
            // Inside of the pod the directory is mounted under another name.
            let file = file.replacen("/static-pod-certs/", "/static-pod-resources/etcd-certs/", 1);
            Some(file.trim_matches('"')).filter(|file| !file.is_empty()).map(|it| host.path(it))
        };
        let mut tls = Member::files_of(host, manifest.unwrap_or_default());
        for (file, (name, _)) in tls.iter_mut().zip(TLS_FILES) {
            *file = variable(name).map(PathBuf::from).or(file.take()).or_else(|| of_scripts(name));
        }
        Member { endpoint: endpoint.to_owned(), tls }
    }

    /// Returns CA, certificate and key of the server in a manifest.
    pub(super) fn files_of(host: &Host, text: &str) -> [Option<PathBuf>; 3] {
        TLS_FILES.map(|(_, flag)| manifest::setting(text, flag).map(|file| host.path(file)))
    }

    pub(super) fn check_files(&self) -> anyhow::Result<()> {
        for (file, (name, _)) in self.tls.iter().zip(TLS_FILES) {
            let Some(file) = file else { continue };
            let why = || format!("{name} is {}, which cannot be read", file.display());
            File::open(file).with_context(why)?;
        }
        Ok(())
    }

    pub(super) fn etcdctl(&self) -> Command {
        let mut command = program("etcdctl");
        command.env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", &self.endpoint);
        for (file, (name, _)) in self.tls.iter().zip(TLS_FILES) {
            match file {
                Some(file) => command.env(name, file),
                None => command.env_remove(name),
            };
        }
        command
    }
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns a command for a program, or for the one in the variable with its name in capitals.
pub(super) fn program(name: &str) -> Command {
    let mut command = Command::new(variable(&name.to_uppercase()).unwrap_or_else(|| name.into()));
    command.stdin(Stdio::null());
    command
}

/// Runs a command, and returns its standard output. An error has its standard error.
pub(super) fn output(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("{name} cannot be run"))?;
    if !output.status.success() {
        bail!("{name}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command that writes to our own output.
pub(super) fn show(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().display().to_string();
    let status = command.status().with_context(|| format!("{name} cannot be run"))?;
    ensure!(status.success(), "{name}: {status}");
    Ok(())
}

/// Returns names and paths in a directory, sorted. A directory that cannot be read has none.
pub(super) fn list(directory: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut entries: Vec<_> =
        entries.map(|it| (it.file_name().to_string_lossy().into_owned(), it.path())).collect();
    entries.sort();
    entries
}

pub(super) fn local_time() -> String {
    jiff::ZonedDateTime::now().strftime(files::BACKUP_NAME).to_string()
}

/// Prints on standard output. A restore goes on if nobody reads that any more.
pub(super) fn print(text: impl Display) {
    let _ = write!(io::stdout(), "{text}").and_then(|()| io::stdout().flush());
}

/// Prints a line on standard output.
pub(super) fn say(line: impl Display) {
    print(format_args!("{line}\n"));
}

/// Prints a line on standard error.
pub(super) fn warn(line: impl Display) {
    let _ = writeln!(io::stderr(), "mainstay-operator: {line}");
}
