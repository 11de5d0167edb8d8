//! The initial members of a restored cluster.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_membership::{Member, cluster_id, member_id};
use mainstay_types::{ClusterId, MemberId};

/// Why these members cannot form a cluster; etcd's texts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitialMembersError {
    /// The member to restore is not listed.
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NotListed(String),
    /// A URL is listed twice.
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    /// Two members would share an id.
    #[error("member exists with identical ID {0} ({1})")]
    SameId(MemberId, String),
    /// A member would get the id 0, which stands for no member.
    #[error("cannot use 0 as member id")]
    NoId,
}

/// The initial members of a cluster, and the one that is restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMembers {
    /// Sorted by id.
    members: Vec<Member>,
    me: MemberId,
}

impl InitialMembers {
    /// Creates the list from the members' names and peer URLs, the token that is mixed into ids,
    /// and the name of the restored member. The URLs must have been checked.
    ///
    /// # Errors
    /// When the name is not listed, a URL is listed twice, or ids clash.
    pub fn new(
        by_name: &BTreeMap<String, Vec<String>>,
        token: &str,
        name: &str,
    ) -> Result<InitialMembers, InitialMembersError> {
        if !by_name.contains_key(name) {
            return Err(InitialMembersError::NotListed(name.to_owned()));
        }
        let mut seen = BTreeSet::new();
        if !by_name.values().flatten().all(|url| seen.insert(url)) {
            return Err(InitialMembersError::DuplicateUrl(shown(by_name)));
        }
        let mut members = BTreeMap::new();
        let mut me = MemberId::NONE;
        for (of, urls) in by_name {
            let mut peer_urls = urls.clone();
            peer_urls.sort_unstable();
            let id = member_id(&peer_urls, token, None);
            if id == MemberId::NONE {
                return Err(InitialMembersError::NoId);
            }
            if of == name {
                me = id;
            }
            let member = Member { id, peer_urls, name: of.clone(), ..Member::default() };
            if members.insert(id, member).is_some() {
                return Err(InitialMembersError::SameId(id, of.clone()));
            }
        }
        Ok(InitialMembers { members: members.into_values().collect(), me })
    }

    /// Returns the members, sorted by id. No member has client URLs yet.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the id of the restored member.
    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Returns the id of the new cluster.
    pub fn cluster(&self) -> ClusterId {
        cluster_id(self.members.iter().map(|member| member.id))
    }
}

/// Formats `name=url,...`, sorted, as etcd shows it.
fn shown(by_name: &BTreeMap<String, Vec<String>>) -> String {
    let pairs =
        by_name.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    let mut pairs: Vec<String> = pairs.collect();
    pairs.sort_unstable();
    pairs.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_name(pairs: &[(&str, &str)]) -> BTreeMap<String, Vec<String>> {
        let mut out = BTreeMap::<String, Vec<String>>::new();
        for (name, url) in pairs {
            out.entry((*name).to_owned()).or_default().push((*url).to_owned());
        }
        out
    }

    #[test]
    fn identities_are_etcds() {
        // etcd 3.5.16 --name n1 --initial-cluster n1=http://127.0.0.1:23800.
        let one = by_name(&[("n1", "http://127.0.0.1:23800")]);
        let initial_members = InitialMembers::new(&one, "etcd-cluster", "n1").expect("one member");
        assert_eq!(initial_members.me().to_string(), "2e1259d415f2a040");
        assert_eq!(initial_members.cluster(), ClusterId(324_952_591_200_643_719));
    }

    #[test]
    fn invalid_initial_members_are_refused() {
        let two = by_name(&[("b", "http://b:1"), ("a", "http://a:1")]);
        let initial_members = InitialMembers::new(&two, "t", "b").expect("two members");
        assert!(initial_members.members().is_sorted_by_key(|member| member.id));
        let me = initial_members.members().iter().find(|m| m.id == initial_members.me());
        assert_eq!(me.expect("it is one of them").name, "b");
        let error = InitialMembers::new(&two, "t", "c").expect_err("nobody");
        let text = "couldn't find local name \"c\" in the initial cluster configuration";
        assert_eq!(error.to_string(), text);
        let twins = by_name(&[("b", "http://a:1"), ("a", "http://a:1")]);
        let error = InitialMembers::new(&twins, "t", "a").expect_err("twins");
        let text = "initial cluster a=http://a:1,b=http://a:1 has duplicate url";
        assert_eq!(error.to_string(), text);
    }
}
