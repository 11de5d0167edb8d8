//! What the supervisor asks of members and of other supervisors, and what it answers.
//!
//! While no member runs on a host, its supervisor answers plain HTTP on the peer port with its peer
//! URL and `new`, `unusable`, `diverged` or `foreign INDEX`. Every response is checked against the
//! URL that was asked, because the cached address of a pod may belong to another one by now.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::{FutureExt as _, join_all, select_ok};
use mainstay_client::{ConnectError, Login, Options, http_get};
use mainstay_config::{TlsFiles, Url};
use mainstay_grpc::errors::{AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY};
use mainstay_operator_plan::supervisor::{Member, Peer, View, Volume};
use mainstay_proto::etcdserverpb as pb;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tracing::warn;

use super::data_dir::DataDir;
use super::settings::{Host, Settings};
use crate::etcd::{Etcd, EtcdError};

/// Timeout of an HTTP request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A member that has answered a linearizable read.
pub(super) struct Quorum {
    pub(super) etcd: Etcd,
    pub(super) endpoint: String,
    pub(super) cluster: u64,
}

/// Client of all hosts.
pub(super) struct Hosts<'a> {
    settings: &'a Settings<'a>,
    options: Options,
    /// One for each host, so that the failure of one keeps the connections to the others.
    clients: Vec<Etcd>,
    /// Why a member has refused the last look, such as a wrong password.
    refusal: Option<String>,
}

impl<'a> Hosts<'a> {
    pub(super) fn new(settings: &'a Settings<'a>) -> Hosts<'a> {
        let mut options = tls_options(&settings.member.client_tls);
        options.ca_file = settings.flags.cacert.clone().or(options.ca_file);
        Hosts { settings, options, clients: Vec::new(), refusal: None }
    }

    pub(super) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Returns what the hosts say, without the size of the cluster.
    pub(super) async fn look(&mut self, volume: Volume) -> (View, Option<Quorum>) {
        let Settings { hosts, own, .. } = self.settings;
        let peers = vec![Peer::Unknown; hosts.len()];
        let mut view = View {
            own: *own,
            volume,
            size: None,
            peers,
            has_quorum: false,
            members: Vec::new(),
            leads: false,
        };
        let Some((host, list)) = self.member_list(volume).await else {
            view.peers = join_all(hosts.iter().map(|host| self.ask_without_quorum(host))).await;
            if matches!(volume, Volume::Member(_)) {
                view.members = self.local_member_list(&hosts[*own]).await.unwrap_or_default();
            }
            return (view, None);
        };
        let header = list.header.unwrap_or_default();
        view.has_quorum = true;
        view.leads = host == *own && self.is_leader(host, header.member_id).await;
        let member = |it: &pb::Member| self.member(it.id, &it.peer_ur_ls, it.is_learner);
        view.members = list.members.iter().map(member).collect();
        // A follower's supervisor decides nothing about other members.
        let asked = view.members.iter().filter(|member| view.leads || member.host == Some(*own));
        for host in
            join_all(asked.map(|member| self.serving_host(member))).await.into_iter().flatten()
        {
            view.peers[host] = Peer::Serves;
        }
        let etcd = self.clients[host].clone();
        let endpoint = hosts[host].client_url.to_string();
        (view, Some(Quorum { etcd, endpoint, cluster: header.cluster_id }))
    }

    /// Returns whether the member on `host` reports `id` as the leader.
    async fn is_leader(&self, host: usize, id: u64) -> bool {
        let endpoint = self.settings.hosts[host].client_url.as_str();
        self.clients[host].status(endpoint).await.is_ok_and(|status| status.leader == id)
    }

    fn member(&self, id: u64, peer_urls: &[String], is_learner: bool) -> Member {
        let has_url = |host: &Host| peer_urls.iter().any(|url| url == host.peer_url.as_str());
        Member { id, host: self.settings.hosts.iter().position(has_url), is_learner }
    }

    /// Returns a linearizable member list and its source, which is this host if possible.
    async fn member_list(&mut self, volume: Volume) -> Option<(usize, pb::MemberListResponse)> {
        let Settings { hosts, own, .. } = self.settings;
        let password = self.settings.root_password().ok().flatten();
        let login = password.map(|password| Login::Password { user: "root".to_owned(), password });
        if self.clients.is_empty() || login != self.options.login {
            self.options.login = login;
            self.clients = hosts.iter().map(|_| Etcd::new(self.options.clone())).collect();
        }
        let refusal = std::cell::Cell::new(None);
        let ask = async |host: usize| {
            let list = self.clients[host].member_list(hosts[host].client_url.as_str()).await;
            let list = list.map_err(|error| refusal.set(refusal.take().or(why_refused(&error))))?;
            let id = list.header.map_or(0, |header| header.member_id);
            let url = hosts[host].peer_url.to_string();
            let is_there =
                list.members.iter().any(|it| it.id == id && it.peer_ur_ls.contains(&url));
            if is_there { Ok((host, list)) } else { Err(()) }
        };
        let mut found =
            if matches!(volume, Volume::Member(_)) { ask(*own).await.ok() } else { None };
        if found.is_none() && hosts.len() > 1 {
            let others = (0..hosts.len()).filter(|host| host != own);
            found = select_ok(others.map(|host| ask(host).boxed_local())).await.ok().map(|it| it.0);
        }
        self.refusal = refusal.take().filter(|_| found.is_none());
        found
    }

    /// Returns the members that a host's member knows. Its peer port answers without a quorum.
    async fn local_member_list(&self, host: &Host) -> Option<Vec<Member>> {
        #[derive(serde::Deserialize)]
        struct Listed {
            id: u64,
            #[serde(rename = "peerURLs")]
            peer_urls: Vec<String>,
            #[serde(rename = "isLearner", default)]
            is_learner: bool,
        }
        let url = host.peer_url.as_str();
        let text = get(url, &tls_options(&self.settings.member.peer_tls), "/members").await?;
        let listed: Vec<Listed> = serde_json::from_str(&text).ok()?;
        Some(listed.iter().map(|it| self.member(it.id, &it.peer_urls, it.is_learner)).collect())
    }

    /// Returns how the response of a waiting supervisor begins. It has the founder, because hosts
    /// that list each other in different orders would both found a cluster.
    fn greeting(&self, host: &Host) -> String {
        format!("{} {}", self.settings.hosts[0].peer_url, host.peer_url)
    }

    async fn ask_without_quorum(&self, host: &Host) -> Peer {
        if self.local_member_list(host).await.is_some() {
            return self.committed_index(host).await.map_or(Peer::Unknown, Peer::Survivor);
        }
        let plain = host.peer_url.as_str().replacen("https:", "http:", 1);
        let body = get(&plain, &Options::default(), "/supervisor").await.unwrap_or_default();
        match body.strip_prefix(&self.greeting(host)) {
            Some(" new") => Peer::New,
            Some(" unusable") => Peer::Unusable,
            state => state
                .and_then(|state| state.strip_prefix(" foreign ")?.parse().ok())
                .map_or(Peer::Unknown, Peer::Foreign),
        }
    }

    /// Returns the commit index of a member, which without a quorum only a metrics listener tells.
    /// Members that have none on all addresses count as equal.
    async fn committed_index(&self, host: &Host) -> Option<u64> {
        let is_public = |url: &&Url| matches!(url.host(), "0.0.0.0" | "::");
        let Some(url) = self.settings.member.listen_metrics_urls.iter().find(is_public) else {
            return Some(0);
        };
        let options = if url.is_tls() { &self.options } else { &Options::default() };
        let text = get(url.with_host(host.peer_url.host()).as_str(), options, "/metrics").await?;
        let value =
            text.lines().find_map(|it| it.strip_prefix("etcd_server_proposals_committed_total "));
        value?.parse::<f64>().ok().map(|index| index as u64)
    }

    /// Returns the host of a member if it serves. A learner accepts no login, so HTTP is used.
    async fn serving_host(&self, member: &Member) -> Option<usize> {
        let path = format!("/health?exclude=NOSPACE&serializable={}", member.is_learner);
        let url = self.settings.hosts[member.host?].client_url.as_str();
        get(url, &self.options, &path).await.and(member.host)
    }

    /// Listens on the peer port, and returns the task that answers other supervisors.
    pub(super) fn answer_with(
        &self,
        volume: Volume,
        data: &DataDir,
    ) -> Result<impl Future<Output = Infallible> + use<>> {
        let url = self.settings.member.listen_peer_urls.first().context("no --listen-peer-urls")?;
        let address = mainstay_types::url::Origin::parse(url.as_str()).context("no peer port")?;
        let listener = mainstay_connections::bind_tcp(address.host(), false)
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
            .and_then(tokio::net::TcpListener::from_std)
            .with_context(|| format!("cannot listen on {url}"))?;
        let state = match volume {
            Volume::New => "new".to_owned(),
            // Other hosts do not count this data as lost, and so offer no recovery without it.
            Volume::Diverged(_) => "diverged".to_owned(),
            // A copy is restored from its database alone, so its log does not count.
            Volume::Foreign(_) => {
                let index = data.applied_index().unwrap_or_else(|error| {
                    warn!(
                        "cannot read {}, so other copies are preferred: {error:#}",
                        data.db().display()
                    );
                    0
                });
                format!("foreign {index}")
            }
            _ => "unusable".to_owned(),
        };
        let body = format!("{} {state}", self.greeting(&self.settings.hosts[self.settings.own]));
        let response = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        Ok(async move {
            loop {
                let Ok((mut socket, _)) = listener.accept().await else {
                    tokio::time::sleep(TIMEOUT).await;
                    continue;
                };
                let response = response.clone();
                tokio::spawn(timeout(TIMEOUT, async move {
                    // Members also connect, and must not take this for a member's response.
                    let mut request = [0; 1024];
                    let len = socket.read(&mut request).await?;
                    let is_asked = request[..len].starts_with(b"GET /supervisor ");
                    socket.write_all(if is_asked { response.as_bytes() } else { b"" }).await
                }));
            }
        })
    }
}

async fn get(endpoint: &str, options: &Options, path: &str) -> Option<String> {
    timeout(TIMEOUT, http_get(endpoint, options, path)).await.ok()?.ok()
}

/// Returns the text of an error that waiting does not end: one of a password or a certificate.
fn why_refused(error: &EtcdError) -> Option<String> {
    let first: &(dyn std::error::Error + 'static) = error;
    let causes = std::iter::successors(Some(first), |cause| cause.source());
    // TLS reports a rejected certificate as invalid data.
    let is_tls_failure = causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::InvalidData);
    let is_denied =
        [AUTH_FAILED, PERMISSION_DENIED, USER_EMPTY].iter().any(|named| error.is(named));
    let is_bad_file =
        matches!(error, EtcdError::Connect(cause) if matches!(**cause, ConnectError::File { .. }));
    (is_tls_failure || is_denied || is_bad_file).then(|| error.to_string())
}

/// Returns the options of a client that has the member's own certificate.
fn tls_options(files: &TlsFiles) -> Options {
    let pair =
        |cert: &Option<_>, key: &Option<_>| Option::zip(Clone::clone(cert), Clone::clone(key));
    Options {
        ca_file: files.trusted_ca.clone(),
        identity: pair(&files.client_cert, &files.client_key).or(pair(&files.cert, &files.key)),
        skip_verify: files.auto,
        ..Options::default()
    }
}
