//! `cluster-restore`: the shared restore, on a host whose member and clients are static pods.
//!
//! A pod is stopped by moving its manifest to `manifests-stopped/TIME`. Before that, the settings are
//! saved in a directory next to it, which has the same name as the data that is set aside:
//!
//! | In `manifests-stopped/replaced-TIME` | Contents | Used by |
//! | --- | --- | --- |
//! | `*.yaml` | The old cluster's manifests and keys | An abort, and a restore of that data |
//! | `restored/*.yaml` | Those of the restored cluster | A restore that resumes |

use std::collections::BTreeMap;
use std::fs;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mainstay_etcd_admin::LOCAL_ENDPOINT;
use mainstay_local_host::files::{format_now, none_if_not_found, write_atomically};
use mainstay_local_host::terminal::{print, print_line};
use mainstay_local_host::wait::poll_until;
use mainstay_restore::{
    ApiServerKeys, Backup, CurrentData, LocalDeployment, MemberDir, RestoreIntent, RestoreRecord,
    StagingDir, new_old_data_name,
};
use mainstay_types::shell_quote;

use super::ClusterRestoreArgs;
use super::from_archive::{self, OtherHosts};
use super::host::{HostLayout, KUBERNETES_DIR, KUBERNETES_PODS, MANIFESTS_DIR, RunbookHost};
use super::resources::ResourceArchive;
use super::restore_plan::{self, API_SERVER, RestorePlan};
use crate::files::{ENCRYPTION_CONFIG_COPY, HostFiles};

/// Has one subdirectory per attempt. It shares a file system with the manifests directory, so moving
/// a manifest between the two is atomic.
pub(super) const STOPPED_MANIFESTS_DIR: &str = "/etc/kubernetes/manifests-stopped";
/// The subdirectory of the saved settings that has those of the restored cluster.
pub(super) const RESTORED_SETTINGS_DIR: &str = "restored";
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

/// Restores a backup, or aborts the unfinished restore.
pub(super) fn run(host: &RunbookHost, args: &ClusterRestoreArgs) -> Result<()> {
    let mut consent = args.consent.clone();
    // OpenShift's runbook restores a directory with no flags, and its tests have no terminal.
    consent.yes |= args.backup.as_deref().is_some_and(restore_plan::is_backup_dir)
        && !std::io::stdin().is_terminal();

    let plan = if args.abort {
        restore_plan::plan_abort(host, args, &consent)
    } else {
        restore_plan::plan_restore(host, args, &consent)
    };
    let RestorePlan { restore, mut pods } =
        plan.map_err(|error| anyhow!("{error:#}\nnothing was changed"))?;

    // The runbooks move the whole data directory away.
    let data_dir = restore.settings.data_dir.path().to_owned();
    let missing_dirs = Vec::from_iter(data_dir.ancestors().take_while(|dir| !dir.exists()));
    fs::create_dir_all(&data_dir).with_context(|| data_dir.display().to_string())?;
    let result = restore.run(&mut pods);
    for dir in missing_dirs {
        // This fails unless the directory is still empty, as after a dry run or a refusal.
        let _ = fs::remove_dir(dir);
    }
    result
}

/// Sets a stopped member's data aside.
pub(super) fn set_data_aside(data_dir: &Path) -> Result<()> {
    let dir = MemberDir::new(data_dir);
    dir.check_unused().context("stop the member first")?;
    match dir.set_member_aside(&new_old_data_name())? {
        Some(old_data) => {
            print_line(format_args!("The old data is in {}.", old_data.path().display()));
        }
        // The next step starts the member, which must not find its old data somewhere else.
        None if dir.list_old_data().is_empty() => bail!(
            "{} has no member. If the member keeps its data elsewhere, pass that directory. On a \
             new disk, leave this command out",
            data_dir.display()
        ),
        None => {
            print_line(format_args!("The data in {} is already set aside.", data_dir.display()))
        }
    }
    Ok(())
}

/// The static pods of this host, and what they are started with.
pub(super) struct StaticPods<'a> {
    pub(super) host: &'a RunbookHost,
    pub(super) args: &'a ClusterRestoreArgs,
    pub(super) layout: HostLayout,
    /// The manifests to start, by pod name.
    pub(super) manifests: BTreeMap<&'static str, String>,
    /// The keys of the Secrets, if they are to be replaced.
    pub(super) encryption_file: Option<Vec<u8>>,
    /// Whether those manifests and keys belong to the backup.
    pub(super) has_settings_of_backup: bool,
    /// The backup's static pod resources, if it has any.
    pub(super) resources: Option<ResourceArchive>,
    /// The rest of the control plane, if the restore takes care of it.
    pub(super) other_hosts: Option<OtherHosts>,
    /// Whether the backup is known to list only one member.
    pub(super) has_one_member: bool,
}

impl LocalDeployment for StaticPods<'_> {
    fn format_command(&self) -> String {
        self.args.format_command()
    }

    fn build_export(&self, url: &str, staging_dir: &StagingDir) -> Result<Command> {
        from_archive::build_export(self.host, url, &self.manifests["etcd"], staging_dir)
    }

    fn format_etcdctl(&self, current: &CurrentData) -> String {
        if self.layout != HostLayout::Kubeadm || self.host.root != Path::new("/") {
            return current.format_etcdctl();
        }
        // This flag also finds the settings and keys of the archive.
        match current {
            CurrentData::Member { endpoint, .. } if endpoint != LOCAL_ENDPOINT => {
                format!("etcdctl --kubeadm --endpoints {}", shell_quote(endpoint))
            }
            _ => "etcdctl --kubeadm".to_owned(),
        }
    }

    fn review(&mut self, backup: &Backup) -> Result<()> {
        self.has_one_member = backup.facts.members.len() == 1;
        if !self.has_settings_of_backup {
            restore_plan::choose_encryption(self, &backup.path)?;
        }
        if self.can_stop_other_members() {
            let etcd_manifest = &self.manifests["etcd"];
            self.other_hosts = Some(OtherHosts::find(self.host, self.args, etcd_manifest, backup)?);
        }
        Ok(())
    }

    fn read_api_server_keys(&self) -> Result<ApiServerKeys> {
        let yaml = self.manifests.get(API_SERVER).context("the API server has no manifest")?;
        ApiServerKeys::from_manifest(yaml, &self.host.root, |path| match &self.encryption_file {
            Some(keys) if path == self.host.path(ENCRYPTION_FILE) => Ok(keys.clone()),
            _ => fs::read(path),
        })
    }

    fn can_stop_other_members(&self) -> bool {
        self.args.archive.is_some() && HostFiles::new(&self.host.root).is_operator_installed()
    }

    fn stop_other_members(&mut self) -> Result<()> {
        let Some(other_hosts) = &self.other_hosts else { return Ok(()) };
        self.host.defer_signals(|| other_hosts.stop(self.host, self.args.timeout()))
    }

    fn save_settings(&mut self, record: &RestoreRecord) -> Result<()> {
        let dir = self.create_attempt_dir(&record.old_data_name)?;
        for pod in KUBERNETES_PODS.into_iter().chain(["etcd"]) {
            if let Some(yaml) = restore_plan::read_old_manifest(self.host, self.layout, pod)? {
                replace_file(&dir.join(self.layout.manifest_file_name(pod)), yaml.as_bytes())?;
            }
        }

        let restored_dir = dir.join(RESTORED_SETTINGS_DIR);
        fs::create_dir_all(&restored_dir).with_context(|| restored_dir.display().to_string())?;
        for (pod, yaml) in &self.manifests {
            replace_file(&restored_dir.join(self.layout.manifest_file_name(pod)), yaml.as_bytes())?;
        }
        if let Some(keys) = &self.encryption_file {
            replace_file(&restored_dir.join(ENCRYPTION_CONFIG_COPY), keys)?;
        }
        self.copy_encryption_file(&dir)?;
        Ok(mainstay_env_os::sync_directory(&dir)?)
    }

    fn resume_settings(&mut self, record: &RestoreRecord) -> Result<()> {
        let dir = self.host.path(STOPPED_MANIFESTS_DIR).join(&record.old_data_name);
        // The member's manifest may have been corrected since.
        self.load_settings(&dir.join(RESTORED_SETTINGS_DIR), &KUBERNETES_PODS)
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
            poll_until_ok(self.host, self.args.timeout(), || {
                let ids = self.host.find_containers(self.layout, name)?;
                ensure!(ids.is_empty(), "container {name} ({}) is still running", ids.join(" "));
                Ok(())
            })?;
        }
        Ok(())
    }

    fn start_member(&mut self, _may_wait: bool) -> Result<()> {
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

    fn has_started_clients(&self) -> bool {
        let is_installed =
            |pod| self.host.path(MANIFESTS_DIR).join(self.layout.manifest_file_name(pod)).exists();
        self.manifests.keys().copied().all(is_installed)
    }

    fn finish(&mut self, intent: RestoreIntent) -> Result<()> {
        if intent == RestoreIntent::Abort {
            return Ok(());
        }
        if self.can_stop_other_members() {
            let other_hosts = self.other_hosts.take();
            return from_archive::rejoin(
                self.host,
                self.args,
                &self.manifests["etcd"],
                other_hosts,
            );
        }

        if !self.has_one_member {
            let page = if self.host.has_operator_revisions() { "operator" } else { "kubeadm" };
            print_line(format_args!(
                "The cluster has one member now. To add others, see docs/kubernetes/{page}.md. Do \
                 not start them with their old data."
            ));
        }
        Ok(())
    }
}

impl StaticPods<'_> {
    /// Takes the keys, and the manifests of `pods`, from a directory of saved settings.
    pub(super) fn load_settings(&mut self, dir: &Path, pods: &[&'static str]) -> Result<()> {
        for pod in pods {
            let path = dir.join(self.layout.manifest_file_name(pod));
            self.manifests.extend(restore_plan::read_if_exists(&path)?.map(|yaml| (*pod, yaml)));
        }
        let keys = restore_plan::read_if_exists(&dir.join(ENCRYPTION_CONFIG_COPY))?;
        self.encryption_file = keys.map(String::into_bytes);
        Ok(())
    }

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
pub(super) fn replace_file(path: &Path, bytes: &[u8]) -> Result<()> {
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
    let observe = || {
        host.check_not_interrupted()?;
        Ok(attempt().inspect_err(|_| print(".")))
    };
    let result = poll_until(timeout, observe, Result::is_ok)
        .and_then(|result| result.with_context(|| format!("after {timeout:?}")));

    print_line(if result.is_ok() { "complete" } else { "" });
    result
}
