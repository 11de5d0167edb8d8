//! Reads and edits kubeadm's `ClusterConfiguration`.
//!
//! `kubeadm upgrade` and `kubeadm join` regenerate the manifests from it, so it must contain the
//! encryption flags before anything is encrypted.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, Client};
use mainstay_user_files::yaml::{parse, parse_leniently};
use serde_json::{Value, json};

use crate::api::{ApiClient, ApiError};
use crate::error::{ArchiveFault, EncryptionObstacle, Error, Result};
use crate::manifest;

const CONFIG_MAP_NAME: &str = "kubeadm-config";
const CLUSTER_CONFIG_KEY: &str = "ClusterConfiguration";
/// etcd's data directory if the configuration does not set one.
pub(crate) const DEFAULT_DATA_DIR: &str = "/var/lib/etcd";
/// Flags with which an API server reads the operator's encryption file.
pub(crate) const ENCRYPTION_FLAGS: [(&str, &str); 2] = [
    ("encryption-provider-config", "/etc/kubernetes/encryption/config.yaml"),
    ("encryption-provider-config-automatic-reload", "true"),
];

/// The values of etcd's `--archive-*` flags, by their names without the dashes.
pub(crate) type ArchiveFlags = BTreeMap<String, String>;

/// Returns whether a flag, without its dashes, concerns the archive.
pub(crate) fn is_archive_flag(name: &str) -> bool {
    name.starts_with("archive-")
}

/// Returns the data directory that kubeadm uses whenever it generates etcd's manifest.
///
/// # Errors
/// Fails if the ConfigMap cannot be read.
pub(crate) async fn fetch_data_dir(server: &ApiClient) -> Result<String, ApiError> {
    let config_map =
        server.call(|client| async { config_map_api(client).get(CONFIG_MAP_NAME).await }).await?;
    let yaml = config_map.data.unwrap_or_default().remove(CLUSTER_CONFIG_KEY).unwrap_or_default();
    let configured_dir = yaml.lines().find_map(|line| line.trim().strip_prefix("dataDir: "));
    Ok(configured_dir
        .unwrap_or(DEFAULT_DATA_DIR)
        .trim_matches(['"', '\''])
        .trim_end_matches('/')
        .to_owned())
}

/// Fails if an API server's manifest uses an encryption file other than the operator's.
pub(crate) fn check_encryption_flag(yaml: &str) -> Result<()> {
    let (name, operator_path) = ENCRYPTION_FLAGS[0];
    let path = manifest::flag_value(yaml, name).unwrap_or("FILE".to_owned());
    if path != operator_path && manifest::may_have_flag(yaml, name) {
        return Err(EncryptionObstacle::CustomEncryptionFile(path).into());
    }
    Ok(())
}

/// Adds the flags and the volume of the encryption file to `ClusterConfiguration`.
///
/// # Errors
/// Fails if the ConfigMap cannot be read or written, or has an unknown format.
pub(crate) async fn add_encryption_flags(server: &ApiClient) -> Result<()> {
    edit_cluster_config(
        server,
        with_encryption_flags,
        EncryptionObstacle::KubeadmConfiguration.into(),
    )
    .await
}

/// Returns the archive flags that kubeadm puts into etcd's manifest.
///
/// # Errors
/// Fails if the ConfigMap cannot be read.
pub(crate) async fn fetch_archive_flags(server: &ApiClient) -> Result<ArchiveFlags, ApiError> {
    let config_map = server
        .call(|client| async { config_map_api(client).get_opt(CONFIG_MAP_NAME).await })
        .await?;
    let yaml = config_map.and_then(|config_map| config_map.data?.remove(CLUSTER_CONFIG_KEY));
    let config: Value = parse_leniently(&yaml.unwrap_or_default())
        .map(|document| document.value)
        .unwrap_or_default();
    Ok(read_archive_flags(&config["etcd"]["local"]["extraArgs"]))
}

/// Applies `edit` to the archive flags in `ClusterConfiguration`.
///
/// # Errors
/// Fails in the same cases as [`add_encryption_flags`].
pub(crate) async fn edit_archive_flags(
    server: &ApiClient,
    edit: impl Fn(&mut ArchiveFlags),
) -> Result<()> {
    edit_cluster_config(
        server,
        |yaml| with_archive_flags(yaml, &edit),
        ArchiveFault::KubeadmConfiguration.into(),
    )
    .await
}

/// Applies `edit` to `ClusterConfiguration`, and writes the result if it differs. Fails with
/// `format_error` if the configuration is missing from the ConfigMap or `edit` returns `None`.
async fn edit_cluster_config(
    server: &ApiClient,
    edit: impl Fn(&str) -> Option<String>,
    format_error: Error,
) -> Result<()> {
    let config_map = server
        .call(|client| async { config_map_api(client).get_opt(CONFIG_MAP_NAME).await })
        .await?;
    // Without the ConfigMap, kubeadm cannot upgrade this cluster at all.
    let Some(mut config_map) = config_map else { return Ok(()) };

    let Some(yaml) = config_map.data.as_mut().and_then(|data| data.get_mut(CLUSTER_CONFIG_KEY))
    else {
        return Err(format_error);
    };
    let new_yaml = edit(yaml).ok_or(format_error)?;
    if new_yaml == *yaml {
        return Ok(());
    }

    *yaml = new_yaml;
    let replace_config_map = |client| async {
        config_map_api(client).replace(CONFIG_MAP_NAME, &PostParams::default(), &config_map).await
    };
    server.call(replace_config_map).await?;
    Ok(())
}

fn config_map_api(client: Client) -> Api<ConfigMap> {
    Api::namespaced(client, "kube-system")
}

/// Returns the archive flags in `extraArgs`, which is a list in v1beta4 and a map in v1beta3.
fn read_archive_flags(extra_args: &Value) -> ArchiveFlags {
    let list_items = extra_args.as_array().into_iter().flatten();
    let list_flags = list_items.filter_map(|flag| Some((flag["name"].as_str()?, &flag["value"])));
    let map_entries = extra_args.as_object().into_iter().flatten();
    let flags = list_flags.chain(map_entries.map(|(name, value)| (name.as_str(), value)));
    let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    flags
        .filter(|(name, _)| is_archive_flag(name))
        .map(|(name, value)| (name.to_owned(), to_text(value)))
        .collect()
}

/// Returns the configuration with edited archive flags, or `None` if its format is unknown.
fn with_archive_flags(yaml: &str, edit: impl Fn(&mut ArchiveFlags)) -> Option<String> {
    let mut config: Value = parse(yaml).ok()?;
    let old_flags = read_archive_flags(&config["etcd"]["local"]["extraArgs"]);
    let mut flags = old_flags.clone();
    edit(&mut flags);
    if flags == old_flags {
        return Some(yaml.to_owned());
    }

    let empty_args = match config.get("apiVersion")?.as_str()? {
        "kubeadm.k8s.io/v1beta4" => json!([]),
        "kubeadm.k8s.io/v1beta3" => json!({}),
        _ => return None,
    };
    let extra_args = config
        .pointer_mut("/etcd/local")?
        .as_object_mut()?
        .entry("extraArgs")
        .or_insert(empty_args);

    if let Some(list) = extra_args.as_array_mut() {
        list.retain(|flag| !flag["name"].as_str().is_some_and(is_archive_flag));
        list.extend(flags.iter().map(|(name, value)| json!({"name": name, "value": value})));
    } else {
        let map = extra_args.as_object_mut()?;
        map.retain(|name, _| !is_archive_flag(name));
        map.extend(flags.into_iter().map(|(name, value)| (name, json!(value))));
    }
    serde_saphyr::to_string(&config).ok()
}

/// Adds the encryption flags and volume to the configuration. Returns `None` if its format is
/// unknown or it already has different encryption flags.
fn with_encryption_flags(yaml: &str) -> Option<String> {
    let [(config_flag, config_path), (reload_flag, _)] = ENCRYPTION_FLAGS;
    if yaml.contains(config_flag) {
        let has_operator_flags = yaml.contains(config_path) && yaml.contains(reload_flag);
        return has_operator_flags.then(|| yaml.to_owned());
    }

    let is_v1beta4 = yaml.contains("apiVersion: kubeadm.k8s.io/v1beta4");
    if !is_v1beta4 && !yaml.contains("apiVersion: kubeadm.k8s.io/v1beta3") {
        return None;
    }
    let format_flag = |(name, value): &(&str, &str)| {
        if is_v1beta4 {
            format!("  - name: {name}\n    value: \"{value}\"\n")
        } else {
            format!("    {name}: \"{value}\"\n")
        }
    };
    let flags: String = ENCRYPTION_FLAGS.iter().map(format_flag).collect();
    let volume = "  - hostPath: /etc/kubernetes/encryption\n    \
                  mountPath: /etc/kubernetes/encryption\n    name: encryption\n    \
                  pathType: DirectoryOrCreate\n    readOnly: true\n";

    // Find the `apiServer` section. If there is none, it is appended.
    let lines: Vec<&str> = yaml.lines().collect();
    let section_start = match lines.iter().position(|line| line.starts_with("apiServer:")) {
        Some(index) if matches!(lines[index], "apiServer:" | "apiServer: {}") => index,
        Some(_) => return None,
        None => lines.len(),
    };
    let section_end = (section_start + 1..lines.len())
        .find(|&index| !lines[index].starts_with([' ', '-']))
        .unwrap_or(lines.len());
    let section = lines.get(section_start + 1..section_end).unwrap_or_default();

    // Add `extraArgs` and `extraVolumes` if they are missing, and otherwise extend them.
    let mut new_section = "apiServer:\n".to_owned();
    let has_key = |name: &str| section.iter().any(|line| line.trim_end() == name);
    for (name, addition) in [("  extraArgs:", &*flags), ("  extraVolumes:", volume)] {
        if !has_key(name) {
            new_section += &format!("{name}\n{addition}");
        }
    }
    for line in section {
        new_section += &format!("{line}\n");
        match line.trim_end() {
            "  extraArgs:" => new_section += &flags,
            "  extraVolumes:" => new_section += volume,
            _ => {}
        }
    }

    let leading_lines = lines[..section_start].iter().map(|line| format!("{line}\n"));
    let trailing_lines =
        lines.get(section_end..).unwrap_or_default().iter().map(|line| format!("{line}\n"));
    Some(leading_lines.chain([new_section]).chain(trailing_lines).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_flags_are_merged_into_existing_kubeadm_extra_args() {
        let yaml = "apiServer:\n  extraArgs:\n  - name: v\n    value: \"2\"\n\
                    apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n";
        let new_yaml = with_encryption_flags(yaml).unwrap();
        assert_eq!(new_yaml.matches("extraArgs:").count(), 1);
        assert!(
            new_yaml.contains("  extraArgs:\n  - name: encryption-provider-config\n"),
            "{new_yaml}"
        );
        assert!(
            new_yaml.contains("    value: \"true\"\n  - name: v\n    value: \"2\"\n"),
            "{new_yaml}"
        );
        assert!(new_yaml.ends_with("kind: ClusterConfiguration\n"));
        assert_eq!(with_encryption_flags(&new_yaml).as_deref(), Some(&*new_yaml));
    }

    #[test]
    fn archive_and_encryption_edits_of_kubeadm_config_are_independent() {
        for version in ["v1beta3", "v1beta4"] {
            let yaml = format!(
                "apiServer: {{}}\napiVersion: kubeadm.k8s.io/{version}\netcd:\n  local:\n    dataDir: /d\n"
            );
            let flags = |flags: &mut ArchiveFlags| {
                flags.insert("archive-url".to_owned(), "s3://b".to_owned());
                flags.insert("archive-retention".to_owned(), "0".to_owned());
            };
            let parse = |yaml: &str| serde_saphyr::from_str::<Value>(yaml).unwrap();

            let archive_first_yaml =
                with_encryption_flags(&with_archive_flags(&yaml, flags).unwrap()).unwrap();
            let encryption_first_yaml =
                with_archive_flags(&with_encryption_flags(&yaml).unwrap(), flags).unwrap();
            assert_eq!(parse(&archive_first_yaml), parse(&encryption_first_yaml));
            assert_eq!(
                with_archive_flags(&archive_first_yaml, flags).as_ref(),
                Some(&archive_first_yaml)
            );
            assert!(
                archive_first_yaml.contains("s3://b")
                    && !with_archive_flags(&archive_first_yaml, ArchiveFlags::clear)
                        .unwrap()
                        .contains("archive")
            );

            // kubeadm rejects a number as the value of a flag.
            assert!(parse(&archive_first_yaml).to_string().contains(r#":"0""#));

            // The inserted encryption lines must match the list indentation of `serde_saphyr`.
            let yaml_with_volume =
                yaml.replace(" {}", "\n  extraVolumes:\n  - name: v\n    hostPath: /v");
            let combined_yaml =
                with_encryption_flags(&with_archive_flags(&yaml_with_volume, flags).unwrap())
                    .unwrap();
            assert_eq!(
                parse(&combined_yaml)["apiServer"]["extraVolumes"].as_array().unwrap().len(),
                2
            );
        }
    }

    #[test]
    fn encryption_flags_are_added_to_empty_api_server_section() {
        let yaml = "apiServer: {}\napiVersion: kubeadm.k8s.io/v1beta4\n";
        let new_yaml = with_encryption_flags(yaml).unwrap();
        assert!(new_yaml.starts_with("apiServer:\n  extraArgs:\n  - name: "), "{new_yaml}");
        assert!(new_yaml.contains("  extraVolumes:\n  - hostPath: "));
    }

    #[test]
    fn encryption_flags_are_written_as_map_for_kubeadm_v1beta3() {
        let yaml = "apiVersion: kubeadm.k8s.io/v1beta3\nkind: ClusterConfiguration\n";
        let new_yaml = with_encryption_flags(yaml).unwrap();
        assert!(
            new_yaml.contains("  extraArgs:\n    encryption-provider-config: \"/etc"),
            "{new_yaml}"
        );
    }

    #[test]
    fn kubeadm_config_with_unknown_api_version_is_not_edited() {
        assert_eq!(with_encryption_flags("apiVersion: kubeadm.k8s.io/v9\n"), None);
    }
}
