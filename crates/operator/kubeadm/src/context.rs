//! State shared by the operator's roles, and the queries with which they observe the cluster:
//! custom resources, Nodes, the other hosts' reports, API servers and etcd members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{join_all, try_join_all};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use mainstay_client::ClientOptions;
use mainstay_etcd_admin::{EtcdClientPool, LOCAL_ENDPOINT};
use mainstay_operator_plan::{
    KubeComponent, ObservedCluster, ObservedHost, ObservedMember, RestartLock, RestartLockHolder,
    progressing_condition,
};
use parking_lot::Mutex;

use crate::api::ApiClient;
use crate::error::{Error, Result};
use crate::files::HostFiles;
use crate::flags::OperatorArgs;
use crate::keys::EncryptionStatus;
use crate::kinds::{ApiServer, ETCD, KINDS, KUBE_API_SERVER, Operand, SINGLETON_NAME};
use crate::leases::{self, annotation, is_fresh};
use crate::manifest;
use crate::metrics::OperatorMetrics;

/// Age at which a host's report or a kubelet's Lease is treated as missing.
const LEASE_AGE_SECS_MAX: u64 = 40;
/// The Lease that serves as the restart lock, which allows one restart at a time in the cluster.
pub(crate) const RESTART_LEASE: &str = "mainstay-operator-restart";
/// The Lease through which a restore asks the other hosts to stop. The restoring host holds it.
pub(crate) const RESTORE_LEASE: &str = "mainstay-operator-restore";
/// Annotation on the restore Lease: when to stop, in seconds since the Unix epoch.
pub(crate) const STOP_AT_ANNOTATION: &str = "stop-at";

/// Annotation on a host's Lease: the error from the agent's last reconciliation.
pub(crate) const AGENT_ERROR_ANNOTATION: &str = "agent-error";
/// Annotation on a host's Lease: the error from the last scheduled backup.
pub(crate) const BACKUP_ERROR_ANNOTATION: &str = "backup-error";
/// Annotation on a host's Lease: the error from the last archive check.
pub(crate) const ARCHIVE_ERROR_ANNOTATION: &str = "archive-error";
/// Annotation on a host's Lease: the `hostPath` of etcd's data, or empty if it has no manifest.
pub(crate) const DATA_PATH_ANNOTATION: &str = "data-path";

/// The configuration, clients and long-lived state that all roles on this host share.
pub(crate) struct OperatorContext {
    pub(crate) flags: OperatorArgs,
    pub(crate) files: HostFiles,
    pub(crate) node_name: String,
    /// TLS options for the probes of this host's components.
    pub(crate) probe_options: ClientOptions,
    pub(crate) metrics: OperatorMetrics,
    pub(crate) etcd: EtcdClientPool,
    /// API clients by URL.
    servers: Mutex<BTreeMap<String, ApiClient>>,
    /// URLs of the API servers on the control plane Nodes, as last observed.
    known_server_urls: Mutex<BTreeSet<String>>,
    /// The API server in use. It is cleared when a reconciliation fails.
    current_server: Mutex<Option<ApiClient>>,
    /// Whether the cluster is known to be supported: it is not OpenShift, and etcd runs locally.
    is_supported: AtomicBool,
    /// Whether the last observation found no rollout in progress.
    pub(crate) is_idle: AtomicBool,
    /// The error from each role's last reconciliation, keyed by the annotation that reports it.
    pub(crate) errors: Mutex<BTreeMap<&'static str, String>>,
    /// Set if the last encryption step could not proceed.
    pub(crate) blocked_encryption_step: Mutex<Option<BlockedEncryptionStep>>,
    pub(crate) last_verification: Mutex<Option<ArchiveVerification>>,
}

/// An encryption step that could not proceed.
#[derive(Clone)]
pub(crate) struct BlockedEncryptionStep {
    pub(crate) failed_at: Instant,
    pub(crate) reason: String,
}

/// The result of verifying the archive on this host.
#[derive(Clone)]
pub(crate) struct ArchiveVerification {
    pub(crate) finished_at: Instant,
    /// The error message, or `None` if the verification succeeded.
    pub(crate) failure: Option<String>,
}

/// The result of probing all etcd members.
struct EtcdHealth {
    members: Vec<ObservedMember>,
    /// Client URLs by member ID.
    client_urls: BTreeMap<u64, String>,
    has_alarm: bool,
}

/// The state of the cluster as observed in one reconciliation round.
pub(crate) struct ClusterObservation {
    pub(crate) server: ApiClient,
    /// The input to the decisions in `mainstay-operator-plan`.
    pub(crate) cluster: ObservedCluster,
    /// The operator's custom resources, by kind name.
    pub(crate) objects: BTreeMap<&'static str, Operand>,
    pub(crate) api_server: Option<ApiServer>,
    /// The operator's Leases, by name.
    pub(crate) leases: BTreeMap<String, Lease>,
    /// Addresses of the control plane Nodes, by Node name.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Client URLs by member ID. Members that have never started have none.
    pub(crate) client_urls: BTreeMap<u64, String>,
    pub(crate) encryption: EncryptionStatus,
}

/// Returns the time in seconds since the Unix epoch.
pub(crate) fn unix_time_secs() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.unwrap_or(Duration::ZERO).as_secs()
}

impl OperatorContext {
    /// Creates the context without contacting the cluster.
    ///
    /// # Errors
    /// Returns `NoNodeName` if neither `--node-name` nor the etcd manifest names this host's Node.
    pub(crate) fn new(flags: OperatorArgs) -> Result<OperatorContext> {
        let files = HostFiles::new(&flags.root);
        let node_name =
            flags.node_name.clone().or_else(|| read_node_name(&files)).ok_or(Error::NoNodeName)?;

        let cert_and_key_paths = |name: &str| {
            let pki_path = |extension| files.kubernetes_path(&format!("pki/{name}.{extension}"));
            Some((pki_path("crt"), pki_path("key")))
        };
        let probe_options = ClientOptions {
            skip_verify: true,
            receive_bytes_max: 16 << 20,
            cert_and_key_files: cert_and_key_paths("apiserver-kubelet-client"),
            ..ClientOptions::default()
        };
        let etcd = EtcdClientPool::new(ClientOptions {
            ca_file: Some(files.kubernetes_path("pki/etcd/ca.crt")),
            cert_and_key_files: cert_and_key_paths("apiserver-etcd-client"),
            ..ClientOptions::default()
        });

        Ok(OperatorContext {
            flags,
            files,
            node_name,
            probe_options,
            metrics: OperatorMetrics::default(),
            etcd,
            servers: Mutex::default(),
            known_server_urls: Mutex::default(),
            current_server: Mutex::default(),
            is_supported: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            errors: Mutex::default(),
            blocked_encryption_step: Mutex::default(),
            last_verification: Mutex::default(),
        })
    }

    /// Returns the cached client for the API server at `url`, creating it if necessary.
    pub(crate) fn server(&self, url: &str) -> ApiClient {
        let mut servers = self.servers.lock();
        let create_client = || ApiClient::new(url, &self.files.kubernetes_path("pki"));
        servers.entry(url.to_owned()).or_insert_with(create_client).clone()
    }

    /// Returns the client for the API server at the IP address `address`.
    pub(crate) fn server_at(&self, address: &str) -> ApiClient {
        self.server(&self.server_url(address))
    }

    /// Returns the URL of the API server at `address`. All hosts use the same port.
    fn server_url(&self, address: &str) -> String {
        let manifest = self.files.newest_manifest(KubeComponent::ApiServer).ok().flatten();
        let port =
            manifest.as_deref().and_then(|manifest| manifest::flag_value(manifest, "secure-port"));
        let port = port.as_deref().unwrap_or("6443");
        if address.contains(':') {
            format!("https://[{address}]:{port}")
        } else {
            format!("https://{address}:{port}")
        }
    }

    /// Returns the client for this host's API server.
    pub(crate) fn local_server(&self) -> ApiClient {
        self.server_at(self.local_address().as_deref().unwrap_or("127.0.0.1"))
    }

    /// Returns the address that the API server of this host advertises.
    pub(crate) fn local_address(&self) -> Option<String> {
        let manifest = self.files.newest_manifest(KubeComponent::ApiServer).ok()??;
        manifest::flag_value(&manifest, "advertise-address")
    }

    /// Returns the API server in use, or selects the first ready one, starting with this host's.
    /// Others must be tried because only one host runs an API server after a restore.
    pub(crate) async fn ready_api_server(&self) -> Option<ApiClient> {
        let current_server = self.current_server.lock().clone();
        if current_server.is_some() {
            return current_server;
        }

        let server = self.find_ready_api_server().await;
        self.current_server.lock().clone_from(&server);
        server
    }

    /// Makes the next call to [`Self::ready_api_server`] choose an API server again.
    pub(crate) fn forget_api_server(&self) {
        *self.current_server.lock() = None;
    }

    async fn find_ready_api_server(&self) -> Option<ApiClient> {
        let local_server = self.local_server();
        if local_server.is_ready().await {
            return Some(local_server);
        }

        // Collect candidates from the last observation, etcd's peers and the kubeconfig files.
        let mut urls = self.known_server_urls.lock().clone();
        if let Ok(Some(etcd_manifest)) = self.files.newest_manifest(KubeComponent::Etcd) {
            let initial_cluster =
                manifest::flag_value(&etcd_manifest, "initial-cluster").unwrap_or_default();
            let peers = initial_cluster.split(',').filter_map(|member| member.split_once('='));
            urls.extend(peers.filter_map(|(_, url)| Some(self.server_url(&parse_url_host(url)?))));
        }
        for file in ["admin.conf", "kubelet.conf"] {
            let kubeconfig =
                std::fs::read_to_string(self.files.kubernetes_path(file)).unwrap_or_default();
            let server_url =
                kubeconfig.lines().find_map(|line| line.trim().strip_prefix("server: "));
            urls.extend(server_url.map(str::to_owned));
        }

        for url in urls.iter().filter(|url| **url != local_server.url) {
            let server = self.server(url);
            if server.is_ready().await {
                return Some(server);
            }
        }
        None
    }

    /// Reads the custom resources, the Nodes and the hosts' reports from `server`.
    ///
    /// # Errors
    /// Fails if an API request fails or `status.encryption` is malformed.
    pub(crate) async fn observe_cluster(&self, server: ApiClient) -> Result<ClusterObservation> {
        let mut cluster = ObservedCluster { now: unix_time_secs(), ..ObservedCluster::default() };
        let node_selector = &ListParams::default().labels("node-role.kubernetes.io/control-plane");
        let operand_requests = KINDS.iter().map(|kind| {
            server.call(move |client| async move { kind.api(client).get_opt(SINGLETON_NAME).await })
        });
        let (operands, api_server, leases, nodes) = tokio::try_join!(
            try_join_all(operand_requests),
            server.call(|client| async {
                Api::<ApiServer>::all(client).get_opt(SINGLETON_NAME).await
            }),
            leases::read_all(&server),
            server.call(|client| async { Api::<Node>::all(client).list(node_selector).await }),
        )?;

        let objects: BTreeMap<&str, Operand> = KINDS
            .iter()
            .zip(operands)
            .filter_map(|(kind, object)| Some((kind.name, object?)))
            .collect();
        let encryption_status =
            objects.get(KUBE_API_SERVER.name).and_then(|object| object.status.encryption.as_ref());
        let encryption = EncryptionStatus::from_status(encryption_status)?;
        let has_encryption_keys = !encryption.keyring.providers.is_empty();
        for kind in &KINDS {
            if let (Some(component), Some(object)) = (kind.component, objects.get(kind.name)) {
                let needs_encryption_flags =
                    has_encryption_keys && component == KubeComponent::ApiServer;
                cluster.rollouts.insert(component, object.to_rollout(needs_encryption_flags));
            }
        }
        cluster.restart_lock =
            leases.get(RESTART_LEASE).map(parse_restart_lock).unwrap_or_default();

        let mut addresses = BTreeMap::new();
        for node in &nodes {
            let report_lease = leases.get(&leases::host_lease_name(&node.name_any()));
            cluster.hosts.insert(node.name_any(), host_from_node(node, report_lease));
            // On a multi-homed host, the kubelet may report a different address than kubeadm uses.
            let advertised_address = report_lease
                .and_then(|lease| annotation(lease, "address"))
                .filter(|address| !address.is_empty())
                .map(str::to_owned);
            if let Some(address) = advertised_address.or_else(|| internal_address(node)) {
                addresses.insert(node.name_any(), address);
            }
            if node.annotations().contains_key("cluster.x-k8s.io/machine") {
                cluster.unsupported_reason = Some("the nodes belong to Cluster API".to_owned());
            }
        }

        let urls = addresses.values().map(|address| self.server_url(address)).collect();
        *self.known_server_urls.lock() = urls;
        if let Some(reason) = self.unsupported_reason(&server).await? {
            cluster.unsupported_reason = Some(reason);
        }

        let is_idle = cluster.rollouts.len() == KubeComponent::ALL.len()
            && cluster.rollouts.values().all(|rollout| {
                rollout.desired_spec == rollout.status.observed_spec
                    && !progressing_condition(&rollout.status).is_true
            });
        self.is_idle.store(is_idle, Ordering::Relaxed);

        Ok(ClusterObservation {
            server,
            cluster,
            objects,
            api_server,
            leases,
            addresses,
            client_urls: BTreeMap::new(),
            encryption,
        })
    }

    /// Returns why the operator must not manage this cluster, or `None` if it is supported.
    pub(crate) async fn unsupported_reason(&self, server: &ApiClient) -> Result<Option<String>> {
        if self.is_supported.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let openshift_crd_request = server.call(|client| async {
            let definitions = Api::<CustomResourceDefinition>::all(client);
            definitions.get_metadata_opt("clusterversions.config.openshift.io").await
        });
        if openshift_crd_request.await?.is_some() {
            return Ok(Some("this is OpenShift, which has its own operators".to_owned()));
        }

        let Some(api_server_manifest) = self.files.newest_manifest(KubeComponent::ApiServer)?
        else {
            return Ok(Some("this host has no kube-apiserver.yaml from kubeadm".to_owned()));
        };
        let etcd_servers = manifest::flag_value(&api_server_manifest, "etcd-servers")
            .unwrap_or("127.0.0.1".to_owned());
        let uses_loopback = ["127.0.0.1", "localhost", "[::1]"]
            .iter()
            .any(|loopback| etcd_servers.contains(loopback));
        let etcd_manifest = self.files.newest_manifest(KubeComponent::Etcd)?;
        let is_etcd_local = uses_loopback && etcd_manifest.is_some();
        self.is_supported.store(is_etcd_local, Ordering::Relaxed);
        Ok((!is_etcd_local).then(|| format!("etcd is external ({etcd_servers})")))
    }

    /// Adds the health of every API server, kubelet and member to `observation`. A restart is
    /// never allowed without this information.
    pub(crate) async fn probe_health(&self, observation: &mut ClusterObservation) {
        // Fetch the Leases individually, because a list would include one for every worker Node.
        let lease_requests = observation.cluster.hosts.keys().map(|node| {
            observation.server.call(move |client| async move {
                Api::<Lease>::namespaced(client, "kube-node-lease").get_opt(node).await
            })
        });
        let (kubelet_leases, api_ready_nodes, etcd_health) = tokio::join!(
            try_join_all(lease_requests),
            self.probe_api_servers(&observation.addresses),
            self.probe_members(&observation.addresses),
        );

        let kubelet_leases = kubelet_leases.unwrap_or_default();
        let live_nodes: BTreeSet<String> = kubelet_leases
            .iter()
            .flatten()
            .filter(|lease| is_fresh(lease, LEASE_AGE_SECS_MAX))
            .map(|lease| lease.name_any())
            .collect();
        for (node, host) in &mut observation.cluster.hosts {
            host.is_ready &= live_nodes.contains(node);
            host.is_api_ready = api_ready_nodes.contains(node);
        }

        if let Ok(health) = etcd_health {
            observation.cluster.members = Some(health.members);
            observation.client_urls = health.client_urls;
            observation.cluster.has_alarm = health.has_alarm;
        }
    }

    /// Returns the `Etcd` custom resource, or `None` if it does not exist.
    pub(crate) async fn fetch_etcd_object(&self, server: &ApiClient) -> Result<Option<Operand>> {
        match server.call(|client| async { ETCD.api(client).get(SINGLETON_NAME).await }).await {
            Ok(etcd) => Ok(Some(etcd)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(_) => Err(Error::SpecUnknown),
        }
    }

    /// Returns the Nodes whose API servers are ready.
    async fn probe_api_servers(&self, addresses: &BTreeMap<String, String>) -> BTreeSet<String> {
        let probes = addresses.iter().map(|(node, address)| async move {
            self.server_at(address).is_ready().await.then(|| node.clone())
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Fetches the member list, trying the local member first. Also returns the endpoint used.
    pub(crate) async fn fetch_member_list(
        &self,
        addresses: &BTreeMap<String, String>,
    ) -> Result<(String, Vec<mainstay_proto::etcdserverpb::Member>)> {
        let mut fallback_endpoints = addresses.values().map(|address| client_url(address));
        let mut endpoint = LOCAL_ENDPOINT.to_owned();
        loop {
            let has_other_endpoint = fallback_endpoints.len() > 0;
            match self.etcd.members_with_failover(&endpoint, has_other_endpoint).await {
                Ok(members) => return Ok((endpoint, members)),
                Err(error) => {
                    endpoint =
                        fallback_endpoints.next().ok_or(Error::NoMemberList(endpoint, error))?
                }
            }
        }
    }

    /// Lists the members and checks their health concurrently.
    async fn probe_members(&self, addresses: &BTreeMap<String, String>) -> Result<EtcdHealth> {
        let (endpoint, member_list) = self.fetch_member_list(addresses).await?;
        let mut client_urls = BTreeMap::new();
        let has_alarm = self.etcd.has_alarm(&endpoint).await?;
        let leader_id = self.etcd.status(&endpoint).await?.leader;

        let mut probes = Vec::new();
        for member in member_list {
            let peer_address = member.peer_ur_ls.first().and_then(|url| parse_url_host(url));
            let is_member_host = |(node, node_address): &(&String, &String)| {
                Some(*node_address) == peer_address.as_ref() || **node == member.name
            };
            let host = addresses.iter().find(is_member_host).map(|(node, _)| node.clone());
            let client_url = member.client_ur_ls.first().cloned();
            if let Some(client_url) = &client_url {
                client_urls.insert(member.id, client_url.clone());
            }

            let etcd = &self.etcd;
            probes.push(async move {
                let is_healthy = match &client_url {
                    // A learner refuses linearizable reads.
                    Some(client_url) if member.is_learner => etcd.status(client_url).await.is_ok(),
                    Some(client_url) => etcd.is_healthy(client_url).await,
                    None => false,
                };
                ObservedMember {
                    id: member.id,
                    host,
                    is_learner: member.is_learner,
                    has_started: client_url.is_some(),
                    is_healthy,
                    is_leader: member.id == leader_id,
                }
            });
        }

        let mut members = join_all(probes).await;
        members.sort_by_key(|member| member.id);
        Ok(EtcdHealth { members, client_urls, has_alarm })
    }
}

/// Reads this host's Node name from the etcd manifest: kubeadm names each member after its Node.
fn read_node_name(files: &HostFiles) -> Option<String> {
    let manifest = files.newest_manifest(KubeComponent::Etcd).ok().flatten()?;
    manifest::flag_value(&manifest, "name")
}

/// Returns the client URL of a kubeadm member.
fn client_url(address: &str) -> String {
    if address.contains(':') {
        format!("https://[{address}]:2379")
    } else {
        format!("https://{address}:2379")
    }
}

/// Returns the host part of a URL, without the port or IPv6 brackets.
pub(crate) fn parse_url_host(url: &str) -> Option<String> {
    let (_, authority) = url.split_once("://")?;
    let (address, _) = authority.trim_end_matches('/').rsplit_once(':')?;
    Some(address.trim_start_matches('[').trim_end_matches(']').to_owned())
}

fn internal_address(node: &Node) -> Option<String> {
    let mut addresses = node.status.as_ref()?.addresses.iter().flatten();
    Some(addresses.find(|address| address.type_ == "InternalIP")?.address.clone())
}

/// Combines a Node's status with the report in its host's Lease, if that Lease is fresh.
fn host_from_node(node: &Node, lease: Option<&Lease>) -> ObservedHost {
    let mut conditions = node.status.iter().flat_map(|status| &status.conditions).flatten();
    let fresh_lease = lease.filter(|lease| is_fresh(lease, LEASE_AGE_SECS_MAX));
    let report = fresh_lease.and_then(|lease| annotation(lease, "report"));
    ObservedHost {
        is_ready: conditions
            .any(|condition| condition.type_ == "Ready" && condition.status == "True"),
        is_cordoned: node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false),
        is_api_ready: false,
        report: report.and_then(|text| serde_json::from_str(text).ok()),
    }
}

/// Parses the restart lock from its Lease, whose holder has the form `NODE/COMPONENT/REVISION`.
fn parse_restart_lock(lease: &Lease) -> RestartLock {
    let holder = leases::holder(lease).and_then(|value| {
        let mut parts = value.split('/');
        let host = parts.next()?;
        let component_name = parts.next()?;
        let revision = parts.next()?;
        let component =
            KubeComponent::ALL.into_iter().find(|component| component.name() == component_name)?;
        Some(RestartLockHolder {
            host: host.to_owned(),
            component,
            revision: revision.parse().ok()?,
        })
    });
    let last_finished_at =
        annotation(lease, "ended").and_then(|value| value.parse().ok()).unwrap_or(0);
    RestartLock { holder, last_finished_at }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser as _;

    use super::*;

    /// Returns a context for Node `a`, which has no files, and an observation of an empty cluster.
    pub(crate) fn offline_fixture(name: &str) -> (OperatorContext, ClusterObservation) {
        let mut flags = OperatorArgs::parse_from(["operator", "--node-name=a"]);
        flags.root = mainstay_testing::temp_path(name);
        let context = OperatorContext::new(flags).unwrap();
        let observation = ClusterObservation {
            server: context.local_server(),
            cluster: ObservedCluster { members: Some(Vec::new()), ..ObservedCluster::default() },
            objects: BTreeMap::new(),
            api_server: None,
            leases: BTreeMap::new(),
            addresses: BTreeMap::new(),
            client_urls: BTreeMap::new(),
            encryption: EncryptionStatus::default(),
        };
        (context, observation)
    }

    /// Assigns revision 2 of etcd's manifest as the rollout target of `host`.
    pub(crate) fn set_etcd_target_revision(observation: &mut ClusterObservation, host: &str) {
        let rollout = observation.cluster.rollouts.entry(KubeComponent::Etcd).or_default();
        rollout.status.nodes.entry(host.to_owned()).or_default().target_revision = Some(2);
    }

    #[test]
    fn url_host_is_parsed_without_port_and_ipv6_brackets() {
        assert_eq!(parse_url_host("https://10.0.0.1:2380").as_deref(), Some("10.0.0.1"));
        assert_eq!(parse_url_host("https://[fd00::1]:2380/").as_deref(), Some("fd00::1"));
        assert_eq!(parse_url_host("nonsense"), None);
    }

    #[test]
    fn restart_lock_holder_is_parsed_from_kubernetes_lease() {
        let mut lease = leases::new(RESTART_LEASE);
        assert_eq!(parse_restart_lock(&lease), RestartLock::default());

        leases::annotate(&mut lease, "ended", "12".to_owned());
        leases::renew(&mut lease, Some("node-1/kube-apiserver/7".to_owned()));
        let lock = parse_restart_lock(&lease);
        let holder = lock.holder.unwrap();
        assert_eq!(
            (&*holder.host, holder.component, holder.revision),
            ("node-1", KubeComponent::ApiServer, 7)
        );
        assert_eq!(lock.last_finished_at, 12);
    }
}
