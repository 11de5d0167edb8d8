//! The defaults that `--kubeadm` provides. Explicit flags take precedence over them.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;
use mainstay_cli::archive::ArchiveSourceArgs;
use mainstay_cli::etcdctl::GlobalArgs;
use mainstay_invocation::MemberInvocation;
use mainstay_user_files::text;

use crate::error::EtcdctlError;
use crate::output::print_error;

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

    let manifest = text::read(MANIFEST_PATH);
    let is_missing = manifest.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let result = manifest.map_err(Into::into).and_then(|yaml| apply_archive_flags(source, &yaml));
    if let Err(error) = result {
        if !is_missing {
            print_error(&format!("Warning: {MANIFEST_PATH} is not used: {error:#}"));
        }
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

fn apply_archive_flags(source: &mut ArchiveSourceArgs, manifest: &str) -> Result<()> {
    let mut invocation = MemberInvocation::from_manifest(manifest, Path::new("/"))?;
    // The image may be a newer release, with additional flags.
    invocation.remove_rejected_flags();
    let flags = invocation.load(&mut Vec::new())?.flags;
    let find_flag = |name| flags.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let to_host_path = |path: &str| invocation.resolve(Path::new(path)).unwrap_or(path.into());

    let url = find_flag("archive-url").map(|url| match url.strip_prefix("file://") {
        Some(path) => format!("file://{}", to_host_path(path).display()),
        None => url.to_owned(),
    });
    source.url = source.url.take().or(url);
    source.archive_config =
        source.archive_config.take().or(find_flag("archive-config").map(to_host_path));
    source.archive_keys =
        source.archive_keys.take().or(find_flag("archive-keys").map(to_host_path));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_settings_of_etcd_container_are_mapped_to_host_paths() {
        let manifest = "
spec:
  containers:
  - {name: sidecar, command: [backup, --archive-config=/other]}
  - name: etcd
    command: [etcd, --newer-flag=1, --archive-url, 'file:///archive/a']
    env: [{name: ETCD_ARCHIVE_KEYS, value: /keys.yaml}]
    volumeMounts: [{name: archive, mountPath: /archive}]
  volumes: [{name: archive, hostPath: {path: /mnt/nfs}}]
---
";
        let mut source = ArchiveSourceArgs {
            url: None,
            archive_config: None,
            archive_keys: None,
            timeline: None,
        };

        apply_archive_flags(&mut source, manifest).unwrap();
        assert_eq!(source.url.unwrap(), "file:///mnt/nfs/a");
        assert_eq!(source.archive_keys, Some("/keys.yaml".into()));
        assert_eq!(source.archive_config, None);
    }
}
