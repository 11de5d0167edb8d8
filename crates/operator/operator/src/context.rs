//! Look at the cluster: objects, Nodes, reports of other hosts, API servers and members of etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{join_all, try_join_all};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use mainstay_client::Options;
use mainstay_operator_plan::{Component, Holder, Host, Member, Restart, View, progress};
use parking_lot::Mutex;

use crate::api::Server;
use crate::error::{Error, Result};
use crate::etcd::{Etcd, OWN};
use crate::files::Files;
use crate::flags::Flags;
use crate::keys::Encryption;
use crate::kinds::{ApiServer, CLUSTER, ETCD, KINDS, KUBE_API_SERVER, Operand};
use crate::leases::{self, annotation, is_fresh};
use crate::manifest;
use crate::metrics::Metrics;

/// Age in seconds from which a report or the Lease of a kubelet counts as missing.
const LEASE_AGE_MAX: u64 = 40;
/// Lease of the cluster's only restart.
pub(crate) const RESTART: &str = "mainstay-operator-restart";
/// Lease by which a restore asks the other hosts to stop. The holder is the recovery host.
pub(crate) const RESTORE: &str = "mainstay-operator-restore";
/// Annotation of that Lease with the time of the stop, in seconds since 1970.
pub(crate) const STOP_AT: &str = "stop-at";

/// Annotation of a host's Lease with the error of its agent.
pub(crate) const AGENT_ERROR: &str = "agent-error";
/// Annotation of a host's Lease with the error of its scheduled backup.
pub(crate) const BACKUP_ERROR: &str = "backup-error";
/// Annotation of a host's Lease with the fault of its archive.
pub(crate) const ARCHIVE_ERROR: &str = "archive-error";
/// Annotation of a host's Lease with the `hostPath` of etcd's data. Empty without a manifest.
pub(crate) const DATA_PATH: &str = "data-path";

/// Everything that a round needs to know about its own host.
pub(crate) struct Context {
    pub(crate) flags: Flags,
    pub(crate) files: Files,
    pub(crate) node: String,
    /// TLS options for the probes of this host's components.
    pub(crate) options: Options,
    pub(crate) metrics: Metrics,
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
    /// Time of the last verification of the archive on this host, and why it has failed.
    pub(crate) last_verification: Mutex<Option<(Instant, Option<String>)>>,
}

/// State of the cluster in one round.
pub(crate) struct Round {
    pub(crate) server: Server,
    pub(crate) view: View,
    /// Objects by kind.
    pub(crate) objects: BTreeMap<&'static str, Operand>,
    pub(crate) api_server: Option<ApiServer>,
    /// Leases of the operator by name.
    pub(crate) leases: BTreeMap<String, Lease>,
    /// Addresses of control plane Nodes.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Client URL of each member that has one.
    pub(crate) clients: BTreeMap<u64, String>,
    pub(crate) encryption: Encryption,
}

/// Returns the time in seconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or(Duration::ZERO).as_secs()
}

impl Context {
    /// # Errors
    /// The name of this host's Node is not known.
    pub(crate) fn new(flags: Flags) -> Result<Context> {
        let files = Files::new(&flags.root);
        let node = flags.node_name.clone().or_else(|| node_name(&files));
        let node = node.ok_or(Error::NoNodeName)?;
        let identity = |name: &str| {
            let file = |end| files.kubernetes(&format!("pki/{name}.{end}"));
            Some((file("crt"), file("key")))
        };
        let options = Options {
            skip_verify: true,
            receive_bytes_max: 16 << 20,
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
            metrics: Metrics::default(),
            etcd,
            servers: Mutex::default(),
            others: Mutex::default(),
            current: Mutex::default(),
            is_accepted: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            errors: Mutex::default(),
            encryption_wait: Mutex::default(),
            last_verification: Mutex::default(),
        })
    }

    pub(crate) fn server(&self, url: &str) -> Server {
        let mut servers = self.servers.lock();
        let new = || Server::new(url, &self.files.kubernetes("pki"));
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
        let current = self.current.lock().clone();
        if current.is_some() {
            return current;
        }
        let found = self.find_server().await;
        self.current.lock().clone_from(&found);
        found
    }

    /// Makes the next round choose an API server again.
    pub(crate) fn forget_server(&self) {
        *self.current.lock() = None;
    }

    async fn find_server(&self) -> Option<Server> {
        let own = self.own_server();
        if own.is_ready().await {
            return Some(own);
        }
        let mut urls = self.others.lock().clone();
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
    pub(crate) async fn look(&self, server: Server) -> Result<Round> {
        let mut view = View { now: now(), ..View::default() };
        let control_plane = &ListParams::default().labels("node-role.kubernetes.io/control-plane");
        let operands = KINDS.iter().map(|kind| {
            server.call(move |client| async move { kind.api(client).get_opt(CLUSTER).await })
        });
        let (operands, api_server, leases, nodes) = tokio::try_join!(
            try_join_all(operands),
            server.call(|client| async { Api::<ApiServer>::all(client).get_opt(CLUSTER).await }),
            leases::read_all(&server),
            server.call(|client| async { Api::<Node>::all(client).list(control_plane).await }),
        )?;
        let objects = KINDS.iter().zip(operands);
        let objects: BTreeMap<&str, Operand> =
            objects.filter_map(|(kind, object)| Some((kind.name, object?))).collect();
        let encryption = objects.get(KUBE_API_SERVER.name);
        let encryption = Encryption::read(encryption.and_then(|it| it.status.encryption.as_ref()))?;
        let has_keys = !encryption.keyring.file.is_empty();
        for kind in &KINDS {
            if let (Some(component), Some(object)) = (kind.component, objects.get(kind.name)) {
                let has_keys = has_keys && component == Component::ApiServer;
                view.rollouts.insert(component, object.rollout(has_keys));
            }
        }
        view.restart = leases.get(RESTART).map(restart).unwrap_or_default();
        let mut addresses = BTreeMap::new();
        for node in &nodes {
            let report = leases.get(&leases::of_host(&node.name_any()));
            view.hosts.insert(node.name_any(), host(node, report));
            // On a host with several networks the kubelet may name another address than kubeadm.
            let advertised = report.and_then(|lease| annotation(lease, "address"));
            let advertised = advertised.filter(|address| !address.is_empty()).map(str::to_owned);
            if let Some(address) = advertised.or_else(|| internal_address(node)) {
                addresses.insert(node.name_any(), address);
            }
            if node.annotations().contains_key("cluster.x-k8s.io/machine") {
                view.refusal = Some("the nodes belong to Cluster API".to_owned());
            }
        }
        let urls = addresses.values().map(|address| self.url(address)).collect();
        *self.others.lock() = urls;
        if let Some(why) = self.refusal(&server).await? {
            view.refusal = Some(why);
        }
        let is_idle = view.rollouts.len() == Component::ALL.len()
            && view.rollouts.values().all(|rollout| {
                rollout.wanted == rollout.status.observed && !progress(&rollout.status).0
            });
        self.is_idle.store(is_idle, Ordering::Relaxed);
        let clients = BTreeMap::new();
        Ok(Round { server, view, objects, api_server, leases, addresses, clients, encryption })
    }

    /// Returns why the operator must not act on this cluster.
    pub(crate) async fn refusal(&self, server: &Server) -> Result<Option<String>> {
        if self.is_accepted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let openshift = server.call(|client| async {
            let definitions = Api::<CustomResourceDefinition>::all(client);
            definitions.get_metadata_opt("clusterversions.config.openshift.io").await
        });
        if openshift.await?.is_some() {
            return Ok(Some("this is OpenShift, which has its own operators".to_owned()));
        }
        let text = self.files.newest_manifest(Component::ApiServer)?;
        let Some(text) = text else {
            return Ok(Some("this host has no kube-apiserver.yaml from kubeadm".to_owned()));
        };
        let servers = manifest::flag(&text, "etcd-servers").unwrap_or("127.0.0.1");
        let is_local = ["127.0.0.1", "localhost", "[::1]"].iter().any(|own| servers.contains(own));
        let etcd = self.files.newest_manifest(Component::Etcd)?;
        let is_local = is_local && etcd.is_some();
        self.is_accepted.store(is_local, Ordering::Relaxed);
        Ok((!is_local).then(|| format!("etcd is external ({servers})")))
    }

    /// Asks every API server, kubelet and member. Only a look of this kind allows a restart.
    pub(crate) async fn look_around(&self, round: &mut Round) {
        // The whole list has a Lease for each worker.
        let kubelets = round.view.hosts.keys().map(|node| {
            round.server.call(move |client| async move {
                Api::<Lease>::namespaced(client, "kube-node-lease").get_opt(node).await
            })
        });
        let (kubelets, ready, members) = tokio::join!(
            try_join_all(kubelets),
            self.ready_hosts(&round.addresses),
            self.members(&round.addresses),
        );
        let kubelets = kubelets.unwrap_or_default();
        let alive = kubelets.iter().flatten().filter(|lease| is_fresh(lease, LEASE_AGE_MAX));
        let alive: BTreeSet<String> = alive.map(|lease| lease.name_any()).collect();
        for (node, host) in &mut round.view.hosts {
            host.ready &= alive.contains(node);
            host.api_ready = ready.contains(node);
        }
        if let Ok((members, clients, alarm)) = members {
            (round.view.members, round.clients, round.view.alarm) = (Some(members), clients, alarm);
        }
    }

    /// Returns the object with the settings of etcd, or `None` if it does not exist.
    pub(crate) async fn etcd_object(&self, server: &Server) -> Result<Option<Operand>> {
        match server.call(|client| async { ETCD.api(client).get(CLUSTER).await }).await {
            Ok(etcd) => Ok(Some(etcd)),
            Err(error) if error.is_missing() => Ok(None),
            Err(_) => Err(Error::SpecUnknown),
        }
    }

    /// Returns the Nodes whose API servers are ready.
    async fn ready_hosts(&self, addresses: &BTreeMap<String, String>) -> BTreeSet<String> {
        let asked = addresses.iter().map(|(node, address)| async move {
            self.server_at(address).is_ready().await.then(|| node.clone())
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns the endpoint of a member that knows the member list, with the list.
    pub(crate) async fn member_list(
        &self,
        addresses: &BTreeMap<String, String>,
    ) -> Result<(String, Vec<mainstay_proto::etcdserverpb::Member>)> {
        let mut others = addresses.values().map(|address| client_url(address));
        let mut endpoint = OWN.to_owned();
        loop {
            match self.etcd.members(&endpoint).await {
                Ok(members) => return Ok((endpoint, members)),
                Err(why) => endpoint = others.next().ok_or(Error::NoMemberList(endpoint, why))?,
            }
        }
    }

    /// Returns the members, their client URLs, and whether one has raised an alarm.
    async fn members(
        &self,
        addresses: &BTreeMap<String, String>,
    ) -> Result<(Vec<Member>, BTreeMap<u64, String>, bool)> {
        let (endpoint, listed) = self.member_list(addresses).await?;
        let mut clients = BTreeMap::new();
        let alarm = self.etcd.has_alarm(&endpoint).await?;
        let leader = self.etcd.status(&endpoint).await?.leader;
        let mut asked = Vec::new();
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
            let etcd = &self.etcd;
            asked.push(async move {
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
        let mut members = join_all(asked).await;
        members.sort_by_key(|member| member.id);
        Ok((members, clients, alarm))
    }
}

/// Returns the name of this host's Node, which kubeadm also gives to its member.
fn node_name(files: &Files) -> Option<String> {
    let text = files.newest_manifest(Component::Etcd).ok().flatten()?;
    manifest::flag(&text, "name").map(str::to_owned)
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
pub(crate) fn address_of(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("://")?;
    let (address, _) = rest.trim_end_matches('/').rsplit_once(':')?;
    Some(address.trim_start_matches('[').trim_end_matches(']').to_owned())
}

fn internal_address(node: &Node) -> Option<String> {
    let mut addresses = node.status.as_ref()?.addresses.iter().flatten();
    Some(addresses.find(|address| address.type_ == "InternalIP")?.address.clone())
}

fn host(node: &Node, lease: Option<&Lease>) -> Host {
    let mut conditions = node.status.iter().flat_map(|status| &status.conditions).flatten();
    let report = lease.filter(|lease| is_fresh(lease, LEASE_AGE_MAX));
    let report = report.and_then(|lease| annotation(lease, "report"));
    Host {
        ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
        cordoned: node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false),
        api_ready: false,
        report: report.and_then(|text| serde_json::from_str(text).ok()),
    }
}

/// Reads the lock from its Lease: `NODE/COMPONENT/REVISION`.
fn restart(lease: &Lease) -> Restart {
    let holder = leases::holder(lease).and_then(|text| {
        let mut parts = text.split('/');
        let host = parts.next()?;
        let component = parts.next()?;
        let revision = parts.next()?;
        let component = Component::ALL.into_iter().find(|known| known.name() == component)?;
        Some(Holder { host: host.to_owned(), component, revision: revision.parse().ok()? })
    });
    let ended = annotation(lease, "ended").and_then(|text| text.parse().ok()).unwrap_or(0);
    Restart { holder, ended }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser as _;

    use super::*;

    /// Returns host `a` without files, and a round without objects or members.
    pub(crate) fn offline(name: &str) -> (Context, Round) {
        let mut flags = Flags::parse_from(["operator", "--node-name=a"]);
        flags.root = mainstay_testing::temp_path(name);
        let context = Context::new(flags).unwrap();
        let round = Round {
            server: context.own_server(),
            view: View { members: Some(Vec::new()), ..View::default() },
            objects: BTreeMap::new(),
            api_server: None,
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
        let mut lease = leases::new(RESTART);
        assert_eq!(restart(&lease), Restart::default());
        leases::annotate(&mut lease, "ended", "12".to_owned());
        leases::renew(&mut lease, Some("node-1/kube-apiserver/7".to_owned()));
        let lock = restart(&lease);
        let holder = lock.holder.unwrap();
        assert_eq!(
            (&*holder.host, holder.component, holder.revision),
            ("node-1", Component::ApiServer, 7)
        );
        assert_eq!(lock.ended, 12);
    }
}
