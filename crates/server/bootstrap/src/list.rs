//! Member list in the form `name=url,name=url`, which flags, DNS and discovery share.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mainstay_config::{Url, UrlError};
use mainstay_membership::{Member, member_id};
use mainstay_types::MemberId;

/// Reason why a member list is invalid, in etcd's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    /// A URL is not a valid peer URL.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The id of a member is 0, which is reserved.
    #[error("cannot use 0 as member id")]
    ZeroId,
    /// Two members have one id.
    #[error("member exists with identical ID {id} ({name})")]
    DuplicateId {
        /// The id of both.
        id: MemberId,
        /// The name of the second member.
        name: String,
    },
}

/// Members by name, each with its sorted peer URLs (etcd's `URLsMap`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    by_name: BTreeMap<String, Vec<Url>>,
}

impl MemberList {
    /// Parses `name=url,...`. A repeated name adds a URL to its member. Empty parts are ignored.
    ///
    /// # Errors
    /// A URL is not a valid peer URL, in etcd's words.
    pub fn parse(text: &str) -> Result<MemberList, ListError> {
        let mut list = MemberList::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, url) = part.split_once('=').unwrap_or((part, ""));
            let url = Url::parse(url)?;
            list.by_name.entry(name.to_owned()).or_default().push(url);
        }
        list.by_name.values_mut().for_each(|urls| urls.sort());
        Ok(list)
    }

    /// Returns a list with one member.
    pub fn of(name: &str, urls: &[Url]) -> MemberList {
        let mut urls = urls.to_vec();
        urls.sort();
        MemberList { by_name: BTreeMap::from([(name.to_owned(), urls)]) }
    }

    /// Returns the peer URLs of a member, sorted.
    pub fn urls_of(&self, name: &str) -> Option<&[Url]> {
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

    /// Returns whether a URL occurs twice, under any names.
    pub fn has_duplicate_url(&self) -> bool {
        let mut seen = BTreeSet::new();
        !self.by_name.values().flatten().all(|url| seen.insert(url))
    }

    /// Returns the initial members with their ids, in ascending order.
    ///
    /// # Errors
    /// Two members have one id, or an id is 0, which is reserved.
    pub fn initial_members(&self, token: &str) -> Result<Vec<Member>, ListError> {
        let mut members = BTreeMap::new();
        for (name, urls) in &self.by_name {
            let peer_urls: Vec<String> = urls.iter().map(Url::to_string).collect();
            let id = member_id(&peer_urls, token, None);
            if id == MemberId::NONE {
                return Err(ListError::ZeroId);
            }
            let member = Member { id, peer_urls, name: name.clone(), ..Member::default() };
            if members.insert(id, member).is_some() {
                return Err(ListError::DuplicateId { id, name: name.clone() });
            }
        }
        Ok(members.into_values().collect())
    }
}

impl fmt::Display for MemberList {
    /// Formats the members sorted by name, as etcd does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self
            .by_name
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let mut pairs: Vec<String> = pairs.collect();
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parsed_list_is_printed_sorted_by_name() {
        let list = MemberList::parse("b=http://b:1,,a=http://z:1,a=http://a:1").expect("it fits");
        assert_eq!(list.to_string(), "a=http://a:1,a=http://z:1,b=http://b:1");
        assert_eq!(list.len(), 2);
        assert_eq!(list.urls_of("a").map(<[Url]>::len), Some(2));
        assert!(!list.has_duplicate_url() && !list.is_empty());
        assert!(MemberList::parse("").expect("nobody").is_empty());
        assert!(MemberList::parse("a=http://a:1,b=http://a:1").expect("twice").has_duplicate_url());
        let error = MemberList::parse("a").expect_err("no URL");
        assert_eq!(error.to_string(), "URL scheme must be http, https, unix, or unixs: ");
    }

    #[test]
    fn founders_have_the_identities_of_a_real_cluster() {
        // The id is from etcd 3.5.16 --name n1 --initial-cluster n1=http://127.0.0.1:23800.
        let list = MemberList::parse("n1=http://127.0.0.1:23800").expect("it fits");
        let founders = list.initial_members("etcd-cluster").expect("one");
        assert_eq!(founders[0].id.to_string(), "2e1259d415f2a040");
        let twins = MemberList::parse("a=http://a:1,b=http://a:1").expect("it fits");
        assert!(
            twins.initial_members("t").expect_err("twins").to_string().contains("identical ID")
        );
    }
}
