//! Encryption of Secrets and ConfigMaps, rotation of the keys, and the way back.

use std::fs;

use mainstay_kubeadm_testbed::{base64, eventually};

use crate::kit::Scenario;

/// Condition with OpenShift's name.
const ENCRYPTED: &str = "Encrypted";
const COMPLETED: (&str, &str) =
    ("EncryptionCompleted", "All resources encrypted: secrets, configmaps");
const DECRYPTED: (&str, &str) =
    ("DecryptionCompleted", "Encryption mode set to identity and everything is decrypted");
/// Prefix of a value that an API server has encrypted.
const ANY_KEY: &str = "k8s:enc:";
/// Encryption file of a host.
const FILE: &str = "/etc/kubernetes/encryption/config.yaml";

/// Changes the type of encryption as the runbook does, in an editor.
fn edit(test: &Scenario, kind: &str) {
    test.bed.type_in(&format!(
        "KUBE_EDITOR=\"sed -i 's/type: .*/type: {kind}/'\" kubectl edit apiserver"
    ));
}

/// Returns the keys of the values that do, or do not, begin with a prefix.
fn with_prefix(test: &Scenario, prefix: &str, with: bool) -> Vec<String> {
    let values = [test.stored("/registry/secrets/"), test.stored("/registry/configmaps/")].concat();
    assert!(!values.is_empty());
    let chosen =
        values.into_iter().filter(|(_, value)| value.starts_with(prefix.as_bytes()) == with);
    chosen.map(|(key, _)| key).collect()
}

fn snapshot(test: &Scenario) -> Vec<u8> {
    test.etcdctl("snapshot save /tmp/look.db");
    fs::read(test.bed.hosts[0].path("/tmp/look.db")).expect("a snapshot")
}

/// Returns for each member whether its snapshot has a Secret of the clients in plain text.
fn plain_snapshots(test: &Scenario) -> [bool; 3] {
    [0, 1, 2].map(|n| {
        let save = || test.bed.etcdctl(n, "snapshot save /tmp/look.db");
        eventually("a snapshot", save, |told| told.status.success());
        test.bed.hosts[n].run("grep -ac 'plain value of' /tmp/look.db || true") != "0\n"
    })
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

pub(crate) fn encrypt(test: &mut Scenario) {
    assert_eq!(plain_snapshots(test), [true; 3]);
    let restarts = test.restarts_in(|| {
        edit(test, "aescbc");
        let seen = test.until_condition("kubeapiserver", ENCRYPTED, COMPLETED);
        assert!(seen.iter().any(|(reason, _)| reason == "EncryptionInProgress"), "{seen:#?}");
    });
    assert_eq!(restarts.len(), 3, "{restarts:#?}");
    test.until_message("openshiftapiserver", ENCRYPTED, "All resources encrypted: routes.");
    assert_eq!(with_prefix(test, "k8s:enc:aescbc:v1:1:", false), [""; 0]);
    assert_eq!(plain_snapshots(test), [false; 3]);
    assert_key_is_secret(test);
}

/// Rule 9: the key is in no object, event, log or command line. A planted leak must be found.
fn assert_key_is_secret(test: &Scenario) {
    let host = &test.bed.hosts[0];
    let file = host.read(FILE);
    let text = file.lines().find_map(|line| line.trim().strip_prefix("secret: ")).expect("a key");
    let key = base64(text).expect("a key");
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    let is_leaked = || {
        let lines = host.run("cat /proc/[0-9]*/cmdline /etc/kubernetes/manifests/* || true");
        let all = [snapshot(test), test.logs().into(), lines.into()].concat();
        [text.as_bytes(), &key, hex.as_bytes()].iter().any(|form| contains(&all, form))
    };
    assert!(!is_leaked());
    test.bed.type_in(&format!("kubectl annotate --overwrite apiserver cluster planted={hex}"));
    eventually("the planted leak", is_leaked, |is_leaked| *is_leaked);
}

/// Waits until the operator has proved key `number` or a later one. The condition may not change.
fn until_key(test: &Scenario, number: u64) {
    let look = || {
        assert_eq!(test.condition("kubeapiserver", ENCRYPTED).0, COMPLETED.0);
        test.status("kubeapiserver")["encryption"]["keyring"].take()
    };
    let restarts = test.restarts_in(|| {
        eventually("the next key", look, |keyring| {
            keyring["proved"] == true && keyring["file"][0]["key"][0].as_u64() >= Some(number)
        });
    });
    assert_eq!(restarts, []);
}

pub(crate) fn rotate_by_reason(test: &mut Scenario) {
    for number in [2, 3] {
        let reason = format!(r#"{{"encryption": {{"reason": "key {number}"}}}}"#);
        assert!(test.bed.hosts.iter().all(|host| host.read(FILE).contains("name: \"1\"")));
        test.patch("kubeapiserver", &format!(r#"{{"unsupportedConfigOverrides": {reason}}}"#));
        until_key(test, number);
        assert_eq!(with_prefix(test, &format!("k8s:enc:aescbc:v1:{number}:"), false), [""; 0]);
    }
    for host in &test.bed.hosts {
        eventually("the end of key 1", || host.read(FILE).contains("name: \"1\""), |has| !has);
    }
}

pub(crate) fn rotate_by_time(test: &mut Scenario) {
    test.install(&["--rotation=10s"]);
    let newest = || test.status("kubeapiserver")["encryption"]["keyring"]["newest"].take();
    eventually("a new key", newest, |newest| newest == 2);
    test.install(&[]);
    until_key(test, 2);
    assert_eq!(with_prefix(test, "k8s:enc:aescbc:v1:2:", false), [""; 0]);
}

/// kubeadm writes the manifest anew from the cluster's configuration, as `kubeadm upgrade` does.
pub(crate) fn kubeadm_writes_manifest(test: &mut Scenario) {
    let first = &test.bed.hosts[0];
    let before = test.bed.restarts().len();
    let revision = test.until_latest("kubeapiserver");
    let restarts = test.restarts_in(|| {
        first.run(
            "(sed '/^---/q' kubeadm.yaml; kubectl --kubeconfig /etc/kubernetes/admin.conf get \
             configmap kubeadm-config -n kube-system -o jsonpath='{.data.ClusterConfiguration}') \
             >upgrade.yaml && kubeadm init phase control-plane apiserver --config upgrade.yaml",
        );
        let manifest = first.read("/etc/kubernetes/manifests/kube-apiserver.yaml");
        assert!(manifest.contains(&format!("--encryption-provider-config={FILE}")), "{manifest}");
        let directory =
            format!("/etc/kubernetes/static-pod-resources/kube-apiserver-pod-{revision}");
        let copy = || first.read(&format!("{directory}/kube-apiserver-pod.yaml"));
        eventually("the adoption", copy, |copy| *copy == manifest);
        eventually("the restart", || test.bed.restarts().len(), |now| *now > before);
    });
    assert_eq!((restarts.len(), test.until_latest("kubeapiserver")), (1, revision));
}

pub(crate) fn decrypt(test: &mut Scenario) {
    edit(test, "identity");
    test.until_condition("kubeapiserver", ENCRYPTED, DECRYPTED);
    assert_eq!(with_prefix(test, ANY_KEY, true), [""; 0]);
}

/// Kills the controller ten times while it rewrites.
pub(crate) fn encrypt_many(test: &mut Scenario) {
    test.load().fill(&test.bed, 10_000);
    edit(test, "aescbc");
    let batches = || test.logs().matches("values with another key").count();
    for kills in 0..10 {
        let before = batches();
        eventually(&format!("rewriting after {kills} kills"), batches, |now| *now > before);
        for host in &test.bed.hosts {
            host.run("pkill -9 -f ^mainstay-operator || true");
        }
    }
    test.until_condition("kubeapiserver", ENCRYPTED, COMPLETED);
    assert_eq!(with_prefix(test, "k8s:enc:aescbc:v1:1:", false), [""; 0]);
    assert_eq!(plain_snapshots(test), [false; 3]);
    for n in 0..3 {
        let list = || {
            let answer = test.bed.server(n).get("/api/v1/namespaces/default/secrets").ok()?;
            answer.json()["items"].as_array().map(Vec::len)
        };
        eventually("all Secrets", list, |count| *count > Some(10_000));
    }
}

/// A human deletes the object with the salts. New keys must not replace the files.
pub(crate) fn lose_keyring(test: &mut Scenario) {
    let files = || -> Vec<String> { test.bed.hosts.iter().map(|host| host.read(FILE)).collect() };
    let before = files();
    test.bed.type_in("kubectl delete kubeapiserver cluster --wait=false");
    test.until_message("kubeapiserver", "EncryptionWaiting", "a key that status.encryption lacks");
    assert!(files() == before);
}
