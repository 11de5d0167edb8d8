//! The member list format `name=url,name=url`, used by `--initial-cluster`, DNS and discovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mainstay_config::{ParseUrlError, Url};
use mainstay_membership::{Member, member_id};
use mainstay_types::MemberId;

/// An invalid initial member list. The messages follow etcd's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitialClusterError {
    /// A URL is not a valid peer URL.
    #[error(transparent)]
    Url(#[from] ParseUrlError),
    /// A member's ID is 0, which is reserved.
    #[error("cannot use 0 as member id")]
    ZeroId,
    /// Two members have the same ID.
    #[error("member exists with identical ID {id} ({name})")]
    DuplicateId {
        /// The ID that both members have.
        id: MemberId,
        /// The name of the second member.
        name: String,
    },
}

/// Members by name, each with its sorted peer URLs (etcd's `URLsMap`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster {
    by_name: BTreeMap<String, Vec<Url>>,
}

impl InitialCluster {
    /// Parses `name=url,...`. A repeated name adds a URL to its member. Skips empty entries.
    ///
    /// # Errors
    /// Fails with etcd's message if a URL is not a valid peer URL.
    pub fn parse(text: &str) -> Result<InitialCluster, InitialClusterError> {
        let mut list = InitialCluster::default();
        for entry in text.split(',').filter(|entry| !entry.is_empty()) {
            let (name, url) = entry.split_once('=').unwrap_or((entry, ""));
            let url = Url::parse(url)?;
            list.by_name.entry(name.to_owned()).or_default().push(url);
        }

        for urls in list.by_name.values_mut() {
            urls.sort();
        }
        Ok(list)
    }

    /// Returns a list with one member.
    pub fn single_member(name: &str, urls: &[Url]) -> InitialCluster {
        let mut urls = urls.to_vec();
        urls.sort();
        InitialCluster { by_name: BTreeMap::from([(name.to_owned(), urls)]) }
    }

    /// Returns the sorted peer URLs of the member `name`, or `None` if it is not listed.
    pub fn peer_urls(&self, name: &str) -> Option<&[Url]> {
        self.by_name.get(name).map(Vec::as_slice)
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Returns whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns whether any member is reached over TLS.
    pub(crate) fn has_tls_url(&self) -> bool {
        self.by_name.values().flatten().any(Url::is_tls)
    }

    /// Returns whether any URL is listed twice, for the same member or for different members.
    pub fn has_duplicate_url(&self) -> bool {
        let urls = self.by_name.values().flatten();
        let unique_urls: BTreeSet<&Url> = urls.clone().collect();
        unique_urls.len() < urls.count()
    }

    /// Returns the members sorted by ID. Each ID is derived from the peer URLs and `token`.
    ///
    /// # Errors
    /// Fails if two members have the same ID, or if an ID is the reserved value 0.
    pub fn initial_members(&self, token: &str) -> Result<Vec<Member>, InitialClusterError> {
        let mut members = BTreeMap::new();
        for (name, urls) in &self.by_name {
            let peer_urls: Vec<String> = urls.iter().map(Url::to_string).collect();
            let id = member_id(&peer_urls, token, None);
            if id == MemberId::NONE {
                return Err(InitialClusterError::ZeroId);
            }

            let member = Member { id, peer_urls, name: name.clone(), ..Member::default() };
            if members.insert(id, member).is_some() {
                return Err(InitialClusterError::DuplicateId { id, name: name.clone() });
            }
        }
        Ok(members.into_values().collect())
    }
}

impl fmt::Display for InitialCluster {
    /// Formats the members sorted by name, as etcd does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut pairs: Vec<String> = self
            .by_name
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
            .collect();
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_cluster_groups_and_sorts_urls_by_member_name() {
        let list =
            InitialCluster::parse("b=http://b:1,,a=http://z:1,a=http://a:1").expect("valid list");
        assert_eq!(list.to_string(), "a=http://a:1,a=http://z:1,b=http://b:1");
        assert_eq!(list.len(), 2);
        assert_eq!(list.peer_urls("a").map(<[Url]>::len), Some(2));
        assert!(!list.has_duplicate_url() && !list.is_empty());
        assert!(InitialCluster::parse("").expect("an empty list is valid").is_empty());
    }

    #[test]
    fn url_shared_by_two_members_is_detected_as_duplicate() {
        assert!(
            InitialCluster::parse("a=http://a:1,b=http://a:1")
                .expect("valid list")
                .has_duplicate_url()
        );
    }

    #[test]
    fn initial_cluster_rejects_member_without_url() {
        let error = InitialCluster::parse("a").expect_err("the URL is missing");
        assert_eq!(error.to_string(), "URL scheme must be http, https, unix, or unixs: ");
    }

    #[test]
    fn initial_member_id_matches_upstream() {
        // The ID is from etcd 3.5.16 with `--name n1 --initial-cluster n1=http://127.0.0.1:23800`.
        let list = InitialCluster::parse("n1=http://127.0.0.1:23800").expect("valid list");
        let members = list.initial_members("etcd-cluster").expect("valid IDs");
        assert_eq!(members[0].id.to_string(), "2e1259d415f2a040");
    }

    #[test]
    fn initial_cluster_rejects_duplicate_member_ids() {
        let list = InitialCluster::parse("a=http://a:1,b=http://a:1").expect("valid list");
        let error = list.initial_members("t").expect_err("equal URLs produce equal IDs");
        assert!(error.to_string().contains("identical ID"));
    }
}
