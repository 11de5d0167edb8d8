//! Tests of the scripts for kubeadm and systemd in `deploy/`, on simulated hosts with mutual TLS. A
//! fake kubelet or a fake systemctl starts the members.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use mainstay_interop::{Directory, Kubelet, free_ports, our_program, program};
use mainstay_testing::{TIMEOUT, until};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};

use crate::patient;

/// kubeadm's directory for the certificates of etcd.
const PKI: &str = "etc/kubernetes/pki/etcd";
/// Path of kubeadm's manifest.
const MANIFEST: &str = "etc/kubernetes/manifests/etcd.yaml";
/// Path of the systemd unit.
const UNIT: &str = "etc/systemd/system/etcd.service";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Writes `ca.crt`, and a certificate with its key for each name.
fn certificates(directory: &Path, names: &[&str]) {
    fs::create_dir_all(directory).expect("a directory");
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "etcd-ca");
    let pem = params.self_signed(&key).expect("a certificate").pem();
    fs::write(directory.join("ca.crt"), pem).expect("a file");
    let issuer = Issuer::new(params, key);
    for name in names {
        let key = KeyPair::generate().expect("a key");
        let hosts = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
        let mut params = CertificateParams::new(hosts).expect("names");
        params.distinguished_name.push(DnType::CommonName, *name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &issuer).expect("a certificate");
        fs::write(directory.join(format!("{name}.crt")), certificate.pem()).expect("a file");
        fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).expect("a file");
    }
}

fn script(name: &str, root: &Path) -> Command {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(name);
    let mut command = Command::new("bash");
    command.arg(path).arg("--root").arg(root).stdin(Stdio::null());
    if name == "kubeadm-backup.sh" {
        command.env("ETCDCTL_DIAL_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
        command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
    }
    command.env("ETCDCTL", our_program("etcdctl")).env("ETCDUTL", our_program("etcdutl"));
    command
}

fn run(command: &mut Command) -> Output {
    command.output().expect("bash runs")
}

/// Returns the output of a script, which must succeed.
fn run_ok(command: &mut Command) -> String {
    let told = run(command);
    assert!(told.status.success(), "{}\n{}", text(&told.stdout), text(&told.stderr));
    text(&told.stdout)
}

/// Checks that the script exits with 1 for this reason, and reports that nothing was changed.
fn run_refused(command: &mut Command, why: &str) {
    let told = run(command);
    let err = text(&told.stderr);
    assert_eq!(told.status.code(), Some(1), "{why}: {err}");
    let quiet = ["nothing was done", "nothing was changed", "nothing was written"];
    assert!(err.contains(why) && quiet.iter().any(|said| err.contains(said)), "{why}: {err}");
}

/// Host of kubeadm, with the manifest from `deploy/`.
struct Node {
    root: PathBuf,
    client: String,
    kubelet: Kubelet,
}

impl Node {
    fn new(directory: &Path) -> Node {
        let root = directory.join("node");
        for path in ["etc/kubernetes/manifests", "var/lib/etcd"] {
            fs::create_dir_all(root.join(path)).expect("a directory");
        }
        fs::set_permissions(root.join("var/lib/etcd"), fs::Permissions::from_mode(0o710))
            .expect("its mode");
        certificates(&root.join(PKI), &["server", "peer", "healthcheck-client"]);
        let (client, peer) = free_ports();
        let (metrics, _) = free_ports();
        let client = format!("https://127.0.0.1:{client}");
        let manifest = include_str!("../../../../../deploy/kubeadm-etcd.yaml")
            .replace("https://127.0.0.1:2379,https://192.0.2.10:2379", &client)
            .replace("https://192.0.2.10:2379", &client)
            .replace("https://192.0.2.10:2380", &format!("https://127.0.0.1:{peer}"))
            .replace("http://127.0.0.1:2381", &format!("http://127.0.0.1:{metrics}"));
        fs::write(root.join(MANIFEST), manifest).expect("a manifest");
        let kubelet = Kubelet::start(&root, &directory.join("kubelet"));
        Node { root, client, kubelet }
    }

    fn pki(&self, name: &str) -> String {
        self.root.join(PKI).join(name).display().to_string()
    }

    /// Runs an etcdctl command with the three TLS flags.
    fn try_etcdctl(&self, args: &[&str]) -> Output {
        run(patient::etcdctl(our_program("etcdctl"))
            .args(["--endpoints", &self.client])
            .args(["--cacert", &self.pki("ca.crt")])
            .args(["--cert", &self.pki("healthcheck-client.crt")])
            .args(["--key", &self.pki("healthcheck-client.key")])
            .args(args))
    }

    /// Retries an etcdctl command until it succeeds, and returns its output.
    fn etcdctl(&self, args: &[&str]) -> String {
        let end = Instant::now() + TIMEOUT;
        loop {
            let said = self.try_etcdctl(args);
            if said.status.success() {
                return text(&said.stdout);
            }
            let err = text(&said.stderr);
            assert!(Instant::now() < end, "{args:?}: {err}\n{}", self.kubelet.log("etcd"));
        }
    }

    /// Writes a key, and returns the revision.
    fn put(&self) -> i64 {
        let fields = self.etcdctl(&["put", "counter", "1", "-w", "fields"]);
        let revision = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
        revision.and_then(|number| number.parse().ok()).expect("a revision")
    }

    /// Replaces the manifest, and waits until its member answers.
    fn place(&self, manifest: &str) {
        let old = self.kubelet.pid("etcd");
        let new = self.root.join("etcd.yaml");
        fs::write(&new, manifest).expect("a file");
        fs::rename(new, self.root.join(MANIFEST)).expect("a manifest");
        until("a new member", || self.kubelet.pid("etcd").is_some_and(|pid| Some(pid) != old));
        self.etcdctl(&["alarm", "list"]);
    }

    /// Restores a snapshot, and returns the messages of the script.
    fn restore(&self, file: &Path) -> String {
        let said = run(script("kubeadm-restore.sh", &self.root).arg(file));
        assert!(said.status.success(), "{}\n{}", text(&said.stderr), self.kubelet.log("etcd"));
        text(&said.stderr)
    }
}

/// Key of a secret of kube-apiserver, whose value is not text.
const SECRET: &str = "/registry/secrets/kube-system/bootstrap";

#[test]
fn kubeadm_is_backed_up_over_mutual_tls_and_restored_in_place() {
    let directory = Directory::new("kubeadm");
    let node = Node::new(directory.path());
    node.etcdctl(&["put", SECRET, "k8s\u{1}v1 Secret password=opensesame"]);
    node.etcdctl(&["put", "/registry/pods/default/web", "pod"]);
    let file = directory.path().join("etcd.db");
    let backup = || script("kubeadm-backup.sh", &node.root);
    let strange = directory.path().join("strange");
    certificates(&strange, &["server"]);
    let stranger = |name: &str| strange.join(name).display().to_string();
    run_refused(
        backup()
            .args(["--cert", &stranger("server.crt"), "--key", &stranger("server.key")])
            .arg(&file)
            .env("ETCDCTL_COMMAND_TIMEOUT", "1s"),
        "no snapshot from",
    );
    run_refused(
        backup().args(["--cacert", "/nowhere.crt"]).arg(&file),
        "/nowhere.crt cannot be read",
    );
    assert!(!file.exists());
    let said = run_ok(backup().arg(&file));
    assert!(said.contains("Snapshot saved at") && said.contains("REVISION"), "{said}");
    run_refused(backup().arg(&file), "already exists");
    let named = directory.path().join("named.db");
    run_ok(
        backup()
            .args(["--endpoint", &node.client, "--cacert", &node.pki("ca.crt")])
            .args(["--cert", &node.pki("healthcheck-client.crt")])
            .args(["--key", &node.pki("healthcheck-client.key")])
            .arg(&named),
    );
    let mode = fs::metadata(&named).expect("it is there").mode();
    assert_eq!(mode & 0o77, 0, "it holds every Secret: {mode:o}");

    node.etcdctl(&["put", "later", "1"]);
    node.etcdctl(&["del", SECRET]);
    kubeadm_refusals(&node, directory.path(), &file);
    let old = fs::metadata(node.root.join("var/lib/etcd")).expect("it is there");
    node.restore(&file);
    let new = fs::metadata(node.root.join("var/lib/etcd")).expect("it is there");
    assert_eq!((new.mode(), new.uid(), new.gid()), (old.mode(), old.uid(), old.gid()));
    let keys = node.etcdctl(&["get", "/", "--prefix", "--keys-only"]);
    let keys: Vec<&str> = keys.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(keys, ["/registry/pods/default/web", SECRET]);
    let secret = node.etcdctl(&["get", SECRET, "--print-value-only"]);
    assert!(secret.contains("password=opensesame"), "{secret}");
    assert_eq!(node.etcdctl(&["get", "later"]), "", "it came after the backup");
    assert!(node.root.join("var/lib/etcd-backup/member/snap/db").exists(), "the old data");
}

#[test]
fn no_restore_gives_out_a_revision_again() {
    let directory = Directory::new("kubeadm-revisions");
    let node = Node::new(directory.path());
    let [older, newer] = ["older.db", "newer.db"].map(|name| directory.path().join(name));
    let mut seen = node.put();
    run_ok(script("kubeadm-backup.sh", &node.root).arg(&older));
    for file in [&older, &older, &newer, &older] {
        node.restore(file);
        let first = node.put();
        assert!(first > seen, "{first} after {seen}");
        if !newer.exists() {
            run_ok(script("kubeadm-backup.sh", &node.root).arg(&newer));
        }
        seen = node.put();
    }
}

/// The restore of the tutorials has left a member in kubeadm's directory, and uses another one.
#[test]
fn a_restore_brings_the_host_path_back_and_disarms_nospace() {
    let directory = Directory::new("kubeadm-host-path");
    let node = Node::new(directory.path());
    node.put();
    let kubeadms = fs::read_to_string(node.root.join(MANIFEST)).expect("it is there");
    let edited = kubeadms
        .replace(" path: /var/lib/etcd\n", " path: /var/lib/etcd-from-backup\n")
        .replace("    - etcd\n", "    - etcd\n    - --quota-backend-bytes=1\n");
    node.place(&edited);
    until("the quota raises an alarm", || {
        node.try_etcdctl(&["put", "a", "b"]);
        node.etcdctl(&["alarm", "list"]).contains("NOSPACE")
    });
    // A snapshot that was saved inside the pod lies in the data directory.
    let file = node.root.join("var/lib/etcd/etcd.db");
    run_ok(script("kubeadm-backup.sh", &node.root).arg(&file));
    let mut by_hand = Command::new(our_program("etcdutl"));
    by_hand.args(["snapshot", "restore"]).arg(&file).arg("--data-dir");
    let warned = text(&run(by_hand.arg(directory.path().join("by-hand"))).stderr);
    assert!(warned.contains("warning: the snapshot has a NOSPACE alarm"), "{warned}");
    assert!(!warned.contains("no member uses it yet"), "only a terminal gets advice: {warned}");

    let untidy = edited.replace("--data-dir=/var/lib/etcd", "--data-dir=/var/lib/etcd/");
    node.place(&untidy.replace("    - --quota-backend-bytes=1\n", ""));
    let said = node.restore(&file);
    assert!(said.contains("NOSPACE alarm, which is disarmed"), "{said}");
    node.put();
    assert_eq!(fs::read_to_string(node.root.join(MANIFEST)).expect("it is there"), kubeadms);
    assert!(!node.root.join("var/lib/etcd-from-backup/member").exists());
    assert!(node.root.join("var/lib/etcd-backup/member-of-etcd-from-backup/snap/db").exists());
    assert!(file.exists(), "the snapshot stays where it is");
}

#[test]
fn a_manifest_with_another_data_dir_needs_kubeadms() {
    let directory = Directory::new("kubeadm-data-dir");
    let node = Node::new(directory.path());
    node.etcdctl(&["put", "early", "1"]);
    let file = directory.path().join("etcd.db");
    run_ok(script("kubeadm-backup.sh", &node.root).arg(&file));
    let kubeadms = fs::read_to_string(node.root.join(MANIFEST)).expect("it is there");
    let edited = kubeadms.replace("/var/lib/etcd\n", "/var/lib/etcd-backup\n");
    node.place(
        &edited.replace("--data-dir=/var/lib/etcd-backup", "--data-dir=/var/lib/etcd-backup/"),
    );
    let restore = || script("kubeadm-restore.sh", &node.root);
    run_refused(restore().arg(&file), "pass --data-dir");
    run_ok(restore().args(["--data-dir", "/var/lib/etcd"]).arg(&file));
    assert_eq!(fs::read_to_string(node.root.join(MANIFEST)).expect("it is there"), kubeadms);
    assert_eq!(node.etcdctl(&["get", "early"]), "early\n1\n");
    assert_eq!(
        fs::read_dir(node.root.join("var/lib/etcd-backup")).expect("a directory").count(),
        3
    );
}

/// Each refused restore must leave everything unchanged.
fn kubeadm_refusals(node: &Node, directory: &Path, file: &Path) {
    let pid = node.kubelet.pid("etcd");
    let manifest = fs::read_to_string(node.root.join(MANIFEST)).expect("it is there");
    let restore = || script("kubeadm-restore.sh", &node.root);
    run_refused(restore().arg("/nowhere.db"), "cannot be read");
    let mut flipped = fs::read(file).expect("a file");
    let at = flipped.len() - 40;
    flipped[at] ^= 1;
    let damaged = directory.join("flipped.db");
    fs::write(&damaged, flipped).expect("a file");
    run_refused(restore().arg(&damaged), "cannot be restored");
    for words in [&["--data-dir", "relative", "x"][..], &["--to", "/x", "x"], &["--what", "x"]] {
        let told = run(restore().args(words));
        assert_eq!(told.status.code(), Some(2), "{}", text(&told.stderr));
    }
    assert_eq!(fs::read_dir(node.root.join("var/lib")).expect("a directory").count(), 1);
    assert_eq!(fs::read_to_string(node.root.join(MANIFEST)).expect("it is there"), manifest);
    assert_eq!(node.kubelet.pid("etcd"), pid);
}

#[test]
fn a_kubeadm_restore_whose_member_stays_away_says_how_to_go_back() {
    let directory = Directory::new("kubeadm-back");
    let node = Node::new(directory.path());
    node.etcdctl(&["put", "early", "1"]);
    let file = directory.path().join("etcd.db");
    run_ok(script("kubeadm-backup.sh", &node.root).arg(&file));
    node.etcdctl(&["put", "later", "1"]);
    // Without a kubelet, changes of the manifest have no effect.
    let Node { root, client, kubelet } = node;
    drop(kubelet);
    let told = run(script("kubeadm-restore.sh", &root).args(["--patience", "1"]).arg(&file));
    let err = text(&told.stderr);
    assert_eq!(told.status.code(), Some(1), "{err}");
    let (_, undo) = err.split_once("to roll back, run:\n").expect("a way back");
    assert!(Command::new("bash").args(["-euc", undo]).status().expect("bash runs").success());
    let kubelet = Kubelet::start(&root, &directory.path().join("second"));
    let node = Node { root, client, kubelet };
    assert_eq!(node.etcdctl(&["get", "later"]), "later\n1\n");
}

/// Host with etcd as a systemd unit, and a fake systemctl.
struct Systemd {
    root: PathBuf,
    systemctl: PathBuf,
    pid_file: PathBuf,
    client: String,
}

impl Drop for Systemd {
    fn drop(&mut self) {
        // The unit may have been stopped already.
        let _ = Command::new(&self.systemctl).args(["stop", "etcd"]).status();
    }
}

impl Systemd {
    /// Writes the unit from `deploy/`, and an environment file with the host's addresses.
    fn new(directory: &Path, name: &str) -> Systemd {
        let root = directory.join(name);
        for path in ["etc/systemd/system", "etc/default", "var/lib/etcd"] {
            fs::create_dir_all(root.join(path)).expect("a directory");
        }
        let unit = include_str!("../../../../../deploy/etcd.service")
            .replace("/usr/bin/etcd", &our_program("etcd").display().to_string());
        fs::write(root.join(UNIT), unit).expect("a unit");
        let (client, peer) = free_ports();
        let client = format!("http://127.0.0.1:{client}");
        let peer = format!("http://127.0.0.1:{peer}");
        let environment = format!(
            "ETCD_LISTEN_CLIENT_URLS=\"{client}\"\nETCD_ADVERTISE_CLIENT_URLS={client}\n\
             ETCD_LISTEN_PEER_URLS={peer}\nETCD_INITIAL_ADVERTISE_PEER_URLS={peer}\n\
             ETCD_INITIAL_CLUSTER=$ETCD_NAME={peer}\n"
        );
        fs::write(root.join("etc/default/etcd"), environment).expect("a file");
        let pid_file = directory.join(format!("{name}.pid"));
        let systemctl = program(&directory.join(format!("{name}.systemctl")), SYSTEMCTL);
        let written = fs::read_to_string(&systemctl).expect("it is there");
        let written = written
            .replace("ROOT", &root.display().to_string())
            .replace("PID_FILE", &pid_file.display().to_string())
            .replace("ETCDCTL", &our_program("etcdctl").display().to_string());
        fs::write(&systemctl, written).expect("a file");
        // A child of another test may have inherited the open file, which then cannot be executed.
        mainstay_testing::until("the script can be executed", || {
            Command::new(&systemctl).arg("daemon-reload").status().is_ok()
        });
        let host = Systemd { root, systemctl, pid_file, client };
        run_ok(Command::new(&host.systemctl).args(["start", "etcd"]));
        host
    }

    fn pid(&self) -> String {
        fs::read_to_string(&self.pid_file).expect("it runs").trim().to_owned()
    }

    fn restore(&self) -> Command {
        let mut command = script("systemd-restore.sh", &self.root);
        command.env("SYSTEMCTL", &self.systemctl);
        command
    }

    fn etcdctl(&self, args: &[&str]) -> String {
        run_ok(
            patient::etcdctl(our_program("etcdctl")).args(["--endpoints", &self.client]).args(args),
        )
    }
}

/// Fake systemctl: reads the unit and its environment file, and starts or stops a single process.
const SYSTEMCTL: &str = r#"#!/bin/bash
set -euo pipefail
unit=ROOT/etc/systemd/system/etcd.service
gone() { [ ! -e "/proc/$1" ] || grep -q '^State:.Z' "/proc/$1/status"; }
stop() {
  [ -f PID_FILE ] || return 0
  pid=$(cat PID_FILE); rm PID_FILE
  kill -TERM "$pid" 2>/dev/null || true
  until gone "$pid"; do sleep 0.02; done
}
start() {
  set -a
  while read -r line; do eval "${line//%H/$(uname -n)}"; done < <(sed -n 's/^Environment=//p' "$unit")
  . "ROOT$(sed -n 's/^EnvironmentFile=-*//p' "$unit")"
  [ -z "${ETCD_DATA_DIR:-}" ] || ETCD_DATA_DIR=ROOT$ETCD_DATA_DIR
  set +a
  command=$(sed -n 's/^ExecStart=//p' "$unit" | sed 's#--data-dir=/#--data-dir=ROOT/#')
  eval "exec $command" >>PID_FILE.log 2>&1 </dev/null &
  pid=$!
  echo $pid >PID_FILE
  until ETCDCTL --endpoints="$ETCD_ADVERTISE_CLIENT_URLS" endpoint health >/dev/null 2>&1; do
    ! gone $pid || exit 1
    sleep 0.1
  done
}
case $1 in
  stop) stop ;;
  start) start ;;
  restart) stop; start ;;
  daemon-reload) ;;
  is-active) ! gone "$(cat PID_FILE)" ;;
esac
"#;

#[test]
fn a_unit_is_pointed_at_what_was_restored() {
    let directory = Directory::new("systemd");
    let host = Systemd::new(directory.path(), "host");
    host.etcdctl(&["put", "early", "1"]);
    let file = directory.path().join("etcd.db");
    host.etcdctl(&["snapshot", "save", &file.display().to_string()]);
    host.etcdctl(&["put", "later", "1"]);
    let old = host.root.join("var/lib/etcd/default");
    fs::set_permissions(&old, fs::Permissions::from_mode(0o750)).expect("its mode");
    // Only root may change the owner of a file.
    let root = fs::metadata(&old).expect("it is there").uid() == 0;
    if root {
        chown(&old, Some(4242), Some(4243)).expect("its owner");
        let closed = host.root.join("root");
        fs::create_dir_all(&closed).expect("a directory");
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).expect("its mode");
        run_refused(host.restore().args(["--to", "/root/new"]).arg(&file), "cannot reach");
    }
    run_refused(
        host.restore().args(["--to", "/var/lib/etcd"]).arg(&file),
        "choose a new directory",
    );
    run_refused(
        host.restore().args(["--to", "/x", "--unit", "other"]).arg(&file),
        "no unit other.service",
    );
    let environment = host.root.join("etc/default/etcd");
    let plain = fs::read_to_string(&environment).expect("it is there");
    fs::write(&environment, format!("{plain}ETCD_DATA_DIR=/elsewhere\n")).expect("a file");
    run_refused(host.restore().args(["--to", "/x"]).arg(&file), "exactly one line must set");
    fs::write(&environment, format!("{plain}ETCD_WAL_DIR=/wal\n")).expect("a file");
    run_refused(host.restore().args(["--to", "/x"]).arg(&file), "its old log in /wal");
    run_refused(host.restore().args(["--to", "/var/new/../lib/etcd/default"]).arg(&file), "exists");
    fs::write(&environment, plain).expect("a file");
    assert_eq!(host.etcdctl(&["get", "later"]), "later\n1\n");

    run_ok(host.restore().args(["--to", "/srv/etcd-restored"]).arg(&file));
    assert_eq!(host.etcdctl(&["get", "", "--prefix", "--keys-only"]).trim(), "early");
    let status = host.etcdctl(&["get", "early", "-w", "fields"]);
    let revision = status.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    assert!(revision.is_some_and(|digits| digits.len() == 14), "by the clock: {status}");
    let unit = fs::read_to_string(host.root.join(UNIT)).expect("it is there");
    assert!(unit.contains("\nEnvironment=ETCD_DATA_DIR=/srv/etcd-restored\n"), "{unit}");
    let new = host.root.join("srv/etcd-restored");
    for path in [new.clone(), new.join("member/snap/db")] {
        let of = fs::metadata(&path).expect("it is there");
        assert!(!root || (of.uid(), of.gid()) == (4242, 4243), "{}", path.display());
    }
    assert_eq!(fs::metadata(&new).expect("it is there").mode() & 0o777, 0o750);
    let allowed = host.root.join("etc/systemd/system/etcd.service.d/restored.conf");
    assert!(
        fs::read_to_string(allowed)
            .expect("it is there")
            .contains("ReadWritePaths=-/srv/etcd-restored")
    );

    // The unit fails to start with the new directory, and the printed commands undo the restore.
    let broken = our_program("etcd").display().to_string();
    let text_of =
        unit.replace(&format!("ExecStart={broken}"), &format!("ExecStart={broken} --no-such-flag"));
    fs::write(host.root.join(UNIT), text_of).expect("a file");
    let told = run(host.restore().args(["--to", "/srv/third"]).arg(&file));
    let err = text(&told.stderr);
    assert!(told.status.code() == Some(1) && err.contains("failed to start etcd"), "{err}");
    let (_, undo) = err.split_once("which was not touched, run:\n").expect("a way back");
    let mut lines: Vec<&str> = undo.lines().collect();
    let fix = format!("sed -i 's/ --no-such-flag//' {}", host.root.join(UNIT).display());
    let reload = lines.iter().position(|line| line.ends_with("daemon-reload")).expect("a line");
    lines.insert(reload, &fix);
    run_ok(Command::new("bash").args(["-euc", &lines.join("\n")]));
    assert_eq!(host.etcdctl(&["get", "", "--prefix", "--keys-only"]).trim(), "early");
}

#[test]
fn processes_are_told_apart_by_where_they_listen() {
    let directory = Directory::new("processes");
    let hosts = [Systemd::new(directory.path(), "a"), Systemd::new(directory.path(), "b")];
    let list = |args: &[&str]| {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/etcd-processes.sh");
        run(Command::new("bash").arg(path).args(args))
    };
    let all = text(&list(&[]).stdout);
    for host in &hosts {
        let told = list(&[&host.client]);
        let said = text(&told.stdout);
        assert!(told.status.success(), "{}", text(&told.stderr));
        let fields: Vec<&str> = said.trim_end().split('\t').collect();
        let data = host.root.join("var/lib/etcd/default").display().to_string();
        assert_eq!(fields[..3], [host.pid().as_str(), &host.client, &data], "{said}");
        assert!(all.contains(&said), "{all}");
    }
    assert_eq!(list(&["http://127.0.0.1:1"]).status.code(), Some(1));
}
