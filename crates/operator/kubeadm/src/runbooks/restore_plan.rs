//! Reads and validates the manifests of a restore while the control plane is still running.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_env_os::OsDisk;
use mainstay_invocation::{MemberInvocation, Pod};
use mainstay_local_host::files::{list_dir, none_if_not_found};
use mainstay_local_host::terminal::print_line;
use mainstay_restore::{
    BackupSource, ConsentArgs, EarlierRecord, LocalDeployment as _, LocalRestore, MemberDir,
    MemberSettings, RestoreProgress, RestoreRecord, describe_other_directory, split_old_data_path,
};
use mainstay_snapshot_file::scan_changes;
use mainstay_types::shell_quote;
use mainstay_user_files::text;
use rustix::fs::Access;

use super::ClusterRestoreArgs;
use super::from_archive;
use super::host::{
    EtcdctlTarget, HostLayout, KUBERNETES_DIR, KUBERNETES_PODS, MANIFESTS_DIR, RESOURCES_DIR,
    RunbookHost,
};
use super::resources::ResourceArchive;
use super::restore::{RESTORED_SETTINGS_DIR, STOPPED_MANIFESTS_DIR, StaticPods};
use crate::files::ENCRYPTION_CONFIG_COPY;
use crate::keys::EncryptionStatus;
use crate::kinds::{API_GROUP, Operand, SINGLETON_NAME};
use crate::{agent, kubeadm, manifest};

/// etcd's default data directory under both kubeadm and OpenShift.
const DEFAULT_DATA_DIR: &str = "/var/lib/etcd";
const RESTORE_POD_ADVICE: &str =
    "pass --restore-pod with a manifest like deploy/restore-etcd-pod.yaml";
pub(super) const API_SERVER: &str = "kube-apiserver";

/// The validated inputs of a restore or an abort.
pub(super) struct RestorePlan<'a> {
    pub(super) restore: LocalRestore<'a>,
    pub(super) pods: StaticPods<'a>,
}

/// Returns whether `path` is a directory with backups of `cluster-backup.sh`.
pub(super) fn is_backup_dir(path: &Path) -> bool {
    path.is_dir() && split_old_data_path(path).is_none() && MemberDir::find_copy(path).is_none()
}

/// Plans the restore of a file, a directory, old data or an archive.
pub(super) fn plan_restore<'a>(
    host: &'a RunbookHost,
    args: &'a ClusterRestoreArgs,
    consent: &'a ConsentArgs,
) -> Result<RestorePlan<'a>> {
    let mut pods = open_host(host, args)?;
    ensure!(
        args.lost.is_empty() || pods.can_stop_other_members(),
        "--lost needs the operator. Leave it out, and delete that Node after the restore"
    );
    let layout = pods.layout;
    let mut backup_path = args.backup.clone();
    if let Some(dir) = args.backup.as_deref().filter(|path| is_backup_dir(path)) {
        let (snapshot_path, archive_path) = find_newest_backup(dir)?;
        print_line(format_args!("The newest backup is {}", snapshot_path.display()));
        backup_path = Some(snapshot_path);
        let archive_name = archive_path.display();
        let resources = ResourceArchive::read(&archive_path)
            .with_context(|| format!("{archive_name} is damaged"))?;
        use_resources(&mut pods, resources).with_context(|| archive_name.to_string())?;
    }

    let etcd_manifest = match &args.restore_pod {
        None if layout == HostLayout::Kubeadm => {
            let prefer_revision = pods.resources.is_some();
            reset_data_path(&read_kubeadm_manifest(host, "etcd", prefer_revision)?, args)?
        }
        _ => read_restore_pod(host, args, layout)?,
    };
    let settings = load_member_settings(host, &etcd_manifest)?;
    let source = match backup_path {
        Some(path) => BackupSource::from_path(&path, &settings.data_dir),
        None => from_archive::choose_source(args, &settings)?,
    };
    pods.manifests.insert("etcd", etcd_manifest);

    // A host that has only joined a restored cluster has saved no settings.
    if let Some(saved_dir) = find_settings_of_old_data(host, &source)? {
        pods.load_settings(&saved_dir, &KUBERNETES_PODS)?;
        pods.has_settings_of_backup = true;
    }
    RestorePlan::new(Some(source), settings, pods, consent)
}

/// Returns the directory of the settings that were saved together with `source`.
fn find_settings_of_old_data(host: &RunbookHost, source: &BackupSource) -> Result<Option<PathBuf>> {
    let BackupSource::OldData { data_dir, name } = source else { return Ok(None) };
    let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
    let saved_dir = stopped_dir.join(name);
    if saved_dir.is_dir() {
        return Ok(Some(saved_dir));
    }
    EarlierRecord::find_settings(&stopped_dir, &MemberDir::new(data_dir).old_data(name))
}

/// Plans the return to the manifests from before the unfinished restore.
pub(super) fn plan_abort<'a>(
    host: &'a RunbookHost,
    args: &'a ClusterRestoreArgs,
    consent: &'a ConsentArgs,
) -> Result<RestorePlan<'a>> {
    let mut pods = open_host(host, args)?;
    let layout = pods.layout;
    let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
    if let Some(earlier) = EarlierRecord::load_unfinished(&stopped_dir)?
        && find_unfinished_restore(host)?.is_none()
    {
        let restore_command = format!("{} NAME", args.format_command());
        let steps = earlier.describe_steps("mainstay-operator old-data list", &restore_command);
        let saved_dir = shell_quote(earlier.settings_dir());
        let manifests_dir = shell_quote(host.path(MANIFESTS_DIR));
        bail!(
            "{steps}\nThis starts the pods: cp -n {saved_dir}/{{etcd,kube-}}*.yaml {manifests_dir}"
        );
    }
    let etcd_manifest = read_old_manifest(host, layout, "etcd")?;
    pods.manifests.extend(etcd_manifest.clone().map(|yaml| ("etcd", yaml)));

    // OpenShift's own pod computes its flags, but has the same ports and data as the restore pod.
    let settings = match etcd_manifest.map(|yaml| load_member_settings(host, &yaml)) {
        Some(Ok(settings)) => settings,
        _ => load_member_settings(host, &read_restore_pod(host, args, layout)?)?,
    };
    RestorePlan::new(None, settings, pods, consent)
}

/// Checks that this is a control plane host whose pods can be stopped.
fn open_host<'a>(host: &'a RunbookHost, args: &'a ClusterRestoreArgs) -> Result<StaticPods<'a>> {
    host.require_root("static pods are stopped and data is moved")?;
    let manifests_dir = host.path(MANIFESTS_DIR);
    let name = manifests_dir.display();
    ensure!(manifests_dir.is_dir(), "{name} does not exist: not a control plane host");
    rustix::fs::access(&manifests_dir, Access::WRITE_OK)
        .with_context(|| format!("no permission to write to {name}"))?;

    let is_kubeadm = host.has_admin_conf()
        || !host.path(RESOURCES_DIR).is_dir()
        || read_current_manifest(host, HostLayout::Kubeadm, "etcd")?.is_some();
    let layout = if is_kubeadm { HostLayout::Kubeadm } else { HostLayout::OpenShift };
    // Test crictl now, so that it does not fail after the pods have stopped.
    host.find_containers(layout, "etcd")
        .context("cannot wait for containers (set CRICTL to the path of crictl)")?;

    let mut manifests = BTreeMap::new();
    for pod in KUBERNETES_PODS {
        manifests.extend(read_current_manifest(host, layout, pod)?.map(|yaml| (pod, yaml)));
    }
    Ok(StaticPods {
        host,
        args,
        layout,
        manifests,
        encryption_file: None,
        has_settings_of_backup: false,
        resources: None,
        other_hosts: None,
        has_one_member: false,
    })
}

impl<'a> RestorePlan<'a> {
    fn new(
        source: Option<BackupSource>,
        settings: MemberSettings,
        pods: StaticPods<'a>,
        consent: &'a ConsentArgs,
    ) -> Result<RestorePlan<'a>> {
        let StaticPods { host, args, layout, .. } = pods;
        let current_manifest = read_current_manifest(host, layout, "etcd")?;
        let current_settings =
            current_manifest.and_then(|yaml| load_member_settings(host, &yaml).ok());
        let current_dir = current_settings.as_ref().unwrap_or(&settings).data_dir.clone();
        if host.find_containers(layout, "etcd")?.is_empty() {
            current_dir.check_unused().context(
                "etcd runs, but its process is not visible: run this on the host itself",
            )?;
        }

        let target =
            EtcdctlTarget::for_host(host, "", pods.manifests.get("etcd").map(String::as_str));
        target.check_tls_files_readable()?;
        let [_, cert, key] = target.tls;
        let restore = LocalRestore {
            source,
            recorded_dirs: list_recorded_dirs(host, layout, &settings.data_dir)?,
            settings,
            current_dir,
            record_dir: host.path(STOPPED_MANIFESTS_DIR),
            endpoint: args.endpoint.clone(),
            cert_and_key: cert.zip(key),
            credentials: None,
            bump_revision: args.bump_revision,
            consent,
            timeout: args.timeout(),
        };
        Ok(RestorePlan { restore, pods })
    }
}

/// Gives the API server the keys that the operator used when `snapshot` was saved.
pub(super) fn choose_encryption(pods: &mut StaticPods<'_>, snapshot: &Path) -> Result<()> {
    let Some(yaml) = pods.manifests.get_mut(API_SERVER) else { return Ok(()) };
    if kubeadm::check_encryption_flag(yaml).is_err() {
        return Ok(());
    }

    let object_key = format!("/registry/{API_GROUP}/kubeapiservers/{SINGLETON_NAME}");
    let mut object_json = None;
    let mut has_encrypted_values = false;
    scan_changes(&OsDisk, snapshot, |key, value| {
        has_encrypted_values |= value.is_some_and(|value| value.starts_with(b"k8s:enc:"));
        if key == object_key.as_bytes() {
            object_json = value.map(<[u8]>::to_vec);
        }
        ControlFlow::Continue(())
    })?;
    let object = object_json.map(|json| serde_json::from_slice::<Operand>(&json)).transpose()?;
    let status = object.and_then(|object| object.status.encryption);
    let encryption = EncryptionStatus::from_status(status.as_ref())?;

    if !encryption.keyring.providers.is_empty() {
        match encryption.render_file(&pods.host.path(KUBERNETES_DIR).join("pki/sa.key")) {
            Ok(file) => {
                pods.encryption_file = Some(file.text.into_bytes());
                *yaml = agent::with_encryption_flags(yaml);
            }
            Err(error) if has_encrypted_values => {
                return Err(error).context("the Secrets need the backup's pki/sa.key");
            }
            Err(_) => {}
        }
    } else if !has_encrypted_values && pods.host.has_operator_revisions() {
        // The backup predates the encryption. If this API server kept its newer keys, neither the
        // operator nor the other API servers could read what it writes.
        for (name, _) in kubeadm::ENCRYPTION_FLAGS {
            *yaml = manifest::without_flag(yaml, name);
        }
    }
    Ok(())
}

/// Returns the snapshot and the resource archive of the newest backup in `dir` or its subdirectories.
fn find_newest_backup(dir: &Path) -> Result<(PathBuf, PathBuf)> {
    let mut entries = list_dir(dir);
    let subdirs = entries.iter().filter(|(name, _)| !name.starts_with('.'));
    entries.extend(Vec::from_iter(subdirs.flat_map(|(_, path)| list_dir(path))));
    let snapshots = entries.iter().filter_map(|(name, path)| {
        Some((name.strip_prefix("snapshot_")?.strip_suffix(".db")?, path))
    });
    let (time, snapshot) = snapshots.max().with_context(|| {
        format!(
            "{} has no file snapshot_*.db, and {}",
            dir.display(),
            describe_other_directory(dir)
        )
    })?;

    let archive = snapshot.with_file_name(format!("static_kuberesources_{time}.tar.gz"));
    ensure!(
        archive.is_file(),
        "{} is missing. Add it, or move {} away to restore an older backup",
        archive.display(),
        snapshot.display()
    );
    Ok((snapshot.clone(), archive))
}

/// Takes the manifests and keys from a backup.
fn use_resources(pods: &mut StaticPods<'_>, resources: ResourceArchive) -> Result<()> {
    for pod in KUBERNETES_PODS {
        let mut yaml = String::from_utf8_lossy(&resources.manifest(pod)?.bytes).into_owned();
        if pods.layout == HostLayout::Kubeadm && pod == API_SERVER {
            // The backup may be another host's, and kubeadm writes the address into the manifest.
            let local_yaml = read_kubeadm_manifest(pods.host, pod, true)?;
            if let Some(address) = manifest::written_address(&local_yaml) {
                yaml = manifest::with_address(&yaml, address);
            }
        }
        pods.manifests.insert(pod, yaml);
    }

    // The operator stores a copy of the encryption file next to the API server's manifest.
    let encryption_file = resources.find_files(API_SERVER, ENCRYPTION_CONFIG_COPY).pop();
    pods.encryption_file = encryption_file.map(|file| file.bytes.clone());
    pods.has_settings_of_backup = true;
    pods.resources = Some(resources);
    Ok(())
}

/// Returns the record of the unfinished restore, and the directory of its saved settings.
fn find_unfinished_restore(host: &RunbookHost) -> Result<Option<(RestoreRecord, PathBuf)>> {
    let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
    let Some(record) = RestoreRecord::load(&stopped_dir)? else { return Ok(None) };
    let saved_dir = stopped_dir.join(&record.old_data_name);
    Ok(Some((record, saved_dir)))
}

/// Returns the data directories of the old and the restored member of the unfinished restore. Where
/// the saved settings name none, that is `default_dir`.
fn list_recorded_dirs(
    host: &RunbookHost,
    layout: HostLayout,
    default_dir: &MemberDir,
) -> Result<Vec<MemberDir>> {
    let Some((_, saved_dir)) = find_unfinished_restore(host)? else {
        return Ok(vec![default_dir.clone()]);
    };
    let mut data_dirs = Vec::new();
    for dir in [saved_dir.clone(), saved_dir.join(RESTORED_SETTINGS_DIR)] {
        let data_dir = read_saved_data_dir(host, layout, &dir)?;
        data_dirs.push(data_dir.unwrap_or_else(|| default_dir.clone()));
    }
    data_dirs.dedup();
    Ok(data_dirs)
}

fn read_saved_data_dir(
    host: &RunbookHost,
    layout: HostLayout,
    saved_dir: &Path,
) -> Result<Option<MemberDir>> {
    let yaml = read_if_exists(&saved_dir.join(layout.manifest_file_name("etcd")))?;
    Ok(yaml.and_then(|yaml| Some(load_member_settings(host, &yaml).ok()?.data_dir)))
}

/// Reads the installed manifest of `pod`, or else the one that an unfinished restore has stopped.
fn read_current_manifest(
    host: &RunbookHost,
    layout: HostLayout,
    pod: &str,
) -> Result<Option<String>> {
    let name = layout.manifest_file_name(pod);
    let installed_yaml = read_if_exists(&host.path(MANIFESTS_DIR).join(&name))?;
    let saved_dir = match find_unfinished_restore(host)? {
        Some((_, saved_dir)) => Some(saved_dir),
        None => EarlierRecord::load_unfinished(&host.path(STOPPED_MANIFESTS_DIR))?
            .map(|earlier| earlier.settings_dir()),
    };
    match saved_dir {
        Some(saved_dir) if installed_yaml.is_none() => read_if_exists(&saved_dir.join(name)),
        _ => Ok(installed_yaml),
    }
}

/// Reads the manifest of `pod` that belongs to the data from before an unfinished restore, or else to
/// the data in place. The installed one may be that of a restored member which has never run.
pub(super) fn read_old_manifest(
    host: &RunbookHost,
    layout: HostLayout,
    pod: &str,
) -> Result<Option<String>> {
    if let Some((record, saved_dir)) = find_unfinished_restore(host)?
        && let Some(dir) =
            read_saved_data_dir(host, layout, &saved_dir.join(RESTORED_SETTINGS_DIR))?
        && record.observe(&dir)?.progress == RestoreProgress::Switching
    {
        return read_if_exists(&saved_dir.join(layout.manifest_file_name(pod)));
    }
    read_current_manifest(host, layout, pod)
}

/// Reads kubeadm's manifest for `pod`. With `prefer_revision`, the operator's newest healthy revision
/// takes precedence.
pub(super) fn read_kubeadm_manifest(
    host: &RunbookHost,
    pod: &str,
    prefer_revision: bool,
) -> Result<String> {
    if prefer_revision
        && host.has_operator_revisions()
        && let Some(revision) = host.newest_revision(pod, true)
        && let Some(yaml) =
            read_if_exists(&host.path(format!("{RESOURCES_DIR}/{revision}/{pod}-pod.yaml")))?
    {
        return Ok(yaml);
    }
    read_current_manifest(host, HostLayout::Kubeadm, pod)?.with_context(|| {
        format!(
            "{MANIFESTS_DIR}/{pod}.yaml does not exist: put it back, or generate it with kubeadm \
             init phase"
        )
    })
}

/// Reads the manifest in `--restore-pod`, or the host's restore pod, or else etcd's own.
fn read_restore_pod(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    layout: HostLayout,
) -> Result<String> {
    let default_path =
        host.path(RESOURCES_DIR).join("etcd-certs/configmaps/restore-etcd-pod/pod.yaml");
    let path = args.restore_pod.as_ref().unwrap_or(&default_path);
    let mut yaml = read_if_exists(path)?;
    if yaml.is_none() && args.restore_pod.is_none() {
        yaml = read_current_manifest(host, layout, "etcd")?;
    }
    yaml.with_context(|| format!("no manifest of the restore-etcd pod at {}", path.display()))
}

pub(super) fn read_if_exists(path: &Path) -> Result<Option<String>> {
    none_if_not_found(text::read(path))
        .with_context(|| format!("{} cannot be read", path.display()))
}

/// Points etcd's manifest at kubeadm's data directory, to which `kubeadm upgrade` would switch.
fn reset_data_path(yaml: &str, args: &ClusterRestoreArgs) -> Result<String> {
    let container = Pod::parse(yaml).and_then(|pod| pod.find_container("etcd", Path::new("/")));
    let flag_value = container.and_then(|container| container.flag("data-dir"));
    let flag_value = flag_value.with_context(describe_unusable_manifest)?.unwrap_or_default();
    ensure!(
        args.data_dir.is_some() || flag_value.trim_end_matches('/') == DEFAULT_DATA_DIR,
        "etcd.yaml has --data-dir={flag_value}: pass --data-dir with the dataDir of kubeadm-config, \
         which is usually {DEFAULT_DATA_DIR}"
    );
    manifest::with_data_path(yaml, args.data_dir.as_deref().unwrap_or(DEFAULT_DATA_DIR))
        .context("etcd.yaml lacks the volume etcd-data, as kubeadm writes it")
}

/// Reads the member's settings from its manifest.
pub(super) fn load_member_settings(host: &RunbookHost, yaml: &str) -> Result<MemberSettings> {
    let mut invocation = MemberInvocation::from_manifest(yaml, &host.root)
        .with_context(describe_unusable_manifest)?;
    // The image may be a newer etcd, whose additional flags do not affect a restore.
    invocation.remove_rejected_flags();

    let settings = MemberSettings::load(invocation).with_context(describe_unusable_manifest)?;
    for name in ["name", "initial-advertise-peer-urls"] {
        ensure!(
            settings.is_set(name),
            "etcd's manifest lacks a literal --{name}; add it, or {RESTORE_POD_ADVICE}"
        );
    }
    Ok(settings)
}

fn describe_unusable_manifest() -> String {
    format!("cannot use etcd's manifest; correct it, or {RESTORE_POD_ADVICE}")
}
