//! Reads kubeadm's static pod manifests, and edits them line by line to preserve their formatting.

use std::ops::Range;
use std::path::Path;

use mainstay_invocation::{Container, Pod};

/// The programs of the static pods. etcd comes last, because it can be a proxy beside the others.
const PROGRAMS: [&str; 4] = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd"];

/// Prefix of the YAML comment that holds the manifest's revision number. A comment is used because
/// changing it does not make the kubelet replace the pod.
const REVISION_COMMENT: &str = "# revision: ";
/// Label that makes the kubelet replace a pod which is otherwise the same.
const REPLACEMENT_LABEL: &str = "    replaced-for-revision: ";

/// Returns the number in the manifest's revision comment, if it has one.
pub(crate) fn revision(yaml: &str) -> Option<u32> {
    yaml.lines().find_map(|line| line.strip_prefix(REVISION_COMMENT))?.trim().parse().ok()
}

/// Returns whether the manifest has the labels that kubeadm gives to the component `name`.
pub(crate) fn has_kubeadm_labels(yaml: &str, name: &str) -> bool {
    yaml.lines().any(|line| line == format!("    component: {name}"))
        && yaml.lines().any(|line| line == "    tier: control-plane")
}

/// Returns the manifest with a comment for its revision.
pub(crate) fn with_revision(yaml: &str, revision: u32) -> String {
    format!("{REVISION_COMMENT}{revision}\n{}", without_revision(yaml))
}

fn without_revision(yaml: &str) -> String {
    yaml.lines()
        .filter(|line| !line.starts_with(REVISION_COMMENT))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Returns whether two manifests are equal apart from their revision comments.
pub(crate) fn is_same_pod(yaml: &str, other_yaml: &str) -> bool {
    without_revision(yaml) == without_revision(other_yaml)
}

/// Sets a label that is unique to `revision`, which forces the kubelet to replace the pod.
pub(crate) fn with_replacement_label(yaml: &str, revision: u32) -> String {
    let mut output = String::new();
    for line in yaml.lines().filter(|line| !line.starts_with(REPLACEMENT_LABEL)) {
        output += &format!("{line}\n");
        if line == "  labels:" {
            output += &format!("{REPLACEMENT_LABEL}\"{revision}\"\n");
        }
    }
    output
}

/// Returns the container of the manifest's component, rather than that of a sidecar.
fn find_container(yaml: &str) -> Option<Container> {
    let pod = Pod::parse(yaml).ok()?;
    PROGRAMS.iter().find_map(|program| pod.find_container(program, Path::new("/")).ok())
}

/// Returns the component's command: the executable followed by its arguments.
pub(crate) fn container_command(yaml: &str) -> Vec<String> {
    find_container(yaml).map_or_default(|container| container.command)
}

/// Returns the lines of the component's container. That is the whole manifest if it is not indented
/// as kubeadm writes it.
fn container_range(yaml: &str) -> Range<usize> {
    let find_range = || {
        let index = find_container(yaml)?.index;
        let mut offset = yaml.find(CONTAINERS_LINE)? + CONTAINERS_LINE.len();
        let mut boundaries = Vec::new();
        for line in yaml[offset..].split_inclusive('\n') {
            let content = line.trim_start();
            if line.starts_with("  - ") {
                boundaries.push(offset);
            } else if !line.starts_with("   ") && !content.is_empty() && !content.starts_with('#') {
                break;
            }
            offset += line.len();
        }
        boundaries.push(offset);
        Some(*boundaries.get(index)?..*boundaries.get(index + 1)?)
    };
    find_range().unwrap_or(0..yaml.len())
}

/// Returns the manifest with the lines of the component's container replaced by `edit`.
fn edit_container(yaml: &str, edit: impl FnOnce(&str) -> String) -> String {
    let range = container_range(yaml);
    [&yaml[..range.start], &edit(&yaml[range.clone()]), &yaml[range.end..]].concat()
}

fn is_command_key(line: &str) -> bool {
    matches!(line, "  - command:" | "    command:")
}

/// Strips the comment, quotes and trailing slashes that a manual edit may have added to a value.
fn normalize_value(value: &str) -> Option<&str> {
    Some(value.split_whitespace().next()?.trim_matches(['"', '\'']).trim_end_matches('/'))
}

/// The line before the first container.
const CONTAINERS_LINE: &str = "\n  containers:\n";
/// The line that separates the containers from the volumes.
const VOLUMES_LINE: &str = "\n  volumes:\n";

/// Finds the list item named `etcd-data` in `section`. Returns the item and its value for `key`.
fn find_data_volume_field<'a>(section: &'a str, key: &str) -> Option<(&'a str, &'a str)> {
    let is_data_volume_name = |line: &str| {
        line.trim().strip_prefix("name: ").and_then(normalize_value) == Some("etcd-data")
    };
    let item = section.split("  - ").find(|item| item.lines().any(is_data_volume_name))?;
    Some((item, item.lines().find_map(|line| line.trim().strip_prefix(key))?))
}

/// Returns the host directory that holds etcd's data. `--data-dir` may be a subdirectory of the
/// mount. If it is outside the mount, the result is a description for messages rather than a path.
pub(crate) fn data_path(yaml: &str) -> Option<String> {
    let container = find_container(yaml)?;
    let data_dir = container.flag("data-dir").ok()??;
    Some(match container.resolve(Path::new(&data_dir)) {
        Ok(path) => path.display().to_string(),
        Err(_) => format!("{data_dir} of its container"),
    })
}

/// Sets etcd's data directory to `path`, both on the host and in the container.
pub(crate) fn with_data_path(yaml: &str, path: &str) -> Option<String> {
    let replace_path = |section: &str, key: &str| {
        let (item, old_path) = find_data_volume_field(section, key)?;
        let new_item = item.replacen(&format!("{key}{old_path}"), &format!("{key}{path}"), 1);
        Some(section.replacen(item, &new_item, 1))
    };

    let range = container_range(yaml);
    let mut yaml = yaml.to_owned();
    let container = replace_path(&yaml[range.clone()], "mountPath: ")?;
    yaml.replace_range(range, &container);

    let (containers, volumes) = yaml.split_once(VOLUMES_LINE)?;
    let yaml = [containers, &replace_path(volumes, "path: ")?].join(VOLUMES_LINE);
    Some(with_flag(&yaml, "data-dir", path))
}

/// Returns an API server's advertise address as it is written. This works even if a mistake has made
/// the manifest invalid, which can be the reason for a restore.
pub(crate) fn written_address(yaml: &str) -> Option<&str> {
    let mut lines = yaml[container_range(yaml)].lines();
    normalize_value(lines.find_map(|line| parse_flag_line(line, "advertise-address"))?)
}

/// Replaces the advertise, bind and probe addresses in an API server's manifest with `address`.
pub(crate) fn with_address(yaml: &str, address: &str) -> String {
    let Some(old_address) = written_address(yaml) else {
        return yaml.to_owned();
    };
    let address_keys = ["advertise-address", "bind-address", "host: "];
    let replace_address = |line: &str| {
        if address_keys.iter().any(|key| line.contains(key)) {
            line.replacen(old_address, address, 1)
        } else {
            line.to_owned()
        }
    };
    yaml.split_inclusive('\n').map(replace_address).collect()
}

/// Returns the first URL at which etcd serves clients.
pub(crate) fn client_url(yaml: &str) -> Option<String> {
    first_url(yaml, "listen-client-urls")
}

/// Returns the first URL at which etcd serves metrics, or kubeadm's default.
pub(crate) fn metrics_url(yaml: &str) -> String {
    first_url(yaml, "listen-metrics-urls").unwrap_or("http://127.0.0.1:2381".to_owned())
}

fn first_url(yaml: &str, flag: &str) -> Option<String> {
    Some(flag_value(yaml, flag)?.split(',').next()?.trim_end_matches('/').to_owned())
}

/// Returns the value of the flag `--name`, if the manifest is known to set one.
pub(crate) fn flag_value(yaml: &str, name: &str) -> Option<String> {
    find_container(yaml)?.flag(name).ok()?
}

/// Returns the host's path of the file that the flag `--name` names. The path of a file outside the
/// host's volumes is returned as it is.
pub(crate) fn host_file(yaml: &str, name: &str) -> Option<String> {
    let container = find_container(yaml)?;
    let file = container.flag(name).ok()?.filter(|file| !file.is_empty())?;
    Some(container.resolve(Path::new(&file)).map_or(file, |path| path.display().to_string()))
}

/// Returns whether the flag `--name` is set, or occurs in a manifest that cannot be followed.
pub(crate) fn may_have_flag(yaml: &str, name: &str) -> bool {
    match find_container(yaml).map(|container| container.flag(name)) {
        Some(Ok(value)) => value.is_some(),
        _ => yaml.contains(name),
    }
}

fn parse_flag_line<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let item = line.trim().strip_prefix("- ")?.trim_matches(['"', '\'']);
    item.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('=')
}

/// Returns the manifest without the flag `--name`.
pub(crate) fn without_flag(yaml: &str, name: &str) -> String {
    let is_other_line = |line: &&str| parse_flag_line(line, name).is_none();
    edit_container(yaml, |lines| lines.split_inclusive('\n').filter(is_other_line).collect())
}

/// Returns the manifest with `--name=value` in the command of its container.
pub(crate) fn with_flag(yaml: &str, name: &str, value: &str) -> String {
    let item = format!("--{name}={value}");
    let is_plain_yaml_scalar =
        item.bytes().all(|byte| byte.is_ascii_graphic()) && !item.ends_with(':');
    // Quote the item as JSON, since a JSON string is also a valid YAML string.
    let item = if is_plain_yaml_scalar { item } else { serde_json::Value::from(item).to_string() };
    edit_container(yaml, |lines| set_flag_item(lines, name, &item))
}

fn set_flag_item(container: &str, name: &str, item: &str) -> String {
    let has_flag = container.lines().any(|line| parse_flag_line(line, name).is_some());

    let mut output = String::new();
    let mut follows_command_key = false;
    for line in container.lines() {
        let content = line.trim_start();
        let flag_line = format!("{}- {item}", &line[..line.len() - content.len()]);
        let line = if parse_flag_line(line, name).is_some() { &flag_line } else { line };
        output += &format!("{line}\n");

        // Insert a new flag after the command's first item, which is the executable.
        if follows_command_key && content.starts_with("- ") {
            follows_command_key = false;
            if !has_flag {
                output += &format!("{flag_line}\n");
            }
        }
        follows_command_key |= is_command_key(line);
    }
    output
}

/// Returns whether the container has a mount at `path`.
pub(crate) fn has_mount(yaml: &str, path: &str) -> bool {
    yaml[container_range(yaml)].lines().any(|line| line == format!("    - mountPath: {path}"))
}

/// Mounts the host directory `path` at the same path in the container, if it is not mounted yet.
/// `option` is an additional YAML line for the mount, such as `readOnly: true`.
pub(crate) fn with_mount(yaml: &str, name: &str, path: &str, option: &str) -> String {
    if has_mount(yaml, path) {
        return yaml.to_owned();
    }

    let mount = format!("    - mountPath: {path}\n      name: {name}\n      {option}\n");
    let volume = format!(
        "  - hostPath:\n      path: {path}\n      type: DirectoryOrCreate\n    name: {name}\n"
    );
    let yaml = edit_container(yaml, |lines| insert_after(lines, "    volumeMounts:", &mount));
    insert_after(&yaml, "  volumes:", &volume)
}

fn insert_after(yaml: &str, key_line: &str, items: &str) -> String {
    yaml.lines().flat_map(|line| [line, "\n", if line == key_line { items } else { "" }]).collect()
}

/// Returns the image of the component's container.
pub(crate) fn image(yaml: &str) -> Option<String> {
    Some(find_container(yaml)?.image)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    #[test]
    fn new_revision_comment_replaces_previous_one_in_manifest() {
        assert_eq!(revision(MANIFEST), None);
        let revised_manifest = with_revision(&with_revision(MANIFEST, 1), 2);
        assert_eq!(revision(&revised_manifest), Some(2));
        assert!(
            has_kubeadm_labels(&revised_manifest, "etcd")
                && !has_kubeadm_labels(&revised_manifest, "kube-apiserver")
        );
        assert_eq!(revised_manifest.lines().count(), MANIFEST.lines().count() + 1);
        assert!(is_same_pod(&revised_manifest, MANIFEST));
        assert!(!is_same_pod(
            &with_replacement_label(&revised_manifest, 2),
            &with_replacement_label(&with_replacement_label(&revised_manifest, 2), 3)
        ));
    }

    #[test]
    fn container_arguments_are_unquoted_when_read_from_manifest() {
        let args = container_command(&with_flag(MANIFEST, "v", "a b"));
        assert_eq!(args[..2], ["etcd", "--v=a b"]);
        assert_eq!(args.last().unwrap(), "--watch-progress-notify-interval=5s");
    }

    #[test]
    fn comments_in_command_hide_no_flag() {
        let yaml = MANIFEST
            .replace("    - etcd\n", "    # - old\n    - etcd\n    # - --name=old\n\n")
            .replace("--name=node-1\n", "--name=node-1 # new\n");
        assert_eq!(container_command(&yaml), container_command(MANIFEST));
        assert_eq!(flag_value(&yaml, "name").as_deref(), Some("node-1"));
        assert_eq!(container_command(&with_flag(&yaml, "v", "1"))[..2], ["etcd", "--v=1"]);
    }

    #[test]
    fn sidecar_is_neither_read_nor_edited() {
        let sidecar = "  - command:\n    - backup\n    - --name=sidecar\n    image: other\n    \
                       volumeMounts:\n    - mountPath: /data\n      name: etcd-data\n";
        let add_sidecar =
            |yaml: &str| yaml.replace(CONTAINERS_LINE, &format!("{CONTAINERS_LINE}{sidecar}"));
        let yaml = add_sidecar(MANIFEST);
        assert_eq!(flag_value(&yaml, "name").as_deref(), Some("node-1"));
        assert_eq!((image(&yaml), data_path(&yaml)), (image(MANIFEST), data_path(MANIFEST)));

        let edits: [fn(&str) -> String; 5] = [
            |yaml| with_flag(yaml, "name", "a"),
            |yaml| with_flag(yaml, "v", "1"),
            |yaml| without_flag(yaml, "name"),
            |yaml| with_mount(yaml, "a", "/data", "readOnly: true"),
            |yaml| with_data_path(yaml, "/srv").unwrap(),
        ];
        for edit in edits {
            assert_eq!(edit(&yaml), add_sidecar(&edit(MANIFEST)));
        }
    }

    #[test]
    fn address_is_found_in_invalid_manifest() {
        let yaml = "spec:\n\t[\n    - --advertise-address=192.0.2.1 # new\n";
        assert!(Pod::parse(yaml).is_err());
        assert_eq!(written_address(yaml), Some("192.0.2.1"));
    }

    #[test]
    fn file_of_flag_is_found_on_host_and_empty_flag_names_none() {
        let yaml = "spec:
  containers:
  - name: etcd
    command: [sh, -c, 'exec etcd --cert-file=/certs/a.crt --key-file=']
    volumeMounts: [{name: certs, mountPath: /certs}]
  volumes: [{name: certs, hostPath: {path: /srv/certs}}]
";
        assert_eq!(host_file(yaml, "cert-file").as_deref(), Some("/srv/certs/a.crt"));
        assert_eq!(host_file(yaml, "key-file"), None);
    }

    #[test]
    fn flag_is_not_absent_from_invalid_manifest() {
        let yaml = format!("{MANIFEST}\"");
        assert!(flag_value(&yaml, "data-dir").is_none() && may_have_flag(&yaml, "data-dir"));
    }

    #[test]
    fn host_data_path_is_found_in_manually_edited_manifest() {
        assert_eq!(data_path(MANIFEST).as_deref(), Some("/var/lib/etcd"));

        let edited_manifest =
            MANIFEST.replace(" path: /var/lib/etcd\n", " path: /srv/new/  # changed\n");
        assert_eq!(data_path(&edited_manifest).as_deref(), Some("/srv/new"));
        assert_eq!(with_data_path(&edited_manifest, "/var/lib/etcd").as_deref(), Some(MANIFEST));

        let subdir_manifest = with_flag(MANIFEST, "data-dir", "/var/lib/etcd/restored");
        assert_eq!(data_path(&subdir_manifest).as_deref(), Some("/var/lib/etcd/restored"));
    }

    #[test]
    fn changing_advertise_address_leaves_etcd_servers_flag_unchanged() {
        let build_manifest = |address| {
            format!(
                "spec:\n  containers:\n  - command:\n    - kube-apiserver\n    \
                 - --advertise-address={address}\n    - --etcd-servers=https://192.0.2.1:2379\n    \
                 livenessProbe:\n      httpGet:\n        host: {address}\n"
            )
        };
        assert_eq!(
            with_address(&build_manifest("192.0.2.1"), "192.0.2.7"),
            build_manifest("192.0.2.7")
        );
    }

    #[test]
    fn setting_manifest_flag_replaces_existing_value_or_adds_flag() {
        let yaml = with_flag(MANIFEST, "snapshot-count", "5");
        assert_eq!(flag_value(&yaml, "snapshot-count").as_deref(), Some("5"));
        assert_eq!(yaml.lines().count(), MANIFEST.lines().count());

        let yaml = with_flag(MANIFEST, "quota-backend-bytes", "7");
        assert_eq!(flag_value(&yaml, "quota-backend-bytes").as_deref(), Some("7"));
        assert!(yaml.contains("    - etcd\n    - --quota-backend-bytes=7\n"));
        assert_eq!(flag_value(&yaml, "name").as_deref(), Some("node-1"));
    }

    #[test]
    fn manifest_flag_value_is_quoted_to_prevent_yaml_injection() {
        let yaml = with_flag(MANIFEST, "v", "1\n    image: other");
        assert!(yaml.contains(r#"    - "--v=1\n    image: other""#), "{yaml}");
        assert_eq!(with_flag(&yaml, "v", "2"), with_flag(MANIFEST, "v", "2"));
        assert_eq!(without_flag(&yaml, "v"), MANIFEST);
    }

    #[test]
    fn adding_volume_mount_to_manifest_is_idempotent() {
        let yaml =
            with_mount(MANIFEST, "encryption", "/etc/kubernetes/encryption", "readOnly: true");
        assert_eq!(yaml.matches("/etc/kubernetes/encryption").count(), 2);
        assert_eq!(
            with_mount(&yaml, "encryption", "/etc/kubernetes/encryption", "readOnly: true"),
            yaml
        );
    }
}
