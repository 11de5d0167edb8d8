//! kubeadm's own configuration: `kubeadm upgrade` and `join` write manifests anew from it, so the
//! flags of the encryption file have to be there before anything is encrypted.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::{Value, json};

use crate::api::{ApiError, Server};
use crate::error::{ArchiveFault, EncryptionObstacle, Error, Result};
use crate::kinds::{ARCHIVE_FLAGS, ARCHIVE_KEYS};
use crate::manifest;

const NAME: &str = "kubeadm-config";
const KEY: &str = "ClusterConfiguration";
/// etcd's data directory, unless the configuration has another one.
pub(crate) const DATA_DIR: &str = "/var/lib/etcd";
/// Flags with which an API server reads the operator's encryption file.
pub(crate) const FLAGS: [(&str, &str); 2] = [
    ("encryption-provider-config", "/etc/kubernetes/encryption/config.yaml"),
    ("encryption-provider-config-automatic-reload", "true"),
];

/// Returns the directory to which kubeadm points etcd whenever it writes the manifest.
///
/// # Errors
/// The ConfigMap cannot be read.
pub(crate) async fn data_dir(server: &Server) -> Result<String, ApiError> {
    let map = server.call(|client| async { maps(client).get(NAME).await }).await?;
    let text = map.data.unwrap_or_default().remove(KEY).unwrap_or_default();
    let named = text.lines().find_map(|line| line.trim().strip_prefix("dataDir: "));
    Ok(named.unwrap_or(DATA_DIR).trim_matches(['"', '\'']).trim_end_matches('/').to_owned())
}

/// Refuses the manifest of an API server that has an encryption file of the administrator.
pub(crate) fn check_encryption_flag(text: &str) -> Result<()> {
    let (name, ours) = FLAGS[0];
    match manifest::flag(text, name).filter(|path| *path != ours) {
        Some(path) => Err(EncryptionObstacle::OtherFile(path.to_owned()).into()),
        None => Ok(()),
    }
}

/// Adds the flags and the volume of the encryption file to `ClusterConfiguration`.
///
/// # Errors
/// The ConfigMap cannot be read or written, or has a form that is not known.
pub(crate) async fn add_encryption(server: &Server) -> Result<()> {
    edit(server, with_encryption, EncryptionObstacle::KubeadmConfiguration.into()).await
}

/// Replaces the operator's flags of the archive in `ClusterConfiguration`.
///
/// # Errors
/// Those of [`add_encryption`].
pub(crate) async fn set_archive_flags(server: &Server, flags: &[(&str, &str)]) -> Result<()> {
    edit(server, |text| with_archive_flags(text, flags), ArchiveFault::KubeadmConfiguration.into())
        .await
}

/// Writes `ClusterConfiguration` if `change` changes it. Returns `unknown` if that gives `None`.
async fn edit(
    server: &Server,
    change: impl Fn(&str) -> Option<String>,
    unknown: Error,
) -> Result<()> {
    let map = server.call(|client| async { maps(client).get_opt(NAME).await }).await?;
    // Without the ConfigMap, kubeadm cannot upgrade this cluster at all.
    let Some(mut map) = map else { return Ok(()) };
    let text = map.data.as_mut().and_then(|data| data.get_mut(KEY));
    let (new, text) = text.and_then(|text| Some((change(text)?, text))).ok_or(unknown)?;
    if new == *text {
        return Ok(());
    }
    *text = new;
    let write = |client| async { maps(client).replace(NAME, &PostParams::default(), &map).await };
    Ok(server.call(write).await.map(drop)?)
}

fn maps(client: Client) -> Api<ConfigMap> {
    Api::namespaced(client, "kube-system")
}

/// Returns the configuration with these flags of the archive. `None`: the form is not known.
fn with_archive_flags(text: &str, flags: &[(&str, &str)]) -> Option<String> {
    if flags.is_empty() && !text.contains(ARCHIVE_KEYS) {
        return Some(text.to_owned());
    }
    let mut all: Value = serde_saphyr::from_str(text).ok()?;
    let empty = match all.get("apiVersion")?.as_str()? {
        "kubeadm.k8s.io/v1beta4" => json!([]),
        "kubeadm.k8s.io/v1beta3" => json!({}),
        _ => return None,
    };
    let arguments =
        all.pointer_mut("/etcd/local")?.as_object_mut()?.entry("extraArgs").or_insert(empty);
    let before = arguments.clone();
    let is_ours = |name: &str| ARCHIVE_FLAGS.contains(&name);
    if let Some(list) = arguments.as_array_mut() {
        list.retain(|flag| !flag["name"].as_str().is_some_and(is_ours));
        list.extend(flags.iter().map(|(name, value)| json!({"name": name, "value": value})));
    } else {
        let map = arguments.as_object_mut()?;
        map.retain(|name, _| !is_ours(name));
        map.extend(flags.iter().map(|(name, value)| ((*name).to_owned(), json!(value))));
    }
    if *arguments == before { Some(text.to_owned()) } else { serde_saphyr::to_string(&all).ok() }
}

/// Returns the configuration with the flags and the volume. `None`: the form is not known.
fn with_encryption(text: &str) -> Option<String> {
    if text.contains(FLAGS[0].0) {
        let is_ours = text.contains(FLAGS[0].1) && text.contains(FLAGS[1].0);
        return is_ours.then(|| text.to_owned());
    }
    let has_lists = text.contains("apiVersion: kubeadm.k8s.io/v1beta4");
    if !has_lists && !text.contains("apiVersion: kubeadm.k8s.io/v1beta3") {
        return None;
    }
    let flag = |(name, value): &(&str, &str)| {
        if has_lists {
            format!("  - name: {name}\n    value: \"{value}\"\n")
        } else {
            format!("    {name}: \"{value}\"\n")
        }
    };
    let flags: String = FLAGS.iter().map(flag).collect();
    let volume = "  - hostPath: /etc/kubernetes/encryption\n    \
                  mountPath: /etc/kubernetes/encryption\n    name: encryption\n    \
                  pathType: DirectoryOrCreate\n    readOnly: true\n";
    let lines: Vec<&str> = text.lines().collect();
    let start = lines.iter().position(|line| line.starts_with("apiServer:"));
    if start.is_some_and(|at| !matches!(lines[at], "apiServer:" | "apiServer: {}")) {
        return None;
    }
    let is_end = |line: &&str| !line.starts_with([' ', '-']);
    let end = start
        .map(|at| at + 1 + lines[at + 1..].iter().position(is_end).unwrap_or(lines.len() - at - 1));
    let (start, end) = start.zip(end).unwrap_or((lines.len(), lines.len()));
    let section = lines.get(start + 1..end).unwrap_or_default();
    let mut new = "apiServer:\n".to_owned();
    let has = |name: &str| section.iter().any(|line| line.trim_end() == name);
    for (name, addition) in [("  extraArgs:", &*flags), ("  extraVolumes:", volume)] {
        if !has(name) {
            new += &format!("{name}\n{addition}");
        }
    }
    for line in section {
        new += &format!("{line}\n");
        match line.trim_end() {
            "  extraArgs:" => new += &flags,
            "  extraVolumes:" => new += volume,
            _ => {}
        }
    }
    let before = lines[..start].iter().map(|line| format!("{line}\n"));
    let after = lines.get(end..).unwrap_or_default().iter().map(|line| format!("{line}\n"));
    Some(before.chain([new]).chain(after).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_join_what_is_there() {
        let text = "apiServer:\n  extraArgs:\n  - name: v\n    value: \"2\"\n\
                    apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n";
        let new = with_encryption(text).unwrap();
        assert_eq!(new.matches("extraArgs:").count(), 1);
        assert!(new.contains("  extraArgs:\n  - name: encryption-provider-config\n"), "{new}");
        assert!(new.contains("    value: \"true\"\n  - name: v\n    value: \"2\"\n"), "{new}");
        assert!(new.ends_with("kind: ClusterConfiguration\n"));
        assert_eq!(with_encryption(&new).as_deref(), Some(&*new));
    }

    #[test]
    fn flags_of_the_archive_come_and_go_beside_those_of_the_encryption() {
        for version in ["v1beta3", "v1beta4"] {
            let text = format!(
                "apiServer: {{}}\napiVersion: kubeadm.k8s.io/{version}\netcd:\n  local:\n    dataDir: /d\n"
            );
            let flags = [("archive-url", "s3://b"), ("archive-keys", ARCHIVE_KEYS)];
            let parse = |text: &str| serde_saphyr::from_str::<Value>(text).unwrap();
            let one = with_encryption(&with_archive_flags(&text, &flags).unwrap()).unwrap();
            let other = with_archive_flags(&with_encryption(&text).unwrap(), &flags).unwrap();
            assert_eq!(parse(&one), parse(&other));
            assert_eq!(with_archive_flags(&one, &flags).as_ref(), Some(&one));
            assert!(
                one.contains("s3://b")
                    && !with_archive_flags(&one, &[]).unwrap().contains("archive")
            );
            // The lines of the encryption also fit into lists that the library has written.
            let listed = text.replace(" {}", "\n  extraVolumes:\n  - name: v\n    hostPath: /v");
            let both = with_encryption(&with_archive_flags(&listed, &flags).unwrap()).unwrap();
            assert_eq!(parse(&both)["apiServer"]["extraVolumes"].as_array().unwrap().len(), 2);
        }
    }

    #[test]
    fn an_empty_section_is_filled_and_older_versions_have_a_map() {
        let text = "apiServer: {}\napiVersion: kubeadm.k8s.io/v1beta4\n";
        let new = with_encryption(text).unwrap();
        assert!(new.starts_with("apiServer:\n  extraArgs:\n  - name: "), "{new}");
        assert!(new.contains("  extraVolumes:\n  - hostPath: "));
        let text = "apiVersion: kubeadm.k8s.io/v1beta3\nkind: ClusterConfiguration\n";
        let new = with_encryption(text).unwrap();
        assert!(new.contains("  extraArgs:\n    encryption-provider-config: \"/etc"), "{new}");
        assert_eq!(with_encryption("apiVersion: kubeadm.k8s.io/v9\n"), None);
    }
}
