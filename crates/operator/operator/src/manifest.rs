//! Edits of kubeadm's manifests, line by line, so that they remain kubeadm's text.

/// Comment of a manifest that has its revision. The kubelet replaces no pod for a comment.
const REVISION: &str = "# revision: ";
/// Label that makes the kubelet replace a pod which is otherwise the same.
const REPLACED: &str = "    replaced-for-revision: ";

/// Returns the revision of a manifest.
pub(crate) fn revision(text: &str) -> Option<u32> {
    text.lines().find_map(|line| line.strip_prefix(REVISION))?.trim().parse().ok()
}

/// Returns whether kubeadm wrote the manifest, for the component `name`.
pub(crate) fn is_kubeadms(text: &str, name: &str) -> bool {
    text.lines().any(|line| line == format!("    component: {name}"))
        && text.lines().any(|line| line == "    tier: control-plane")
}

/// Returns the manifest with a comment for its revision.
pub(crate) fn with_revision(text: &str, revision: u32) -> String {
    format!("{REVISION}{revision}\n{}", without_revision(text))
}

fn without_revision(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with(REVISION)).flat_map(|line| [line, "\n"]).collect()
}

/// Returns whether two manifests differ at most in their revisions.
pub(crate) fn is_same_pod(one: &str, other: &str) -> bool {
    without_revision(one) == without_revision(other)
}

/// Returns the manifest with a label that no earlier revision has.
pub(crate) fn as_new_pod(text: &str, revision: u32) -> String {
    let mut out = String::new();
    for line in text.lines().filter(|line| !line.starts_with(REPLACED)) {
        out += &format!("{line}\n");
        if line == "  labels:" {
            out += &format!("{REPLACED}\"{revision}\"\n");
        }
    }
    out
}

/// Returns the command of the first container: its program and its arguments.
pub(crate) fn command(text: &str) -> Vec<String> {
    let lines = text.lines().skip_while(|line| !is_command_key(line)).skip(1);
    let unquoted = |item: &str| match item.strip_prefix('\'') {
        Some(rest) => rest.strip_suffix('\'').unwrap_or(rest).replace("''", "'"),
        None => serde_json::from_str(item).unwrap_or_else(|_| item.to_owned()),
    };
    lines.map_while(|line| line.strip_prefix("    - ")).map(unquoted).collect()
}

fn is_command_key(line: &str) -> bool {
    matches!(line, "  - command:" | "    command:")
}

/// Returns a value without the comment, quotes and final slashes that an edit by hand may add.
fn plain(value: &str) -> Option<&str> {
    Some(value.split_whitespace().next()?.trim_matches(['"', '\'']).trim_end_matches('/'))
}

/// The line that separates the containers from the volumes.
const VOLUMES: &str = "\n  volumes:\n";

/// Returns the item of a list that is about the volume `etcd-data`, and the value of its `key`.
fn of_data_volume<'a>(part: &'a str, key: &str) -> Option<(&'a str, &'a str)> {
    let is_name =
        |line: &str| line.trim().strip_prefix("name: ").and_then(plain) == Some("etcd-data");
    let item = part.split("  - ").find(|item| item.lines().any(is_name))?;
    Some((item, item.lines().find_map(|line| line.trim().strip_prefix(key))?))
}

/// Returns the directory of the host that has etcd's data. `--data-dir` may lie below its mount.
pub(crate) fn data_path(text: &str) -> Option<String> {
    let (container, volumes) = text.split_once(VOLUMES)?;
    let mount = plain(of_data_volume(container, "mountPath: ")?.1)?;
    let path = plain(of_data_volume(volumes, "path: ")?.1)?;
    let named = setting(text, "data-dir")?;
    Some(match named.strip_prefix(mount).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => format!("{path}{rest}"),
        None => format!("{named} of its container"),
    })
}

/// Returns the manifest of etcd with its data in `path`, on the host and in the container.
pub(crate) fn with_data_path(text: &str, path: &str) -> Option<String> {
    let edit = |part: &str, key: &str| {
        let (item, old) = of_data_volume(part, key)?;
        let new = item.replacen(&format!("{key}{old}"), &format!("{key}{path}"), 1);
        Some(part.replacen(item, &new, 1))
    };
    let (container, volumes) = text.split_once(VOLUMES)?;
    let text = [edit(container, "mountPath: ")?, edit(volumes, "path: ")?].join(VOLUMES);
    Some(with_flag(&text, "data-dir", path))
}

/// Returns the manifest of an API server for the host with this address.
pub(crate) fn with_address(text: &str, address: &str) -> String {
    let Some(old) = setting(text, "advertise-address") else { return text.to_owned() };
    let marks = ["advertise-address", "bind-address", "host: "];
    let edit = |line: &str| {
        let count = usize::from(marks.iter().any(|mark| line.contains(mark)));
        line.replacen(old, address, count)
    };
    text.split_inclusive('\n').map(edit).collect()
}

/// Returns the first URL at which etcd serves clients.
pub(crate) fn client_url(text: &str) -> Option<&str> {
    setting(text, "listen-client-urls")?.split(',').next()
}

/// Returns the URL at which the member with this manifest has its metrics.
pub(crate) fn metrics_url(text: &str) -> &str {
    let urls = flag(text, "listen-metrics-urls");
    urls.and_then(|urls| urls.split(',').next()).unwrap_or("http://127.0.0.1:2381")
}

/// Returns the value of a flag that has no spaces, also from a line that was edited by hand.
pub(crate) fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    plain(flag(text, name)?)
}

/// Returns the value of the flag `--name`.
pub(crate) fn flag<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| value_in(line, name))
}

fn value_in<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let item = line.trim().strip_prefix("- ")?.trim_matches(['"', '\'']);
    item.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('=')
}

/// Returns the manifest without the flag `--name`.
pub(crate) fn without_flag(text: &str, name: &str) -> String {
    text.split_inclusive('\n').filter(|line| value_in(line, name).is_none()).collect()
}

/// Returns the manifest with `--name=value` in the command of its container.
pub(crate) fn with_flag(text: &str, name: &str, value: &str) -> String {
    let item = format!("--{name}={value}");
    let is_plain = item.bytes().all(|byte| byte.is_ascii_graphic()) && !item.ends_with(':');
    // A string of JSON is one of YAML.
    let item = if is_plain { item } else { serde_json::Value::from(item).to_string() };
    let wanted = format!("    - {item}");
    let has_flag = text.lines().any(|line| value_in(line, name).is_some());
    let mut out = String::new();
    let mut is_command = false;
    for line in text.lines() {
        let line = if value_in(line, name).is_some() { &wanted } else { line };
        out += &format!("{line}\n");
        // The first item of the command is the program.
        if is_command && !has_flag {
            out += &format!("{wanted}\n");
        }
        is_command = is_command_key(line);
    }
    out
}

/// Returns whether the container has a mount at `path`.
pub(crate) fn has_mount(text: &str, path: &str) -> bool {
    text.lines().any(|line| line == format!("    - mountPath: {path}"))
}

/// Returns the manifest with the directory `path` of the host mounted in its container. `option` is
/// a further line of the mount.
pub(crate) fn with_mount(text: &str, name: &str, path: &str, option: &str) -> String {
    if has_mount(text, path) {
        return text.to_owned();
    }
    let mut out = String::new();
    for line in text.lines() {
        out += &format!("{line}\n");
        if line == "    volumeMounts:" {
            out += &format!("    - mountPath: {path}\n      name: {name}\n      {option}\n");
        } else if line == "  volumes:" {
            out += &format!(
                "  - hostPath:\n      path: {path}\n      type: DirectoryOrCreate\n    name: {name}\n"
            );
        }
    }
    out
}

/// Returns the image of the first container.
pub(crate) fn image(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.trim_start().strip_prefix("image: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    #[test]
    fn revisions_replace_one_another() {
        assert_eq!(revision(MANIFEST), None);
        let second = with_revision(&with_revision(MANIFEST, 1), 2);
        assert_eq!(revision(&second), Some(2));
        assert!(is_kubeadms(&second, "etcd") && !is_kubeadms(&second, "kube-apiserver"));
        assert_eq!(second.lines().count(), MANIFEST.lines().count() + 1);
        assert!(is_same_pod(&second, MANIFEST));
        assert!(!is_same_pod(&as_new_pod(&second, 2), &as_new_pod(&as_new_pod(&second, 2), 3)));
    }

    #[test]
    fn command_and_data_path_are_read() {
        let words = command(&with_flag(MANIFEST, "v", "a b"));
        assert_eq!(words[..2], ["etcd", "--v=a b"]);
        assert_eq!(words.last().unwrap(), "--watch-progress-notify-interval=5s");
        assert_eq!(data_path(MANIFEST).as_deref(), Some("/var/lib/etcd"));
        let edited = MANIFEST.replace(" path: /var/lib/etcd\n", " path: /srv/new/  # changed\n");
        assert_eq!(data_path(&edited).as_deref(), Some("/srv/new"));
        assert_eq!(with_data_path(&edited, "/var/lib/etcd").as_deref(), Some(MANIFEST));
        let below = with_flag(MANIFEST, "data-dir", "/var/lib/etcd/restored");
        assert_eq!(data_path(&below).as_deref(), Some("/var/lib/etcd/restored"));
    }

    #[test]
    fn only_the_own_address_of_an_api_server_is_replaced() {
        let text = |address| {
            format!(
                "    - --advertise-address={address}\n    - --etcd-servers=https://192.0.2.1:2379\n        \
                 host: {address}\n"
            )
        };
        assert_eq!(with_address(&text("192.0.2.1"), "192.0.2.7"), text("192.0.2.7"));
    }

    #[test]
    fn flags_are_replaced_or_added() {
        let text = with_flag(MANIFEST, "snapshot-count", "5");
        assert_eq!(flag(&text, "snapshot-count"), Some("5"));
        assert_eq!(text.lines().count(), MANIFEST.lines().count());
        let text = with_flag(MANIFEST, "quota-backend-bytes", "7");
        assert_eq!(flag(&text, "quota-backend-bytes"), Some("7"));
        assert!(text.contains("    - etcd\n    - --quota-backend-bytes=7\n"));
        assert_eq!(flag(&text, "name"), Some("node-1"));
    }

    #[test]
    fn values_of_flags_cannot_add_fields() {
        let text = with_flag(MANIFEST, "v", "1\n    image: other");
        assert!(text.contains(r#"    - "--v=1\n    image: other""#), "{text}");
        assert_eq!(with_flag(&text, "v", "2"), with_flag(MANIFEST, "v", "2"));
        assert_eq!(without_flag(&text, "v"), MANIFEST);
    }

    #[test]
    fn directories_are_mounted_once() {
        let text =
            with_mount(MANIFEST, "encryption", "/etc/kubernetes/encryption", "readOnly: true");
        assert_eq!(text.matches("/etc/kubernetes/encryption").count(), 2);
        assert_eq!(
            with_mount(&text, "encryption", "/etc/kubernetes/encryption", "readOnly: true"),
            text
        );
    }
}
