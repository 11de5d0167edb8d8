//! The defaults that `--kubeadm` provides. Explicit flags take precedence over them.

use std::path::{Path, PathBuf};

use mainstay_cli::archive::ArchiveSourceArgs;
use mainstay_cli::etcdctl::GlobalArgs;
use serde_json::Value;

use crate::error::EtcdctlError;

pub(crate) const MANIFEST_PATH: &str = "/etc/kubernetes/manifests/etcd.yaml";
const PKI_DIR: &str = "/etc/kubernetes/pki/etcd";

/// Fills in the endpoint and the certificates of this host's member.
pub(crate) fn apply_connection_defaults(flags: &mut GlobalArgs, has_endpoints: bool) {
    if !has_endpoints {
        flags.endpoints = vec!["https://127.0.0.1:2379".to_owned()];
    }

    let pki_path = |name: &str| Some(Path::new(PKI_DIR).join(name));
    flags.cacert = flags.cacert.take().or_else(|| pki_path("ca.crt"));
    if flags.cert.is_none() && flags.key.is_none() {
        flags.cert = pki_path("healthcheck-client.crt");
        flags.key = pki_path("healthcheck-client.key");
    }
}

/// Fills in the archive URL, configuration file and key file from the static pod manifest.
pub(crate) fn apply_archive_defaults(source: &mut ArchiveSourceArgs) -> Result<(), EtcdctlError> {
    // The archive's encryption keys do not apply to a snapshot file.
    if source.url.as_ref().is_some_and(|url| Path::new(url).is_file()) {
        return Ok(());
    }

    let manifest = std::fs::read_to_string(MANIFEST_PATH).unwrap_or_default();
    let pod: Value = serde_saphyr::from_str(&manifest).unwrap_or_default();
    apply_pod_archive_flags(source, &pod["spec"]);
    if pod.is_null() {
        // The manifest is moved away during a restore, so try the paths from
        // docs/kubernetes/kubeadm.md.
        let find_pki_file = |name| Some(Path::new(PKI_DIR).join(name)).filter(|path| path.exists());
        source.archive_config =
            source.archive_config.take().or_else(|| find_pki_file("archive.env"));
        source.archive_keys =
            source.archive_keys.take().or_else(|| find_pki_file("archive-keys.yaml"));
    }

    if source.url.is_none() {
        return Err(EtcdctlError::bad_args(format!(
            "{MANIFEST_PATH} cannot be read or does not contain --archive-url: specify the URL"
        )));
    }
    Ok(())
}

fn apply_pod_archive_flags(source: &mut ArchiveSourceArgs, pod_spec: &Value) {
    let container = &pod_spec["containers"][0];
    let find_flag_value = |name: &str| {
        let args = array_items(&container["command"]).chain(array_items(&container["args"]));
        args.filter_map(|arg| arg.as_str()?.strip_prefix(name)?.strip_prefix('=')).next_back()
    };
    let to_host_path = |path: &str| path_on_host(pod_spec, Path::new(path));

    let url = find_flag_value("--archive-url").map(|url| match url.strip_prefix("file://") {
        Some(path) => format!("file://{}", to_host_path(path).display()),
        None => url.to_owned(),
    });
    source.url = source.url.take().or(url);
    source.archive_config =
        source.archive_config.take().or(find_flag_value("--archive-config").map(to_host_path));
    source.archive_keys =
        source.archive_keys.take().or(find_flag_value("--archive-keys").map(to_host_path));
}

/// Maps a path in the pod's first container to the host, using the most specific `hostPath`
/// mount. Returns the path unchanged if no such mount contains it.
pub(crate) fn path_on_host(pod_spec: &Value, path: &Path) -> PathBuf {
    let resolve_in_mount = |mount: &Value| {
        let relative_path = path.strip_prefix(mount["mountPath"].as_str()?).ok()?;
        let volume =
            array_items(&pod_spec["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let host_dir = Path::new(volume["hostPath"]["path"].as_str()?);
        Some((relative_path.iter().count(), host_dir.iter().chain(relative_path).collect()))
    };

    let best_match =
        array_items(&pod_spec["containers"][0]["volumeMounts"]).filter_map(resolve_in_mount).min();
    best_match.map_or_else(|| path.into(), |(_, path)| path)
}

/// Iterates over the elements of a JSON array. Any other value is treated as empty.
pub(crate) fn array_items(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_flags_in_pod_spec_are_mapped_to_host_paths() {
        let pod_spec = serde_json::json!({
            "containers": [{
                "command": ["etcd", "--archive-url=file:///archive/a", "--archive-keys=/keys.yaml"],
                "volumeMounts": [{"name": "archive", "mountPath": "/archive"}],
            }],
            "volumes": [{"name": "archive", "hostPath": {"path": "/mnt/nfs"}}],
        });
        let mut source = ArchiveSourceArgs {
            url: None,
            archive_config: None,
            archive_keys: None,
            timeline: None,
        };

        apply_pod_archive_flags(&mut source, &pod_spec);
        assert_eq!(source.url.unwrap(), "file:///mnt/nfs/a");
        assert_eq!(source.archive_keys, Some("/keys.yaml".into()));
        assert_eq!(source.archive_config, None);
    }
}
