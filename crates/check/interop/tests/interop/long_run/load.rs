//! The load of the long run: a constant number of objects that change, come and go.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_testing::until;
use serde_json::{Value, json};

use crate::kube_apiserver::KubeApiserver;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const EVENTS: &str = "/api/v1/namespaces/default/events";
/// Number of ConfigMaps, which are updated in turn.
const OBJECTS: usize = 2_000;
/// Random bytes in a ConfigMap. They make a base of the archive due about every 20 minutes.
const RANDOM_BYTES: usize = 7_500;
const UPDATES_PER_SECOND: u32 = 30;

pub(super) struct Load<'a> {
    server: &'a KubeApiserver,
    /// For each ConfigMap, the number of its last acknowledged update.
    acknowledged: Vec<usize>,
    succeeded: u64,
    failed: u64,
}

impl<'a> Load<'a> {
    /// Creates the ConfigMaps.
    pub(super) fn new(server: &'a KubeApiserver) -> Load<'a> {
        for object in 0..OBJECTS {
            until("kube-apiserver takes a ConfigMap", || {
                server.request("POST", CONFIG_MAPS, &config_map(object, 0)).is_some()
            });
        }
        Load { server, acknowledged: vec![0; OBJECTS], succeeded: 0, failed: 0 }
    }

    /// Sends requests at a constant rate until `stop` is set.
    pub(super) fn run(&mut self, stop: &AtomicBool) {
        let mut due = Instant::now();
        for step in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            due += Duration::from_secs(1) / UPDATES_PER_SECOND;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let object = step % OBJECTS;
            if self.send("PUT", &format!("{CONFIG_MAPS}/c{object}"), &config_map(object, step)) {
                self.acknowledged[object] = step;
            }
            // Names are never used again, so an index that kept deleted keys would grow.
            let named = |step: usize| json!({"name": format!("n{step}")});
            match step % 10 {
                0 => self.send("POST", SECRETS, &json!({"metadata": named(step)})),
                1 if step > 1_000 => {
                    self.send("DELETE", &format!("{SECRETS}/n{}", step - 1_001), &json!({}))
                }
                // Events have leases, which expire.
                5 => {
                    let about = json!({"namespace": "default"});
                    let event = json!({"metadata": named(step), "involvedObject": about});
                    self.send("POST", EVENTS, &event)
                }
                // Events have no watch cache, so the list reaches a member.
                7 if step % 300 == 7 => self.send("GET", EVENTS, &Value::Null),
                _ => true,
            };
        }
    }

    fn send(&mut self, method: &str, path: &str, body: &Value) -> bool {
        let succeeded = self.server.request(method, path, body).is_some();
        *(if succeeded { &mut self.succeeded } else { &mut self.failed }) += 1;
        succeeded
    }

    /// Checks that no ConfigMap is older than its last acknowledged update.
    pub(super) fn check_acknowledged_writes(&self) {
        eprintln!("{} requests succeeded, {} failed", self.succeeded, self.failed);
        assert!(self.failed * 100 < self.succeeded, "more than 1% of the requests failed");
        for (object, acknowledged) in self.acknowledged.iter().enumerate() {
            let read =
                self.server.request("GET", &format!("{CONFIG_MAPS}/c{object}"), &Value::Null);
            let read: Value = serde_json::from_slice(&read.expect("it exists")).expect("JSON");
            let step: usize =
                read["data"]["step"].as_str().expect("a text").parse().expect("a number");
            assert!(step >= *acknowledged, "c{object} has lost update {acknowledged}");
        }
    }
}

fn config_map(object: usize, step: usize) -> Value {
    let mut random = [0; RANDOM_BYTES];
    aws_lc_rs::rand::fill(&mut random).expect("random bytes");
    json!({
        "metadata": {"name": format!("c{object}")},
        "data": {"step": step.to_string()},
        "binaryData": {"random": base64::Engine::encode(&base64::prelude::BASE64_STANDARD, random)},
    })
}
