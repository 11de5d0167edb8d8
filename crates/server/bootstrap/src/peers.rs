//! Queries to other members before this one starts (http.md 4).

use std::time::Duration;

use mainstay_config::{Url, number};
use mainstay_membership::{Member, parse_member_id};
use mainstay_types::{ClusterId, ETCD_VERSION, Version};
use serde::Deserialize;
use tracing::warn;

use crate::http::{Http, HttpError, HttpRequest, Target};

/// Reason why a query to other members has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("failed to get raft cluster member(s) from the given URLs")]
    EmptyCluster,
    #[error("could not retrieve cluster information from the given URLs")]
    NoReply,
    #[error("the member has no peer URL")]
    NoUrl,
    #[error("not a list of members: {0}")]
    Members(serde_json::Error),
    #[error("failed to parse cluster ID {0:?}")]
    ClusterId(String),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Json(serde_json::Error),
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    #[error(transparent)]
    Bool(#[from] number::NumberError),
}

/// Cluster as one of its members describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExistingCluster {
    /// Id of the cluster.
    pub(crate) cluster: ClusterId,
    /// Members by ascending id; at least one.
    pub(crate) members: Vec<Member>,
}

/// Queries `/members` at each URL in turn, until a reply has `listed` members. If none has, the
/// first reply is returned.
///
/// etcd always takes the first reply. There a new member fails if the queried member has not
/// applied the addition yet.
///
/// # Errors
/// No member answers, or the first reply has no members, in etcd's words.
pub(crate) async fn members(
    http: &Http,
    urls: &[Url],
    listed: usize,
    within: Duration,
) -> Result<ExistingCluster, QueryError> {
    let mut first: Option<ExistingCluster> = None;
    for url in urls {
        match members_of(http, url, within).await {
            Ok(existing) if existing.members.is_empty() && first.is_none() => {
                return Err(QueryError::EmptyCluster);
            }
            Ok(existing) => {
                let same = first.as_ref().is_none_or(|first| first.cluster == existing.cluster);
                if same && existing.members.len() == listed {
                    return Ok(existing);
                }
                first.get_or_insert(existing);
            }
            Err(error) => {
                warn!(address = %format!("{url}/members"), error = %error, "failed to get cluster response");
            }
        }
    }
    first.ok_or(QueryError::NoReply)
}

/// Queries `/members` at all URLs concurrently, and returns the first list that is not empty. etcd
/// queries in turn, so the initial members of a cluster, which listen but do not reply yet, wait
/// for each other one by one.
pub(crate) async fn members_of_any(
    http: &Http,
    urls: Vec<Url>,
    within: Duration,
) -> Option<ExistingCluster> {
    let mut asking = tokio::task::JoinSet::new();
    for url in urls {
        let http = http.clone();
        asking.spawn(async move { members_of(&http, &url, within).await });
    }
    while let Some(answer) = asking.join_next().await {
        if let Ok(Ok(existing)) = answer
            && !existing.members.is_empty()
        {
            return Some(existing);
        }
    }
    None
}

async fn members_of(
    http: &Http,
    url: &Url,
    within: Duration,
) -> Result<ExistingCluster, QueryError> {
    let answer = http.request(&Target::peer(url), HttpRequest::get("/members"), within).await?;
    // As in etcd, the body decides, not the status.
    let rows: Vec<serde_json::Value> =
        serde_json::from_slice(&answer.body).map_err(QueryError::Members)?;
    let member = |row: serde_json::Value| Member::from_json(row.to_string().as_bytes());
    let mut members = rows.into_iter().map(member).collect::<Result<Vec<Member>, _>>();
    if let Ok(members) = &mut members {
        members.sort_by_key(|member| member.id);
        members.dedup_by_key(|member| member.id);
    }
    let id = answer.header("X-Etcd-Cluster-ID");
    let cluster = parse_member_id(id).ok_or_else(|| QueryError::ClusterId(id.to_owned()))?;
    Ok(ExistingCluster {
        cluster: ClusterId(cluster.0),
        members: members.map_err(QueryError::Members)?,
    })
}

/// A member to query, with its URLs from the flags.
#[derive(Clone, Debug)]
pub(crate) struct Remote {
    /// Id in the cluster, for the log.
    pub(crate) id: String,
    /// URLs in the order of the queries.
    pub(crate) urls: Vec<Url>,
}

/// Returns whether this member can work in the cluster of `remotes`: at least one cluster version
/// is known, and this release supports all known ones.
pub(crate) async fn is_compatible(http: &Http, remotes: &[Remote], within: Duration) -> bool {
    let mut versions = Vec::new();
    for remote in remotes {
        match version_of(http, remote, within).await {
            Ok(cluster) => versions.push((remote.id.as_str(), cluster)),
            Err(error) => {
                warn!("remote-member-id" = %remote.id, error = %error, "failed to get version");
            }
        }
    }
    let window = VersionRange::of(downgrade_enabled(http, remotes, within).await);
    window.contains_all(&versions)
}

/// Range of cluster versions that a member may join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VersionRange {
    min: Version,
    max: Version,
}

/// Version of a new cluster, until its leader has set another.
const NEW_CLUSTER: Version = Version::major_minor(3, 0);
/// Oldest version that this release works with. etcd's is 3.0.
const OLDEST_SUPPORTED: Version = Version::major_minor(3, 5);

impl VersionRange {
    /// Returns the range. During a downgrade, a member joins only if the cluster's version is one
    /// minor above its own: this is the member that is downgraded.
    fn of(downgrading: bool) -> VersionRange {
        let own = ETCD_VERSION.without_patch();
        if downgrading {
            let above = Version::major_minor(own.major, own.minor + 1);
            VersionRange { min: above, max: above }
        } else {
            VersionRange { min: NEW_CLUSTER, max: own }
        }
    }

    fn contains_all(self, versions: &[(&str, String)]) -> bool {
        let mut known = false;
        for (id, text) in versions {
            // A version has three parts. A new cluster replies "not_decided".
            let version = Some(text).filter(|text| text.matches('.').count() == 2);
            let Some(version) = version.and_then(|text| text.parse::<Version>().ok()) else {
                warn!(
                    "remote-member-id" = id,
                    "remote-member-cluster-version" = %text,
                    "failed to parse cluster version of remote member"
                );
                continue;
            };
            let old = version < OLDEST_SUPPORTED && version != NEW_CLUSTER;
            if version < self.min || old {
                warn!(
                    "remote-member-id" = id,
                    "remote-member-cluster-version" = %version,
                    "minimum-cluster-version-supported" = %self.min.max(OLDEST_SUPPORTED),
                    "cluster version of remote member is not compatible; too low"
                );
                return false;
            }
            if version > self.max {
                warn!(
                    "remote-member-id" = id,
                    "remote-member-cluster-version" = %version,
                    "maximum-cluster-version-supported" = %self.max,
                    "cluster version of remote member is not compatible; too high"
                );
                return false;
            }
            known = true;
        }
        known
    }
}

/// Reply to `GET /version`, reduced to the cluster's version.
#[derive(Deserialize)]
struct Versions {
    #[serde(default, rename = "etcdcluster")]
    cluster: String,
}

async fn version_of(http: &Http, remote: &Remote, within: Duration) -> Result<String, QueryError> {
    first_reply(http, remote, "/version", within, |body| {
        serde_json::from_slice::<Versions>(body).map(|v| v.cluster).map_err(QueryError::Json)
    })
    .await
}

/// Returns the first member's reply, or false if no member replies.
async fn downgrade_enabled(http: &Http, remotes: &[Remote], within: Duration) -> bool {
    for remote in remotes {
        let read = |body: &[u8]| {
            let text = str::from_utf8(body)?;
            Ok(number::parse_bool(text)?)
        };
        match first_reply(http, remote, "/downgrade/enabled", within, read).await {
            Ok(enabled) => return enabled,
            Err(error) => {
                warn!(
                    "remote-member-id" = %remote.id,
                    error = %error,
                    "failed to get downgrade enabled status"
                );
            }
        }
    }
    false
}

/// Queries the URLs of a member until one gives a valid reply, else returns the last error.
async fn first_reply<T>(
    http: &Http,
    remote: &Remote,
    path: &str,
    within: Duration,
    read: impl Fn(&[u8]) -> Result<T, QueryError>,
) -> Result<T, QueryError> {
    let mut last = QueryError::NoUrl;
    for url in &remote.urls {
        let address = format!("{url}{path}");
        let answer = http.request(&Target::peer(url), HttpRequest::get(path), within).await;
        last = match answer {
            Ok(answer) => match read(&answer.body) {
                Ok(found) => return Ok(found),
                Err(e) => {
                    warn!(address = %address, "remote-member-id" = %remote.id, error = %e, "failed to unmarshal response");
                    e
                }
            },
            Err(e) => {
                warn!(address = %address, "remote-member-id" = %remote.id, error = %e, "failed to reach the peer URL");
                e.into()
            }
        };
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_joined_within_the_window_of_versions() {
        for (downgrading, clusters, fits) in [
            (false, vec!["3.7.0"], true),
            (false, vec!["3.5.0", "3.5.0"], true),
            (false, vec!["3.0.0"], true),
            (false, vec!["3.4.0"], false),
            (false, vec!["2.3.0"], false),
            (false, vec!["3.8.0"], false),
            (false, vec!["3.7.1"], false),
            (false, vec!["3.6.0", "3.8.0"], false),
            (false, vec!["not_decided"], false),
            (false, vec!["not_decided", "3.6.0"], true),
            (false, vec!["3.6"], false),
            (false, vec![""], false),
            (false, vec![], false),
            (true, vec!["3.8.0"], true),
            (true, vec!["3.7.0"], false),
            (true, vec!["3.9.0"], false),
        ] {
            let versions: Vec<(&str, String)> =
                clusters.iter().map(|text| ("1", (*text).to_owned())).collect();
            assert_eq!(
                VersionRange::of(downgrading).contains_all(&versions),
                fits,
                "{downgrading} {clusters:?}"
            );
        }
    }
}
