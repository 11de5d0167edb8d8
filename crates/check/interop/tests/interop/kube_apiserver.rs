//! A real kube-apiserver in front of members, without the rest of Kubernetes.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

use mainstay_interop::{Directory, Kind, Member, Start, free_ports, our_program};
use mainstay_testing::http::Client;
use mainstay_testing::{TIMEOUT, missing, until};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::patient;

/// A running kube-apiserver, which is killed on drop.
pub(crate) struct KubeApiserver {
    process: Child,
    client: Client,
}

/// Starts kube-apiserver in `directory`, where it also logs. `None` if it is not installed.
pub(crate) fn start(
    directory: &Directory,
    endpoints: &[String],
    more: &[&str],
) -> Option<KubeApiserver> {
    let Some(programs) = std::env::var_os("MAINSTAY_KUBERNETES") else {
        missing("Kubernetes", "eval \"$(.ci/kubernetes DIR)\"");
        return None;
    };
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    for (name, text) in [
        ("key", made.signing_key.serialize_pem()),
        ("public", made.signing_key.public_key_pem()),
        ("certificate", made.cert.pem()),
        ("tokens", "secret,admin,1,system:masters".to_owned()),
    ] {
        std::fs::write(directory.path().join(name), text).expect("a file");
    }
    let port = free_ports().0;
    let flags = format!(
        "--etcd-servers=http://{} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=10.0.0.1 \
         --tls-cert-file=certificate --tls-private-key-file=key --token-auth-file=tokens \
         --service-account-issuer=test --service-account-key-file=public --service-account-signing-key-file=key",
        endpoints.join(",http://"),
    );
    let log = std::fs::File::create(directory.path().join("kube-apiserver.log")).expect("a file");
    let mut command = Command::new(Path::new(&programs).join("../conda/bin/kube-apiserver"));
    command.args(flags.split(' ')).args(more).current_dir(directory.path()).stderr(log);

    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).expect("a certificate");
    let tls = Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let client = Client::new(move || {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let session =
            ClientConnection::new(Arc::clone(&tls), "localhost".try_into().expect("a name"));
        Ok(Box::new(StreamOwned::new(session.expect("a valid configuration"), stream)))
    });
    Some(KubeApiserver { process: command.spawn().expect("kube-apiserver runs"), client })
}

impl KubeApiserver {
    /// Sends a request as an administrator, and returns the body if it has succeeded.
    pub(crate) fn request(&self, method: &str, path: &str, body: &Value) -> Option<Vec<u8>> {
        let headers = [("Authorization", "Bearer secret"), ("Content-Type", "application/json")];
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.client.request(method, path, &headers, body.as_bytes()).ok()?;
        (response.status < 300).then_some(response.body)
    }
}

impl Drop for KubeApiserver {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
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
    let directory = Directory::new("overrides");
    let member =
        |name| Start::new(Kind::Ours, &directory.path().join(name)).run().expect("ours is there");
    let first = member("first.etcd");
    let second = member("second.etcd");
    let url = format!("http://{}", second.endpoint());
    let overrides =
        format!("--etcd-servers-overrides=/events#{url},coordination.k8s.io/leases#{url}");
    let Some(server) = start(&directory, &[first.endpoint()], &[&overrides]) else { return };
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    until("the API server takes an event", || {
        server.request("POST", "/api/v1/namespaces/default/events", &event).is_some()
    });
    until("the API server has its own lease", || keys(&second).contains("/registry/leases/"));
    let first = keys(&first);
    let second = keys(&second);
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
