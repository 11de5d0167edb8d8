//! Clients that write and check Secrets while hosts restart, lose members or change keys.
//!
//! One client writes through the load balancer. One reader per API server, plus one for the load
//! balancer, reads every acknowledged Secret in turn. An unavailable server is tolerated. A value
//! that is lost, wrong or cannot be decrypted is recorded as a violation.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::https::{ControlPlaneConnection, decode_base64};
use crate::{Testbed, eventually};

/// Delay between two requests of a client, which keeps the load on the machine low.
const REQUEST_INTERVAL: Duration = Duration::from_millis(800);
/// Delay before retrying a request to an unavailable server.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of Secrets that the writer creates. Afterwards it only updates the `counter` Secret.
const SECRET_COUNT: u64 = 20;
/// Path of the Secrets in the API.
const SECRETS_PATH: &str = "/api/v1/namespaces/default/secrets";
/// Keywords in the error message of an API server that cannot read a stored value.
const DECRYPTION_ERROR_KEYWORDS: [&str; 5] =
    ["transform", "decrypt", "prefix", "padding", "cipher"];

/// Background clients that continuously write Secrets and verify them on every API server.
pub struct SecretWorkload {
    shared: Arc<WorkloadState>,
    threads: Vec<JoinHandle<()>>,
}

/// Results of all clients.
#[derive(Debug)]
pub struct SecretWorkloadSummary {
    /// Number of acknowledged writes.
    pub writes: u64,
    /// Number of Secret reads whose result was checked.
    pub reads: u64,
    /// Longest time in which no write was acknowledged.
    pub longest_write_gap: Duration,
    /// Descriptions of lost, wrong and unreadable values (at most 20).
    pub violations: Vec<String>,
}

#[derive(Default)]
struct WorkloadState {
    is_stopping: AtomicBool,
    /// Acknowledged Secrets with their values.
    secrets: Mutex<BTreeMap<String, String>>,
    /// Last acknowledged value of the Secret named `counter`.
    counter: AtomicU64,
    writes: AtomicU64,
    reads: AtomicU64,
    /// Longest time without an acknowledged write, in milliseconds.
    longest_write_gap_ms: AtomicU64,
    violations: Mutex<Vec<String>>,
}

impl SecretWorkload {
    /// Starts the writer and the readers, each on its own thread.
    pub fn start(testbed: &Testbed) -> SecretWorkload {
        let shared = Arc::new(WorkloadState::default());
        let mut threads = Vec::new();

        let mut api = testbed.connect_to_balancer();
        let writer_state = Arc::clone(&shared);
        threads.push(thread::spawn(move || writer_state.run_writer(&mut api)));

        let servers = (0..testbed.hosts.len())
            .map(|index| (format!("node-{}", index + 1), testbed.connect_to_host(index)));
        for (name, mut api) in
            servers.chain([("the load balancer".to_owned(), testbed.connect_to_balancer())])
        {
            let reader_state = Arc::clone(&shared);
            threads.push(thread::spawn(move || reader_state.run_reader(&name, &mut api)));
        }

        SecretWorkload { shared, threads }
    }

    /// Creates `count` additional Secrets. The readers check only every hundredth of them.
    ///
    /// # Panics
    /// Panics if a Secret cannot be created.
    pub fn create_secrets(&self, testbed: &Testbed, count: u64) {
        thread::scope(|scope| {
            for worker in 0..4 {
                let mut api = testbed.connect_to_balancer();
                scope.spawn(move || {
                    for index in (worker..count).step_by(4) {
                        let name = format!("many-{index}");
                        eventually(
                            &name,
                            || self.shared.create_secret(&mut api, &name).err(),
                            Option::is_none,
                        );
                        if index % 100 != 0 {
                            self.shared.secrets.lock().expect("no client panicked").remove(&name);
                        }
                    }
                });
            }
        });
    }

    /// Returns the number of writes acknowledged so far.
    pub fn write_count(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Stops the clients after each reader has checked every Secret one last time.
    ///
    /// # Panics
    /// Panics if a client thread has panicked.
    pub fn finish(mut self) -> SecretWorkloadSummary {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("no client panicked");
        }

        let load_counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let violations =
            std::mem::take(&mut *self.shared.violations.lock().expect("no client panicked"));
        SecretWorkloadSummary {
            writes: load_counter(&self.shared.writes),
            reads: load_counter(&self.shared.reads),
            longest_write_gap: Duration::from_millis(load_counter(
                &self.shared.longest_write_gap_ms,
            )),
            violations,
        }
    }
}

impl Drop for SecretWorkload {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

impl WorkloadState {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn record_violation(&self, description: String) {
        let mut violations = self.violations.lock().expect("no client panicked");
        // Cap the list, because a single bug may affect every Secret.
        if violations.len() < 20 {
            violations.push(description);
        }
    }

    /// Creates a Secret whose value contains its name. The response to an earlier attempt may have
    /// been lost, so a Secret that already exists counts as acknowledged.
    fn create_secret(&self, api: &mut ControlPlaneConnection, name: &str) -> io::Result<()> {
        let value = format!("plain value of {name}");
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
                            "stringData": {"value": value}});
        let response =
            api.request("POST", SECRETS_PATH, "application/json", &secret.to_string())?;
        if !matches!(response.status, 201 | 409) {
            return Err(io::Error::other(String::from_utf8_lossy(&response.body).into_owned()));
        }

        self.secrets.lock().expect("no client panicked").insert(name.to_owned(), value);
        Ok(())
    }

    /// Increments the counter Secret. The `resourceVersion` precondition prevents a delayed request
    /// from overwriting a newer value.
    fn increment_counter(&self, api: &mut ControlPlaneConnection) -> io::Result<()> {
        let path = format!("{SECRETS_PATH}/counter");
        let response = api.get(&path)?;
        if response.status == 404 && self.counter.load(Ordering::Relaxed) == 0 {
            let secret = json!({"apiVersion": "v1", "kind": "Secret",
                                "metadata": {"name": "counter"}, "stringData": {"value": "0"}});
            api.request("POST", SECRETS_PATH, "application/json", &secret.to_string())?;
            return Ok(());
        }

        let object = response.json();
        let Some(value) = secret_value(&object).and_then(|value| value.parse::<u64>().ok()) else {
            return Err(io::Error::other("no counter"));
        };
        let patch = json!({"metadata": {"resourceVersion": object["metadata"]["resourceVersion"]},
                           "stringData": {"value": (value + 1).to_string()}});
        let content_type = "application/merge-patch+json";
        let response = api.request("PATCH", &path, content_type, &patch.to_string())?;
        if response.status != 200 {
            return Err(io::Error::other("no acknowledgement"));
        }

        self.counter.store(value + 1, Ordering::Relaxed);
        Ok(())
    }

    fn run_writer(&self, api: &mut ControlPlaneConnection) {
        let mut secret_count = 0;
        let mut last_write_time = Instant::now();
        while !self.is_stopping() {
            let result = if secret_count < SECRET_COUNT
                && secret_count <= self.counter.load(Ordering::Relaxed)
            {
                let result = self.create_secret(api, &format!("secret-{secret_count}"));
                if result.is_ok() {
                    secret_count += 1;
                }
                result
            } else {
                self.increment_counter(api)
            };

            if result.is_ok() {
                self.writes.fetch_add(1, Ordering::Relaxed);
                let gap_ms =
                    u64::try_from(last_write_time.elapsed().as_millis()).unwrap_or(u64::MAX);
                self.longest_write_gap_ms.fetch_max(gap_ms, Ordering::Relaxed);
                last_write_time = Instant::now();
            }
            thread::sleep(if result.is_ok() { REQUEST_INTERVAL } else { RETRY_DELAY });
        }
    }

    fn run_reader(&self, server: &str, api: &mut ControlPlaneConnection) {
        loop {
            let is_last_pass = self.is_stopping();
            let secrets = self.secrets.lock().expect("no client panicked").clone();
            for (name, expected) in &secrets {
                // Retry while the server is unavailable, unless the workload is stopping.
                while !self.check_secret(server, api, name, expected) {
                    if self.is_stopping() {
                        return;
                    }
                    thread::sleep(RETRY_DELAY);
                }
                thread::sleep(if self.is_stopping() { Duration::ZERO } else { REQUEST_INTERVAL });
            }

            if is_last_pass {
                break;
            }
            thread::sleep(REQUEST_INTERVAL);
        }
    }

    /// Reads and verifies a Secret and the counter. Returns `false` if the server is unavailable.
    fn check_secret(
        &self,
        server: &str,
        api: &mut ControlPlaneConnection,
        name: &str,
        expected_value: &str,
    ) -> bool {
        let acknowledged_counter = self.counter.load(Ordering::Relaxed);
        let Ok(response) = api.get(&format!("{SECRETS_PATH}/{name}")) else { return false };
        let actual_value = secret_value(&response.json());
        let body = String::from_utf8_lossy(&response.body);
        match response.status {
            200 if actual_value.as_deref() == Some(expected_value) => {}
            200 | 404 => {
                self.record_violation(format!("{server}: {name} is {actual_value:?}: {body}"))
            }
            _ if DECRYPTION_ERROR_KEYWORDS.iter().any(|word| body.contains(word)) => {
                self.record_violation(format!("{server}: {name}: {body}"));
            }
            // etcd may temporarily have no leader.
            _ => return false,
        }
        self.reads.fetch_add(1, Ordering::Relaxed);

        let Ok(response) = api.get(&format!("{SECRETS_PATH}/counter")) else { return false };
        let counter = secret_value(&response.json()).and_then(|value| value.parse::<u64>().ok());
        if response.status == 200 && counter.is_none_or(|counter| counter < acknowledged_counter) {
            self.record_violation(format!(
                "{server}: the counter is {counter:?} after {acknowledged_counter}"
            ));
        }
        true
    }
}

/// Decodes the `value` field of a Secret.
fn secret_value(secret: &Value) -> Option<String> {
    let value = decode_base64(secret["data"]["value"].as_str()?).ok()?;
    String::from_utf8(value).ok()
}
