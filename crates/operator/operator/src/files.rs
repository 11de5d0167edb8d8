//! Files of the operator's own host: manifests, revision directories, and etcd's data directory.
//!
//! A manifest is renamed into place, and its directory gets its final name afterwards. So a
//! directory always belongs to a revision that was in place or was refused, whatever a crash has
//! interrupted. Nothing is deleted but markers.

use std::collections::BTreeMap;
use std::fs::{self};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::DateTime;
use mainstay_operator_plan::{Component, Installed};
use mainstay_types::DataDir;

use crate::{crash, manifest};

/// Marker of a revision that has been healthy.
pub(crate) const HEALTHY: &str = "healthy";
/// Marker of a revision that has failed, with the reason.
const FAILED: &str = "failed";
/// File of a revision with the time of the request for which it was installed.
const REQUESTED: &str = "requested";
/// Copy of the encryption file in a revision of the API server, which backups contain.
pub(crate) const KEYS: &str = "encryption-config.yaml";
/// Copy of the certificate of the cluster's CA, which tells whose revisions a host has.
const CA: &str = "ca.crt";
/// Directory of the scheduled backups, below the root directory.
pub(crate) const BACKUPS: &str = "var/lib/etcd-backups";
/// Directory below `/etc/kubernetes` with the manifests that another host's restore has stopped.
pub(crate) const STOPPED_FOR_RESTORE: &str = "manifests-stopped/for-restore";
/// Name of a backup's directory: the time in UTC.
pub(crate) const BACKUP_NAME: &str = "%Y-%m-%d_%H%M%S";

const ETCD_ENV: &str = "export ETCDCTL_CACERT=\"/etc/kubernetes/pki/etcd/ca.crt\"
export ETCDCTL_CERT=\"/etc/kubernetes/pki/apiserver-etcd-client.crt\"
export ETCDCTL_KEY=\"/etc/kubernetes/pki/apiserver-etcd-client.key\"
";

/// Files below the root directory of this host.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    root: PathBuf,
}

impl Files {
    pub(crate) fn new(root: &Path) -> Files {
        Files { root: root.to_owned() }
    }

    /// Returns the path of a file of kubeadm, such as `pki/ca.crt`.
    pub(crate) fn kubernetes(&self, name: &str) -> PathBuf {
        self.root.join("etc/kubernetes").join(name)
    }

    /// Returns the place of a path of the host.
    pub(crate) fn on_host(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Stops a component as the runbook does: its manifest moves to where the kubelet ignores it.
    pub(crate) fn stop_for_restore(&self, component: Component) -> io::Result<()> {
        let from = self.manifest_path(component);
        let directory = self.kubernetes(STOPPED_FOR_RESTORE);
        create_private(&directory)?;
        optional(fs::rename(&from, directory.join(from.file_name().unwrap_or_default())))?;
        mainstay_env_os::sync_directory(self.kubernetes("manifests"))
    }

    fn manifest_path(&self, component: Component) -> PathBuf {
        self.kubernetes("manifests").join(format!("{}.yaml", component.name()))
    }

    /// Returns the manifest in place.
    pub(crate) fn manifest(&self, component: Component) -> io::Result<Option<String>> {
        optional(fs::read_to_string(self.manifest_path(component)))
    }

    /// Returns the time at which the manifest was put in place.
    pub(crate) fn placed(&self, component: Component) -> io::Result<SystemTime> {
        fs::metadata(self.manifest_path(component))?.modified()
    }

    /// Returns the manifest in place, or else that of the newest revision that has not failed.
    pub(crate) fn newest_manifest(&self, component: Component) -> io::Result<Option<String>> {
        let is_kubeadms = |text: &String| manifest::is_kubeadms(text, component.name());
        if let Some(text) = self.manifest(component)?.filter(is_kubeadms) {
            return Ok(Some(text));
        }
        let directories = self.directories(component)?;
        for directory in
            directories.values().rev().filter(|directory| !directory.join(FAILED).exists())
        {
            let text = optional(fs::read_to_string(copy_in(directory, component)))?;
            if let Some(text) = text.filter(is_kubeadms) {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    fn resources(&self) -> PathBuf {
        self.kubernetes("static-pod-resources")
    }

    fn directory(&self, component: Component, revision: u32) -> PathBuf {
        self.resources().join(format!("{}-pod-{revision}", component.name()))
    }

    fn directories(&self, component: Component) -> io::Result<BTreeMap<u32, PathBuf>> {
        let prefix = format!("{}-pod-", component.name());
        let mut found = BTreeMap::new();
        for entry in optional(fs::read_dir(self.resources()))?.into_iter().flatten() {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let revision = name.strip_prefix(&prefix).and_then(|text| text.parse().ok());
            if let Some(revision) = revision {
                found.insert(revision, path);
            }
        }
        Ok(found)
    }

    /// Returns the file that `cluster-restore.sh` has while it runs, or after it has failed.
    pub(crate) fn unfinished_restore(&self) -> io::Result<Option<PathBuf>> {
        let attempts = optional(fs::read_dir(self.kubernetes("manifests-stopped")))?;
        for attempt in attempts.into_iter().flatten() {
            let attempt = attempt?;
            let script = attempt.path().join("go-back.sh");
            if attempt.file_type()?.is_dir() && script.try_exists()? {
                return Ok(Some(script));
            }
        }
        Ok(None)
    }

    /// Moves the revisions, keys and backups aside that `kubeadm reset` has left of another
    /// cluster. Returns their new directory, if there were any.
    pub(crate) fn set_former_cluster_aside(&self) -> io::Result<Option<PathBuf>> {
        let noted = optional(fs::read_to_string(self.resources().join(CA)))?;
        let current = optional(fs::read_to_string(self.kubernetes("pki/ca.crt")))?;
        let Some((noted, current)) = noted.zip(current).filter(|(old, new)| old != new) else {
            return Ok(None);
        };
        // A rotation has both CAs for a while, and a reset removes all manifests.
        let mut has_revision = false;
        for component in Component::ALL {
            has_revision |=
                self.manifest(component)?.as_deref().and_then(manifest::revision).is_some();
        }
        if share_certificate(&noted, &current) || has_revision {
            return write(&self.resources(), CA, &current).map(|()| None);
        }
        let name = format!("former-cluster-{}", Timestamp::now().as_second());
        // Within their directory, which may be a file system of its own.
        let backups = self.root.join(BACKUPS);
        for backup in optional(list_backups(&backups))?.unwrap_or_default() {
            let aside = backups.join(&name);
            create_private(&aside)?;
            fs::rename(&backup, aside.join(backup.file_name().unwrap_or_default()))?;
        }
        // The keys are in use after a join with a copy of them, or after a change of the CA.
        let server = self.manifest(Component::ApiServer)?.unwrap_or_default();
        let are_keys_used = manifest::flag(&server, "encryption-provider-config").is_some();
        let keys = Some("encryption").filter(|_| !are_keys_used);
        let aside = self.kubernetes(&name);
        create_private(&aside)?;
        // The directory with the noted CA goes last, so that a crash is made good.
        for directory in keys.into_iter().chain(["manifests-stopped", "static-pod-resources"]) {
            optional(fs::rename(self.kubernetes(directory), aside.join(directory)))?;
        }
        Ok(Some(aside))
    }

    /// Gives the operator's own pod the name that the pods of etcd have in OpenShift's runbooks.
    /// The manifest is shipped with another name, because on OpenShift it would displace the
    /// member.
    pub(crate) fn rename_own_pod(&self) -> io::Result<()> {
        let directory = self.kubernetes("manifests");
        let name = "mainstay-operator.yaml";
        let Some(text) = optional(fs::read_to_string(directory.join(name)))? else { return Ok(()) };
        update(&directory, name, &text.replace("\n  name: etcd-operator\n", "\n  name: etcd\n"))
    }

    /// Notes when a manifest was first seen to be gone, and returns this time. The note is on the
    /// disk, because a restore takes the objects back in time.
    pub(crate) fn note_missing(&self, component: Component, now: u64) -> io::Result<Option<u64>> {
        let name = missing_note(component);
        let path = self.resources().join(&name);
        if self.manifest(component)?.is_some() || self.directories(component)?.is_empty() {
            return optional(fs::remove_file(path)).map(|_| None);
        }
        if number_in(&path)?.is_none() {
            write(&self.resources(), &name, &now.to_string())?;
        }
        number_in(&path)
    }

    /// Returns names and contents of the files of each component's newest healthy revision.
    pub(crate) fn resources_to_back_up(&self) -> io::Result<Vec<(String, Vec<u8>)>> {
        let mut all = Vec::new();
        for component in Component::ALL {
            let name = component.name();
            let mut directories = self.directories(component)?.into_iter();
            let (revision, directory) = directories
                .rfind(|(_, directory)| directory.join(HEALTHY).exists())
                .ok_or_else(|| io::Error::other(format!("{name} has no healthy revision yet")))?;
            for file in [&format!("{name}-pod.yaml"), HEALTHY, REQUESTED, KEYS] {
                let entry = format!("static-pod-resources/{name}-pod-{revision}/{file}");
                all.extend(optional(fs::read(directory.join(file)))?.map(|bytes| (entry, bytes)));
            }
        }
        Ok(all)
    }

    /// Returns the state of a component's files. The processes are not asked.
    pub(crate) fn look(&self, component: Component) -> io::Result<Installed> {
        let directories = self.directories(component)?;
        let newest = directories.keys().next_back().copied().unwrap_or(0);
        let text = self.manifest(component)?;
        let mut state = Installed { newest, ..Installed::default() };
        state.requested_at =
            number_in(&self.directory(component, newest).join(REQUESTED))?.unwrap_or(0);
        for (number, directory) in directories.iter().rev() {
            if state.failed.is_none()
                && let Some(why) = optional(fs::read_to_string(directory.join(FAILED)))?
            {
                (state.failed, state.failure) = (Some(*number), why);
            }
        }
        if let Some(text) = &text {
            let label = manifest::revision(text);
            state.revision = Some(label.unwrap_or_else(|| adopted(&directories)));
        }
        let revision = state.revision;
        let (Some(text), Some(revision)) = (text, revision) else { return Ok(state) };
        if let Some(directory) = directories.get(&revision) {
            let copy = optional(fs::read_to_string(copy_in(directory, component)))?;
            // The pod that restores etcd must not replace the copy of kubeadm's manifest.
            state.recorded =
                copy.as_ref() == Some(&text) || !manifest::is_kubeadms(&text, component.name());
            state.proved = directory.join(HEALTHY).exists();
        }
        let placed = self.placed(component)?;
        state.age = placed.elapsed().unwrap_or(Duration::ZERO).as_secs();
        state.former = self.former(component, revision, &text, &directories)?;
        Ok(state)
    }

    /// Returns the newest older revision that was healthy. The data of another version of etcd may
    /// have moved on, so its manifest does not come back.
    fn former(
        &self,
        component: Component,
        revision: u32,
        text: &str,
        directories: &BTreeMap<u32, PathBuf>,
    ) -> io::Result<Option<u32>> {
        for (number, directory) in directories.range(..revision).rev() {
            let Some(copy) = optional(fs::read_to_string(copy_in(directory, component)))? else {
                continue;
            };
            // With the flags from before it joined, a member without data founds an empty cluster.
            let has_same = |name| manifest::flag(&copy, name) == manifest::flag(text, name);
            let fits = component != Component::Etcd
                || manifest::image(&copy) == manifest::image(text)
                    && has_same("initial-cluster")
                    && has_same("initial-cluster-state");
            // After a restore from before the encryption, only this host would have the keys.
            let encrypts = |text| manifest::flag(text, "encryption-provider-config").is_some();
            let adds_encryption = encrypts(&copy) && !encrypts(text);
            if directory.join(HEALTHY).exists() && fits && !adds_encryption {
                return Ok(Some(*number));
            }
        }
        Ok(None)
    }

    /// Copies the manifest in place to the directory of its revision. A manifest without a revision
    /// is kubeadm's and runs already.
    pub(crate) fn record(&self, component: Component, revision: u32) -> io::Result<()> {
        let Some(text) = self.manifest(component)? else { return Ok(()) };
        let directory = self.directory(component, revision);
        if !directory.is_dir() {
            let is_kubeadms = manifest::revision(&text).is_none();
            let new = self.prepare(component, revision, &text)?;
            if is_kubeadms {
                write(&new, HEALTHY, "")?;
            }
            return self.finish(&new, &directory);
        }
        write(&directory, &format!("{}-pod.yaml", component.name()), &text)
    }

    /// Notes that a revision was healthy.
    pub(crate) fn prove(&self, component: Component, revision: u32) -> io::Result<()> {
        let directory = self.directory(component, revision);
        // A revision without a former one stays in place after its timeout, and may come up late.
        optional(fs::remove_file(directory.join(FAILED)))?;
        write(&directory, HEALTHY, "")
    }

    /// Notes that a revision has failed, and puts the former one back.
    pub(crate) fn revert(
        &self,
        component: Component,
        revision: u32,
        former: Option<u32>,
        why: &str,
    ) -> io::Result<()> {
        write(&self.directory(component, revision), FAILED, why)?;
        let Some(former) = former else { return Ok(()) };
        let copy = fs::read_to_string(copy_in(&self.directory(component, former), component))?;
        self.place(component, &copy)
    }

    /// Puts a new revision in place. The kubelet replaces the pod.
    pub(crate) fn install(
        &self,
        component: Component,
        revision: u32,
        text: &str,
        requested_at: u64,
    ) -> io::Result<()> {
        let staged = self.stage(component, revision, text, requested_at)?;
        self.place_staged(&staged, component, revision, text)
    }

    /// Writes the directory of a new revision, which has no effect yet, and returns it.
    pub(crate) fn stage(
        &self,
        component: Component,
        revision: u32,
        text: &str,
        requested_at: u64,
    ) -> io::Result<PathBuf> {
        let staged = self.prepare(component, revision, text)?;
        // An attempt that a crash has ended may have had another outcome.
        for marker in [HEALTHY, FAILED] {
            optional(fs::remove_file(staged.join(marker)))?;
        }
        write(&staged, REQUESTED, &requested_at.to_string())?;
        Ok(staged)
    }

    /// Puts the manifest of a staged revision in place.
    pub(crate) fn place_staged(
        &self,
        staged: &Path,
        component: Component,
        revision: u32,
        text: &str,
    ) -> io::Result<()> {
        self.place(component, text)?;
        optional(fs::remove_file(self.resources().join(missing_note(component))))?;
        self.finish(staged, &self.directory(component, revision))
    }

    /// Gives the manifest in place a new revision, which counts as healthy. The pod runs on.
    pub(crate) fn renumber(
        &self,
        component: Component,
        revision: u32,
        requested_at: u64,
    ) -> io::Result<()> {
        let Some(text) = self.manifest(component)? else { return Ok(()) };
        let text = manifest::with_revision(&text, revision);
        let staged = self.stage(component, revision, &text, requested_at)?;
        write(&staged, HEALTHY, "")?;
        self.place_staged(&staged, component, revision, &text)
    }

    /// Notes a revision as failed that was never put in place.
    pub(crate) fn refuse(
        &self,
        component: Component,
        revision: u32,
        text: &str,
        requested_at: u64,
        why: &str,
    ) -> io::Result<()> {
        let staged = self.stage(component, revision, text, requested_at)?;
        write(&staged, FAILED, why)?;
        self.finish(&staged, &self.directory(component, revision))
    }

    fn place(&self, component: Component, text: &str) -> io::Result<()> {
        write(&self.kubernetes("manifests"), &format!("{}.yaml", component.name()), text)
    }

    /// Writes the directory of a revision under a name that counts as none. Files of an earlier
    /// attempt stay, because only they know the request.
    fn prepare(&self, component: Component, revision: u32, text: &str) -> io::Result<PathBuf> {
        let new = self.resources().join(format!(".{}-pod-{revision}.new", component.name()));
        create_private(&new)?;
        write(&new, &format!("{}-pod.yaml", component.name()), text)?;
        if component == Component::ApiServer
            && let Some(keys) = self.encryption_file()?
        {
            write(&new, KEYS, &keys)?;
        }
        Ok(new)
    }

    fn finish(&self, new: &Path, directory: &Path) -> io::Result<()> {
        fs::rename(new, directory)?;
        mainstay_env_os::sync_directory(self.resources())
    }

    /// Returns the encryption file of this host's API server.
    pub(crate) fn encryption_file(&self) -> io::Result<Option<String>> {
        optional(fs::read_to_string(self.kubernetes("encryption/config.yaml")))
    }

    /// Writes the encryption file, and copies of it: one that stays, because no key may be lost,
    /// and one for `cluster-backup.sh`.
    pub(crate) fn write_encryption_file(&self, text: &str, hash: &str) -> io::Result<()> {
        let directory = self.kubernetes("encryption");
        create_private(&directory)?;
        update(&directory, &format!("config-{}.yaml", hash.get(..16).unwrap_or(hash)), text)?;
        // A backup takes the newest healthy revision.
        for revision in self.directories(Component::ApiServer)?.values().rev() {
            update(revision, KEYS, text)?;
            if revision.join(HEALTHY).exists() {
                break;
            }
        }
        update(&directory, "config.yaml", text)
    }

    /// Notes the cluster's CA, and the paths of the certificates for `cluster-backup.sh`.
    pub(crate) fn write_for_scripts(&self) -> io::Result<()> {
        let directory = self.resources().join("etcd-certs/configmaps/etcd-scripts");
        create_private(&directory)?;
        update(&self.resources(), CA, &fs::read_to_string(self.kubernetes("pki/ca.crt"))?)?;
        update(&directory, "etcd.env", ETCD_ENV)
    }

    /// Returns whether etcd's data directory has a member.
    pub(crate) fn has_data(&self) -> io::Result<bool> {
        DataDir::new(&self.root.join("var/lib/etcd")).member.try_exists()
    }

    /// Moves the data of another cluster aside, within etcd's data directory.
    pub(crate) fn set_data_aside(&self) -> io::Result<PathBuf> {
        let data = self.root.join("var/lib/etcd");
        let aside = data.join(format!("replaced-{}", Timestamp::now().as_second()));
        create_private(&aside)?;
        fs::rename(data.join(DataDir::MEMBER), aside.join(DataDir::MEMBER))?;
        mainstay_env_os::sync_directory(&data)?;
        Ok(aside)
    }
}

/// Returns the backups, oldest first. Directories with other names belong to a human.
pub(crate) fn list_backups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if DateTime::strptime(BACKUP_NAME, entry.file_name().as_encoded_bytes()).is_ok() {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the revision of a manifest that names none, which is kubeadm's: the newest one that has
/// not failed.
fn adopted(directories: &BTreeMap<u32, PathBuf>) -> u32 {
    let newest = directories.iter().rfind(|(_, directory)| !directory.join(FAILED).exists());
    newest.map_or(1, |(number, _)| *number)
}

fn missing_note(component: Component) -> String {
    format!("{}-missing", component.name())
}

/// Returns whether two PEM files have a certificate in common.
fn share_certificate(one: &str, other: &str) -> bool {
    let mut bodies = one.split("-----").map(str::trim).filter(|part| !part.contains("CERTIFICATE"));
    bodies.any(|body| !body.is_empty() && other.contains(body))
}

fn number_in(path: &Path) -> io::Result<Option<u64>> {
    Ok(optional(fs::read_to_string(path))?.and_then(|text| text.parse().ok()))
}

fn copy_in(directory: &Path, component: Component) -> PathBuf {
    directory.join(format!("{}-pod.yaml", component.name()))
}

/// Returns `None` in place of the error that a file does not exist.
pub(crate) fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a directory that only root may enter.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    mainstay_env_os::create_private_directory(directory)
}

/// Writes a file unless it has this text.
fn update(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let old = optional(fs::read(directory.join(name)))?;
    if old.as_deref() == Some(text.as_bytes()) { Ok(()) } else { write(directory, name, text) }
}

fn write(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let named = |e| io::Error::other(format!("{}: {e}", directory.join(name).display()));
    write_bytes(directory, name, text.as_bytes()).map_err(named)?;
    crash::after((directory, name, text));
    Ok(())
}

/// Replaces a file in one step. The kubelet ignores names that begin with a dot.
pub(crate) fn write_bytes(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let new = directory.join(format!(".{name}.new"));
    let mut file = mainstay_env_os::create_private_file(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, directory.join(name))?;
    mainstay_env_os::sync_directory(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETCD: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    /// Host of kubeadm in a directory of its own.
    fn host(name: &str) -> (PathBuf, Files) {
        let root = mainstay_testing::temp_path(name);
        fs::create_dir_all(root.join("etc/kubernetes/manifests")).unwrap();
        fs::create_dir_all(root.join("var/lib/etcd/member")).unwrap();
        let files = Files::new(&root);
        fs::write(files.manifest_path(Component::Etcd), ETCD).unwrap();
        (root, files)
    }

    #[test]
    fn unreadable_directories_are_errors_rather_than_absent() {
        let root = tempfile::tempdir().unwrap();
        for name in ["etc", "var"] {
            std::os::unix::fs::symlink(name, root.path().join(name)).unwrap();
        }

        let files = Files::new(root.path());
        assert!(files.has_data().is_err());
        assert!(files.unfinished_restore().is_err());
    }

    #[test]
    fn a_revision_comes_fails_and_goes_back_to_kubeadms_text() {
        let (root, files) = host("revisions");
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.newest, state.recorded), (Some(1), 0, false));
        files.record(Component::Etcd, 1).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert!(state.recorded && state.proved && state.newest == 1, "{state:?}");

        files.install(Component::Etcd, 2, &manifest::with_revision(ETCD, 2), 7).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.newest, state.former), (Some(2), 2, Some(1)));
        assert!(state.recorded && !state.proved, "{state:?}");

        files.revert(Component::Etcd, 2, Some(1), "no start").unwrap();
        assert_eq!(files.manifest(Component::Etcd).unwrap().as_deref(), Some(ETCD));
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.failed), (Some(1), Some(2)));
        assert_eq!((state.failure.as_str(), state.proved), ("no start", true));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_failed_revision_does_not_bring_old_keys_back() {
        let (root, files) = host("old-keys");
        let component = Component::ApiServer;
        let old = manifest::with_flag(ETCD, "encryption-provider-config", "/config.yaml");
        files.place(component, &old).unwrap();
        files.record(component, 1).unwrap();
        files.install(component, 2, &manifest::with_revision(&old, 2), 7).unwrap();
        assert_eq!(files.look(component).unwrap().former, Some(1));
        files.install(component, 3, &manifest::with_revision(ETCD, 3), 8).unwrap();
        assert_eq!(files.look(component).unwrap().former, None);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_crash_between_manifest_and_directory_is_made_good() {
        let (root, files) = host("crash");
        files.record(Component::Etcd, 1).unwrap();
        let text = manifest::with_revision(ETCD, 2);
        files.prepare(Component::Etcd, 2, &text).unwrap();
        files.place(Component::Etcd, &text).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.newest, state.recorded), (Some(2), 1, false));
        files.record(Component::Etcd, 2).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert!(state.recorded && !state.proved && state.newest == 2, "{state:?}");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn kubeadms_new_text_is_adopted_and_a_restoring_pod_is_not() {
        let (root, files) = host("adopted");
        files.record(Component::Etcd, 1).unwrap();
        files.install(Component::Etcd, 2, &manifest::with_revision(ETCD, 2), 7).unwrap();
        files.prove(Component::Etcd, 2).unwrap();
        let upgraded = ETCD.replace("image: localhost", "image: upgraded");
        files.place(Component::Etcd, &upgraded).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.recorded, state.proved), (Some(2), false, true));
        files.record(Component::Etcd, 2).unwrap();

        let pod = include_str!("../../../../deploy/restore-etcd-pod.yaml");
        files.place(Component::Etcd, pod).unwrap();
        assert!(files.look(Component::Etcd).unwrap().recorded);
        assert_eq!(files.newest_manifest(Component::Etcd).unwrap().as_deref(), Some(&*upgraded));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_joining_member_never_goes_back_to_the_flags_of_a_new_cluster() {
        let (root, files) = host("joining");
        files.record(Component::Etcd, 1).unwrap();
        fs::remove_file(files.manifest_path(Component::Etcd)).unwrap();
        assert_eq!(files.note_missing(Component::Etcd, 5).unwrap(), Some(5));
        assert_eq!(files.note_missing(Component::Etcd, 6).unwrap(), Some(5));
        let text = manifest::with_flag(ETCD, "initial-cluster-state", "existing");
        files.install(Component::Etcd, 2, &manifest::with_revision(&text, 2), 7).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.former, state.requested_at), (None, 7));
        fs::remove_file(files.manifest_path(Component::Etcd)).unwrap();
        assert_eq!(files.note_missing(Component::Etcd, 8).unwrap(), Some(8));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_refused_revision_and_a_renumbered_one_leave_the_pod_alone() {
        let (root, files) = host("no-restart");
        files.record(Component::Etcd, 1).unwrap();
        files.refuse(Component::Etcd, 2, "wrong", 7, "no such flag").unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.failed, state.proved), (Some(1), Some(2), true));
        files.renumber(Component::Etcd, 3, 8).unwrap();
        let state = files.look(Component::Etcd).unwrap();
        assert_eq!((state.revision, state.proved, state.requested_at), (Some(3), true, 8));
        assert!(manifest::is_same_pod(&files.manifest(Component::Etcd).unwrap().unwrap(), ETCD));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn files_of_a_former_cluster_go_aside_but_keys_in_use_stay() {
        for are_keys_used in [false, true] {
            let (root, files) = host("reset");
            let backup = root.join(BACKUPS).join("2026-01-01_000000");
            for directory in [&backup, &files.kubernetes("pki")] {
                fs::create_dir_all(directory).unwrap();
            }
            fs::write(files.kubernetes("pki/ca.crt"), "first").unwrap();
            files.write_for_scripts().unwrap();
            files.record(Component::Etcd, 3).unwrap();
            files.write_encryption_file("keys", "1111").unwrap();
            for rotation in ["first", "first-----END CERTIFICATE-----next", "next"] {
                fs::write(files.kubernetes("pki/ca.crt"), rotation).unwrap();
                assert_eq!(files.set_former_cluster_aside().unwrap(), None, "{rotation}");
            }

            fs::write(files.kubernetes("pki/ca.crt"), "second").unwrap();
            if are_keys_used {
                let text = manifest::with_flag(ETCD, "encryption-provider-config", "/config.yaml");
                files.place(Component::ApiServer, &text).unwrap();
            }
            let aside = files.set_former_cluster_aside().unwrap().unwrap();
            assert!(aside.join("static-pod-resources/etcd-pod-3").exists() && !backup.exists());
            assert_eq!(files.look(Component::Etcd).unwrap().newest, 0);
            assert_eq!(files.encryption_file().unwrap().is_some(), are_keys_used);
            assert_eq!(files.set_former_cluster_aside().unwrap(), None);
            fs::remove_dir_all(root).unwrap();
        }
    }

    #[test]
    fn data_is_moved_and_keys_are_kept() {
        let (root, files) = host("data");
        let aside = files.set_data_aside().unwrap();
        assert!(aside.join("member").is_dir() && !files.has_data().unwrap());
        files.write_encryption_file("first", "1111").unwrap();
        files.write_encryption_file("second", "2222").unwrap();
        assert_eq!(files.encryption_file().unwrap().as_deref(), Some("second"));
        let first = fs::read_to_string(files.kubernetes("encryption/config-1111.yaml")).unwrap();
        assert_eq!(first, "first");
        fs::remove_dir_all(root).unwrap();
    }
}
