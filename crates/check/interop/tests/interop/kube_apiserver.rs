//! A real kube-apiserver in front of members, without the rest of Kubernetes.

use std::path::Path;
use std::process::Command;

use mainstay_interop::{
    Directory, InteractiveProcess, Kind, Member, Start, free_ports, our_program, tool,
};
use mainstay_testing::{missing, until};

use crate::patient;

/// Starts kube-apiserver in `directory`, and returns its port. `None` if it is not installed.
pub(crate) fn start(
    directory: &Directory,
    member: &Member,
    more: &[&str],
) -> Option<(InteractiveProcess, u16)> {
    let Some(programs) = std::env::var_os("MAINSTAY_KUBERNETES") else {
        missing("Kubernetes", "eval \"$(.ci/kubernetes DIR)\"");
        return None;
    };
    let key = rcgen::KeyPair::generate().expect("a key");
    for (name, text) in [("key", key.serialize_pem()), ("public", key.public_key_pem())] {
        std::fs::write(directory.path().join(name), text).expect("a file");
    }
    let port = free_ports().0;
    let flags = format!(
        "--etcd-servers=http://{} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=10.0.0.1 --cert-dir=. \
         --service-account-issuer=test --service-account-key-file=public --service-account-signing-key-file=key",
        member.endpoint(),
    );
    let mut command = Command::new(Path::new(&programs).join("../conda/bin/kube-apiserver"));
    let command = command.args(flags.split(' ')).args(more).current_dir(directory.path());
    Some((InteractiveProcess::start(command), port))
}

fn keys(member: &Member) -> String {
    let mut etcdctl = patient::etcdctl(our_program("etcdctl"));
    let listed = etcdctl
        .args(["--endpoints", &member.endpoint(), "get", "--prefix", "--keys-only", "/registry/"])
        .output();
    String::from_utf8_lossy(&listed.expect("etcdctl runs").stdout).into_owned()
}

/// The advice of docs/scale.md.
#[test]
#[ignore = "soak: needs the kube-apiserver of .ci/kubernetes"]
fn events_and_leases_go_to_a_second_cluster() {
    let (directory, Some(curl)) = (Directory::new("overrides"), tool("curl")) else { return };
    let member =
        |name| Start::new(Kind::Ours, &directory.path().join(name)).run().expect("ours is there");
    let (first, second) = (member("first.etcd"), member("second.etcd"));
    std::fs::write(directory.path().join("tokens"), "secret,admin,1,system:masters")
        .expect("a file");
    let url = format!("http://{}", second.endpoint());
    let overrides =
        format!("--etcd-servers-overrides=/events#{url},coordination.k8s.io/leases#{url}");
    let Some((_server, port)) =
        start(&directory, &first, &[&overrides, "--token-auth-file=tokens"])
    else {
        return;
    };
    let event = r#"{"metadata":{"name":"e"},"involvedObject":{"namespace":"default"}}"#;
    until("the API server takes an event", || {
        let mut post = Command::new(&curl);
        post.args([
            "--insecure",
            "--fail",
            "--noproxy",
            "*",
            "--oauth2-bearer",
            "secret",
            "--json",
            event,
        ]);
        let done =
            post.arg(format!("https://127.0.0.1:{port}/api/v1/namespaces/default/events")).output();
        done.expect("curl runs").status.success()
    });
    until("the API server has its own lease", || keys(&second).contains("/registry/leases/"));
    let (first, second) = (keys(&first), keys(&second));
    assert!(
        second.contains("/registry/events/default/e") && !second.contains("/registry/namespaces/"),
        "{second}"
    );
    assert!(first.contains("/registry/namespaces/default"), "{first}");
    assert!(
        !first.contains("/registry/events/") && !first.contains("/registry/leases/"),
        "{first}"
    );
}
