//! Queries members and other supervisors, and responds to other supervisors' queries.
//!
//! While no member runs on a host, its supervisor serves HTTP on the peer port, with the same
//! certificate checks as the member. It responds with its peer URL and its [`VolumeState`]: `new`,
//! `unusable`, `diverged`, or `foreign INDEX` for data from another address. Every response is
//! checked against the requested URL, because a pod's cached address may have been reassigned.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::{FutureExt as _, join_all, select_ok};
use mainstay_cli::etcdutl::TERMS_PER_EPOCH;
use mainstay_client::{ClientCredentials, ClientOptions, ConnectError};
use mainstay_config::{ClusterState, TlsFiles, Url};
use mainstay_etcd_admin::{EtcdClientPool, EtcdRequestError, find_metric, http_get};
use mainstay_grpc::errors::{AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY};
use mainstay_operator_plan::supervisor::{
    ClusterHistory, PeerHostState, SupervisedMember, SupervisorView, VolumeState,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_restore::MemberDir;
use mainstay_startup_files::tls_settings;
use mainstay_tls::ServerTls;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tracing::warn;

use super::settings::{ClusterHost, SupervisorSettings};

const HTTP_TIMEOUT: Duration = Duration::from_secs(3);
/// The path at which a waiting supervisor reports the state of its volume.
pub(crate) const REPORT_PATH: &str = "/supervisor";

/// A connection to a member that has served a linearizable read, which proves it has a quorum.
pub(super) struct QuorumConnection {
    pub(super) etcd: EtcdClientPool,
    pub(super) endpoint: String,
    pub(super) cluster_id: u64,
    /// Whether the member is this host's.
    pub(super) is_local: bool,
}

/// Probes the members and supervisors on all hosts.
pub(super) struct HostProber<'a> {
    settings: &'a SupervisorSettings<'a>,
    options: ClientOptions,
    /// One client per host, so that an error on one does not drop the connections to the others.
    clients: Vec<EtcdClientPool>,
    /// Why a member rejected the last query, for example because of a wrong password.
    credential_error: Option<String>,
}

impl<'a> HostProber<'a> {
    pub(super) fn new(settings: &'a SupervisorSettings<'a>) -> HostProber<'a> {
        let mut options = tls_options(&settings.member.config.client_tls);
        options.ca_file = settings.flags.cacert.clone().or(options.ca_file);
        let cert_and_key_files = settings.flags.cert.clone().zip(settings.flags.key.clone());
        options.cert_and_key_files = cert_and_key_files.or(options.cert_and_key_files);
        HostProber { settings, options, clients: Vec::new(), credential_error: None }
    }

    pub(super) fn credential_error(&self) -> Option<&str> {
        self.credential_error.as_deref()
    }

    /// Queries the hosts. The caller must fill in the desired size and the volume's history.
    pub(super) async fn observe_hosts(
        &mut self,
        volume: VolumeState,
    ) -> (SupervisorView, Option<QuorumConnection>) {
        let SupervisorSettings { hosts, local_index, .. } = self.settings;
        let peers = vec![PeerHostState::Unknown; hosts.len()];
        let mut view = SupervisorView {
            local_host: *local_index,
            volume,
            volume_history: None,
            is_pod: self.settings.flags.stateful_set.is_some(),
            expects_existing_cluster: self.settings.member.config.initial_cluster_state
                == ClusterState::Existing,
            request: None,
            desired_size: None,
            peers,
            quorum: None,
            members: Vec::new(),
            is_leader: false,
        };

        let Some((host, response)) = self.fetch_linearizable_members(volume).await else {
            view.peers =
                join_all((0..hosts.len()).map(|host| self.probe_without_quorum(host))).await;
            if matches!(volume, VolumeState::Member(_)) {
                view.members = self
                    .fetch_members_from_peer_port(&hosts[*local_index])
                    .await
                    .unwrap_or_default();
            }
            return (view, None);
        };

        let header = response.header.unwrap_or_default();
        let cluster_id = header.cluster_id;
        let epoch = header.raft_term / TERMS_PER_EPOCH;
        let is_local = host == *local_index;
        view.quorum = Some(ClusterHistory { cluster_id, epoch });
        view.is_leader = is_local && self.is_leader(host, header.member_id).await;
        view.members = response.members.iter().map(|member| self.resolve_member(member)).collect();

        // Only the leader's supervisor makes decisions about other members, so only it probes them.
        let probes = view
            .members
            .iter()
            .filter(|member| view.is_leader || member.host == Some(*local_index))
            .map(|member| self.host_if_serving(member));
        for host in join_all(probes).await.into_iter().flatten() {
            view.peers[host] = PeerHostState::Serving;
        }

        let etcd = self.clients[host].clone();
        let endpoint = hosts[host].client_url.to_string();
        (view, Some(QuorumConnection { etcd, endpoint, cluster_id, is_local }))
    }

    /// Returns whether the member on `host` reports `id` as the leader.
    async fn is_leader(&self, host: usize, id: u64) -> bool {
        let endpoint = self.settings.hosts[host].client_url.as_str();
        self.clients[host].status(endpoint).await.is_ok_and(|status| status.leader == id)
    }

    /// Builds a [`SupervisedMember`], identifying the member's host by its peer URL.
    fn resolve_member(&self, member: &pb::Member) -> SupervisedMember {
        let has_url =
            |host: &ClusterHost| member.peer_ur_ls.iter().any(|url| url == host.peer_url.as_str());
        let host = self.settings.hosts.iter().position(has_url);
        SupervisedMember { id: member.id, host, is_learner: member.is_learner }
    }

    /// Returns a linearizable member list and the index of the host that served it. The local
    /// member is tried first.
    async fn fetch_linearizable_members(
        &mut self,
        volume: VolumeState,
    ) -> Option<(usize, pb::MemberListResponse)> {
        let SupervisorSettings { hosts, local_index, .. } = self.settings;
        let password = self.settings.root_password().ok().flatten();
        let credentials = password
            .map(|password| ClientCredentials::Password { user: "root".to_owned(), password });
        if self.clients.is_empty() || credentials != self.options.credentials {
            self.options.credentials = credentials;
            self.clients =
                hosts.iter().map(|_| EtcdClientPool::new(self.options.clone())).collect();
        }

        let credential_error = std::cell::Cell::new(None);
        let query_host = async |host: usize| {
            let endpoint = hosts[host].client_url.as_str();
            let response = match self.clients[host].member_list(endpoint).await {
                Ok(response) => response,
                Err(error) => {
                    let first_error = credential_error.take().or(describe_credential_error(&error));
                    credential_error.set(first_error);
                    return Err(());
                }
            };

            let responder_id = response.header.map_or(0, |header| header.member_id);
            let peer_url = hosts[host].peer_url.to_string();
            let is_expected_member = response
                .members
                .iter()
                .any(|member| member.id == responder_id && member.peer_ur_ls.contains(&peer_url));
            if is_expected_member { Ok((host, response)) } else { Err(()) }
        };

        let mut result = if matches!(volume, VolumeState::Member(_)) {
            query_host(*local_index).await.ok()
        } else {
            None
        };
        if result.is_none() && hosts.len() > 1 {
            let other_hosts = (0..hosts.len()).filter(|host| host != local_index);
            let queries = other_hosts.map(|host| query_host(host).boxed_local());
            result = select_ok(queries).await.ok().map(|(first_success, _)| first_success);
        }
        self.credential_error = credential_error.take().filter(|_| result.is_none());
        result
    }

    /// Returns the member list as known to the member on `host`. This works without a quorum.
    async fn fetch_members_from_peer_port(
        &self,
        host: &ClusterHost,
    ) -> Option<Vec<SupervisedMember>> {
        let options = tls_options(&self.settings.member.config.peer_tls);
        let members = fetch_peer_members(host.peer_url.as_str(), &options).await?;
        Some(members.iter().map(|member| self.resolve_member(member)).collect())
    }

    /// Returns whether reports use TLS. The self-signed certificates of `--peer-auto-tls` would
    /// prove nothing, and do not exist before the member has started.
    fn is_report_authenticated(&self, peer_url: &Url) -> bool {
        peer_url.is_tls() && !self.settings.member.config.peer_tls.auto
    }

    /// Returns the prefix of the response from the supervisor on `host`. The prefix includes the
    /// URL of host 0, so supervisors that disagree on the order of the hosts ignore each other.
    /// Otherwise two of them could each consider themselves host 0 and bootstrap a cluster.
    fn response_prefix(&self, host: &ClusterHost) -> String {
        format!("{} {}", self.settings.hosts[0].peer_url, host.peer_url)
    }

    async fn probe_without_quorum(&self, index: usize) -> PeerHostState {
        let host = &self.settings.hosts[index];
        if let Some(members) = self.fetch_members_from_peer_port(host).await {
            let member = members.into_iter().find(|member| member.host == Some(index));
            return match self.fetch_log_end(host).await {
                Some(log_end) => PeerHostState::Survivor { member, log_end },
                None => PeerHostState::Unknown,
            };
        }

        let url = host.peer_url.as_str();
        let body = if self.is_report_authenticated(&host.peer_url) {
            let options = tls_options(&self.settings.member.config.peer_tls);
            http_get(url, &options, REPORT_PATH).await
        } else {
            let http_url = url.replacen("https:", "http:", 1);
            http_get(&http_url, &ClientOptions::default(), REPORT_PATH).await
        };
        match body.unwrap_or_default().strip_prefix(&self.response_prefix(host)) {
            Some(" new") => PeerHostState::New,
            Some(" unusable") => PeerHostState::Unusable,
            state => state
                .and_then(|state| state.strip_prefix(" foreign ")?.parse().ok())
                .map_or(PeerHostState::Unknown, PeerHostState::OtherAddress),
        }
    }

    /// Reads the term and index of a member's last log entry from its metrics, the only source that
    /// works without a quorum.
    async fn fetch_log_end(&self, host: &ClusterHost) -> Option<(u64, u64)> {
        let metrics = http_get(host.client_url.as_str(), &self.options, "/metrics").await.ok()?;
        let term = find_metric(&metrics, "mainstay_raft_last_log_term")?;
        let index = find_metric(&metrics, "mainstay_raft_last_log_index")?;
        Some((term as u64, index as u64))
    }

    /// Returns the member's host index if it is healthy. Uses HTTP, because learners reject logins.
    async fn host_if_serving(&self, member: &SupervisedMember) -> Option<usize> {
        let path = format!("/health?exclude=NOSPACE&serializable={}", member.is_learner);
        let url = self.settings.hosts[member.host?].client_url.as_str();
        http_get(url, &self.options, &path).await.ok().and(member.host)
    }

    /// Binds the peer port, and returns a future that reports `volume` to other supervisors.
    pub(super) fn serve_volume_state(
        &self,
        volume: VolumeState,
        data_dir: &MemberDir,
    ) -> Result<impl Future<Output = !> + use<>> {
        let config = &self.settings.member.config;
        let url = config.listen_peer_urls.first().context("no --listen-peer-urls")?;
        let tls = if self.is_report_authenticated(url) {
            let settings = tls_settings(config, &config.peer_tls, "peer-", &Arc::default());
            settings.map(ServerTls::load).transpose()?.map(Arc::new)
        } else {
            None
        };
        let address =
            mainstay_types::url::UrlOrigin::parse(url.as_str()).context("no peer port")?;
        let listener = mainstay_connections::bind_tcp(address.host(), false)
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
            .and_then(tokio::net::TcpListener::from_std)
            .with_context(|| format!("cannot listen on {url}"))?;

        let state = match volume {
            VolumeState::New => "new".to_owned(),
            // Diverged data is not reported as unusable, so other hosts do not offer a recovery
            // that would discard it.
            VolumeState::Diverged(_) => "diverged".to_owned(),
            VolumeState::OtherAddress(_) => {
                let index = super::volume::read_commit_index(data_dir).unwrap_or_else(|error| {
                    warn!(
                        "cannot read {}, so other copies are preferred: {error:#}",
                        data_dir.db_path().display()
                    );
                    0
                });
                format!("foreign {index}")
            }
            _ => "unusable".to_owned(),
        };
        let body = format!(
            "{} {state}",
            self.response_prefix(&self.settings.hosts[self.settings.local_index])
        );
        let response = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());

        Ok(async move {
            loop {
                let Ok((socket, _)) = listener.accept().await else {
                    tokio::time::sleep(HTTP_TIMEOUT).await;
                    continue;
                };
                let response = response.clone();
                let tls = tls.clone();
                tokio::spawn(timeout(HTTP_TIMEOUT, async move {
                    let Some(tls) = tls else { return send_report(socket, &response).await };
                    let (stream, _) = tls.accept(socket).await?;
                    send_report(stream, &response).await
                }));
            }
        })
    }
}

async fn send_report(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    response: &str,
) -> io::Result<()> {
    let mut request = [0; 1024];
    let len = stream.read(&mut request).await?;
    // Members connect to this port too. They get nothing, so that they do not see a peer here.
    if request[..len].starts_with(format!("GET {REPORT_PATH} ").as_bytes()) {
        stream.write_all(response.as_bytes()).await?;
    }
    stream.shutdown().await
}

/// Returns the member list as known to the member at `peer_url`. This works without a quorum.
pub(crate) async fn fetch_peer_members(
    peer_url: &str,
    options: &ClientOptions,
) -> Option<Vec<pb::Member>> {
    #[derive(serde::Deserialize)]
    struct ListedMember {
        id: u64,
        #[serde(rename = "peerURLs")]
        peer_urls: Vec<String>,
        #[serde(rename = "isLearner", default)]
        is_learner: bool,
    }

    let body = http_get(peer_url, options, "/members").await.ok()?;
    let members: Vec<ListedMember> = serde_json::from_str(&body).ok()?;
    let convert = |ListedMember { id, peer_urls, is_learner }| pb::Member {
        id,
        peer_ur_ls: peer_urls,
        is_learner,
        ..pb::Member::default()
    };
    Some(members.into_iter().map(convert).collect())
}

/// Returns the error's message if a password or certificate caused it, which waiting cannot fix.
fn describe_credential_error(error: &EtcdRequestError) -> Option<String> {
    let outer_error: &(dyn std::error::Error + 'static) = error;
    let causes = std::iter::successors(Some(outer_error), |cause| cause.source());
    // TLS reports a rejected certificate as invalid data.
    let is_tls_failure = causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::InvalidData);
    let is_auth_error = [AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY]
        .iter()
        .any(|api_error| error.is_api_error(api_error));
    let is_tls_file_error = matches!(error, EtcdRequestError::Connect(cause) if matches!(**cause, ConnectError::File { .. }));
    (is_tls_failure || is_auth_error || is_tls_file_error).then(|| error.to_string())
}

/// Returns the options of a client that has the member's own certificate.
fn tls_options(files: &TlsFiles) -> ClientOptions {
    let clone_cert_and_key =
        |cert: &Option<_>, key: &Option<_>| Option::zip(Clone::clone(cert), Clone::clone(key));
    ClientOptions {
        ca_file: files.trusted_ca.clone(),
        cert_and_key_files: clone_cert_and_key(&files.client_cert, &files.client_key)
            .or(clone_cert_and_key(&files.cert, &files.key)),
        skip_verify: files.auto,
        ..ClientOptions::default()
    }
}
