//! Reads and validates the manifests of a restore while the control plane is still running.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mainstay_config::{ConfigOutcome, ConfigSources};
use mainstay_env_os::OsDisk;
use mainstay_restore::files::{list_dir, none_if_not_found};
use mainstay_restore::terminal::print_line;
use mainstay_restore::{LocalRestore, MemberInvocation, MemberSettings, RestoreRecord};
use mainstay_snapshot_file::scan_changes;
use rustix::fs::Access;
use serde_json::Value;

use super::ClusterRestoreArgs;
use super::host::{
    EtcdctlTarget, HostLayout, KUBERNETES_DIR, KUBERNETES_PODS, MANIFESTS_DIR, RESOURCES_DIR,
    RunbookHost,
};
use super::resources::ResourceArchive;
use super::restore::{STOPPED_MANIFESTS_DIR, StaticPods};
use crate::files::ENCRYPTION_CONFIG_COPY;
use crate::keys::EncryptionStatus;
use crate::kinds::{API_GROUP, Operand, SINGLETON_NAME};
use crate::{agent, kubeadm, manifest};

/// etcd's default data directory under both kubeadm and OpenShift.
const DEFAULT_DATA_DIR: &str = "/var/lib/etcd";
const API_SERVER: &str = "kube-apiserver";

/// The validated inputs of a restore or an undo.
pub(super) struct RestorePlan<'a> {
    pub(super) restore: LocalRestore<'a>,
    pub(super) pods: StaticPods<'a>,
}

/// Plans the restore of a file or directory, or else of an archive. Also returns the snapshot.
pub(super) fn plan_restore<'a>(
    host: &'a RunbookHost,
    args: &'a ClusterRestoreArgs,
    backup: Option<&Path>,
) -> Result<(Option<PathBuf>, RestorePlan<'a>)> {
    let mut pods = open_host(host, args)?;
    let layout = pods.layout;
    for pod in KUBERNETES_PODS {
        pods.manifests.extend(read_current_manifest(host, layout, pod)?.map(|yaml| (pod, yaml)));
    }

    let mut snapshot = backup.map(Path::to_owned);
    if let Some(dir) = backup.filter(|path| path.is_dir()) {
        let (snapshot_path, archive_path) = find_newest_backup(dir)?;
        print_line(format_args!("The newest backup is {}", snapshot_path.display()));
        snapshot = Some(snapshot_path);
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
    pods.manifests.insert("etcd", etcd_manifest);
    Ok((snapshot, RestorePlan::new(args, settings, pods)?))
}

/// Plans the return to the manifests and keys that were saved with the old data. Without any, as on a
/// host that has only joined the restored cluster, the manifests stay.
pub(super) fn plan_undo<'a>(
    host: &'a RunbookHost,
    args: &'a ClusterRestoreArgs,
) -> Result<RestorePlan<'a>> {
    let mut pods = open_host(host, args)?;
    let layout = pods.layout;
    let saved_dir = find_saved_settings(host, args.undo.undo.flatten())?;
    let read_saved_file = |name: &str| match &saved_dir {
        Some(dir) => read_if_exists(&dir.join(name)),
        None => Ok(None),
    };
    for pod in KUBERNETES_PODS.into_iter().chain(["etcd"]) {
        let saved_yaml = read_saved_file(&layout.manifest_file_name(pod))?;
        let yaml = saved_yaml.or(read_current_manifest(host, layout, pod)?);
        pods.manifests.extend(yaml.map(|yaml| (pod, yaml)));
    }
    pods.encryption_file = read_saved_file(ENCRYPTION_CONFIG_COPY)?.map(String::into_bytes);

    let etcd_manifest = pods.manifests.get("etcd").context("put etcd's manifest back first")?;
    // OpenShift's own pod computes its flags, but has the same ports and data as the restore pod.
    let settings = load_member_settings(host, etcd_manifest)
        .or_else(|_| load_member_settings(host, &read_restore_pod(host, args, layout)?))?;
    RestorePlan::new(args, settings, pods)
}

/// Checks that this is a control plane host whose pods can be stopped.
fn open_host<'a>(host: &'a RunbookHost, args: &ClusterRestoreArgs) -> Result<StaticPods<'a>> {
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
    Ok(StaticPods {
        host,
        layout,
        timeout: args.timeout(),
        manifests: BTreeMap::new(),
        encryption_file: None,
        resources: None,
    })
}

impl<'a> RestorePlan<'a> {
    fn new(
        args: &'a ClusterRestoreArgs,
        settings: MemberSettings,
        pods: StaticPods<'a>,
    ) -> Result<RestorePlan<'a>> {
        let StaticPods { host, layout, .. } = pods;
        // The runbooks move the whole data directory away.
        let data_dir = settings.data_dir.path();
        fs::create_dir_all(data_dir).with_context(|| data_dir.display().to_string())?;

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
            settings,
            current_dir,
            record_dir: host.path(STOPPED_MANIFESTS_DIR),
            endpoint: args.endpoint.clone(),
            cert_and_key: cert.zip(key),
            consent: &args.consent,
            timeout: args.timeout(),
            undo_command: "cluster-restore.sh --undo".to_owned(),
        };
        Ok(RestorePlan { restore, pods })
    }

    /// Gives the API server the keys that the operator used when `snapshot` was saved, unless the
    /// backup has its own manifests and keys.
    pub(super) fn choose_encryption(&mut self, snapshot: &Path) -> Result<()> {
        let pods = &mut self.pods;
        let Some(yaml) = pods.manifests.get_mut(API_SERVER) else { return Ok(()) };
        if pods.resources.is_some() || kubeadm::check_encryption_flag(yaml).is_err() {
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
        let object =
            object_json.map(|json| serde_json::from_slice::<Operand>(&json)).transpose()?;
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
}

/// Returns the snapshot and the resource archive of the newest backup in `dir` or its subdirectories.
fn find_newest_backup(dir: &Path) -> Result<(PathBuf, PathBuf)> {
    let mut entries = list_dir(dir);
    let subdirs = entries.iter().filter(|(name, _)| !name.starts_with('.'));
    entries.extend(Vec::from_iter(subdirs.flat_map(|(_, path)| list_dir(path))));
    let snapshots = entries.iter().filter_map(|(name, path)| {
        Some((name.strip_prefix("snapshot_")?.strip_suffix(".db")?, path))
    });
    let (time, snapshot) =
        snapshots.max().with_context(|| format!("{} has no file snapshot_*.db", dir.display()))?;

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
            if let Some(address) = manifest::normalized_flag_value(&local_yaml, "advertise-address")
            {
                yaml = manifest::with_address(&yaml, address);
            }
        }
        pods.manifests.insert(pod, yaml);
    }

    // The operator stores a copy of the encryption file next to the API server's manifest.
    let encryption_file = resources.find_files(API_SERVER, ENCRYPTION_CONFIG_COPY).pop();
    pods.encryption_file = encryption_file.map(|file| file.bytes.clone());
    pods.resources = Some(resources);
    Ok(())
}

/// Returns the directory with the latest settings of the cluster `requested_id`, or else of the one
/// that the last restore has replaced.
fn find_saved_settings(host: &RunbookHost, requested_id: Option<u64>) -> Result<Option<PathBuf>> {
    let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
    let last_record = RestoreRecord::load(&stopped_dir)?;
    let target_id = requested_id.or(last_record.and_then(|record| record.old_cluster_id));
    for (_, dir) in list_dir(&stopped_dir).into_iter().rev().filter(|(_, path)| path.is_dir()) {
        if RestoreRecord::load(&dir)?.is_some_and(|record| record.old_cluster_id == target_id) {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// Reads the installed manifest of `pod`, or else the one that an unfinished restore has stopped.
pub(super) fn read_current_manifest(
    host: &RunbookHost,
    layout: HostLayout,
    pod: &str,
) -> Result<Option<String>> {
    let name = layout.manifest_file_name(pod);
    let installed_yaml = read_if_exists(&host.path(MANIFESTS_DIR).join(&name))?;
    let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
    match RestoreRecord::load(&stopped_dir)? {
        Some(record) if installed_yaml.is_none() && !record.is_finished => {
            read_if_exists(&stopped_dir.join(record.started_at).join(name))
        }
        _ => Ok(installed_yaml),
    }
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

fn read_if_exists(path: &Path) -> Result<Option<String>> {
    none_if_not_found(fs::read_to_string(path))
        .with_context(|| format!("{} cannot be read", path.display()))
}

/// Points etcd's manifest at kubeadm's data directory, to which `kubeadm upgrade` would switch.
fn reset_data_path(yaml: &str, args: &ClusterRestoreArgs) -> Result<String> {
    let flag_value = manifest::normalized_flag_value(yaml, "data-dir").unwrap_or_default();
    ensure!(
        args.data_dir.is_some() || flag_value == DEFAULT_DATA_DIR,
        "etcd.yaml has --data-dir={flag_value}: pass --data-dir with the dataDir of kubeadm-config, \
         which is usually {DEFAULT_DATA_DIR}"
    );
    manifest::with_data_path(yaml, args.data_dir.as_deref().unwrap_or(DEFAULT_DATA_DIR))
        .context("etcd.yaml lacks the volume etcd-data, as kubeadm writes it")
}

/// Reads the member's settings from its manifest.
fn load_member_settings(host: &RunbookHost, yaml: &str) -> Result<MemberSettings> {
    let pod: Value = serde_saphyr::from_str(yaml).context("etcd's manifest is invalid")?;
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let containers = items(&pod["spec"]["containers"]);
    let container = containers.iter().find(|container| container["name"] == "etcd");
    let container = container.context("etcd's manifest has no container named etcd")?;

    let words = items(&container["command"]).into_iter().chain(items(&container["args"]));
    let mut words: Vec<String> =
        words.filter_map(|word| word.as_str().map(str::to_owned)).collect();
    if let [_shell, flag, script] = &words[..]
        && flag == "-c"
    {
        words = shlex::split(script).unwrap_or_default();
    }
    let is_etcd = |word: &String| !word.starts_with('-') && Path::new(word).ends_with("etcd");
    let mut args = words.split_off(words.iter().rposition(is_etcd).map_or(0, |index| index + 1));
    // The image may be a newer etcd, whose additional flags do not affect a restore.
    args.retain(|arg| !is_unknown_flag(arg));

    let to_pair = |item: Value, first: &str, second: &str| {
        Some((
            item.pointer(first)?.as_str()?.to_owned(),
            item.pointer(second)?.as_str()?.to_owned(),
        ))
    };
    let list_pairs = |list: &Value, first: &str, second: &str| -> Vec<(String, String)> {
        items(list).into_iter().filter_map(|item| to_pair(item, first, second)).collect()
    };
    let volumes =
        BTreeMap::from_iter(list_pairs(&pod["spec"]["volumes"], "/name", "/hostPath/path"));
    let mounts = list_pairs(&container["volumeMounts"], "/name", "/mountPath").into_iter();
    let mounts =
        mounts.filter_map(|(name, path)| Some((path.into(), host.path(volumes.get(&name)?))));

    let settings = MemberSettings::load(MemberInvocation {
        binary: None,
        args,
        env: list_pairs(&container["env"], "/name", "/value"),
        working_dir: "/".into(),
        mounts: Some(mounts.collect()),
    });
    let advice = "pass --restore-pod with a manifest like deploy/restore-etcd-pod.yaml";
    let settings =
        settings.with_context(|| format!("cannot use etcd's manifest; correct it, or {advice}"))?;
    for name in ["name", "initial-advertise-peer-urls"] {
        ensure!(
            settings.is_set(name),
            "etcd's manifest lacks a literal --{name}; add it, or {advice}"
        );
    }
    Ok(settings)
}

/// Returns whether `arg` has the form `--name=value`, and Mainstay's parser rejects it.
fn is_unknown_flag(arg: &str) -> bool {
    let read_file = &|_: &str| Ok(String::new());
    let args = [arg.to_owned()];
    let sources = ConfigSources { args: &args, env: &[], read_file, default_host: &|| None };
    arg.contains('=') && matches!(mainstay_config::load(&sources), ConfigOutcome::Print { .. })
}
