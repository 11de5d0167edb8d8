//! The files on the operator's host: manifests, revision directories and etcd's data directory.
//!
//! A *revision* is a numbered version of a component's static pod manifest. Each revision has a
//! directory under `static-pod-resources`, with a copy of the manifest and marker files.
//!
//! A revision's directory receives its final name only after its manifest has been renamed into
//! place. So even after a crash, every revision directory belongs to a revision that was either
//! installed or rejected. Only marker files are ever deleted.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::DateTime;
use mainstay_local_host::crash;
use mainstay_local_host::files::{none_if_not_found, write_atomically};
use mainstay_operator_plan::{InstalledComponent, KubeComponent};
use mainstay_restore::{EarlierRecord, MemberDir, RestoreRecord, new_old_data_name};
use mainstay_types::DataDir;

use crate::manifest;

/// Marker file in a revision directory. It shows that the pod has run healthily with that manifest.
pub(crate) const HEALTHY_MARKER: &str = "healthy";
/// Marker file in the directory of a failed revision. It contains the reason.
const FAILED_MARKER: &str = "failed";
/// File in a revision directory that records when the revision's rollout was requested.
const REQUEST_TIME_FILE: &str = "requested";
/// Copy of the encryption file in a kube-apiserver revision directory, so that backups include it.
pub(crate) const ENCRYPTION_CONFIG_COPY: &str = "encryption-config.yaml";
/// Copy of the CA certificate, which identifies the cluster that the revisions belong to.
const CA_COPY_FILE: &str = "ca.crt";
/// Marker file that shows that the operator has set up this host's archive.
const MANAGED_ARCHIVE_MARKER: &str = "archive-managed";
/// The operator's own manifest.
const OPERATOR_MANIFEST: &str = "mainstay-operator.yaml";
/// Directory of the scheduled backups, relative to the host's root directory.
pub(crate) const BACKUPS_DIR: &str = "var/lib/etcd-backups";
/// Directory under `/etc/kubernetes` to which manifests are moved while another host restores.
pub(crate) const STOPPED_FOR_RESTORE_DIR: &str = "manifests-stopped/for-restore";
/// `strftime` format of the timestamp in a backup's name. Scheduled backups use UTC.
pub(crate) const BACKUP_TIME_FORMAT: &str = "%Y-%m-%d_%H%M%S";

const ETCD_ENV: &str = "export ETCDCTL_CACERT=\"/etc/kubernetes/pki/etcd/ca.crt\"
export ETCDCTL_CERT=\"/etc/kubernetes/pki/apiserver-etcd-client.crt\"
export ETCDCTL_KEY=\"/etc/kubernetes/pki/apiserver-etcd-client.key\"
";

/// Access to the files under this host's root directory.
#[derive(Clone, Debug)]
pub(crate) struct HostFiles {
    root: PathBuf,
}

impl HostFiles {
    pub(crate) fn new(root: &Path) -> HostFiles {
        HostFiles { root: root.to_owned() }
    }

    /// Resolves a path relative to `/etc/kubernetes`, such as `pki/ca.crt`.
    pub(crate) fn kubernetes_path(&self, name: &str) -> PathBuf {
        self.root.join("etc/kubernetes").join(name)
    }

    /// Resolves an absolute host path against the root directory (`--root`).
    pub(crate) fn host_path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Stops a component as the runbook does, by moving its manifest out of the kubelet's
    /// directory.
    pub(crate) fn stop_for_restore(&self, component: KubeComponent) -> io::Result<()> {
        let manifest_path = self.manifest_path(component);
        let directory = self.kubernetes_path(STOPPED_FOR_RESTORE_DIR);
        create_private_dir(&directory)?;
        none_if_not_found(fs::rename(
            &manifest_path,
            directory.join(manifest_path.file_name().unwrap_or_default()),
        ))?;
        mainstay_env_os::sync_directory(self.kubernetes_path("manifests"))
    }

    fn manifest_path(&self, component: KubeComponent) -> PathBuf {
        self.kubernetes_path("manifests").join(format!("{}.yaml", component.name()))
    }

    /// Reads the installed manifest, or returns `None` if there is none.
    pub(crate) fn read_manifest(&self, component: KubeComponent) -> io::Result<Option<String>> {
        none_if_not_found(fs::read_to_string(self.manifest_path(component)))
    }

    /// Returns when the installed manifest was written.
    pub(crate) fn manifest_mtime(&self, component: KubeComponent) -> io::Result<SystemTime> {
        fs::metadata(self.manifest_path(component))?.modified()
    }

    /// Returns the installed manifest, falling back to the newest revision that has not failed.
    /// Manifests that kubeadm did not generate are skipped.
    pub(crate) fn newest_manifest(&self, component: KubeComponent) -> io::Result<Option<String>> {
        let is_from_kubeadm = |yaml: &String| manifest::has_kubeadm_labels(yaml, component.name());
        if let Some(yaml) = self.read_manifest(component)?.filter(is_from_kubeadm) {
            return Ok(Some(yaml));
        }

        let directories = self.list_revision_dirs(component)?;
        for directory in
            directories.values().rev().filter(|directory| !directory.join(FAILED_MARKER).exists())
        {
            let yaml =
                none_if_not_found(fs::read_to_string(manifest_copy_path(directory, component)))?;
            if let Some(yaml) = yaml.filter(is_from_kubeadm) {
                return Ok(Some(yaml));
            }
        }
        Ok(None)
    }

    fn resources_dir(&self) -> PathBuf {
        self.kubernetes_path("static-pod-resources")
    }

    fn revision_dir(&self, component: KubeComponent, revision: u32) -> PathBuf {
        self.resources_dir().join(format!("{}-pod-{revision}", component.name()))
    }

    fn list_revision_dirs(&self, component: KubeComponent) -> io::Result<BTreeMap<u32, PathBuf>> {
        let prefix = format!("{}-pod-", component.name());
        let mut revision_dirs = BTreeMap::new();
        for entry in none_if_not_found(fs::read_dir(self.resources_dir()))?.into_iter().flatten() {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let revision = name.strip_prefix(&prefix).and_then(|text| text.parse().ok());
            if let Some(revision) = revision {
                revision_dirs.insert(revision, path);
            }
        }
        Ok(revision_dirs)
    }

    /// Returns whether a run of `cluster-restore.sh` is in progress or has failed.
    pub(crate) fn has_unfinished_restore(&self) -> io::Result<bool> {
        let record_dir = self.kubernetes_path("manifests-stopped");
        let record = RestoreRecord::load(&record_dir).map_err(to_io_error)?;
        let earlier_record = EarlierRecord::load_unfinished(&record_dir).map_err(to_io_error)?;
        Ok(record.is_some() || earlier_record.is_some())
    }

    /// Moves aside the revisions, keys and backups of a previous cluster, which `kubeadm reset`
    /// does not delete. Returns the directory that now holds the revisions, if anything was moved.
    pub(crate) fn set_former_cluster_aside(&self) -> io::Result<Option<PathBuf>> {
        let recorded_ca =
            none_if_not_found(fs::read_to_string(self.resources_dir().join(CA_COPY_FILE)))?;
        let current_ca = none_if_not_found(fs::read_to_string(self.kubernetes_path("pki/ca.crt")))?;
        let Some((recorded_ca, current_ca)) =
            recorded_ca.zip(current_ca).filter(|(old, new)| old != new)
        else {
            return Ok(None);
        };

        // The CA has changed. This is only a CA rotation, not a reset, if the files share a
        // certificate, or if a manifest written by the operator remains (a reset removes them all).
        let mut has_operator_manifest = false;
        for component in KubeComponent::ALL {
            has_operator_manifest |=
                self.read_manifest(component)?.as_deref().and_then(manifest::revision).is_some();
        }
        if have_common_certificate(&recorded_ca, &current_ca) || has_operator_manifest {
            write_text(&self.resources_dir(), CA_COPY_FILE, &current_ca)?;
            return Ok(None);
        }

        let old_files_dir_name = format!("former-cluster-{}", Timestamp::now().as_second());
        // Move the backups into a subdirectory, because they may be on a separate file system.
        let backups_dir = self.root.join(BACKUPS_DIR);
        for backup in none_if_not_found(list_backups(&backups_dir))?.unwrap_or_default() {
            let old_files_dir = backups_dir.join(&old_files_dir_name);
            create_private_dir(&old_files_dir)?;
            fs::rename(&backup, old_files_dir.join(backup.file_name().unwrap_or_default()))?;
        }

        // The keys are still in use if they were copied here for a join, or if only the CA changed.
        let api_server_manifest = self.read_manifest(KubeComponent::ApiServer)?.unwrap_or_default();
        let are_keys_used =
            manifest::may_have_flag(&api_server_manifest, "encryption-provider-config");
        let keys_dir = (!are_keys_used).then_some("encryption");
        let old_files_dir = self.kubernetes_path(&old_files_dir_name);
        create_private_dir(&old_files_dir)?;
        // Move the directory with the recorded CA last. After a crash, the mismatch is then
        // detected again and the remaining directories are moved.
        for directory in keys_dir.into_iter().chain(["manifests-stopped", "static-pod-resources"]) {
            none_if_not_found(fs::rename(
                self.kubernetes_path(directory),
                old_files_dir.join(directory),
            ))?;
        }
        Ok(Some(old_files_dir))
    }

    /// Returns whether the kubelet has the operator's manifest.
    pub(crate) fn is_operator_installed(&self) -> bool {
        self.kubernetes_path("manifests").join(OPERATOR_MANIFEST).exists()
    }

    /// Returns whether the operator has set up this host's archive.
    pub(crate) fn is_archive_managed(&self) -> io::Result<bool> {
        self.resources_dir().join(MANAGED_ARCHIVE_MARKER).try_exists()
    }

    /// Records whether the operator is in charge of this host's archive.
    pub(crate) fn set_archive_managed(&self, is_managed: bool) -> io::Result<()> {
        let directory = self.resources_dir();
        if is_managed {
            create_private_dir(&directory)?;
            return write_if_changed(&directory, MANAGED_ARCHIVE_MARKER, "");
        }
        none_if_not_found(fs::remove_file(directory.join(MANAGED_ARCHIVE_MARKER))).map(drop)
    }

    /// Renames the operator's pod to `etcd`, the name that OpenShift's runbooks expect.
    /// The manifest ships with a different name, because a pod named `etcd` would displace the
    /// member's pod if the operator were installed on OpenShift by mistake.
    pub(crate) fn rename_operator_pod(&self) -> io::Result<()> {
        let directory = self.kubernetes_path("manifests");
        let name = OPERATOR_MANIFEST;
        let Some(text) = none_if_not_found(fs::read_to_string(directory.join(name)))? else {
            return Ok(());
        };
        write_if_changed(
            &directory,
            name,
            &text.replace("\n  name: etcd-operator\n", "\n  name: etcd\n"),
        )
    }

    /// Records and returns when the manifest was first found missing. Returns `None` if it exists
    /// or has no revisions. The time is kept on disk, because a restore rolls back the API objects.
    pub(crate) fn track_missing_manifest(
        &self,
        component: KubeComponent,
        now: u64,
    ) -> io::Result<Option<u64>> {
        let name = missing_marker_name(component);
        let path = self.resources_dir().join(&name);
        if self.read_manifest(component)?.is_some()
            || self.list_revision_dirs(component)?.is_empty()
        {
            none_if_not_found(fs::remove_file(path))?;
            return Ok(None);
        }

        if read_number_from_file(&path)?.is_none() {
            write_text(&self.resources_dir(), &name, &now.to_string())?;
        }
        read_number_from_file(&path)
    }

    /// Returns the path and contents of each file in every component's newest healthy revision.
    pub(crate) fn resources_to_back_up(&self) -> io::Result<Vec<(String, Vec<u8>)>> {
        let mut entries = Vec::new();
        for component in KubeComponent::ALL {
            let name = component.name();
            let mut directories = self.list_revision_dirs(component)?.into_iter();
            let (revision, directory) = directories
                .rfind(|(_, directory)| directory.join(HEALTHY_MARKER).exists())
                .ok_or_else(|| io::Error::other(format!("{name} has no healthy revision yet")))?;
            for file in [
                &format!("{name}-pod.yaml"),
                HEALTHY_MARKER,
                REQUEST_TIME_FILE,
                ENCRYPTION_CONFIG_COPY,
            ] {
                let entry_path = format!("static-pod-resources/{name}-pod-{revision}/{file}");
                if let Some(bytes) = none_if_not_found(fs::read(directory.join(file)))? {
                    entries.push((entry_path, bytes));
                }
            }
        }
        Ok(entries)
    }

    /// Reads a component's state from its files, without probing its process.
    pub(crate) fn read_state(&self, component: KubeComponent) -> io::Result<InstalledComponent> {
        let directories = self.list_revision_dirs(component)?;
        let newest_revision = directories.keys().next_back().copied().unwrap_or(0);
        let yaml = self.read_manifest(component)?;
        let mut state = InstalledComponent { newest_revision, ..InstalledComponent::default() };
        state.requested_at = read_number_from_file(
            &self.revision_dir(component, newest_revision).join(REQUEST_TIME_FILE),
        )?
        .unwrap_or(0);

        for (number, directory) in directories.iter().rev() {
            if state.failed_revision.is_none()
                && let Some(reason) =
                    none_if_not_found(fs::read_to_string(directory.join(FAILED_MARKER)))?
            {
                state.failed_revision = Some(*number);
                state.failure_reason = reason;
            }
        }

        let Some(yaml) = yaml else { return Ok(state) };
        let revision = manifest::revision(&yaml)
            .unwrap_or_else(|| revision_for_kubeadm_manifest(&directories));
        state.revision = Some(revision);
        if let Some(directory) = directories.get(&revision) {
            let saved_yaml =
                none_if_not_found(fs::read_to_string(manifest_copy_path(directory, component)))?;
            // Treat a manifest that is not kubeadm's, such as the restore pod's, as already saved.
            // Saving it would overwrite the copy of kubeadm's manifest.
            state.is_recorded = saved_yaml.as_ref() == Some(&yaml)
                || !manifest::has_kubeadm_labels(&yaml, component.name());
            state.was_healthy = directory.join(HEALTHY_MARKER).exists();
        }

        let manifest_mtime = self.manifest_mtime(component)?;
        state.age_secs = manifest_mtime.elapsed().unwrap_or(Duration::ZERO).as_secs();
        state.rollback_revision =
            self.find_rollback_revision(component, revision, &yaml, &directories)?;
        Ok(state)
    }

    /// Returns the newest earlier revision that was healthy and is safe to roll back to.
    /// etcd never rolls back to a different image, since the current one may have migrated the
    /// data.
    fn find_rollback_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
        directories: &BTreeMap<u32, PathBuf>,
    ) -> io::Result<Option<u32>> {
        for (number, directory) in directories.range(..revision).rev() {
            let Some(saved_yaml) =
                none_if_not_found(fs::read_to_string(manifest_copy_path(directory, component)))?
            else {
                continue;
            };

            // Never roll back to the flags from before a join. With those flags, a member that has
            // no data yet would bootstrap an empty cluster.
            let has_same_flag =
                |name| manifest::flag_value(&saved_yaml, name) == manifest::flag_value(yaml, name);
            let is_compatible = component != KubeComponent::Etcd
                || manifest::image(&saved_yaml) == manifest::image(yaml)
                    && has_same_flag("initial-cluster")
                    && has_same_flag("initial-cluster-state");
            // Never re-enable encryption. After the restore of a backup that predates encryption,
            // the other API servers would lack the keys to read what this one writes.
            let has_encryption = |yaml| manifest::may_have_flag(yaml, "encryption-provider-config");
            let adds_encryption = has_encryption(&saved_yaml) && !has_encryption(yaml);

            if directory.join(HEALTHY_MARKER).exists() && is_compatible && !adds_encryption {
                return Ok(Some(*number));
            }
        }
        Ok(None)
    }

    /// Copies the installed manifest to its revision directory. A manifest without a revision was
    /// written by kubeadm and is already running, so a new directory for it is marked healthy.
    pub(crate) fn record_revision(
        &self,
        component: KubeComponent,
        revision: u32,
    ) -> io::Result<()> {
        let Some(yaml) = self.read_manifest(component)? else { return Ok(()) };
        let directory = self.revision_dir(component, revision);
        if !directory.is_dir() {
            let is_from_kubeadm = manifest::revision(&yaml).is_none();
            let staged_dir = self.write_staging_dir(component, revision, &yaml)?;
            if is_from_kubeadm {
                write_text(&staged_dir, HEALTHY_MARKER, "")?;
            }
            return self.commit_staging_dir(&staged_dir, &directory);
        }

        write_text(&directory, &format!("{}-pod.yaml", component.name()), &yaml)
    }

    /// Records that a revision has been healthy, which makes it eligible for rollbacks and backups.
    pub(crate) fn mark_healthy(&self, component: KubeComponent, revision: u32) -> io::Result<()> {
        let directory = self.revision_dir(component, revision);
        // A manifest that timed out stays installed if there is nothing to roll back to. It can
        // still become healthy, so clear any earlier failure.
        none_if_not_found(fs::remove_file(directory.join(FAILED_MARKER)))?;
        write_text(&directory, HEALTHY_MARKER, "")
    }

    /// Marks `revision` as failed, and reinstalls `previous_revision` if there is one.
    pub(crate) fn revert_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        previous_revision: Option<u32>,
        reason: &str,
    ) -> io::Result<()> {
        write_text(&self.revision_dir(component, revision), FAILED_MARKER, reason)?;
        let Some(previous_revision) = previous_revision else { return Ok(()) };
        let saved_yaml = fs::read_to_string(manifest_copy_path(
            &self.revision_dir(component, previous_revision),
            component,
        ))?;
        self.write_manifest(component, &saved_yaml)
    }

    /// Installs a new revision, which causes the kubelet to replace the pod.
    pub(crate) fn install_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
        requested_at: u64,
    ) -> io::Result<()> {
        let staged_dir = self.stage_revision(component, revision, yaml, requested_at)?;
        self.install_staged(&staged_dir, component, revision, yaml)
    }

    /// Writes a new revision to a staging directory, where it has no effect yet. Returns the path.
    pub(crate) fn stage_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
        requested_at: u64,
    ) -> io::Result<PathBuf> {
        let staged_dir = self.write_staging_dir(component, revision, yaml)?;
        // Remove any marker left by an earlier attempt that crashed.
        for marker in [HEALTHY_MARKER, FAILED_MARKER] {
            none_if_not_found(fs::remove_file(staged_dir.join(marker)))?;
        }
        write_text(&staged_dir, REQUEST_TIME_FILE, &requested_at.to_string())?;
        Ok(staged_dir)
    }

    /// Installs the manifest of a staged revision, and gives its directory the final name.
    pub(crate) fn install_staged(
        &self,
        staged_dir: &Path,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
    ) -> io::Result<()> {
        self.write_manifest(component, yaml)?;
        none_if_not_found(fs::remove_file(
            self.resources_dir().join(missing_marker_name(component)),
        ))?;
        self.commit_staging_dir(staged_dir, &self.revision_dir(component, revision))
    }

    /// Assigns a new, healthy revision to the installed manifest without restarting the pod.
    pub(crate) fn renumber_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        requested_at: u64,
    ) -> io::Result<()> {
        let Some(yaml) = self.read_manifest(component)? else { return Ok(()) };
        let yaml = manifest::with_revision(&yaml, revision);
        let staged_dir = self.stage_revision(component, revision, &yaml, requested_at)?;
        write_text(&staged_dir, HEALTHY_MARKER, "")?;
        self.install_staged(&staged_dir, component, revision, &yaml)
    }

    /// Records a revision as failed without ever installing it.
    pub(crate) fn reject_revision(
        &self,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
        requested_at: u64,
        reason: &str,
    ) -> io::Result<()> {
        let staged_dir = self.stage_revision(component, revision, yaml, requested_at)?;
        write_text(&staged_dir, FAILED_MARKER, reason)?;
        self.commit_staging_dir(&staged_dir, &self.revision_dir(component, revision))
    }

    fn write_manifest(&self, component: KubeComponent, yaml: &str) -> io::Result<()> {
        write_text(&self.kubernetes_path("manifests"), &format!("{}.yaml", component.name()), yaml)
    }

    /// Writes a revision's files to a hidden directory that is not listed as a revision. Files from
    /// an earlier attempt are kept, because they are the only record of the request time.
    fn write_staging_dir(
        &self,
        component: KubeComponent,
        revision: u32,
        yaml: &str,
    ) -> io::Result<PathBuf> {
        let staged_dir =
            self.resources_dir().join(format!(".{}-pod-{revision}.new", component.name()));
        create_private_dir(&staged_dir)?;
        write_text(&staged_dir, &format!("{}-pod.yaml", component.name()), yaml)?;
        if component == KubeComponent::ApiServer
            && let Some(keys) = self.read_encryption_file()?
        {
            write_text(&staged_dir, ENCRYPTION_CONFIG_COPY, &keys)?;
        }
        Ok(staged_dir)
    }

    fn commit_staging_dir(&self, staged_dir: &Path, directory: &Path) -> io::Result<()> {
        fs::rename(staged_dir, directory)?;
        mainstay_env_os::sync_directory(self.resources_dir())
    }

    /// Returns the encryption file of this host's API server.
    pub(crate) fn read_encryption_file(&self) -> io::Result<Option<String>> {
        none_if_not_found(fs::read_to_string(self.kubernetes_path("encryption/config.yaml")))
    }

    /// Writes the encryption file, a permanent copy so that no key is ever lost, and the copies in
    /// the revision directories that `cluster-backup.sh` saves.
    pub(crate) fn write_encryption_file(&self, text: &str, hash: &str) -> io::Result<()> {
        let directory = self.kubernetes_path("encryption");
        create_private_dir(&directory)?;
        write_if_changed(
            &directory,
            &format!("config-{}.yaml", hash.get(..16).unwrap_or(hash)),
            text,
        )?;

        // Backups use the newest healthy revision, so update that one and all later ones.
        for revision_dir in self.list_revision_dirs(KubeComponent::ApiServer)?.values().rev() {
            write_if_changed(revision_dir, ENCRYPTION_CONFIG_COPY, text)?;
            if revision_dir.join(HEALTHY_MARKER).exists() {
                break;
            }
        }

        write_if_changed(&directory, "config.yaml", text)
    }

    /// Records the cluster's CA, and writes the certificate paths that `cluster-backup.sh` reads.
    pub(crate) fn write_ca_and_script_env(&self) -> io::Result<()> {
        let directory = self.resources_dir().join("etcd-certs/configmaps/etcd-scripts");
        create_private_dir(&directory)?;
        write_if_changed(
            &self.resources_dir(),
            CA_COPY_FILE,
            &fs::read_to_string(self.kubernetes_path("pki/ca.crt"))?,
        )?;
        write_if_changed(&directory, "etcd.env", ETCD_ENV)
    }

    /// Returns whether etcd's data directory contains a `member` directory.
    pub(crate) fn has_data(&self) -> io::Result<bool> {
        DataDir::new(&self.root.join("var/lib/etcd")).member.try_exists()
    }

    /// Moves the data of another cluster aside, within etcd's data directory.
    pub(crate) fn set_data_aside(&self) -> io::Result<Option<PathBuf>> {
        let dir = MemberDir::new(&self.root.join("var/lib/etcd"));
        let old_data = dir.set_member_aside(&new_old_data_name()).map_err(to_io_error)?;
        Ok(old_data.map(|dir| dir.path().to_owned()))
    }
}

/// Keeps the causes of an error in its message.
pub(crate) fn to_io_error(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

/// Lists the scheduled backups, oldest first. Entries whose name is not a timestamp are skipped.
pub(crate) fn list_backups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut backups = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if DateTime::strptime(BACKUP_TIME_FORMAT, entry.file_name().as_encoded_bytes()).is_ok() {
            backups.push(entry.path());
        }
    }
    backups.sort();
    Ok(backups)
}

/// Returns the revision assigned to a manifest that kubeadm wrote, which carries no revision
/// itself: the newest revision that has not failed, or 1 if there is none.
fn revision_for_kubeadm_manifest(directories: &BTreeMap<u32, PathBuf>) -> u32 {
    let newest_entry =
        directories.iter().rfind(|(_, directory)| !directory.join(FAILED_MARKER).exists());
    newest_entry.map_or(1, |(number, _)| *number)
}

fn missing_marker_name(component: KubeComponent) -> String {
    format!("{}-missing", component.name())
}

/// Returns whether two PEM files have a certificate in common.
fn have_common_certificate(pem: &str, other_pem: &str) -> bool {
    let mut certificate_bodies =
        pem.split("-----").map(str::trim).filter(|part| !part.contains("CERTIFICATE"));
    certificate_bodies.any(|body| !body.is_empty() && other_pem.contains(body))
}

fn read_number_from_file(path: &Path) -> io::Result<Option<u64>> {
    Ok(none_if_not_found(fs::read_to_string(path))?.and_then(|text| text.parse().ok()))
}

fn manifest_copy_path(directory: &Path, component: KubeComponent) -> PathBuf {
    directory.join(format!("{}-pod.yaml", component.name()))
}

/// Creates a directory that only its owner can access.
pub(crate) fn create_private_dir(directory: &Path) -> io::Result<()> {
    mainstay_env_os::create_private_directory(directory)
}

/// Writes a file unless it already contains `text`.
fn write_if_changed(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let old_contents = none_if_not_found(fs::read(directory.join(name)))?;
    if old_contents.as_deref() == Some(text.as_bytes()) {
        Ok(())
    } else {
        write_text(directory, name, text)
    }
}

fn write_text(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let add_path_to_error =
        |error| io::Error::other(format!("{}: {error}", directory.join(name).display()));
    write_atomically(directory, name, text.as_bytes()).map_err(add_path_to_error)?;
    crash::inject_after((directory, name, text));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETCD_MANIFEST: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    /// Creates a temporary root directory with kubeadm's etcd manifest and a data directory.
    fn create_kubeadm_host(name: &str) -> (PathBuf, HostFiles) {
        let root = mainstay_testing::temp_path(name);
        fs::create_dir_all(root.join("etc/kubernetes/manifests")).unwrap();
        fs::create_dir_all(root.join("var/lib/etcd/member")).unwrap();
        let files = HostFiles::new(&root);
        fs::write(files.manifest_path(KubeComponent::Etcd), ETCD_MANIFEST).unwrap();
        (root, files)
    }

    #[test]
    fn host_file_checks_fail_on_unreadable_directories() {
        let root = tempfile::tempdir().unwrap();
        for name in ["etc", "var"] {
            std::os::unix::fs::symlink(name, root.path().join(name)).unwrap();
        }

        let files = HostFiles::new(root.path());
        assert!(files.has_data().is_err());
        assert!(files.has_unfinished_restore().is_err());
    }

    #[test]
    fn reverting_failed_pod_revision_restores_kubeadm_manifest() {
        let (root, files) = create_kubeadm_host("revisions");
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.revision, state.newest_revision, state.is_recorded), (Some(1), 0, false));

        files.record_revision(KubeComponent::Etcd, 1).unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert!(state.is_recorded && state.was_healthy && state.newest_revision == 1, "{state:?}");

        files
            .install_revision(KubeComponent::Etcd, 2, &manifest::with_revision(ETCD_MANIFEST, 2), 7)
            .unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!(
            (state.revision, state.newest_revision, state.rollback_revision),
            (Some(2), 2, Some(1))
        );
        assert!(state.is_recorded && !state.was_healthy, "{state:?}");

        files.revert_revision(KubeComponent::Etcd, 2, Some(1), "no start").unwrap();
        assert_eq!(
            files.read_manifest(KubeComponent::Etcd).unwrap().as_deref(),
            Some(ETCD_MANIFEST)
        );
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.revision, state.failed_revision), (Some(1), Some(2)));
        assert_eq!((state.failure_reason.as_str(), state.was_healthy), ("no start", true));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn rollback_never_selects_manifest_that_reenables_encryption() {
        let (root, files) = create_kubeadm_host("old-keys");
        let component = KubeComponent::ApiServer;
        let manifest_with_keys =
            manifest::with_flag(ETCD_MANIFEST, "encryption-provider-config", "/config.yaml");
        files.write_manifest(component, &manifest_with_keys).unwrap();
        files.record_revision(component, 1).unwrap();

        files
            .install_revision(component, 2, &manifest::with_revision(&manifest_with_keys, 2), 7)
            .unwrap();
        assert_eq!(files.read_state(component).unwrap().rollback_revision, Some(1));

        files
            .install_revision(component, 3, &manifest::with_revision(ETCD_MANIFEST, 3), 8)
            .unwrap();
        assert_eq!(files.read_state(component).unwrap().rollback_revision, None);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn pod_revision_directory_is_completed_after_crash_during_install() {
        let (root, files) = create_kubeadm_host("crash");
        files.record_revision(KubeComponent::Etcd, 1).unwrap();
        let yaml = manifest::with_revision(ETCD_MANIFEST, 2);
        files.write_staging_dir(KubeComponent::Etcd, 2, &yaml).unwrap();
        files.write_manifest(KubeComponent::Etcd, &yaml).unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.revision, state.newest_revision, state.is_recorded), (Some(2), 1, false));

        files.record_revision(KubeComponent::Etcd, 2).unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert!(state.is_recorded && !state.was_healthy && state.newest_revision == 2, "{state:?}");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn saved_manifest_copy_follows_kubeadm_upgrade_but_ignores_restore_pod() {
        let (root, files) = create_kubeadm_host("adopted");
        files.record_revision(KubeComponent::Etcd, 1).unwrap();
        files
            .install_revision(KubeComponent::Etcd, 2, &manifest::with_revision(ETCD_MANIFEST, 2), 7)
            .unwrap();
        files.mark_healthy(KubeComponent::Etcd, 2).unwrap();

        let upgraded_manifest = ETCD_MANIFEST.replace("image: localhost", "image: upgraded");
        files.write_manifest(KubeComponent::Etcd, &upgraded_manifest).unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.revision, state.is_recorded, state.was_healthy), (Some(2), false, true));
        files.record_revision(KubeComponent::Etcd, 2).unwrap();

        let restore_pod = include_str!("../../../../deploy/restore-etcd-pod.yaml");
        files.write_manifest(KubeComponent::Etcd, restore_pod).unwrap();
        assert!(files.read_state(KubeComponent::Etcd).unwrap().is_recorded);
        assert_eq!(
            files.newest_manifest(KubeComponent::Etcd).unwrap().as_deref(),
            Some(&*upgraded_manifest)
        );
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn joining_member_never_rolls_back_to_bootstrap_flags() {
        let (root, files) = create_kubeadm_host("joining");
        files.record_revision(KubeComponent::Etcd, 1).unwrap();
        fs::remove_file(files.manifest_path(KubeComponent::Etcd)).unwrap();
        assert_eq!(files.track_missing_manifest(KubeComponent::Etcd, 5).unwrap(), Some(5));
        assert_eq!(files.track_missing_manifest(KubeComponent::Etcd, 6).unwrap(), Some(5));

        let yaml = manifest::with_flag(ETCD_MANIFEST, "initial-cluster-state", "existing");
        files
            .install_revision(KubeComponent::Etcd, 2, &manifest::with_revision(&yaml, 2), 7)
            .unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.rollback_revision, state.requested_at), (None, 7));

        fs::remove_file(files.manifest_path(KubeComponent::Etcd)).unwrap();
        assert_eq!(files.track_missing_manifest(KubeComponent::Etcd, 8).unwrap(), Some(8));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn rejecting_or_renumbering_pod_revision_leaves_pod_unchanged() {
        let (root, files) = create_kubeadm_host("no-restart");
        files.record_revision(KubeComponent::Etcd, 1).unwrap();
        files.reject_revision(KubeComponent::Etcd, 2, "wrong", 7, "no such flag").unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!(
            (state.revision, state.failed_revision, state.was_healthy),
            (Some(1), Some(2), true)
        );

        files.renumber_revision(KubeComponent::Etcd, 3, 8).unwrap();
        let state = files.read_state(KubeComponent::Etcd).unwrap();
        assert_eq!((state.revision, state.was_healthy, state.requested_at), (Some(3), true, 8));
        assert!(manifest::is_same_pod(
            &files.read_manifest(KubeComponent::Etcd).unwrap().unwrap(),
            ETCD_MANIFEST
        ));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn files_from_before_kubeadm_reset_are_moved_aside_except_keys_in_use() {
        for are_keys_used in [false, true] {
            let (root, files) = create_kubeadm_host("reset");
            let backup = root.join(BACKUPS_DIR).join("2026-01-01_000000");
            for directory in [&backup, &files.kubernetes_path("pki")] {
                fs::create_dir_all(directory).unwrap();
            }
            fs::write(files.kubernetes_path("pki/ca.crt"), "first").unwrap();
            files.write_ca_and_script_env().unwrap();
            files.record_revision(KubeComponent::Etcd, 3).unwrap();
            files.write_encryption_file("keys", "1111").unwrap();

            // A CA rotation must not be mistaken for a new cluster.
            for ca_pem in ["first", "first-----END CERTIFICATE-----next", "next"] {
                fs::write(files.kubernetes_path("pki/ca.crt"), ca_pem).unwrap();
                assert_eq!(files.set_former_cluster_aside().unwrap(), None, "{ca_pem}");
            }

            fs::write(files.kubernetes_path("pki/ca.crt"), "second").unwrap();
            if are_keys_used {
                let yaml = manifest::with_flag(
                    ETCD_MANIFEST,
                    "encryption-provider-config",
                    "/config.yaml",
                );
                files.write_manifest(KubeComponent::ApiServer, &yaml).unwrap();
            }
            let old_files_dir = files.set_former_cluster_aside().unwrap().unwrap();
            assert!(
                old_files_dir.join("static-pod-resources/etcd-pod-3").exists() && !backup.exists()
            );
            assert_eq!(files.read_state(KubeComponent::Etcd).unwrap().newest_revision, 0);
            assert_eq!(files.read_encryption_file().unwrap().is_some(), are_keys_used);
            assert_eq!(files.set_former_cluster_aside().unwrap(), None);
            fs::remove_dir_all(root).unwrap();
        }
    }

    #[test]
    fn old_member_directory_is_moved_aside_instead_of_deleted() {
        let (root, files) = create_kubeadm_host("data");
        let old_files_dir = files.set_data_aside().unwrap().unwrap();
        assert!(old_files_dir.join("member").is_dir() && !files.has_data().unwrap());
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn replacing_encryption_file_keeps_copy_of_old_keys() {
        let (root, files) = create_kubeadm_host("key-copies");
        files.write_encryption_file("first", "1111").unwrap();
        files.write_encryption_file("second", "2222").unwrap();

        assert_eq!(files.read_encryption_file().unwrap().as_deref(), Some("second"));
        let first_copy =
            fs::read_to_string(files.kubernetes_path("encryption/config-1111.yaml")).unwrap();
        assert_eq!(first_copy, "first");
        fs::remove_dir_all(root).unwrap();
    }
}
