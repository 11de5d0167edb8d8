//! Tests pod manifests.

use serde_json::json;

use super::*;
use crate::Pod;

fn read_containers(containers: &str) -> Result<MemberInvocation> {
    read_text(&format!("kind: Pod\nspec:\n  containers: [{containers}]\n"))
}

#[test]
fn container_of_etcd_is_found_beside_sidecars() {
    for containers in [
        "{name: proxy, command: [etcd, grpc-proxy]}, {name: etcd, command: [etcd, -a]}",
        "{name: backup, image: etcd, command: [sleep]}, {name: db, command: [/bin/etcd], args: [-a]}",
        "{name: logs, image: logs}, {name: db, image: 'host:5000/etcd:v3', args: [-a]}",
        "{name: etcd, command: [sh, -ec, \"set -u\\nexec etcd \\\\\\n -a\\n\"]}",
    ] {
        assert_eq!(describe(&read_containers(containers).unwrap()), "-a", "{containers}");
    }
}

#[test]
fn manifest_is_read_in_forms_that_kubelet_accepts() {
    let manifest = "kind: Pod\nmetadata:\n  annotations: {commit: 5e871234}\n  labels:\nspec:\n  \
                    volumes: null\n  containers:\n  - name: etcd\n    image: a\n    image: b\n    \
                    env: [{name: A}, {name: B, value: '1'}, {name: C, value: $(B)$(D)}]\n    \
                    command:\n    - etcd\n    # - --old\n    - \"-a=$(C)\"# note\n---\n";
    for text in [manifest.to_owned(), format!("\u{feff}{}", manifest.replace('\n', "\r\n"))] {
        let invocation = read_text(&text).unwrap();
        assert_eq!(describe(&invocation), "A=|B=1|C=1$(D)|-a=1$(D)");
        assert!(invocation.ignored[0].text.contains("image is repeated"), "{invocation:?}");
    }
}

#[test]
fn pod_that_cannot_be_followed_has_no_settings() {
    let address = "{name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}";
    for (fields, cause) in [
        ("image: etcd", "no command"),
        ("command: [sh, -c, 'etcd --name=$HOSTNAME']", "script"),
        ("command: [sh, -c, \"cd /a\\netcd\"]", "script"),
        ("command: [etcd], envFrom: [{secretRef: {name: a}}]", "envFrom"),
        ("command: [etcd], env: [{name: ETCD_NAME, valueFrom: {a: b}}]", "ETCD_NAME"),
        (&format!("command: [etcd, --name=$(IP)], env: [{address}]"), "IP"),
        (&format!("command: [etcd], env: [{address}, {{name: ETCD_NAME, value: $(IP)}}]"), "IP"),
        ("command: [etcd, --config-file=/etc/hosts]", "not on a volume"),
    ] {
        assert_not_followed(read_containers(&format!("{{name: etcd, {fields}}}")), cause);
    }
    assert_not_followed(read_containers("{command: [etcd]}, {command: [etcd]}"), "several");

    let unused = read_containers(&format!("{{command: [etcd, -a], env: [{address}]}}"));
    assert_eq!(describe(&unused.unwrap()), "-a");
}

#[test]
fn path_in_container_is_resolved_through_innermost_mount() {
    let manifest = "
spec:
  containers:
  - name: etcd
    command: [etcd]
    workingDir: /data
    volumeMounts:
    - {name: host, mountPath: /data/}
    - {name: host, mountPath: /data/ca.crt, subPath: pki/ca}
    - {name: secret, mountPath: /data/keys}
  volumes: [{name: host, hostPath: {path: /srv}}, {name: secret, secret: {secretName: a}}]";
    let invocation = MemberInvocation::from_manifest(manifest, Path::new("/root")).unwrap();

    for (path, expected) in [
        ("member/", Some("/root/srv/member")),
        ("/data/ca.crt", Some("/root/srv/pki/ca")),
        ("/data/keys/a", None),
        ("/database", None),
    ] {
        let host_path = invocation.resolve(Path::new(path)).ok();
        assert_eq!(host_path.as_deref().and_then(Path::to_str), expected);
    }
}

#[test]
fn last_value_of_flag_counts_in_any_spelling() {
    let manifest = "spec: {containers: [{command: [etcd, --a=1, -a, '2', --ab=3, --b=]}]}";
    let container = Pod::parse(manifest).unwrap().find_container("etcd", Path::new("/")).unwrap();
    let values = ["a", "ab", "b", "c"].map(|name| container.flag(name).unwrap());
    assert_eq!(values.each_ref().map(Option::as_deref), [Some("2"), Some("3"), Some(""), None]);
}

#[test]
fn random_arguments_are_read_back_from_command_and_from_variables() {
    let mut random = SplitMix64::new(1);
    for _ in 0..300 {
        let expected_args = generate_args(&mut random);
        let mut env = vec![json!({"name": "A", "value": "unused"})];
        let mut args = Vec::new();
        for (index, arg) in expected_args.iter().enumerate() {
            let literal = arg.replace('$', "$$");
            env.push(json!({"name": format!("V{index}"), "value": literal}));
            args.push(if random.below(2) == 0 { literal } else { format!("$(V{index})") });
        }

        let spec = json!({"containers": [{"command": ["etcd"], "args": args, "env": env}]});
        let manifest = json!({"spec": {"template": {"spec": spec}}}).to_string();
        let invocation = MemberInvocation::from_manifest(&manifest, Path::new("/")).unwrap();
        assert_eq!(invocation.args, expected_args, "{manifest}");
    }
}
