//! Tests the kubeadm scripts in `deploy/` on simulated hosts, where a fake kubelet starts the
//! member. The hosts use mutual TLS.

mod archive;
mod backup;
mod decryption;
mod earlier_data;

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use mainstay_end_to_end::{
    FakeKubelet, TestDirectory, development_binary, free_ports, mainstay_binary,
};
use mainstay_testing::ca::{TestCa, replace_file};
use mainstay_testing::{MemberPorts, TIMEOUT, until};
use rcgen::{DnType, ExtendedKeyUsagePurpose};

use crate::long_timeouts;

/// kubeadm's directory for etcd certificates, relative to the host's root.
const PKI_DIR: &str = "etc/kubernetes/pki/etcd";
/// The static pod manifest that kubeadm writes for etcd.
const MANIFEST_PATH: &str = "etc/kubernetes/manifests/etcd.yaml";

pub(crate) fn to_string_lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Writes `ca.crt`, and a certificate with its key for each name.
pub(crate) fn write_certificates(directory: &Path, names: &[&str]) {
    fs::create_dir_all(directory).expect("create the directory");
    let ca = TestCa::named("etcd-ca");
    replace_file(directory, "ca.crt", ca.pem());

    for name in names {
        let leaf = ca.issue_cert_with(|params| {
            params.distinguished_name.push(DnType::CommonName, *name);
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        });
        leaf.write_files(directory, name);
    }
}

/// Returns a command that runs the script `name` from `deploy/` on the simulated host at `root`.
fn script_command(name: &str, root: &Path) -> Command {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(name);
    let mut command = Command::new("bash");
    command.arg(path).arg("--root").arg(root).stdin(Stdio::null());
    if name != "kubeadm-backup.sh" {
        command.arg("--yes");
    } else {
        command.env("ETCDCTL_DIAL_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
        command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
    }
    command.env("ETCDCTL", mainstay_binary("etcdctl")).env("ETCDUTL", mainstay_binary("etcdutl"));
    command
}

/// Returns a shell that runs `command_line` with the scripts of `deploy/` in its search path.
pub(crate) fn shell_with_scripts(command_line: &str) -> Command {
    let deploy_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
    let binary_dir = mainstay_binary("etcd").with_file_name("");
    let search_path = format!("{}:{}:/usr/bin:/bin", deploy_dir.display(), binary_dir.display());
    let mut command = Command::new("bash");
    command.arg("-c").arg(format!("exec {command_line}")).stdin(Stdio::null());
    command.env("PATH", search_path).env("ETCDCTL", mainstay_binary("etcdctl"));
    command
}

/// Returns the command that some output recommends in its last line, with `--yes`.
pub(crate) fn take_recommended_command(output: &str) -> String {
    let command = output.lines().last().and_then(|line| line.strip_prefix("  "));
    format!("{} --yes", command.unwrap_or_else(|| panic!("no command ends this:\n{output}")))
}

/// Returns the names in the output of `old-data list`.
pub(crate) fn list_old_data(data_dir: &Path) -> Vec<String> {
    let mut command = Command::new(mainstay_binary("mainstay-operator"));
    let table = run_ok(command.args(["old-data", "list"]).arg(data_dir));
    let names = table.split_whitespace().filter(|word| word.contains("/replaced-"));
    names.map(str::to_owned).collect()
}

/// Returns the revision in the output of `etcdctl -w fields`.
pub(crate) fn read_revision(fields: &str) -> i64 {
    let revision = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    revision.and_then(|number| number.parse().ok()).expect("the output has a header")
}

pub(crate) fn run(command: &mut Command) -> Output {
    command.output().expect("bash runs")
}

/// Returns the output of a script, which must succeed.
pub(crate) fn run_ok(command: &mut Command) -> String {
    let output = run(command);
    assert!(
        output.status.success(),
        "{}\n{}",
        to_string_lossy(&output.stdout),
        to_string_lossy(&output.stderr)
    );
    to_string_lossy(&output.stdout)
}

/// Asserts that the script exits with code 1, prints `reason`, and says that it changed nothing.
pub(crate) fn assert_rejected(command: &mut Command, reason: &str) {
    let output = run(command);
    let stderr = to_string_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{reason}: {stderr}");

    let no_change_messages = ["nothing was done", "nothing was changed", "nothing was written"];
    assert!(
        stderr.contains(reason)
            && no_change_messages.iter().any(|message| stderr.contains(message)),
        "{reason}: {stderr}"
    );
}

/// Kills a restore at each step in turn, and then gets the original data back: with an abort, or else
/// with a restore of the old data. Those are killed at each step too. `restore_command` gets the
/// command's only argument.
pub(crate) fn check_way_back_after_each_step(
    directory: &Path,
    data_dir: &Path,
    backup: &Path,
    restore_command: impl Fn(&str) -> Command,
    etcdctl: impl Fn(&[&str]) -> String,
) {
    // The binary kills itself once after each step, and records that in the given directory.
    let run_once = |argument: &str, kills_dir: &str| {
        let kills_dir = directory.join(kills_dir);
        fs::create_dir_all(&kills_dir).expect("create the directory");
        run(restore_command(argument).env("MAINSTAY_OPERATOR_CRASHES", kills_dir))
    };
    let run_to_end = |argument: &str, kills_dir: &str| loop {
        let output = run_once(argument, kills_dir);
        if output.status.code().is_some() {
            break output;
        }
    };

    let mut abort_count = 0;
    let mut return_count = 0;
    for step in 0.. {
        let value = format!("original-{step}");
        let revision = read_revision(&etcdctl(&["put", "key", &value, "-w", "fields"]));
        let old_names = list_old_data(data_dir);
        let restore_status = run_once(&backup.display().to_string(), "restore-kills").status;
        assert!(matches!(restore_status.code(), Some(0) | None), "{restore_status}");

        let abort_output = run_to_end("--abort", &format!("abort-kills-{step}"));
        let stderr = to_string_lossy(&abort_output.stderr);
        let names = list_old_data(data_dir);
        if names == old_names {
            // The last attempt finds nothing to do if the one before it was killed at its very end.
            assert!(
                abort_output.status.success() || stderr.contains("nothing to abort"),
                "{stderr}"
            );
            let restored_revision = read_revision(&etcdctl(&["get", "key", "-w", "fields"]));
            assert_eq!(restored_revision, revision, "the old cluster is as it was");
            abort_count += 1;
        } else {
            assert!(stderr.contains(&names[0]) || stderr.contains("nothing to abort"), "{stderr}");
            let output = run_to_end(&names[0], "return-kills");
            assert!(output.status.success(), "{output:?}");
            return_count += 1;
        }
        assert_eq!(etcdctl(&["get", "key", "--print-value-only"]).trim(), value);

        if restore_status.success() {
            return assert!(abort_count >= 6 && return_count >= 4, "{abort_count}, {return_count}");
        }
    }
}

/// Returns whether a member's data was set aside in `data_dir`.
pub(crate) fn has_old_data(data_dir: &Path) -> bool {
    let mut entries = fs::read_dir(data_dir).expect("list the directory").flatten();
    entries.any(|entry| entry.path().join("member/snap/db").exists())
}

/// A simulated kubeadm node that runs the manifest from `deploy/`.
struct KubeadmNode {
    root: PathBuf,
    client_url: String,
    kubelet: FakeKubelet,
}

impl KubeadmNode {
    fn new(directory: &Path) -> KubeadmNode {
        let root = directory.join("node");
        for path in ["etc/kubernetes/manifests", "var/lib/etcd"] {
            fs::create_dir_all(root.join(path)).expect("create the directory");
        }
        fs::set_permissions(root.join("var/lib/etcd"), fs::Permissions::from_mode(0o710))
            .expect("set the mode");
        write_certificates(&root.join(PKI_DIR), &["server", "peer", "healthcheck-client"]);

        let MemberPorts { client: client_port, peer: peer_port } = free_ports();
        let metrics_port = free_ports().client;
        let client_url = format!("https://127.0.0.1:{client_port}");
        let manifest = include_str!("../../../../../deploy/kubeadm-etcd.yaml")
            .replace("https://127.0.0.1:2379,https://192.0.2.10:2379", &client_url)
            .replace("https://192.0.2.10:2379", &client_url)
            .replace("https://192.0.2.10:2380", &format!("https://127.0.0.1:{peer_port}"))
            .replace("http://127.0.0.1:2381", &format!("http://127.0.0.1:{metrics_port}"));
        fs::write(root.join(MANIFEST_PATH), manifest).expect("write the manifest");

        let kubelet = FakeKubelet::start(&root, &directory.join("kubelet"));
        KubeadmNode { root, client_url, kubelet }
    }

    fn pki_path(&self, name: &str) -> String {
        self.root.join(PKI_DIR).join(name).display().to_string()
    }

    /// Returns etcdctl with the node's client certificate.
    fn etcdctl_command(&self, args: &[&str]) -> Command {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command
            .args(["--endpoints", &self.client_url])
            .args(["--cacert", &self.pki_path("ca.crt")])
            .args(["--cert", &self.pki_path("healthcheck-client.crt")])
            .args(["--key", &self.pki_path("healthcheck-client.key")])
            .args(args);
        command
    }

    fn try_etcdctl(&self, args: &[&str]) -> Output {
        run(&mut self.etcdctl_command(args))
    }

    /// Retries an etcdctl command until it succeeds, and returns its output.
    fn etcdctl(&self, args: &[&str]) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.try_etcdctl(args);
            if output.status.success() {
                return to_string_lossy(&output.stdout);
            }

            let stderr = to_string_lossy(&output.stderr);
            assert!(Instant::now() < deadline, "{args:?}: {stderr}\n{}", self.kubelet.log("etcd"));
        }
    }

    /// Writes a key, and returns the revision.
    fn put(&self) -> i64 {
        read_revision(&self.etcdctl(&["put", "counter", "1", "-w", "fields"]))
    }

    /// Replaces the manifest atomically, and waits until the restarted member responds.
    fn replace_manifest(&self, manifest: &str) {
        let old_pid = self.kubelet.pid("etcd");
        let temp_path = self.root.join("etcd.yaml");
        fs::write(&temp_path, manifest).expect("write the file");
        fs::rename(temp_path, self.root.join(MANIFEST_PATH)).expect("write the manifest");

        until("the member has restarted", || {
            self.kubelet.pid("etcd").is_some_and(|pid| Some(pid) != old_pid)
        });
        self.etcdctl(&["alarm", "list"]);
    }

    /// Restores a snapshot, and returns the script's output.
    fn restore(&self, snapshot: &Path) -> String {
        let output = run(script_command("kubeadm-restore.sh", &self.root).arg(snapshot));
        assert!(
            output.status.success(),
            "{}\n{}",
            to_string_lossy(&output.stderr),
            self.kubelet.log("etcd")
        );
        to_string_lossy(&output.stdout)
    }
}

/// Key of a Kubernetes Secret, whose value is binary.
const SECRET_KEY: &str = "/registry/secrets/kube-system/bootstrap";

#[test]
fn kubeadm_scripts_back_up_over_mutual_tls_and_restore_in_place() {
    let directory = TestDirectory::new("kubeadm");
    let node = KubeadmNode::new(directory.path());
    node.etcdctl(&["put", SECRET_KEY, "k8s\u{1}v1 Secret password=opensesame"]);
    node.etcdctl(&["put", "/registry/pods/default/web", "pod"]);
    let snapshot = directory.path().join("etcd.db");
    let backup_command = || script_command("kubeadm-backup.sh", &node.root);

    // A backup with unusable credentials leaves no file.
    let untrusted_pki = directory.path().join("strange");
    write_certificates(&untrusted_pki, &["server"]);
    let untrusted_path = |name: &str| untrusted_pki.join(name).display().to_string();
    assert_rejected(
        backup_command()
            .args(["--cert", &untrusted_path("server.crt"), "--key", &untrusted_path("server.key")])
            .arg(&snapshot)
            .env("ETCDCTL_COMMAND_TIMEOUT", "1s"),
        "no snapshot from",
    );
    assert_rejected(
        backup_command().args(["--cacert", "/nowhere.crt"]).arg(&snapshot),
        "/nowhere.crt cannot be read",
    );
    assert!(!snapshot.exists());

    // A backup works both with the defaults and with explicit flags, but never overwrites a file.
    let stdout = run_ok(backup_command().arg(&snapshot));
    assert!(stdout.contains("Saved and verified") && stdout.contains("Revision"), "{stdout}");
    assert_rejected(backup_command().arg(&snapshot), "already exists");
    let second_snapshot = directory.path().join("named.db");
    run_ok(
        backup_command()
            .args(["--endpoint", &node.client_url, "--cacert", &node.pki_path("ca.crt")])
            .args(["--cert", &node.pki_path("healthcheck-client.crt")])
            .args(["--key", &node.pki_path("healthcheck-client.key")])
            .arg(&second_snapshot),
    );
    let mode = fs::metadata(&second_snapshot).expect("the path exists").mode();
    assert_eq!(mode & 0o77, 0, "a snapshot contains Secrets and must be private: {mode:o}");

    // A restore undoes later changes, and keeps the data directory's owner and mode.
    node.etcdctl(&["put", "later", "1"]);
    node.etcdctl(&["del", SECRET_KEY]);
    check_rejected_restores(&node, directory.path(), &snapshot);

    let old_metadata = fs::metadata(node.root.join("var/lib/etcd")).expect("the path exists");
    node.restore(&snapshot);
    let new_metadata = fs::metadata(node.root.join("var/lib/etcd")).expect("the path exists");
    assert_eq!(
        (new_metadata.mode(), new_metadata.uid(), new_metadata.gid()),
        (old_metadata.mode(), old_metadata.uid(), old_metadata.gid())
    );

    let listing = node.etcdctl(&["get", "/", "--prefix", "--keys-only"]);
    let keys: Vec<&str> = listing.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(keys, ["/registry/pods/default/web", SECRET_KEY]);
    let secret = node.etcdctl(&["get", SECRET_KEY, "--print-value-only"]);
    assert!(secret.contains("password=opensesame"), "{secret}");
    assert_eq!(node.etcdctl(&["get", "later"]), "", "this key was written after the backup");
    assert!(has_old_data(&node.root.join("var/lib/etcd")), "the old data is kept");
}

#[test]
fn kubeadm_restore_never_reuses_revisions() {
    let directory = TestDirectory::new("kubeadm-revisions");
    let node = KubeadmNode::new(directory.path());
    let [older_snapshot, newer_snapshot] =
        ["older.db", "newer.db"].map(|name| directory.path().join(name));
    let mut highest_revision = node.put();
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&older_snapshot));

    for snapshot in [&older_snapshot, &older_snapshot, &newer_snapshot, &older_snapshot] {
        node.restore(snapshot);
        let first_revision = node.put();
        assert!(first_revision > highest_revision, "{first_revision} after {highest_revision}");
        if !newer_snapshot.exists() {
            run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&newer_snapshot));
        }
        highest_revision = node.put();
    }
}

/// Starts from the state that common restore tutorials leave: the manifest's `hostPath` points to
/// a new directory, while the old member's data is still in kubeadm's directory.
#[test]
fn kubeadm_restore_resets_host_path_and_disarms_nospace() {
    let directory = TestDirectory::new("kubeadm-host-path");
    let node = KubeadmNode::new(directory.path());
    node.put();

    let original_manifest =
        fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists");
    let edited_manifest = original_manifest
        .replace(" path: /var/lib/etcd\n", " path: /var/lib/etcd-from-backup\n")
        .replace("    - etcd\n", "    - etcd\n    - --quota-backend-bytes=1\n");
    node.replace_manifest(&edited_manifest);
    until("the quota raises an alarm", || {
        node.try_etcdctl(&["put", "a", "b"]);
        node.etcdctl(&["alarm", "list"]).contains("NOSPACE")
    });

    // A snapshot that is saved from inside the pod ends up in the data directory.
    let snapshot = node.root.join("var/lib/etcd/etcd.db");
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&snapshot));

    let mut manual_restore = Command::new(mainstay_binary("etcdutl"));
    manual_restore.args(["snapshot", "restore"]).arg(&snapshot).arg("--data-dir");
    let warnings =
        to_string_lossy(&run(manual_restore.arg(directory.path().join("by-hand"))).stderr);
    assert!(warnings.contains("warning: the snapshot has a NOSPACE alarm"), "{warnings}");
    assert!(!warnings.contains("no member uses it yet"), "only a terminal gets advice: {warnings}");

    let trailing_slash_manifest =
        edited_manifest.replace("--data-dir=/var/lib/etcd", "--data-dir=/var/lib/etcd/");
    node.replace_manifest(&trailing_slash_manifest.replace("    - --quota-backend-bytes=1\n", ""));
    node.etcdctl(&["alarm", "disarm"]);
    node.etcdctl(&["put", "later", "1"]);
    let stdout = node.restore(&snapshot);
    assert!(stdout.contains("NOSPACE alarm is dropped"), "{stdout}");
    node.put();
    assert_eq!(
        fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists"),
        original_manifest
    );
    assert!(!node.root.join("var/lib/etcd-from-backup/member").exists());
    assert!(snapshot.exists(), "the snapshot stays where it is");

    run_ok(&mut shell_with_scripts(&take_recommended_command(&stdout)));
    assert_eq!(node.etcdctl(&["get", "later"]), "later\n1\n");
}

#[test]
fn kubeadm_restore_requires_data_dir_flag_if_manifest_uses_other_dir() {
    let directory = TestDirectory::new("kubeadm-data-dir");
    let node = KubeadmNode::new(directory.path());
    node.etcdctl(&["put", "early", "1"]);
    let snapshot = directory.path().join("etcd.db");
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&snapshot));

    let original_manifest =
        fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists");
    let edited_manifest = original_manifest.replace("/var/lib/etcd\n", "/var/lib/etcd-backup\n");
    node.replace_manifest(
        &edited_manifest
            .replace("--data-dir=/var/lib/etcd-backup", "--data-dir=/var/lib/etcd-backup/"),
    );

    let restore_command = || script_command("kubeadm-restore.sh", &node.root);
    assert_rejected(restore_command().arg(&snapshot), "pass --data-dir");
    run_ok(restore_command().args(["--data-dir", "/var/lib/etcd"]).arg(&snapshot));
    assert_eq!(
        fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists"),
        original_manifest
    );
    assert_eq!(node.etcdctl(&["get", "early"]), "early\n1\n");
    assert!(has_old_data(&node.root.join("var/lib/etcd-backup")));
}

/// Checks that invalid restore commands fail and leave the node unchanged.
fn check_rejected_restores(node: &KubeadmNode, directory: &Path, snapshot: &Path) {
    let pid = node.kubelet.pid("etcd");
    let manifest = fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists");
    let restore_command = || script_command("kubeadm-restore.sh", &node.root);
    assert_rejected(restore_command().arg("/nowhere.db"), "cannot read /nowhere.db");

    let mut bytes = fs::read(snapshot).expect("read the file");
    let offset = bytes.len() - 40;
    bytes[offset] ^= 1;
    let damaged_snapshot = directory.join("flipped.db");
    fs::write(&damaged_snapshot, bytes).expect("write the file");
    assert_rejected(restore_command().arg(&damaged_snapshot), "does not match its checksum");

    for args in [&["--data-dir", "relative", "x"][..], &["--what", "x"]] {
        let output = run(restore_command().args(args));
        assert_eq!(output.status.code(), Some(2), "{}", to_string_lossy(&output.stderr));
    }

    assert_eq!(fs::read_dir(node.root.join("var/lib")).expect("list the directory").count(), 1);
    assert_eq!(
        fs::read_to_string(node.root.join(MANIFEST_PATH)).expect("the file exists"),
        manifest
    );
    assert_eq!(node.kubelet.pid("etcd"), pid);
}

#[test]
fn kubeadm_restore_can_be_aborted_if_member_does_not_start() {
    let directory = TestDirectory::new("kubeadm-back");
    let node = KubeadmNode::new(directory.path());
    node.etcdctl(&["put", "early", "1"]);
    let snapshot = directory.path().join("etcd.db");
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&snapshot));
    node.etcdctl(&["put", "later", "1"]);

    // Without a kubelet, nothing starts the restored member.
    let KubeadmNode { root, client_url, kubelet } = node;
    drop(kubelet);
    let output =
        run(script_command("kubeadm-restore.sh", &root).args(["--timeout", "1"]).arg(&snapshot));
    let stderr = to_string_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");

    let abort_command = take_recommended_command(&stderr);
    assert!(abort_command.contains("--abort"), "{stderr}");
    let output = run(&mut shell_with_scripts(&format!("{abort_command} --timeout 1")));
    assert!(to_string_lossy(&output.stderr).contains("the old data is back"), "{output:?}");

    let kubelet = FakeKubelet::start(&root, &directory.path().join("second"));
    let node = KubeadmNode { root, client_url, kubelet };
    assert_eq!(node.etcdctl(&["get", "later"]), "later\n1\n");
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs a debug build, which can kill itself")]
fn original_data_returns_wherever_restore_abort_and_return_are_killed() {
    let directory = TestDirectory::new("kubeadm-kills");
    let node = KubeadmNode::new(directory.path());
    node.put();
    let snapshot = directory.path().join("etcd.db");
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&snapshot));
    node.restore(&snapshot);

    let command_with = |arg: &str| {
        let mut command = script_command("cluster-restore.sh", &node.root);
        // A release cannot kill itself. The script runs the operator that is next to etcdctl.
        command.env("ETCDCTL", development_binary("etcdctl"));
        command.arg(arg);
        command
    };
    let data_dir = node.root.join("var/lib/etcd");
    check_way_back_after_each_step(directory.path(), &data_dir, &snapshot, command_with, |args| {
        node.etcdctl(args)
    });
}

#[test]
fn restore_of_old_data_brings_back_its_keys() {
    let directory = TestDirectory::new("kubeadm-keys");
    let node = KubeadmNode::new(directory.path());
    node.put();
    let snapshot = directory.path().join("etcd.db");
    run_ok(script_command("kubeadm-backup.sh", &node.root).arg(&snapshot));
    let keys_path = node.root.join("etc/kubernetes/encryption/config.yaml");
    fs::create_dir_all(keys_path.with_file_name("")).unwrap();

    let mut ways_back = Vec::new();
    for keys in ["first", "second"] {
        fs::write(&keys_path, keys).unwrap();
        ways_back.push((take_recommended_command(&node.restore(&snapshot)), keys));
    }
    fs::write(&keys_path, "third").unwrap();

    for (command, keys) in ways_back {
        run_ok(&mut shell_with_scripts(&command));
        assert_eq!(fs::read_to_string(&keys_path).unwrap(), keys);
    }
}

/// cron and Red Hat's `sudo` leave `/usr/local/bin` out of `PATH`.
#[test]
fn scripts_find_tools_next_to_them() {
    let directory = TestDirectory::new("kubeadm-path");
    let node = KubeadmNode::new(directory.path());
    node.put();
    let script = directory.path().join("kubeadm-backup.sh");
    fs::write(&script, include_str!("../../../../../deploy/kubeadm-backup.sh")).unwrap();
    let operator = mainstay_binary("mainstay-operator");
    std::os::unix::fs::symlink(operator, directory.path().join("mainstay-operator")).unwrap();

    let timeout = format!("{}s", TIMEOUT.as_secs());
    let mut command = Command::new("/bin/sh");
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.env("ETCDCTL_DIAL_TIMEOUT", &timeout).env("ETCDCTL_COMMAND_TIMEOUT", &timeout);
    run_ok(command.arg(script).arg("--root").arg(&node.root).arg(directory.path().join("etcd.db")));
}
