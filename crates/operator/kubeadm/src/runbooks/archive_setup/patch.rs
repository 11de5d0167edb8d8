//! The patch with which `kubeadm upgrade --patches` keeps what `kubeadm-config` cannot hold.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use mainstay_user_files::yaml;
use serde_json::{Value, json};

use crate::kinds::{ARCHIVE_VOLUME, ARCHIVE_VOLUME_NAME};
use crate::kubeadm::{ArchiveFlags, is_archive_flag};
use crate::runbooks::host::RunbookHost;
use crate::runbooks::restore::replace_file;
use crate::runbooks::restore_plan::read_if_exists;

/// The directory of the patch.
pub(super) const DIR: &str = "/etc/kubernetes/patches";
/// kubeadm takes the target and the type of a patch from its name.
const FILE_NAME: &str = "etcd-archive+json.yaml";

pub(super) fn exists(host: &RunbookHost) -> bool {
    host.path(DIR).join(FILE_NAME).exists()
}

/// Makes the patch add exactly these `flags`, and the volume for `volume_dir`. It keeps whatever else
/// an administrator has put into it.
pub(super) fn update(
    host: &RunbookHost,
    flags: Option<&ArchiveFlags>,
    volume_dir: Option<&Path>,
) -> Result<()> {
    let path = host.path(DIR).join(FILE_NAME);
    let old_text = read_if_exists(&path)?;
    let old_operations = old_text.as_deref().map(yaml::parse::<Option<Vec<Value>>>).transpose();
    let mut operations = old_operations
        .with_context(|| format!("{} is invalid", path.display()))?
        .flatten()
        .unwrap_or_default();

    operations.retain(|operation| {
        let flag = operation["value"].as_str().and_then(|value| value.strip_prefix("--"));
        !flag.is_some_and(is_archive_flag)
    });
    let has_volume =
        operations.iter().any(|operation| operation["value"]["mountPath"] == ARCHIVE_VOLUME);
    if let Some(dir) = volume_dir.filter(|_| !has_volume) {
        operations.extend(add_volume(&Path::new("/").join(dir.strip_prefix(&host.root)?)));
    }
    for (name, value) in flags.into_iter().flatten() {
        operations.push(append("/spec/containers/0/command", &json!(format!("--{name}={value}"))));
    }

    if operations.is_empty() {
        if old_text.is_some() {
            fs::remove_file(&path).with_context(|| path.display().to_string())?;
        }
        return Ok(());
    }
    let lines: String = operations.iter().map(|operation| format!("- {operation}\n")).collect();
    fs::create_dir_all(host.path(DIR)).context(DIR)?;
    replace_file(&path, lines.as_bytes())
}

fn add_volume(host_dir: &Path) -> [Value; 2] {
    let mount = json!({
        "name": ARCHIVE_VOLUME_NAME,
        "mountPath": ARCHIVE_VOLUME,
        "mountPropagation": "HostToContainer",
    });
    let volume = json!({
        "name": ARCHIVE_VOLUME_NAME,
        "hostPath": {"path": host_dir.to_string_lossy(), "type": "DirectoryOrCreate"},
    });
    [append("/spec/containers/0/volumeMounts", &mount), append("/spec/volumes", &volume)]
}

fn append(list_path: &str, value: &Value) -> Value {
    json!({"op": "add", "path": format!("{list_path}/-"), "value": value})
}
