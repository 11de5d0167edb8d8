//! Learns what a member may have promised whose log has lost its end. Acknowledged entries may be
//! gone, and the last vote.
//!
//! The member asks **all** other members for their terms. The highest of them, F, is the last term
//! in which it can have made a promise that still counts. Only another member can rely on a
//! promise, and that member has had the term itself: as the leader whose entries were acknowledged,
//! or as the candidate that got the vote. A member that does not answer may be such a candidate, so
//! the repair needs every response. Each member answers after a read that a quorum has confirmed,
//! so its list of members is complete.
//!
//! F is written to the disk (`forgotten`), and then the log starts anew after a db: the member's
//! own, or another's. The term becomes F + 1, so that a leader that may rely on lost entries steps
//! down. The others elect a leader without this member, and that election is the price. Until this
//! member has an entry of a term after F, it gives no votes.
//! [`mainstay_raft::Raft::has_lost_promises`] explains why that is enough.

use std::collections::BTreeMap;
use std::time::Instant;

use mainstay_membership::Member;
use mainstay_types::{MemberId, Term};

use super::Repair;
use super::replacement_db::RETRY_INTERVAL;
use super::surviving_log::SurvivingLog;
use crate::peers::transport::{FetchError, TermQuery, TermReport};
use crate::startup::error::BootError;
use crate::startup::lost_log_marker;

/// Members and their peer URLs.
type Urls = BTreeMap<MemberId, Vec<String>>;

/// Most rounds in a row in which the responses may name members that were not asked.
const DISCOVERY_ROUNDS_MAX: usize = 8;

impl Repair<'_> {
    /// Learns up to which term this member may have made promises, and records that for all later
    /// starts.
    pub(super) fn learn_promised_term(
        &self,
        surviving: &SurvivingLog,
        why: &str,
    ) -> Result<(), BootError> {
        let mut others: Urls = surviving.other_members(self).into_iter().collect();
        self.check_may_fetch(others.is_empty(), why)?;
        let deadline = Instant::now() + self.options.repair_timeout;
        let mut last_logged = String::new();
        let term = loop {
            let no = match self.highest_term(surviving, &mut others) {
                Ok(term) => break term,
                Err(FetchError::Never(no)) => {
                    return Err(self.not_repaired(why, unsafe_without_replies(&no)));
                }
                Err(no) => no.to_string(),
            };
            if Instant::now() >= deadline {
                return Err(self.not_repaired(why, unsafe_without_replies(&no)));
            }
            if no != last_logged {
                tracing::warn!(reason = %no, "not all members have reported their term; asking again");
                last_logged = no;
            }
            std::thread::sleep(RETRY_INTERVAL.min(self.options.repair_timeout));
        };
        // The terms that are left in the log count as well.
        let term = term.max(surviving.term());
        lost_log_marker::write(self.disk, self.options, surviving.identity, term)
    }

    /// Returns the highest term of all other members, of which `others` are known.
    fn highest_term(
        &self,
        surviving: &SurvivingLog,
        others: &mut Urls,
    ) -> Result<Term, FetchError> {
        for _ in 0..DISCOVERY_ROUNDS_MAX {
            if let Some(term) = self.highest_term_of(surviving, others)? {
                return Ok(term);
            }
        }
        Err(FetchError::NotYet("the other members keep reporting additional members".to_owned()))
    }

    /// Returns the highest term of `others`. If the responses name members that were not asked, or
    /// new URLs of a silent one, replaces `others` by the named members and returns `None`.
    fn highest_term_of(
        &self,
        surviving: &SurvivingLog,
        others: &mut Urls,
    ) -> Result<Option<Term>, FetchError> {
        let me = surviving.identity.member;
        let asked: Vec<_> = others.iter().map(|(id, urls)| (*id, urls.clone())).collect();
        let ask = TermQuery { identity: surviving.identity, others: asked };
        let mut named = Urls::new();
        let mut highest = Term(0);
        let mut refused = BTreeMap::new();
        for (id, answer) in self.transport.query_terms(&ask) {
            match answer {
                Ok(TermReport { term, members }) => {
                    if !members.iter().any(|member| member.id == me) {
                        let no = format!("member {me} is no longer in the cluster");
                        return Err(FetchError::Never(no));
                    }
                    highest = highest.max(term);
                    named.extend(urls(members.iter(), me));
                }
                Err(no) => drop(refused.insert(id, no)),
            }
        }
        let has_moved = |id| refused.contains_key(id) && named.get(id) != others.get(id);
        if named.keys().any(|id| !others.contains_key(id) || has_moved(id)) {
            *others = named;
            return Ok(None);
        }
        // A member that is no longer named has left the cluster. Promises to it do not count, so
        // its response is not needed.
        refused.retain(|id, _| named.is_empty() || named.contains_key(id));
        let never = |no: &FetchError| matches!(no, FetchError::Never(_));
        refused.into_values().max_by_key(never).map_or(Ok(Some(highest)), Err)
    }
}

fn urls<'a>(members: impl Iterator<Item = &'a Member>, me: MemberId) -> Urls {
    let others = members.filter(|member| member.id != me);
    others.map(|member| (member.id, member.peer_urls.clone())).collect()
}

fn unsafe_without_replies(no: &str) -> String {
    format!(
        "entries that this member acknowledged, or its vote, may be in the unreadable part of \
         the log, so all other members must report their term first: {no}"
    )
}
