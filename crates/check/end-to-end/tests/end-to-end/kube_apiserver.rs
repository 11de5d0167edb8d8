//! Runs a real kube-apiserver against etcd members, without the rest of Kubernetes.

use std::net::TcpStream;
use std::process::{Child, Command};
use std::sync::Arc;

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, free_ports, mainstay_binary,
};
use mainstay_testing::http::TestHttpClient;
use mainstay_testing::{EtcdProcess, TIMEOUT, require_env_path, until};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::long_timeouts;

/// A running kube-apiserver, which is killed on drop.
pub(crate) struct KubeApiserver {
    process: Child,
    port: u16,
    client: TestHttpClient,
}

/// Starts kube-apiserver with its files and log in `directory`.
pub(crate) fn start(
    directory: &TestDirectory,
    endpoints: &[String],
    extra_flags: &[&str],
) -> KubeApiserver {
    let kubernetes_dir = require_env_path("MAINSTAY_KUBERNETES", ".ci/kubernetes");

    let certified_key =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    for (name, contents) in [
        ("key", certified_key.signing_key.serialize_pem()),
        ("public", certified_key.signing_key.public_key_pem()),
        ("certificate", certified_key.cert.pem()),
        ("tokens", "secret,admin,1,system:masters".to_owned()),
    ] {
        std::fs::write(directory.path().join(name), contents).expect("write the file");
    }

    let port = free_ports().client;
    let flags = format!(
        "--etcd-servers=http://{} --secure-port={port} --bind-address=127.0.0.1 \
         --advertise-address=10.0.0.1 --tls-cert-file=certificate --tls-private-key-file=key \
         --token-auth-file=tokens --service-account-issuer=test --service-account-key-file=public \
         --service-account-signing-key-file=key",
        endpoints.join(",http://"),
    );
    let log_file = std::fs::File::create(directory.path().join("kube-apiserver.log"))
        .expect("create the file");
    let mut command = Command::new(kubernetes_dir.join("../conda/bin/kube-apiserver"));
    command.args(flags.split(' ')).args(extra_flags).current_dir(directory.path()).stderr(log_file);

    let mut roots = RootCertStore::empty();
    roots.add(certified_key.cert.der().clone()).expect("a certificate");
    let tls_config =
        Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let client = TestHttpClient::new(move || {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let session =
            ClientConnection::new(Arc::clone(&tls_config), "localhost".try_into().expect("a name"));
        Ok(Box::new(StreamOwned::new(session.expect("a valid configuration"), stream)))
    });

    KubeApiserver { process: command.spawn().expect("kube-apiserver runs"), port, client }
}

impl KubeApiserver {
    /// Starts a kube-controller-manager that elects itself with the lease `lease_name`, and exits if
    /// it cannot renew it. `directory` must be that of this server.
    pub(crate) fn start_controller_manager(
        &self,
        directory: &TestDirectory,
        lease_name: &str,
    ) -> EtcdProcess {
        let server_url = format!("https://localhost:{}", self.port);
        let cluster = json!({"server": server_url, "certificate-authority": "certificate"});
        let kubeconfig = json!({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": "secret"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        });
        let kubeconfig_path = directory.path().join(format!("{lease_name}.kubeconfig"));
        std::fs::write(&kubeconfig_path, kubeconfig.to_string()).expect("write the file");

        let kubernetes_dir = require_env_path("MAINSTAY_KUBERNETES", ".ci/kubernetes");
        let mut command = Command::new(kubernetes_dir.join("../conda/bin/kube-controller-manager"));
        command.arg("--kubeconfig").arg(kubeconfig_path);
        command.args(["--secure-port=0", "--controllers=ttl"]);
        command.args(["--leader-elect-resource-name", lease_name]);
        EtcdProcess::spawn(command)
    }

    /// Sends a request as an administrator, and returns the response body on success.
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

fn list_registry_keys(member: &StandaloneMember) -> String {
    let mut etcdctl = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    let output = etcdctl
        .args(["--endpoints", &member.endpoint(), "get", "--prefix", "--keys-only", "/registry/"])
        .output();
    String::from_utf8_lossy(&output.expect("etcdctl runs").stdout).into_owned()
}

/// Checks the `--etcd-servers-overrides` configuration that docs/reference/scale.md recommends.
#[test]
#[ignore = "soak: needs kube-apiserver from .ci/kubernetes"]
fn soak_kube_apiserver_can_store_events_and_leases_in_second_cluster() {
    let directory = TestDirectory::new("overrides");
    let start_member =
        |name| LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join(name)).run();
    let main_member = start_member("first.etcd");
    let events_member = start_member("second.etcd");
    let url = format!("http://{}", events_member.endpoint());
    let overrides =
        format!("--etcd-servers-overrides=/events#{url},coordination.k8s.io/leases#{url}");
    let server = start(&directory, &[main_member.endpoint()], &[&overrides]);

    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    until("the API server accepts an event", || {
        server.request("POST", "/api/v1/namespaces/default/events", &event).is_some()
    });
    until("the API server has its own lease", || {
        list_registry_keys(&events_member).contains("/registry/leases/")
    });

    let main_keys = list_registry_keys(&main_member);
    let events_keys = list_registry_keys(&events_member);
    assert!(
        events_keys.contains("/registry/events/default/e")
            && !events_keys.contains("/registry/namespaces/"),
        "{events_keys}"
    );
    assert!(main_keys.contains("/registry/namespaces/default"), "{main_keys}");
    assert!(
        !main_keys.contains("/registry/events/") && !main_keys.contains("/registry/leases/"),
        "{main_keys}"
    );
}
