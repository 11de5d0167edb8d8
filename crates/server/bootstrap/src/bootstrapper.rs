//! Reads the initial member list from the flags, and checks it before a cluster is created (etcd's
//! `PeerURLsMapAndToken` and `bootstrapNewClusterNoWAL`).

use std::time::Duration;

use mainstay_config::{ClusterState, Config, Url};
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::{Member, member_id};
use mainstay_types::MemberId;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::discovery_error::DiscoveryError;
use crate::http::Http;
use crate::list::MemberList;
use crate::resolver::Resolver;
use crate::url_compare::UrlComparer;
use crate::{Error, Timeouts, discovery_v2, discovery_v3, peers, srv, tls};

/// Configuration, resolver and HTTP client of a bootstrap.
pub(crate) struct Bootstrapper<'a, N> {
    pub(crate) config: &'a Config,
    pub(crate) resolver: N,
    pub(crate) http: Http,
    pub(crate) timeouts: Timeouts,
}

impl<'a, N: Resolver> Bootstrapper<'a, N> {
    pub(crate) fn new(config: &'a Config, names: N, waits: Timeouts) -> Result<Self, Error> {
        let http = Http {
            tls: tls::peer_tls(config)?,
            server_name: None,
            // As in etcd: 1 s for the queue, and an election timeout.
            dial_timeout: Duration::from_secs(1) + config.election_timeout,
            proxy: None,
            uses_proxy_variables: true,
        };
        Ok(Bootstrapper { config, resolver: names, http, timeouts: waits })
    }

    pub(crate) async fn run(&mut self) -> Result<Bootstrap, Error> {
        let (list, token) = self.list().await?;
        self.http.server_name = srv::peer_server_name(self.config, &list);
        match self.config.initial_cluster_state {
            ClusterState::New => self.create_cluster(&list, &token).await,
            ClusterState::Existing => self.join(&list, &token).await,
        }
    }

    /// Returns the member list from the flags, and the token that is part of all ids. With a
    /// discovery service, the list has only this member, and the token is the service's.
    async fn list(&self) -> Result<(MemberList, String), Error> {
        let config = self.config;
        let token = config.initial_cluster_token.clone();
        let alone = || MemberList::of(&config.name, &config.initial_advertise_peer_urls);
        if !config.discovery.endpoints.is_empty() {
            return Ok((alone(), config.discovery.token.clone()));
        }
        if !config.discovery_url.is_empty() {
            return Ok((alone(), config.discovery_url.clone()));
        }
        let text = if config.discovery_srv.is_empty() {
            config.initial_cluster.clone()
        } else {
            srv::members(config, &self.resolver).await.map_err(Error::setup)?
        };
        let list = MemberList::parse(&text).map_err(Error::setup)?;
        if !config.discovery_srv.is_empty() && list.urls_of(&config.name).is_none() {
            let why = format!("cannot find local etcd member {:?} in SRV records", config.name);
            return Err(Error::Setup(why));
        }
        Ok((list, token))
    }

    async fn create_cluster(&self, list: &MemberList, token: &str) -> Result<Bootstrap, Error> {
        self.check_has_local(list)?;
        self.check_advertised_urls(list).await?;
        if list.has_duplicate_url() {
            return Err(Error::Refused(format!("initial cluster {list} has duplicate url")));
        }
        let members = list.initial_members(token).map_err(Error::refused)?;
        // Use the listed URLs for the id, because they may name hosts that are advertised by
        // address.
        let own = list.urls_of(&self.config.name).unwrap_or_default();
        let own: Vec<String> = own.iter().map(Url::to_string).collect();
        let me = member_id(&own, token, None);
        self.check_not_bootstrapped(me, &members).await?;
        if !self.discovers() {
            return Ok(Bootstrap::New { me, members });
        }
        let found = if self.config.discovery_url.is_empty() {
            info!("Bootstrapping cluster using v3 discovery.");
            discovery_v3::join(&self.config.discovery, me, &list.to_string(), self.timeouts).await
        } else {
            let url = &self.config.discovery_url;
            let proxy = &self.config.discovery_proxy;
            discovery_v2::join(url, me, &list.to_string(), proxy, self.timeouts).await
        };
        let text = found.map_err(|why| self.discovery_error(&why))?;
        let all = MemberList::parse(&text).map_err(Error::refused)?;
        if all.has_duplicate_url() {
            return Err(Error::Refused(format!("discovery cluster {all} has duplicate url")));
        }
        let members = all.initial_members(token).map_err(Error::refused)?;
        // If two members share a name, this member is missing from the list. etcd would start with
        // an id that no other member knows.
        if !members.iter().any(|member| member.id == me) {
            return Err(self.discovery_error(&DiscoveryError::DuplicateName));
        }
        Ok(Bootstrap::New { me, members })
    }

    /// Returns whether a discovery service provides the member list.
    pub(crate) fn discovers(&self) -> bool {
        !self.config.discovery.endpoints.is_empty() || !self.config.discovery_url.is_empty()
    }

    /// Returns the timeout of a request to a running member (etcd's `ReqTimeout`).
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.config.election_timeout
    }

    pub(crate) fn check_has_local(&self, list: &MemberList) -> Result<(), Error> {
        let name = &self.config.name;
        match list.urls_of(name) {
            Some(_) => Ok(()),
            None => Err(Error::Refused(format!(
                "couldn't find local name {name:?} in the initial cluster configuration"
            ))),
        }
    }

    /// Checks that this member is listed with the URLs that it advertises. The texts are etcd's.
    async fn check_advertised_urls(&self, list: &MemberList) -> Result<(), Error> {
        let name = &self.config.name;
        let advertised = &self.config.initial_advertise_peer_urls;
        let listed = list.urls_of(name).unwrap_or_default();
        let comparer = UrlComparer {
            resolver: &self.resolver,
            deadline: Instant::now() + self.timeouts.resolve,
            pause: self.timeouts.resolve_pause,
        };
        let Err(why) = comparer.check_equal(advertised, listed).await else { return Ok(()) };
        let lacking = |these: &[Url], those: &[Url]| -> Vec<String> {
            let missing = these.iter().filter(|url| !those.contains(url));
            missing.map(Url::to_string).collect()
        };
        let all = advertised.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
        let own = MemberList::of(name, advertised);
        let extra = lacking(listed, advertised);
        let missing = lacking(advertised, listed);
        Err(Error::Refused(if !extra.is_empty() {
            let extra: Vec<String> = extra.iter().map(|url| format!("{name}={url}")).collect();
            format!(
                "--initial-cluster has {} but missing from --initial-advertise-peer-urls={all} \
                 ({why})",
                extra.join(",")
            )
        } else if !missing.is_empty() {
            format!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={own}",
                missing.join(",")
            )
        } else {
            format!("failed to resolve {all} to match --initial-cluster={own} ({why})")
        }))
    }

    /// Refuses a member that has run before and now has an empty directory: it has lost its vote,
    /// and could vote twice. If no other member replies, the start is allowed.
    async fn check_not_bootstrapped(&self, me: MemberId, members: &[Member]) -> Result<(), Error> {
        let urls = self.urls_of_others(members);
        let asked = peers::members_of_any(&self.http, urls, self.timeouts.previous_run).await;
        let Some(existing) = asked else { return Ok(()) };
        match existing.members.iter().find(|known| known.id == me) {
            Some(known) if !known.client_urls.is_empty() => {
                Err(Error::Refused(format!("member {me} has already been bootstrapped")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the peer URLs of the other members, sorted by their text.
    pub(crate) fn urls_of_others(&self, members: &[Member]) -> Vec<Url> {
        let others = members.iter().filter(|member| member.name != self.config.name);
        let mut urls: Vec<Url> = others
            .flat_map(|member| &member.peer_urls)
            .filter_map(|url| Url::parse(url).ok())
            .collect();
        urls.sort();
        urls
    }

    /// Logs advice, as etcd does, and returns the error.
    fn discovery_error(&self, why: &DiscoveryError) -> Error {
        let v3 = &self.config.discovery;
        if v3.endpoints.is_empty() {
            let url = &self.config.discovery_url;
            discovery_v2::explain(why, url, self.config);
        } else {
            warn!(
                "discovery-token" = %v3.token,
                "discovery-endpoints" = %v3.endpoints.join(","),
                error = %why,
                "failed to bootstrap; discovery token was already used"
            );
            warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
        Error::Discovery(why.to_string())
    }
}
