//! What `--kubeadm` stands for. A flag that is given wins.

use std::path::{Path, PathBuf};

use mainstay_cli::archive::Source;
use mainstay_cli::etcdctl::Global;
use serde_json::Value;

use crate::error::Failure;

pub(crate) const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
const PKI: &str = "/etc/kubernetes/pki/etcd";

/// Fills in the endpoint and the certificates of this host's member.
pub(crate) fn use_member(flags: &mut Global, has_endpoints: bool) {
    if !has_endpoints {
        flags.endpoints = vec!["https://127.0.0.1:2379".to_owned()];
    }
    let file = |name: &str| Some(Path::new(PKI).join(name));
    flags.cacert = flags.cacert.take().or_else(|| file("ca.crt"));
    if flags.cert.is_none() && flags.key.is_none() {
        (flags.cert, flags.key) = (file("healthcheck-client.crt"), file("healthcheck-client.key"));
    }
}

/// Fills in the archive of this host's member, with its settings and keys.
pub(crate) fn use_archive(source: &mut Source) -> Result<(), Failure> {
    // A snapshot file has keys of its own, or none.
    if source.url.as_ref().is_some_and(|url| Path::new(url).is_file()) {
        return Ok(());
    }
    let text = std::fs::read_to_string(MANIFEST).unwrap_or_default();
    let pod: Value = serde_saphyr::from_str(&text).unwrap_or_default();
    fill_in(source, &pod["spec"]);
    if pod.is_null() {
        // A restore moves the manifest away. These are the names of docs/kubeadm.md.
        let usual = |name| Some(Path::new(PKI).join(name)).filter(|path| path.exists());
        source.archive_config = source.archive_config.take().or_else(|| usual("archive.env"));
        source.archive_keys = source.archive_keys.take().or_else(|| usual("archive-keys.yaml"));
    }
    let why =
        format!("{MANIFEST} cannot be read or does not contain --archive-url: specify the URL");
    source.url.as_ref().map(drop).ok_or_else(|| Failure::bad_args(why))
}

fn fill_in(source: &mut Source, spec: &Value) {
    let container = &spec["containers"][0];
    let flag = |name: &str| {
        let words = items(&container["command"]).chain(items(&container["args"]));
        words.filter_map(|word| word.as_str()?.strip_prefix(name)?.strip_prefix('=')).next_back()
    };
    let on_host = |path: &str| path_on_host(spec, Path::new(path));
    let url = flag("--archive-url").map(|url| match url.strip_prefix("file://") {
        Some(path) => format!("file://{}", on_host(path).display()),
        None => url.to_owned(),
    });
    source.url = source.url.take().or(url);
    source.archive_config = source.archive_config.take().or(flag("--archive-config").map(on_host));
    source.archive_keys = source.archive_keys.take().or(flag("--archive-keys").map(on_host));
}

/// Returns where the host has a file of a pod's first container.
pub(crate) fn path_on_host(spec: &Value, path: &Path) -> PathBuf {
    let through = |mount: &Value| {
        let below = path.strip_prefix(mount["mountPath"].as_str()?).ok()?;
        let volume = items(&spec["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let host = Path::new(volume["hostPath"]["path"].as_str()?);
        Some((below.iter().count(), host.iter().chain(below).collect()))
    };
    let nearest = items(&spec["containers"][0]["volumeMounts"]).filter_map(through).min();
    nearest.map_or_else(|| path.into(), |(_, path)| path)
}

pub(crate) fn items(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_the_container_become_those_of_the_host() {
        let spec = serde_json::json!({
            "containers": [{
                "command": ["etcd", "--archive-url=file:///archive/a", "--archive-keys=/keys.yaml"],
                "volumeMounts": [{"name": "archive", "mountPath": "/archive"}],
            }],
            "volumes": [{"name": "archive", "hostPath": {"path": "/mnt/nfs"}}],
        });
        let mut source =
            Source { url: None, archive_config: None, archive_keys: None, timeline: None };
        fill_in(&mut source, &spec);
        assert_eq!(source.url.unwrap(), "file:///mnt/nfs/a");
        assert_eq!((source.archive_keys, source.archive_config), (Some("/keys.yaml".into()), None));
    }
}
