//! Reports of the kubelet to the API: the node, its lease, and mirror pods.
//!
//! The reporter logs in as kubeadm's `kubelet.conf` says, so that the API server's rules for nodes
//! hold for it.

use std::fs;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::asked;
use super::container::ContainerStatus;
use crate::https::{Answer, Connection};
use crate::pod::Pod;

/// Interval between two comparisons of the pods with the API.
const ROUND: Duration = Duration::from_secs(2);
/// Interval of the lease and of the node's conditions.
const HEARTBEAT: Duration = Duration::from_secs(10);
/// Annotation of a mirror pod with the hash of its manifest.
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Pod as the API shows it.
pub(super) struct Status {
    pub(super) pod: Arc<Pod>,
    pub(super) containers: Vec<ContainerStatus>,
}

pub(super) struct Reporter {
    node: String,
    address: String,
    since: String,
    pods: Arc<Mutex<Vec<Status>>>,
}

impl Reporter {
    pub(super) fn new(node: &str, address: &str, pods: Arc<Mutex<Vec<Status>>>) -> Reporter {
        Reporter { node: node.to_owned(), address: address.to_owned(), since: now(0), pods }
    }

    /// Reports for ever. After an error everything is reported again.
    pub(super) fn run(&self) {
        loop {
            thread::sleep(ROUND);
            // The API server may not answer, which its own status shows.
            let _ = self.session();
        }
    }

    fn session(&self) -> io::Result<()> {
        let text = fs::read_to_string("/etc/kubernetes/kubelet.conf")?;
        let mut api = Connection::kubeconfig(&text, None)?;
        let mut beat: Option<Instant> = None;
        let (mut uid, mut known) = (String::new(), Vec::new());
        loop {
            if !asked("stopped") {
                if beat.is_none_or(|beat| beat.elapsed() > HEARTBEAT) {
                    uid = self.node(&mut api)?;
                    self.lease(&mut api)?;
                    beat = Some(Instant::now());
                    // The API may have lost pods, for example by a restore.
                    known.clear();
                }
                let wanted: Vec<(Value, Value)> = {
                    let pods = self.pods.lock().expect("no thread panics with it");
                    let one = |status| (self.mirrored(status, &uid), self.state(status));
                    pods.iter().map(one).collect()
                };
                if known != wanted && self.mirror(&mut api, &wanted)? {
                    known = wanted;
                }
            }
            thread::sleep(ROUND);
        }
    }

    /// Registers the node or renews its conditions. Returns its uid.
    fn node(&self, api: &mut Connection) -> io::Result<String> {
        let condition = |kind: &str, status: &str, reason: &str| {
            json!({"type": kind, "status": status, "reason": reason, "message": "",
                   "lastHeartbeatTime": now(0), "lastTransitionTime": self.since})
        };
        let room = json!({"cpu": "2", "memory": "8Gi", "pods": "110", "ephemeral-storage": "10Gi"});
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": self.address},
                          {"type": "Hostname", "address": self.node}],
            "capacity": room,
            "allocatable": room,
            "conditions": [condition("Ready", "True", "KubeletReady"),
                           condition("MemoryPressure", "False", "KubeletHasSufficientMemory"),
                           condition("DiskPressure", "False", "KubeletHasNoDiskPressure"),
                           condition("PIDPressure", "False", "KubeletHasSufficientPID")],
            "nodeInfo": {"kubeletVersion": "v1.34.3", "containerRuntimeVersion": "fake://1",
                         "osImage": "test bed", "operatingSystem": "linux", "architecture": "amd64",
                         "kernelVersion": "", "machineID": self.node, "systemUUID": self.node,
                         "bootID": self.node, "kubeProxyVersion": ""},
        });
        let path = format!("/api/v1/nodes/{}", self.node);
        let patch = json!({"status": status}).to_string();
        let kind = "application/merge-patch+json";
        let mut answer = api.request("PATCH", &format!("{path}/status"), kind, &patch)?;
        if answer.status == 404 {
            let labels = json!({"kubernetes.io/hostname": self.node, "kubernetes.io/os": "linux",
                                "kubernetes.io/arch": "amd64"});
            let node = json!({"apiVersion": "v1", "kind": "Node", "status": status,
                              "metadata": {"name": self.node, "labels": labels}});
            answer = post(api, "/api/v1/nodes", &node)?;
        }
        let node = accepted("the node", &answer)?.json();
        Ok(node["metadata"]["uid"].as_str().unwrap_or_default().to_owned())
    }

    fn lease(&self, api: &mut Connection) -> io::Result<()> {
        let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        let spec = json!({"holderIdentity": self.node, "leaseDurationSeconds": 40,
                          "renewTime": now(6)});
        let patch = json!({"spec": spec}).to_string();
        let path = format!("{leases}/{}", self.node);
        let mut answer = api.request("PATCH", &path, "application/merge-patch+json", &patch)?;
        if answer.status == 404 {
            let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                               "metadata": {"name": self.node}, "spec": spec});
            answer = post(api, leases, &lease)?;
        }
        accepted("the lease", &answer).map(drop)
    }

    /// Makes the mirror pods match the `wanted` ones with their states. Returns false if a pod cannot
    /// be created yet.
    fn mirror(&self, api: &mut Connection, wanted: &[(Value, Value)]) -> io::Result<bool> {
        let mine = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", self.node);
        let list = api.get(&mine)?;
        let mut list = accepted("the list of pods", &list)?.json();
        let there: Vec<Value> =
            list["items"].as_array_mut().map(std::mem::take).unwrap_or_default();
        let there = there.iter().filter(|pod| !pod["metadata"]["annotations"][MIRROR].is_null());
        let there: Vec<&Value> = there.collect();
        let mut is_done = true;
        let key = |pod: &Value| {
            let meta = &pod["metadata"];
            (meta["namespace"].clone(), meta["name"].clone(), meta["annotations"][MIRROR].clone())
        };
        for pod in &there {
            if !wanted.iter().any(|(other, _)| key(other) == key(pod)) {
                api.request("DELETE", &format!("{}?gracePeriodSeconds=0", path(pod)), JSON, "")?;
            }
        }
        for (pod, state) in wanted {
            let known = there.iter().find(|other| key(other) == key(pod));
            if known.is_none() {
                let folder = path(pod);
                let folder = folder.rsplit_once('/').map_or("", |(folder, _)| folder);
                // The namespace may be missing for a while, or the former pod is still there.
                if post(api, folder, pod)?.status != 201 {
                    is_done = false;
                    continue;
                }
            }
            if known.is_none_or(|known| shown(&known["status"]) != shown(state)) {
                let patch = json!({"status": state}).to_string();
                let path = format!("{}/status", path(pod));
                api.request("PATCH", &path, "application/merge-patch+json", &patch)?;
            }
        }
        Ok(is_done)
    }

    /// Returns the mirror pod of a static pod.
    fn mirrored(&self, status: &Status, uid: &str) -> Value {
        let pod = &status.pod;
        let mut mirror = pod.manifest.clone();
        let meta = &mut mirror["metadata"];
        meta["name"] = json!(format!("{}-{}", pod.name, self.node));
        meta["namespace"] = json!(pod.namespace);
        for name in [MIRROR, "kubernetes.io/config.hash"] {
            meta["annotations"][name] = json!(pod.hash);
        }
        meta["annotations"]["kubernetes.io/config.source"] = json!("file");
        meta["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": self.node,
                                          "uid": uid, "controller": true}]);
        mirror["spec"]["nodeName"] = json!(self.node);
        mirror["spec"]["tolerations"] = json!([{"operator": "Exists", "effect": "NoExecute"}]);
        if let Some(mirror) = mirror.as_object_mut() {
            mirror.remove("status");
        }
        mirror
    }

    fn state(&self, status: &Status) -> Value {
        let ready = status.containers.iter().all(|container| container.ready);
        let ready = if ready { "True" } else { "False" };
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let containers: Vec<&Value> = status.containers.iter().map(|one| &one.value).collect();
        json!({
            "phase": "Running",
            "hostIP": self.address,
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "startTime": self.since,
            "conditions": [condition("Initialized", "True"), condition("Ready", ready),
                           condition("ContainersReady", ready), condition("PodScheduled", "True")],
            "containerStatuses": containers,
        })
    }
}

const JSON: &str = "application/json";

/// Returns the parts of a status that change. The API adds fields to the others.
fn shown(state: &Value) -> Vec<[&Value; 4]> {
    let containers = state["containerStatuses"].as_array().map(Vec::as_slice).unwrap_or_default();
    let parts = containers.iter().map(|one| {
        [&one["name"], &one["ready"], &one["restartCount"], &one["state"]["running"]["startedAt"]]
    });
    parts.collect()
}

/// Returns the path of a pod in the API.
fn path(pod: &Value) -> String {
    let word = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
    format!("/api/v1/namespaces/{}/pods/{}", word("namespace"), word("name"))
}

fn post(api: &mut Connection, path: &str, object: &Value) -> io::Result<Answer> {
    api.request("POST", path, JSON, &object.to_string())
}

fn accepted<'a>(what: &str, answer: &'a Answer) -> io::Result<&'a Answer> {
    if matches!(answer.status, 200 | 201) {
        return Ok(answer);
    }
    let why = String::from_utf8_lossy(&answer.body).into_owned();
    eprintln!("kubelet: {what}: {} {why}", answer.status);
    Err(io::Error::other(why))
}

/// Returns the time for the API, with `digits` digits of the second.
fn now(digits: usize) -> String {
    format!("{:.digits$}", jiff::Timestamp::now())
}
