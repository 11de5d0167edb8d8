//! Runs a real kube-apiserver and its controller manager, without the rest of Kubernetes.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::http::TestHttpClient;
use crate::{EtcdProcess, TIMEOUT, free_ports, require_env_path, unshare_command};

/// The environment variable with which `.ci/kubernetes` names the programs of Kubernetes.
pub const KUBERNETES_VARIABLE: &str = "MAINSTAY_KUBERNETES";

/// A running kube-apiserver on loopback, which is killed on drop.
pub struct KubeApiserver {
    process: EtcdProcess,
    directory: PathBuf,
    port: u16,
    tls_config: Arc<ClientConfig>,
    client: TestHttpClient,
}

impl KubeApiserver {
    /// Starts kube-apiserver with its files and log in `directory`, and does not wait for it.
    ///
    /// # Panics
    /// Panics if Kubernetes is missing, or `directory` is not writable.
    pub fn start(directory: &Path, endpoints: &[String], extra_flags: &[&str]) -> KubeApiserver {
        let command = Command::new(require_program("kube-apiserver"));
        KubeApiserver::start_with(command, directory, endpoints, extra_flags)
    }

    /// Like [`KubeApiserver::start`], for one of several servers of a cluster. Each gets the name
    /// and address of its own host, because it would otherwise compete for the others' lease.
    ///
    /// # Panics
    /// Also panics without root.
    pub fn start_as_host(host: usize, directory: &Path, endpoints: &[String]) -> KubeApiserver {
        let script = format!(r#"echo host{host} >/proc/sys/kernel/hostname && exec "$@""#);
        let mut command = unshare_command(&["--uts"]);
        command.args(["sh", "-c", &script, "sh"]).arg(require_program("kube-apiserver"));
        let address_flag = format!("--advertise-address=10.0.0.{}", host + 1);
        KubeApiserver::start_with(command, directory, endpoints, &[&address_flag])
    }

    fn start_with(
        mut command: Command,
        directory: &Path,
        endpoints: &[String],
        extra_flags: &[&str],
    ) -> KubeApiserver {
        let tls_config = write_credentials(directory);
        let port = free_ports().client;
        let flags = format!(
            "--etcd-servers=http://{} --secure-port={port} --bind-address=127.0.0.1 \
             --advertise-address=10.0.0.1 --tls-cert-file=certificate --tls-private-key-file=key \
             --token-auth-file=tokens --service-account-issuer=test \
             --service-account-key-file=public --service-account-signing-key-file=key",
            endpoints.join(",http://"),
        );
        command.args(flags.split(' ')).args(extra_flags).current_dir(directory);

        KubeApiserver {
            process: EtcdProcess::spawn_with_log_file(
                command,
                &directory.join("kube-apiserver.log"),
            ),
            directory: directory.to_owned(),
            port,
            client: create_client(port, Arc::clone(&tls_config), TIMEOUT),
            tls_config,
        }
    }

    /// Waits until the server reports that it is ready.
    ///
    /// # Panics
    /// Panics with the log if the server exits, or is not ready in time.
    pub fn wait_ready(&self) {
        self.process.wait_until("the API server is ready", || self.get("/readyz").is_some());
    }

    /// Starts a kube-controller-manager, and waits until it has elected itself with the lease
    /// `lease_name`. It exits if it cannot renew that lease.
    ///
    /// # Panics
    /// Panics with the log if the controller manager exits, or does not lead in time.
    pub fn start_controller_manager(&self, lease_name: &str) -> EtcdProcess {
        let server_url = format!("https://localhost:{}", self.port);
        let cluster = json!({"server": server_url, "certificate-authority": "certificate"});
        let kubeconfig = json!({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": "secret"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        });
        let kubeconfig_path = self.directory.join(format!("{lease_name}.kubeconfig"));
        fs::write(&kubeconfig_path, kubeconfig.to_string()).expect("the directory is writable");

        let mut command = Command::new(require_program("kube-controller-manager"));
        command.arg("--kubeconfig").arg(&kubeconfig_path);
        command.args(["--secure-port=0", "--controllers=ttl"]);
        command.args(["--leader-elect-resource-name", lease_name]);
        let log_path = kubeconfig_path.with_extension("log");
        let manager = EtcdProcess::spawn_with_log_file(command, &log_path);

        let lease_path =
            format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{lease_name}");
        manager.wait_until("the controller manager leads", || self.get(&lease_path).is_some());
        manager
    }

    /// Makes later requests fail if the server is silent for `timeout`, instead of [`TIMEOUT`].
    pub fn set_request_timeout(&mut self, timeout: Duration) {
        self.client = create_client(self.port, Arc::clone(&self.tls_config), timeout);
    }

    /// Sends a request as an administrator, and returns the response body on success.
    pub fn request(&self, method: &str, path: &str, body: &Value) -> Option<Vec<u8>> {
        let headers = [("Authorization", "Bearer secret"), ("Content-Type", "application/json")];
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.client.request(method, path, &headers, body.as_bytes()).ok()?;
        (response.status < 300).then_some(response.body)
    }

    /// Sends a `GET` request like [`KubeApiserver::request`].
    pub fn get(&self, path: &str) -> Option<Vec<u8>> {
        self.request("GET", path, &Value::Null)
    }
}

fn require_program(name: &str) -> PathBuf {
    require_env_path(KUBERNETES_VARIABLE, ".ci/kubernetes").join("../conda/bin").join(name)
}

/// Writes the server's keys and the administrator's token, and returns the settings of a client.
fn write_credentials(directory: &Path) -> Arc<ClientConfig> {
    let certified_key =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("the name is valid");
    for (name, contents) in [
        ("key", certified_key.signing_key.serialize_pem()),
        ("public", certified_key.signing_key.public_key_pem()),
        ("certificate", certified_key.cert.pem()),
        ("tokens", "secret,admin,1,system:masters".to_owned()),
    ] {
        fs::write(directory.join(name), contents).expect("the directory is writable");
    }

    let mut roots = RootCertStore::empty();
    roots.add(certified_key.cert.der().clone()).expect("the certificate is valid");
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions");
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

fn create_client(port: u16, tls_config: Arc<ClientConfig>, timeout: Duration) -> TestHttpClient {
    TestHttpClient::new(move || {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_nodelay(true)?;
        let server_name = "localhost".try_into().expect("the name is valid");
        let session = ClientConnection::new(Arc::clone(&tls_config), server_name);
        Ok(Box::new(StreamOwned::new(session.expect("the configuration is valid"), stream)))
    })
}
