//! Look at the cluster: objects, Nodes, reports of other hosts, API servers and members of etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use mainstay_client::Options;
use mainstay_decisions::{Component, Holder, Host, Member, Restart, View, progress};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::api::Server;
use crate::etcd::{Etcd, OWN};
use crate::files::Files;
use crate::flags::Flags;
use crate::keys::Encryption;
use crate::kinds::{self, GROUP, KINDS, NAMESPACE};
use crate::manifest;

/// Age in seconds from which a report or the Lease of a kubelet counts as missing.
const LEASE_AGE_MAX: u64 = 40;
/// Lease of the cluster's only restart.
pub(crate) const RESTART: &str = "mainstay-operator-restart";

/// Annotation of a host's Lease with the error of its agent.
pub(crate) const AGENT_ERROR: &str = "agent-error";
/// Annotation of a host's Lease with the error of its scheduled backup.
pub(crate) const BACKUP_ERROR: &str = "backup-error";
/// Annotation of a host's Lease with the `hostPath` of etcd's data. Empty without a manifest.
pub(crate) const DATA_PATH: &str = "data-path";

/// Everything that a round needs to know about its own host.
pub(crate) struct Context {
    pub(crate) flags: Flags,
    pub(crate) files: Files,
    pub(crate) node: String,
    /// TLS options for API servers.
    pub(crate) options: Options,
    pub(crate) etcd: Etcd,
    servers: Mutex<BTreeMap<String, Server>>,
    /// URLs of API servers of other hosts.
    others: Mutex<BTreeSet<String>>,
    /// API server that answered last.
    current: Mutex<Option<Server>>,
    /// Whether the cluster is known not to be OpenShift.
    is_accepted: AtomicBool,
    /// Whether the last look has found no rollout under way.
    pub(crate) is_idle: AtomicBool,
    /// Errors of the last round of the agent and of the backups, by the name of their annotation.
    pub(crate) errors: Mutex<BTreeMap<&'static str, String>>,
    /// Time and reason of the last step of encryption that had to wait.
    pub(crate) encryption_wait: Mutex<Option<(Instant, String)>>,
}

/// State of the cluster in one round.
pub(crate) struct Round {
    pub(crate) server: Server,
    pub(crate) view: View,
    /// Objects by kind.
    pub(crate) objects: BTreeMap<&'static str, Value>,
    /// Leases of the operator by name.
    pub(crate) leases: BTreeMap<String, Value>,
    /// Addresses of control plane Nodes.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Client URL of each member that has one.
    pub(crate) clients: BTreeMap<u64, String>,
    pub(crate) encryption: Encryption,
}

/// Returns the path of a Lease of the operator, or of all of them.
pub(crate) fn lease_path(name: &str) -> String {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases");
    if name.is_empty() { path } else { format!("{path}/{name}") }
}

/// Returns the time in seconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or(Duration::ZERO).as_secs()
}

/// Returns whether the holder of a Lease has renewed it lately.
pub(crate) fn is_fresh(lease: &Value, age_max: u64) -> bool {
    let time = lease.pointer("/spec/renewTime").and_then(Value::as_str);
    let time = time.and_then(|text| text.parse::<Timestamp>().ok());
    let age = time.map(|time| Timestamp::now().as_second().abs_diff(time.as_second()));
    age.is_some_and(|age| age < age_max)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn name(object: &Value) -> String {
    object.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default().to_owned()
}

impl Context {
    /// # Errors
    /// The name of this host's Node is not known.
    pub(crate) fn new(flags: Flags) -> Result<Context, String> {
        let files = Files::new(&flags.root);
        let node = flags.node_name.clone().or_else(|| node_name(&files));
        let node = node.ok_or("no manifest of etcd names this Node: set --node-name")?;
        let identity = |name: &str| {
            let file = |end| files.kubernetes(&format!("pki/{name}.{end}"));
            Some((file("crt"), file("key")))
        };
        let options = Options {
            ca_file: Some(files.kubernetes("pki/ca.crt")),
            identity: identity("apiserver-kubelet-client"),
            ..Options::default()
        };
        let etcd = Etcd::new(Options {
            ca_file: Some(files.kubernetes("pki/etcd/ca.crt")),
            identity: identity("apiserver-etcd-client"),
            ..Options::default()
        });
        Ok(Context {
            flags,
            files,
            node,
            options,
            etcd,
            servers: Mutex::default(),
            others: Mutex::default(),
            current: Mutex::default(),
            is_accepted: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            errors: Mutex::default(),
            encryption_wait: Mutex::default(),
        })
    }

    pub(crate) fn server(&self, url: &str) -> Server {
        let mut servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Server::new(url, &self.options);
        servers.entry(url.to_owned()).or_insert_with(new).clone()
    }

    /// Returns the API server at `address`.
    pub(crate) fn server_at(&self, address: &str) -> Server {
        self.server(&self.url(address))
    }

    /// Returns the URL of the API server at `address`. All hosts use the same port.
    fn url(&self, address: &str) -> String {
        let text = self.files.newest_manifest(Component::ApiServer).ok().flatten();
        let port = text.as_deref().and_then(|text| manifest::flag(text, "secure-port"));
        let port = port.unwrap_or("6443");
        if address.contains(':') {
            format!("https://[{address}]:{port}")
        } else {
            format!("https://{address}:{port}")
        }
    }

    /// Returns the API server of this host.
    pub(crate) fn own_server(&self) -> Server {
        self.server_at(self.own_address().as_deref().unwrap_or("127.0.0.1"))
    }

    /// Returns the address that the API server of this host advertises.
    pub(crate) fn own_address(&self) -> Option<String> {
        let text = self.files.newest_manifest(Component::ApiServer).ok()??;
        manifest::flag(&text, "advertise-address").map(str::to_owned)
    }

    /// Returns the API server that answered last, or else the first one that is ready: this host's,
    /// or any other one. After a restore only one host has one.
    pub(crate) async fn ready_server(&self) -> Option<Server> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if current.is_some() {
            return current;
        }
        let found = self.find_server().await;
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&found);
        found
    }

    /// Makes the next round choose an API server again.
    pub(crate) fn forget_server(&self) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    async fn find_server(&self) -> Option<Server> {
        let own = self.own_server();
        if own.is_ready().await {
            return Some(own);
        }
        let mut urls = self.others.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Ok(Some(etcd)) = self.files.newest_manifest(Component::Etcd) {
            let cluster = manifest::flag(&etcd, "initial-cluster").unwrap_or_default();
            let peers = cluster.split(',').filter_map(|member| member.split_once('='));
            urls.extend(peers.filter_map(|(_, url)| Some(self.url(&address_of(url)?))));
        }
        for file in ["admin.conf", "kubelet.conf"] {
            let text = std::fs::read_to_string(self.files.kubernetes(file)).unwrap_or_default();
            let server = text.lines().find_map(|line| line.trim().strip_prefix("server: "));
            urls.extend(server.map(str::to_owned));
        }
        for url in urls.iter().filter(|url| **url != own.url) {
            let server = self.server(url);
            if server.is_ready().await {
                return Some(server);
            }
        }
        None
    }

    /// Reads the objects, the Nodes and the reports.
    ///
    /// # Errors
    /// The API server does not answer a call.
    pub(crate) async fn look(&self, server: Server) -> Result<Round, String> {
        let mut view = View { now: now(), ..View::default() };
        let mut paths: Vec<String> =
            KINDS.iter().map(|kind| format!("{}/cluster", kind.path())).collect();
        paths.push(lease_path(""));
        paths.push("/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane".to_owned());
        let mut answers = get_all(&server, &paths).await?;
        let nodes = answers.pop().flatten().ok_or("the API has no Nodes")?;
        let leases = answers.pop().flatten().unwrap_or_default();
        let objects = KINDS.iter().map(|kind| kind.kind).zip(answers);
        let objects: BTreeMap<&str, Value> =
            objects.filter_map(|(kind, object)| Some((kind, object?))).collect();
        let encryption = Encryption::read(objects.get("KubeAPIServer"))?;
        let has_keys = !encryption.keyring.file.is_empty();
        for kind in &KINDS {
            if let (Some(component), Some(object)) = (kind.component, objects.get(kind.kind)) {
                let has_keys = has_keys && component == Component::ApiServer;
                view.rollouts.insert(component, kinds::rollout(object, has_keys));
            }
        }
        let leases: BTreeMap<String, Value> =
            items(&leases).map(|lease| (name(lease), lease.clone())).collect();
        view.restart = leases.get(RESTART).map(restart).unwrap_or_default();
        let mut addresses = BTreeMap::new();
        for node in items(&nodes) {
            let report = leases.get(&format!("mainstay-operator-{}", name(node)));
            view.hosts.insert(name(node), host(node, report));
            // On a host with several networks the kubelet may name another address than kubeadm.
            let advertised = report.and_then(|lease| annotation(lease, "address"));
            let advertised = advertised.filter(|address| !address.is_empty()).map(str::to_owned);
            if let Some(address) = advertised.or_else(|| internal_address(node)) {
                addresses.insert(name(node), address);
            }
            if node.pointer("/metadata/annotations/cluster.x-k8s.io~1machine").is_some() {
                view.refusal = Some("the nodes belong to Cluster API".to_owned());
            }
        }
        let urls = addresses.values().map(|address| self.url(address)).collect();
        *self.others.lock().unwrap_or_else(PoisonError::into_inner) = urls;
        if let Some(why) = self.refusal(&server).await? {
            view.refusal = Some(why);
        }
        let is_idle = view.rollouts.len() == Component::ALL.len()
            && view.rollouts.values().all(|rollout| {
                rollout.wanted == rollout.status.observed && !progress(&rollout.status).0
            });
        self.is_idle.store(is_idle, Ordering::Relaxed);
        let clients = BTreeMap::new();
        Ok(Round { server, view, objects, leases, addresses, clients, encryption })
    }

    /// Returns why the operator must not act on this cluster.
    pub(crate) async fn refusal(&self, server: &Server) -> Result<Option<String>, String> {
        if self.is_accepted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/\
                    clusterversions.config.openshift.io";
        match server.get(path).await {
            Ok(_) => return Ok(Some("this is OpenShift, which has its own operators".to_owned())),
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error.to_string()),
        }
        let text = self.files.newest_manifest(Component::ApiServer).map_err(|e| e.to_string())?;
        let Some(text) = text else {
            return Ok(Some("this host has no kube-apiserver.yaml of kubeadm".to_owned()));
        };
        let servers = manifest::flag(&text, "etcd-servers").unwrap_or("127.0.0.1");
        let is_local = ["127.0.0.1", "localhost", "[::1]"].iter().any(|own| servers.contains(own));
        let etcd = self.files.newest_manifest(Component::Etcd).map_err(|e| e.to_string())?;
        let is_local = is_local && etcd.is_some();
        self.is_accepted.store(is_local, Ordering::Relaxed);
        Ok((!is_local).then(|| format!("etcd is external ({servers})")))
    }

    /// Asks every API server, kubelet and member. Only a look of this kind allows a restart.
    pub(crate) async fn look_around(&self, round: &mut Round) {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        // The whole list has a Lease for each worker.
        let paths: Vec<_> = round.view.hosts.keys().map(|node| format!("{path}/{node}")).collect();
        let (kubelets, ready, members) = tokio::join!(
            get_all(&round.server, &paths),
            self.ready_hosts(&round.addresses),
            self.members(&round.addresses),
        );
        let kubelets = kubelets.unwrap_or_default();
        let alive = kubelets.iter().flatten().filter(|lease| is_fresh(lease, LEASE_AGE_MAX));
        let alive: BTreeSet<String> = alive.map(name).collect();
        for (node, host) in &mut round.view.hosts {
            host.ready &= alive.contains(node);
            host.api_ready = ready.contains(node);
        }
        if let Ok((members, clients, alarm)) = members {
            (round.view.members, round.clients, round.view.alarm) = (Some(members), clients, alarm);
        }
    }

    /// Returns the Nodes whose API servers are ready.
    async fn ready_hosts(&self, addresses: &BTreeMap<String, String>) -> BTreeSet<String> {
        let mut asked = JoinSet::new();
        for (node, address) in addresses {
            let (node, server) = (node.clone(), self.server_at(address));
            asked.spawn(async move { server.is_ready().await.then_some(node) });
        }
        let mut ready = BTreeSet::new();
        while let Some(answer) = asked.join_next().await {
            ready.extend(answer.ok().flatten());
        }
        ready
    }

    /// Returns the endpoint of a member that knows the member list, with the list.
    pub(crate) async fn member_list(
        &self,
        addresses: &BTreeMap<String, String>,
    ) -> Result<(String, Vec<mainstay_proto::etcdserverpb::Member>), String> {
        let own = OWN.to_owned();
        let others = addresses.values().map(|address| client_url(address));
        let mut last = String::new();
        for endpoint in std::iter::once(own).chain(others) {
            match self.etcd.members(&endpoint).await {
                Ok(members) => return Ok((endpoint, members)),
                Err(why) => last = format!("{endpoint}: {why}"),
            }
        }
        Err(last)
    }

    /// Returns the members, their client URLs, and whether one has raised an alarm.
    async fn members(
        &self,
        addresses: &BTreeMap<String, String>,
    ) -> Result<(Vec<Member>, BTreeMap<u64, String>, bool), String> {
        let (endpoint, listed) = self.member_list(addresses).await?;
        let mut clients = BTreeMap::new();
        let alarm = self.etcd.has_alarm(&endpoint).await?;
        let leader = self.etcd.status(&endpoint).await?.leader;
        let mut asked = JoinSet::new();
        for member in listed {
            let address = member.peer_ur_ls.first().and_then(|url| address_of(url));
            let is_host = |(node, known): &(&String, &String)| {
                Some(*known) == address.as_ref() || **node == member.name
            };
            let host = addresses.iter().find(is_host).map(|(node, _)| node.clone());
            let client = member.client_ur_ls.first().cloned();
            if let Some(client) = &client {
                clients.insert(member.id, client.clone());
            }
            let etcd = self.etcd.clone();
            asked.spawn(async move {
                let healthy = match &client {
                    // A learner refuses linearizable reads.
                    Some(client) if member.is_learner => etcd.status(client).await.is_ok(),
                    Some(client) => etcd.is_healthy(client).await,
                    None => false,
                };
                Member {
                    id: member.id,
                    host,
                    learner: member.is_learner,
                    started: client.is_some(),
                    healthy,
                    leader: member.id == leader,
                }
            });
        }
        let mut members = Vec::new();
        while let Some(member) = asked.join_next().await {
            members.push(member.map_err(|error| error.to_string())?);
        }
        members.sort_by_key(|member| member.id);
        Ok((members, clients, alarm))
    }
}

/// Returns the name of this host's Node, which kubeadm also gives to its member.
fn node_name(files: &Files) -> Option<String> {
    let text = files.newest_manifest(Component::Etcd).ok().flatten()?;
    manifest::flag(&text, "name").map(str::to_owned)
}

/// Reads several objects at once. `None`: the object does not exist.
async fn get_all(server: &Server, paths: &[String]) -> Result<Vec<Option<Value>>, String> {
    let mut asked = JoinSet::new();
    for (at, path) in paths.iter().enumerate() {
        let (server, path) = (server.clone(), path.clone());
        asked.spawn(async move { (at, server.get(&path).await) });
    }
    let mut answers = vec![None; paths.len()];
    while let Some(answer) = asked.join_next().await {
        match answer.map_err(|error| error.to_string())? {
            (at, Ok(object)) => answers[at] = Some(object),
            (_, Err(error)) if error.is_missing() => {}
            (_, Err(error)) => return Err(error.to_string()),
        }
    }
    Ok(answers)
}

/// Returns the client URL of a kubeadm member.
fn client_url(address: &str) -> String {
    if address.contains(':') {
        format!("https://[{address}]:2379")
    } else {
        format!("https://{address}:2379")
    }
}

/// Returns the address in a URL, without brackets and port.
fn address_of(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("://")?;
    let (address, _) = rest.trim_end_matches('/').rsplit_once(':')?;
    Some(address.trim_start_matches('[').trim_end_matches(']').to_owned())
}

fn internal_address(node: &Value) -> Option<String> {
    let addresses = node.pointer("/status/addresses")?.as_array()?;
    let internal = addresses.iter().find(|address| address["type"] == "InternalIP")?;
    Some(internal["address"].as_str()?.to_owned())
}

fn host(node: &Value, lease: Option<&Value>) -> Host {
    let conditions = node.pointer("/status/conditions").and_then(Value::as_array);
    let mut conditions = conditions.into_iter().flatten();
    let report = lease.filter(|lease| is_fresh(lease, LEASE_AGE_MAX));
    let report = report.and_then(|lease| annotation(lease, "report"));
    Host {
        ready: conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True"),
        cordoned: node.pointer("/spec/unschedulable").and_then(Value::as_bool).unwrap_or(false),
        api_ready: false,
        report: report.and_then(|text| serde_json::from_str(text).ok()),
    }
}

/// Returns an annotation of the operator.
pub(crate) fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][format!("{GROUP}/{name}")].as_str()
}

/// Reads the lock from its Lease: `NODE/COMPONENT/REVISION`.
fn restart(lease: &Value) -> Restart {
    let holder = lease.pointer("/spec/holderIdentity").and_then(Value::as_str);
    let holder = holder.and_then(|text| {
        let mut parts = text.split('/');
        let (host, component, revision) = (parts.next()?, parts.next()?, parts.next()?);
        let component = Component::ALL.into_iter().find(|known| known.name() == component)?;
        Some(Holder { host: host.to_owned(), component, revision: revision.parse().ok()? })
    });
    let ended = annotation(lease, "ended").and_then(|text| text.parse().ok()).unwrap_or(0);
    Restart { holder, ended }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    /// Returns host `a` without files, and a round without objects or members.
    pub(crate) fn offline(name: &str) -> (Context, Round) {
        let mut flags = Flags::parse(&["--node-name=a".to_owned()]).unwrap();
        flags.root = mainstay_testing::temp_path(name);
        let context = Context::new(flags).unwrap();
        let round = Round {
            server: context.own_server(),
            view: View { members: Some(Vec::new()), ..View::default() },
            objects: BTreeMap::new(),
            leases: BTreeMap::new(),
            addresses: BTreeMap::new(),
            clients: BTreeMap::new(),
            encryption: Encryption::default(),
        };
        (context, round)
    }

    /// Gives a host revision 2 of etcd as its target.
    pub(crate) fn with_target(round: &mut Round, host: &str) {
        let rollout = round.view.rollouts.entry(Component::Etcd).or_default();
        rollout.status.nodes.entry(host.to_owned()).or_default().target = Some(2);
    }

    #[test]
    fn addresses_of_urls_have_no_brackets() {
        assert_eq!(address_of("https://10.0.0.1:2380").as_deref(), Some("10.0.0.1"));
        assert_eq!(address_of("https://[fd00::1]:2380/").as_deref(), Some("fd00::1"));
        assert_eq!(address_of("nonsense"), None);
    }

    #[test]
    fn a_lock_names_host_component_and_revision() {
        let lease = json!({
            "metadata": {"annotations": {"mainstay.internal/ended": "12"}},
            "spec": {"holderIdentity": "node-1/kube-apiserver/7"},
        });
        let lock = restart(&lease);
        let holder = lock.holder.unwrap();
        assert_eq!(
            (&*holder.host, holder.component, holder.revision),
            ("node-1", Component::ApiServer, 7)
        );
        assert_eq!(lock.ended, 12);
        assert_eq!(restart(&json!({"spec": {}})), Restart::default());
    }
}
