//! Joins a running cluster (etcd's `bootstrapExistingClusterNoWAL`).

use std::fmt::Write as _;

use mainstay_config::Url;
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::Member;
use mainstay_types::MemberId;
use tokio::time::Instant;
use tracing::warn;

use crate::bootstrapper::Bootstrapper;
use crate::list::MemberList;
use crate::peers::{ExistingCluster, Remote};
use crate::resolver::Resolver;
use crate::url_compare::{UrlComparer, UrlMismatch};
use crate::{Error, peers};

/// Reason why the listed members are not those of the running cluster.
#[derive(Debug, thiserror::Error)]
enum MatchError {
    #[error("member count is unequal")]
    Count,
    #[error("failed to parse string to URL: {0:?}")]
    Url(String),
    #[error(
        "PeerURLs: no match found for existing member ({id}, [{}]), last resolver error ({})",
        urls.join(" "),
        last.as_ref().map_or("no listed member matches this member".to_owned(), ToString::to_string)
    )]
    NoMatch { id: MemberId, urls: Vec<String>, last: Option<Box<UrlMismatch>> },
    #[error("two members of the cluster have the same peer URLs")]
    SameUrls,
}

impl<N: Resolver> Bootstrapper<'_, N> {
    pub(crate) async fn join(&self, list: &MemberList, token: &str) -> Result<Bootstrap, Error> {
        let refused = |why: String| Err(Error::Refused(why));
        self.check_has_local(list)?;
        if list.has_duplicate_url() {
            return refused(format!("initial cluster {list} has duplicate url"));
        }
        if self.discovers() {
            return refused(
                "discovery URL should not be set when joining existing initial cluster".to_owned(),
            );
        }
        let local = list.initial_members(token).map_err(Error::refused)?;
        let urls = self.urls_of_others(&local);
        let within = self.timeouts.members;
        let existing = match peers::members(&self.http, &urls, local.len(), within).await {
            Ok(existing) => existing,
            Err(e) => return refused(format!("cannot fetch cluster info from peer urls: {e}")),
        };
        let ids = match self.match_members(&local, &existing).await {
            Ok(ids) => ids,
            Err(e) => {
                return refused(format!(
                    "error validating peerURLs {}: {e}",
                    format_cluster(&existing)
                ));
            }
        };
        let mine = local.iter().position(|member| member.name == self.config.name);
        let mine = mine.expect("every name of the list is a founder, and this one is in it");
        let me = ids[mine];
        let others = local.iter().zip(&ids).enumerate().filter(|(n, _)| *n != mine);
        let remotes: Vec<Remote> = others
            .map(|(_, (member, id))| Remote { id: id.to_string(), urls: urls_of(member) })
            .collect();
        if !peers::is_compatible(&self.http, &remotes, self.request_timeout()).await {
            return refused("incompatible with current running cluster".to_owned());
        }
        let learners = existing.members.iter().filter(|member| member.is_learner).count();
        if learners as u64 > self.config.max_learners {
            return refused("membership: too many learner members in cluster".to_owned());
        }
        if existing.members.iter().any(|member| member.id == me && member.is_started()) {
            warn!(
                "local-member-id" = %me,
                "this member has run before and its data directory is gone: its votes are lost. \
                 If its disk is not mounted, stop the member and mount it. Otherwise remove the \
                 member and add it again when the cluster can keep its quorum without it"
            );
        }
        Ok(Bootstrap::Join { cluster: existing.cluster, me, members: existing.members })
    }

    /// Matches the listed members with those of the running cluster by their URLs, and returns
    /// their ids.
    async fn match_members(
        &self,
        local: &[Member],
        existing: &ExistingCluster,
    ) -> Result<Vec<MemberId>, MatchError> {
        if local.len() != existing.members.len() {
            return Err(MatchError::Count);
        }
        let comparer = UrlComparer {
            resolver: &self.resolver,
            deadline: Instant::now() + self.timeouts.resolve,
            pause: self.timeouts.resolve_pause,
        };
        let mut ids: Vec<Option<MemberId>> = vec![None; local.len()];
        for member in &existing.members {
            let theirs = parsed(&member.peer_urls)?;
            let mut last = None;
            let mut found = false;
            for (id, ours) in ids.iter_mut().zip(local) {
                match comparer.check_equal(&theirs, &urls_of(ours)).await {
                    Ok(()) => {
                        *id = Some(member.id);
                        found = true;
                        break;
                    }
                    Err(why) => last = Some(Box::new(why)),
                }
            }
            if !found {
                let urls = member.peer_urls.clone();
                return Err(MatchError::NoMatch { id: member.id, urls, last });
            }
        }
        let all: Option<Vec<MemberId>> = ids.into_iter().collect();
        all.ok_or(MatchError::SameUrls)
    }
}

/// Returns the peer URLs of a listed member.
fn urls_of(member: &Member) -> Vec<Url> {
    parsed(&member.peer_urls).expect("they were URLs when they were listed")
}

fn parsed(urls: &[String]) -> Result<Vec<Url>, MatchError> {
    let one = |url: &String| Url::parse(url).map_err(|_| MatchError::Url(url.clone()));
    urls.iter().map(one).collect()
}

/// Formats a cluster as Go does.
fn format_cluster(existing: &ExistingCluster) -> String {
    let mut out = format!("{{ClusterID:{} Members:[", existing.cluster);
    for (n, member) in existing.members.iter().enumerate() {
        let _ = write!(
            out,
            "{}&{{ID:{} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} \
             ClientURLs:[{}]}}}}",
            if n == 0 { "" } else { " " },
            member.id,
            member.peer_urls.join(" "),
            member.is_learner,
            member.name,
            member.client_urls.join(" ")
        );
    }
    out + "] RemovedMemberIDs:[]}"
}
