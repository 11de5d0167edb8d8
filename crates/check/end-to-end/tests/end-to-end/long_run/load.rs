//! The long run's workload: it updates, creates and deletes objects, keeping their number constant.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_testing::until;
use serde_json::{Value, json};

use mainstay_testing::KubeApiserver;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS_PATH: &str = "/api/v1/namespaces/default/secrets";
const EVENTS_PATH: &str = "/api/v1/namespaces/default/events";
/// Number of ConfigMaps, which are updated in turn.
const CONFIG_MAP_COUNT: usize = 2_000;
/// Payload size of a ConfigMap. At this size, the member archives a new base snapshot about every
/// 20 minutes.
const CONFIG_MAP_PAYLOAD_LEN: usize = 7_500;
const UPDATES_PER_SECOND: u32 = 30;

pub(super) struct KubeLoad<'a> {
    server: &'a KubeApiserver,
    /// For each ConfigMap, the sequence number (step) of its last acknowledged update.
    acknowledged_steps: Vec<usize>,
    success_count: u64,
    failure_count: u64,
}

impl<'a> KubeLoad<'a> {
    /// Creates the ConfigMaps.
    pub(super) fn new(server: &'a KubeApiserver) -> KubeLoad<'a> {
        for index in 0..CONFIG_MAP_COUNT {
            until("kube-apiserver accepts a ConfigMap", || {
                server.request("POST", CONFIG_MAPS_PATH, &config_map(index, 0)).is_some()
            });
        }
        KubeLoad {
            server,
            acknowledged_steps: vec![0; CONFIG_MAP_COUNT],
            success_count: 0,
            failure_count: 0,
        }
    }

    /// Sends requests at a constant rate until `should_stop` is set.
    pub(super) fn run(&mut self, should_stop: &AtomicBool) {
        let mut next_send_time = Instant::now();
        for step in (1..).take_while(|_| !should_stop.load(Ordering::Relaxed)) {
            next_send_time += Duration::from_secs(1) / UPDATES_PER_SECOND;
            std::thread::sleep(next_send_time.saturating_duration_since(Instant::now()));

            let index = step % CONFIG_MAP_COUNT;
            if self.send("PUT", &format!("{CONFIG_MAPS_PATH}/c{index}"), &config_map(index, step)) {
                self.acknowledged_steps[index] = step;
            }

            // Names are never reused, so a key index that retained deleted keys would grow.
            let metadata_for = |step: usize| json!({"name": format!("n{step}")});
            match step % 10 {
                0 => self.send("POST", SECRETS_PATH, &json!({"metadata": metadata_for(step)})),
                1 if step > 1_000 => {
                    self.send("DELETE", &format!("{SECRETS_PATH}/n{}", step - 1_001), &json!({}))
                }
                // Kubernetes Events are attached to leases, so they exercise lease expiry.
                5 => {
                    let involved_object = json!({"namespace": "default"});
                    let event =
                        json!({"metadata": metadata_for(step), "involvedObject": involved_object});
                    self.send("POST", EVENTS_PATH, &event)
                }
                // kube-apiserver does not cache Events, so this list request reaches a member.
                7 if step % 300 == 7 => self.send("GET", EVENTS_PATH, &Value::Null),
                _ => true,
            };
        }
    }

    /// Sends a request, counts its outcome, and returns whether it succeeded.
    fn send(&mut self, method: &str, path: &str, body: &Value) -> bool {
        let is_success = self.server.request(method, path, body).is_some();
        if is_success {
            self.success_count += 1;
        } else {
            self.failure_count += 1;
        }
        is_success
    }

    /// Checks that no ConfigMap is older than its last acknowledged update.
    pub(super) fn check_acknowledged_writes(&self) {
        eprintln!("{} requests succeeded, {} failed", self.success_count, self.failure_count);
        assert!(
            self.failure_count * 100 < self.success_count,
            "more than 1% of the requests failed"
        );

        for (index, last_step) in self.acknowledged_steps.iter().enumerate() {
            let path = format!("{CONFIG_MAPS_PATH}/c{index}");
            let body =
                self.server.request("GET", &path, &Value::Null).expect("the ConfigMap exists");
            let object: Value = serde_json::from_slice(&body).expect("valid JSON");
            let step: usize =
                object["data"]["step"].as_str().expect("a string").parse().expect("a number");
            assert!(step >= *last_step, "c{index} has lost update {last_step}");
        }
    }
}

fn config_map(index: usize, step: usize) -> Value {
    let mut payload = [0; CONFIG_MAP_PAYLOAD_LEN];
    aws_lc_rs::rand::fill(&mut payload).expect("random bytes");
    let payload_base64 = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, payload);
    json!({
        "metadata": {"name": format!("c{index}")},
        "data": {"step": step.to_string()},
        "binaryData": {"random": payload_base64},
    })
}
