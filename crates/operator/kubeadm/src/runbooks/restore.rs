//! `cluster-restore`: the shared restore, on a host whose member and clients are static pods.
//!
//! A pod is stopped by moving its manifest to `manifests-stopped/TIME`. The directory of a
//! first attempt also has the encryption file, and a record that names the cluster to which these
//! settings belong, so that an undo can put everything back.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use mainstay_restore::files::{format_now, none_if_not_found, write_atomically};
use mainstay_restore::terminal::{print, print_line};
use mainstay_restore::{Backup, LocalDeployment, MemberDir, RestoreRecord};

use super::ClusterRestoreArgs;
use super::host::{HostLayout, KUBERNETES_DIR, KUBERNETES_PODS, MANIFESTS_DIR, RunbookHost};
use super::resources::ResourceArchive;
use super::restore_plan::{self, RestorePlan};
use crate::files::ENCRYPTION_CONFIG_COPY;

/// Has one subdirectory per attempt. It shares a file system with the manifests directory, so moving
/// a manifest between the two is atomic.
pub(super) const STOPPED_MANIFESTS_DIR: &str = "/etc/kubernetes/manifests-stopped";
const ENCRYPTION_FILE: &str = "/etc/kubernetes/encryption/config.yaml";
/// Containers that must exit before the data is moved, in the order of OpenShift's runbook.
const CONTAINERS: [&str; 6] = [
    "etcd",
    "etcdctl",
    "etcd-metrics",
    "kube-controller-manager",
    "kube-apiserver",
    "kube-scheduler",
];
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Restores a snapshot file, or the newest backup in a directory.
pub(super) fn run(host: &RunbookHost, args: &ClusterRestoreArgs, backup: &Path) -> Result<()> {
    let prepare = || {
        let (snapshot, mut plan) = restore_plan::plan_restore(host, args, Some(backup))?;
        let snapshot = snapshot.context("the backup has no snapshot")?;
        let inspect = |_: &Path| Backup::inspect(&snapshot, &args.consent.accept);
        let prepared = plan.restore.prepare(args.bump_revision, inspect)?;
        plan.choose_encryption(&snapshot)?;
        plan.restore.check_other_members_stopped(Some(&prepared.backup))?;
        plan.restore.confirm("All writes since the backup are lost. Restore it?")?;
        Ok((plan, prepared))
    };
    let (RestorePlan { restore, mut pods }, prepared) =
        prepare().map_err(add_nothing_changed_note)?;
    restore.switch(&prepared, &mut pods)?;

    if prepared.backup.facts.members.len() > 1 {
        let page = if host.has_operator_revisions() { "operator" } else { "kubeadm" };
        print_line(format_args!(
            "The cluster has one member now. To add the others, see docs/kubernetes/{page}.md."
        ));
    }
    Ok(())
}

/// Returns to the data and the manifests from before the last restore.
pub(super) fn undo(host: &RunbookHost, args: &ClusterRestoreArgs) -> Result<()> {
    let RestorePlan { restore, mut pods } =
        restore_plan::plan_undo(host, args).map_err(add_nothing_changed_note)?;
    restore.undo(args.undo.undo.flatten(), &mut pods)
}

/// Sets a stopped member's data aside, where `--undo=CLUSTER` finds it.
pub(super) fn set_data_aside(data_dir: &Path) -> Result<()> {
    let dir = MemberDir::new(data_dir);
    dir.check_unused().context("stop the member first")?;
    match dir.set_member_aside()? {
        Some(path) => print_line(format_args!("The old data is in {}.", path.display())),
        None => print_line(format_args!("{} has no member.", data_dir.display())),
    }
    Ok(())
}

/// Appends a note to `error` saying that the host was not changed.
pub(super) fn add_nothing_changed_note(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}\nnothing was stopped and nothing was changed")
}

/// The static pods of this host, and what they are started with.
pub(super) struct StaticPods<'a> {
    pub(super) host: &'a RunbookHost,
    pub(super) layout: HostLayout,
    /// How long to wait for each container to stop.
    pub(super) timeout: Duration,
    /// The manifests to start, by pod name.
    pub(super) manifests: BTreeMap<&'static str, String>,
    /// The keys of the Secrets, if they are to be replaced.
    pub(super) encryption_file: Option<Vec<u8>>,
    /// The backup's static pod resources, if it has any.
    pub(super) resources: Option<ResourceArchive>,
}

impl LocalDeployment for StaticPods<'_> {
    fn save_settings(&mut self, record: &RestoreRecord) -> Result<()> {
        let dir = self.create_attempt_dir(&record.started_at)?;
        for pod in KUBERNETES_PODS.into_iter().chain(["etcd"]) {
            if let Some(yaml) = restore_plan::read_current_manifest(self.host, self.layout, pod)? {
                replace_file(&dir.join(self.layout.manifest_file_name(pod)), yaml.as_bytes())?;
            }
        }
        self.copy_encryption_file(&dir)?;
        record.save(&dir)
    }

    fn stop(&mut self) -> Result<()> {
        let dir = self.create_attempt_dir(&format_now())?;
        self.copy_encryption_file(&dir)?;
        for pod in KUBERNETES_PODS.into_iter().chain(["etcd"]) {
            let name = self.layout.manifest_file_name(pod);
            let path = self.host.path(MANIFESTS_DIR).join(&name);
            let result = none_if_not_found(fs::rename(&path, dir.join(&name)));
            match result.with_context(|| format!("{} cannot be moved", path.display()))? {
                Some(()) => print_line(format_args!("...stopping {name}")),
                None => print_line(format_args!("...{name} is already stopped")),
            }
        }
        // After a power failure, the old pods must not start on the new data.
        mainstay_env_os::sync_directory(self.host.path(MANIFESTS_DIR))?;

        for name in CONTAINERS {
            print_line(format_args!("Waiting for container {name} to stop"));
            poll_until_ok(self.host, self.timeout, || {
                let ids = self.host.find_containers(self.layout, name)?;
                ensure!(ids.is_empty(), "container {name} ({}) is still running", ids.join(" "));
                Ok(())
            })?;
        }
        Ok(())
    }

    fn start_member(&mut self, _needs_peers: bool) -> Result<()> {
        self.start_pod("etcd")
    }

    fn start_clients(&mut self) -> Result<()> {
        if let Some(keys) = &self.encryption_file {
            let path = self.host.path(ENCRYPTION_FILE);
            fs::create_dir_all(path.with_file_name("")).context(ENCRYPTION_FILE)?;
            replace_file(&path, keys)?;
            print_line(format_args!("the keys of these Secrets are in {ENCRYPTION_FILE}"));
        }

        for pod in KUBERNETES_PODS {
            let revision_path = self.unpack_revision(pod)?;
            self.start_pod(pod)?;
            if let Some(path) = revision_path {
                print_line(path);
            }
        }
        Ok(())
    }
}

impl StaticPods<'_> {
    fn create_attempt_dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.host.path(STOPPED_MANIFESTS_DIR).join(name);
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        mainstay_env_os::sync_directory(self.host.path(STOPPED_MANIFESTS_DIR))?;
        Ok(dir)
    }

    fn copy_encryption_file(&self, dir: &Path) -> Result<()> {
        match none_if_not_found(fs::read(self.host.path(ENCRYPTION_FILE)))
            .context(ENCRYPTION_FILE)?
        {
            Some(keys) => replace_file(&dir.join(ENCRYPTION_CONFIG_COPY), &keys),
            None => Ok(()),
        }
    }

    fn start_pod(&self, pod: &str) -> Result<()> {
        let name = self.layout.manifest_file_name(pod);
        let Some(yaml) = self.manifests.get(pod) else {
            print_line(format_args!("{name} was not in {MANIFESTS_DIR}: put it back yourself"));
            return Ok(());
        };
        print_line(format_args!("starting {name}"));
        replace_file(&self.host.path(MANIFESTS_DIR).join(name), yaml.as_bytes())
    }

    /// Restores the certificates and configuration of the backup's revision, if the host no longer
    /// has them. Returns the path of that revision's manifest.
    fn unpack_revision(&self, pod: &str) -> Result<Option<&str>> {
        let Some(resources) = &self.resources else { return Ok(None) };
        let path = &resources.manifest(pod)?.path;
        let kubernetes_dir = self.host.path(KUBERNETES_DIR);
        let revision_dir = Path::new(path).parent().context("a manifest has a directory")?;
        if !kubernetes_dir.join(revision_dir).is_dir() {
            resources.unpack(revision_dir, &kubernetes_dir)?;
        }
        // The manifest may have got this host's address.
        replace_file(&kubernetes_dir.join(path), self.manifests[pod].as_bytes())?;
        Ok(Some(path))
    }
}

/// Replaces a file atomically, so that the kubelet never reads partial contents.
fn replace_file(path: &Path, bytes: &[u8]) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    write_atomically(&path.with_file_name(""), &name, bytes)
        .with_context(|| format!("{} cannot be written", path.display()))
}

/// Calls `attempt` until it succeeds, printing a dot for each failure. Gives up with the last error
/// after `timeout`, or when a signal arrives.
pub(super) fn poll_until_ok<T>(
    host: &RunbookHost,
    timeout: Duration,
    attempt: impl Fn() -> Result<T>,
) -> Result<T> {
    let start = std::time::Instant::now();
    let result = loop {
        if let Err(error) = host.check_not_interrupted() {
            break Err(error);
        }
        match attempt() {
            Ok(value) => break Ok(value),
            Err(_) if start.elapsed() < timeout => print("."),
            Err(error) => break Err(error.context(format!("after {timeout:?}"))),
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    print_line(if result.is_ok() { "complete" } else { "" });
    result
}
