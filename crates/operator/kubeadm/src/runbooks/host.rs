//! Access to the host on which a runbook runs: paths, certificates, containers and signals.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mainstay_local_host::files::list_dir;
use mainstay_local_host::process::{run_command, tool_command};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::{files, manifest};

pub(super) const KUBERNETES_DIR: &str = "/etc/kubernetes";
pub(super) const MANIFESTS_DIR: &str = "/etc/kubernetes/manifests";
pub(super) const RESOURCES_DIR: &str = "/etc/kubernetes/static-pod-resources";
/// The member's client URL if neither a flag nor the manifest specifies one.
pub(super) const DEFAULT_ENDPOINT: &str = "https://localhost:2379";
/// The control plane pods other than etcd, in startup order.
pub(super) const KUBERNETES_PODS: [&str; 3] =
    ["kube-apiserver", "kube-controller-manager", "kube-scheduler"];
const CRICTL_TIMEOUT: Duration = Duration::from_mins(1);

/// For the CA, certificate and key: etcdctl's environment variable and the corresponding etcd flag.
const TLS_FILES: [(&str, &str); 3] = [
    ("ETCDCTL_CACERT", "trusted-ca-file"),
    ("ETCDCTL_CERT", "cert-file"),
    ("ETCDCTL_KEY", "key-file"),
];

/// The installer whose file layout the host uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HostLayout {
    Kubeadm,
    OpenShift,
}

impl HostLayout {
    /// Returns the file name of a pod's manifest. Using any other name would duplicate the pod.
    pub(super) fn manifest_file_name(self, pod: &str) -> String {
        match self {
            HostLayout::Kubeadm => format!("{pod}.yaml"),
            HostLayout::OpenShift => format!("{pod}-pod.yaml"),
        }
    }
}

/// The control plane host on which the command runs.
pub(super) struct RunbookHost {
    pub(super) root: PathBuf,
    /// The local time at which the command started, formatted for use in file names.
    pub(super) timestamp: String,
    is_interrupted: Arc<AtomicBool>,
    /// Whether a signal terminates the process.
    is_signal_fatal: Arc<AtomicBool>,
}

impl RunbookHost {
    /// Resolves `root` and installs signal handlers.
    pub(super) fn new(root: &Path) -> anyhow::Result<RunbookHost> {
        let root = root.canonicalize().with_context(|| format!("--root {}", root.display()))?;
        let is_interrupted = Arc::new(AtomicBool::new(false));
        let is_signal_fatal = Arc::new(AtomicBool::new(true));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_signal_fatal))?;
            signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
        }

        let timestamp = jiff::ZonedDateTime::now().strftime(files::BACKUP_TIME_FORMAT).to_string();
        Ok(RunbookHost { root, timestamp, is_interrupted, is_signal_fatal })
    }

    /// Runs work that has to clean up after an interruption. Meanwhile, SIGINT and SIGTERM only make
    /// [`RunbookHost::check_not_interrupted`] fail.
    pub(super) fn defer_signals<T>(&self, work: impl FnOnce() -> T) -> T {
        self.is_signal_fatal.store(false, Ordering::Relaxed);
        let result = work();
        self.is_signal_fatal.store(true, Ordering::Relaxed);
        result
    }

    pub(super) fn check_not_interrupted(&self) -> anyhow::Result<()> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted by a signal");
        Ok(())
    }

    /// Fails with `reason` if the user is not root. The check is skipped for a custom `--root`.
    pub(super) fn require_root(&self, reason: &str) -> anyhow::Result<()> {
        let is_allowed = self.root != Path::new("/") || rustix::process::geteuid().is_root();
        ensure!(is_allowed, "it must be run as root: {reason}");
        Ok(())
    }

    /// Resolves a host path such as `/var/lib/etcd` against the root directory.
    pub(super) fn path(&self, host_path: impl AsRef<str>) -> PathBuf {
        self.root.join(host_path.as_ref().trim_start_matches('/'))
    }

    pub(super) fn has_admin_conf(&self) -> bool {
        self.path(KUBERNETES_DIR).join("admin.conf").exists()
    }

    /// Returns whether the operator has recorded revisions for the current cluster. The CAs are
    /// compared because `kubeadm reset` does not delete the previous cluster's revisions.
    pub(super) fn has_operator_revisions(&self) -> bool {
        let recorded_ca = fs::read(self.path(RESOURCES_DIR).join("ca.crt")).ok();
        recorded_ca.is_some()
            && recorded_ca == fs::read(self.path(KUBERNETES_DIR).join("pki/ca.crt")).ok()
    }

    /// Returns the name of a static pod's newest revision directory, `NAME-pod-N`.
    pub(super) fn newest_revision(&self, pod: &str, only_healthy: bool) -> Option<String> {
        let prefix = format!("{pod}-pod-");
        let revisions =
            list_dir(&self.path(RESOURCES_DIR)).into_iter().filter_map(|(name, path)| {
                let revision: u64 = name.strip_prefix(&prefix)?.parse().ok()?;
                let is_eligible =
                    path.is_dir() && (!only_healthy || path.join(files::HEALTHY_MARKER).exists());
                is_eligible.then_some((revision, name))
            });
        revisions.max().map(|(_, name)| name)
    }

    /// Returns the IDs of the running containers named `name`. Under kubeadm, these are PIDs.
    pub(super) fn find_containers(
        &self,
        layout: HostLayout,
        name: &str,
    ) -> anyhow::Result<Vec<String>> {
        if layout == HostLayout::OpenShift {
            let label = format!("io.kubernetes.container.name={name}");
            let mut crictl = tool_command("crictl");
            let ids = run_command(crictl.args(["ps", "--label", &label, "-q"]), CRICTL_TIMEOUT)?;
            return Ok(ids.split_whitespace().map(str::to_owned).collect());
        }

        // A kubeadm host may not have crictl, so search `/proc` instead.
        let read_netns = |process: &Path| {
            fs::metadata(process.join("ns/net")).ok().map(|metadata| metadata.ino())
        };
        let host_netns = read_netns(Path::new("/proc/self"));
        let kubernetes_dir = format!("{}/", self.path(KUBERNETES_DIR).display());
        let is_container_process = |process: &Path| {
            let cmdline = fs::read(process.join("cmdline")).unwrap_or_default();
            let cmdline = String::from_utf8_lossy(&cmdline);
            let executable = Path::new(cmdline.split('\0').next().unwrap_or_default());
            executable.ends_with(name)
                && cmdline.contains(&kubernetes_dir)
                && read_netns(process) == host_netns
        };

        let processes = list_dir(Path::new("/proc")).into_iter();
        Ok(processes
            .filter(|(_, process)| is_container_process(process))
            .map(|(id, _)| id)
            .collect())
    }
}

/// The endpoint and TLS files with which etcdctl connects to this host's member.
pub(super) struct EtcdctlTarget {
    pub(super) endpoint: String,
    /// CA, certificate and key.
    pub(super) tls: [Option<PathBuf>; 3],
}

impl EtcdctlTarget {
    /// Looks up each TLS file in the environment, then in kubeadm's manifest, and finally in the
    /// `etcd.env` file that the host's scripts use.
    pub(super) fn for_host(
        host: &RunbookHost,
        endpoint: &str,
        manifest: Option<&str>,
    ) -> EtcdctlTarget {
        let env_path = host.path(RESOURCES_DIR).join("etcd-certs/configmaps/etcd-scripts/etcd.env");
        let env_file = fs::read_to_string(env_path).unwrap_or_default();
        let find_in_env_file = |variable: &str| {
            let prefix = format!("export {variable}=");
            let file = env_file.lines().rev().find_map(|line| line.strip_prefix(&prefix))?;
            // The file lists paths inside the pod, where the directory has a different name.
            let file = file.replacen("/static-pod-certs/", "/static-pod-resources/etcd-certs/", 1);
            let file = file.trim_matches('"');
            (!file.is_empty()).then(|| host.path(file))
        };

        let mut tls_files =
            EtcdctlTarget::tls_files_from_manifest(host, manifest.unwrap_or_default());
        for (file, (name, _)) in tls_files.iter_mut().zip(TLS_FILES) {
            *file = non_empty_env_var(name)
                .map(PathBuf::from)
                .or(file.take())
                .or_else(|| find_in_env_file(name));
        }
        EtcdctlTarget { endpoint: endpoint.to_owned(), tls: tls_files }
    }

    /// Returns the paths of the server's CA, certificate and key from an etcd manifest.
    pub(super) fn tls_files_from_manifest(host: &RunbookHost, yaml: &str) -> [Option<PathBuf>; 3] {
        TLS_FILES.map(|(_, flag)| manifest::host_file(yaml, flag).map(|file| host.path(file)))
    }

    pub(super) fn check_tls_files_readable(&self) -> anyhow::Result<()> {
        for (file, (name, _)) in self.tls.iter().zip(TLS_FILES) {
            let Some(file) = file else { continue };
            let error_context = || format!("{name} is {}, which cannot be read", file.display());
            File::open(file).with_context(error_context)?;
        }
        Ok(())
    }

    pub(super) fn etcdctl(&self) -> Command {
        let mut command = tool_command("etcdctl");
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

fn non_empty_env_var(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}
