//! Corruption checks: compare the hashes of the members' key spaces (semantics 13; etcd,
//! `corrupt.go`).
//!
//! A member that differs gets a CORRUPT alarm, which stops all writes until an operator has acted.

mod hash_comparison;

use std::sync::Arc;
use std::time::Duration;

use mainstay_mvcc::MvccError;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use crate::peers::transport::{PeerAnswer, PeerCall, PeerHash};
use crate::request::RequestError;
use crate::shared::Shared;
use crate::threads::queue::{Receiver, RecvError};
use hash_comparison::{HashTally, PeriodicCheck};

/// Time between two looks at whether a check is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Hash that another member has reported; `None` if there is nothing to compare.
type PeerReport = (MemberId, Option<PeerHash>);

/// Reason why the check at the start keeps a member from serving.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InitialCheckError {
    #[error("{me} failed to fetch hash ({error})")]
    Hash { me: MemberId, error: Box<MvccError> },
    #[error(
        "{me} found data inconsistency with peers ({}): one of them, or this one, is damaged. \
         Copy every member's data directory first. Replace a member only if a healthy majority \
         agrees without it in `etcdctl endpoint hashkv --cluster`, and keep its directory, which \
         may be the only copy of acknowledged writes. See \"When a member has diverged\" in \
         docs/repair.md",
        peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Inconsistent { me: MemberId, peers: Vec<MemberId> },
}

/// Reason why a periodic check did not finish.
#[derive(Debug, thiserror::Error)]
enum PeriodicCheckError {
    #[error(transparent)]
    Hash(#[from] MvccError),
    #[error(transparent)]
    CatchUp(#[from] RequestError),
}

/// State of the corruption thread.
pub(crate) struct CorruptionChecker {
    pub(crate) shared: Arc<Shared>,
    /// Newest compaction whose hash was compared with that of every other member.
    checked: i64,
}

impl CorruptionChecker {
    pub(crate) fn new(shared: Arc<Shared>) -> CorruptionChecker {
        CorruptionChecker { shared, checked: 0 }
    }

    /// Runs until the channel closes.
    pub(crate) fn run(mut self, stop: &Receiver<()>) {
        let clock = Arc::clone(&self.shared.clock);
        let options = &self.shared.options;
        let periodic = options.corrupt_check_every;
        let compactions = options.compact_hash_check_every;
        let mut last = (clock.now(), clock.now());
        while let Err(RecvError::Timeout) = stop.recv_timeout(CHECK_INTERVAL) {
            let now = clock.now();
            if !self.shared.leads() {
                continue;
            }
            if periodic.is_some_and(|every| now >= last.0 + every) {
                last.0 = now;
                if let Err(error) = self.periodic_check() {
                    tracing::warn!(%error, "failed to check hash KV");
                }
            }
            if compactions.is_some_and(|every| now >= last.1 + every) {
                last.1 = now;
                self.compact_hash_check();
            }
        }
    }

    /// Compares this member's hash with the others' before the member serves (gate
    /// `InitialCorruptCheck`).
    ///
    /// # Errors
    /// When the hashes differ, or when this member cannot be hashed. The member must not serve
    /// then.
    pub(crate) fn initial_check(shared: &Shared) -> Result<(), InitialCheckError> {
        let me = shared.identity.member;
        tracing::info!("local-member-id" = %me, "starting initial corruption check");
        let own = shared.view.load_full().hash_kv(0);
        let own = own.map_err(|error| InitialCheckError::Hash { me, error: Box::new(error) })?;
        let mut differ = Vec::new();
        for (peer, report) in query_hashes(shared, own.revision) {
            let Some(report) = report.filter(|report| report.hash != own.hash) else { continue };
            let same_compaction = report.compact_revision == own.compact_revision;
            let what = if same_compaction { "hash" } else { "compact revision" };
            tracing::warn!(
                "local-member-id" = %me,
                "local-member-revision" = own.revision,
                "local-member-compact-revision" = own.compact_revision,
                "local-member-hash" = own.hash,
                "remote-peer-id" = %peer,
                "remote-peer-compact-revision" = report.compact_revision,
                "remote-peer-hash" = report.hash,
                "found different {what} values from remote peer"
            );
            if same_compaction {
                differ.push(peer);
            }
        }
        if differ.is_empty() {
            let text = "initial corruption checking passed; no corruption";
            tracing::info!("local-member-id" = %me, "{text}");
            return Ok(());
        }
        Err(InitialCheckError::Inconsistent { me, peers: differ })
    }

    fn periodic_check(&self) -> Result<(), PeriodicCheckError> {
        let shared = &self.shared;
        let hash = || shared.view.load_full().hash_kv(0);
        let before = hash()?;
        let peers = query_hashes(shared, before.revision);
        self.shared.catch_up()?;
        let after = hash()?;
        let me = shared.identity.member;
        let check = PeriodicCheck { me, before, after };
        if let Some((member, why)) = check.find_corrupt(&peers) {
            mainstay_events::emit!(
                self.shared.options.events,
                Damage(member),
                warn,
                "member-id" = %member,
                "{why}"
            );
            self.raise_alarm(member);
        }
        let checked = peers.iter().filter(|(_, report)| report.is_some()).count();
        tracing::info!("number-of-peers-checked" = checked, "finished peer corruption check");
        Ok(())
    }

    /// Compares the stored hashes of compactions, the newest first, down to the first one that all
    /// members have.
    fn compact_hash_check(&mut self) {
        let shared = Arc::clone(&self.shared);
        let me = shared.identity.member;
        tracing::info!("local-member-id" = %me, "starting compact hash check");
        let mut hashes = shared.hashes.all();
        hashes.retain(|hash| hash.revision > self.checked);
        let mut checked = 0;
        for own in hashes.iter().rev() {
            let peers = query_hashes(&shared, own.revision);
            if peers.is_empty() {
                continue;
            }
            checked += 1;
            match HashTally::count(me, own, &peers).outcome() {
                hash_comparison::Outcome::Same => {
                    self.checked = own.revision;
                    break;
                }
                hash_comparison::Outcome::Incomplete => {}
                hash_comparison::Outcome::Corrupt(members) => {
                    for member in members {
                        mainstay_events::emit!(
                            self.shared.options.events,
                            Damage(member),
                            error,
                            "member-id" = %member,
                            "revision" = own.revision,
                            "compact-revision" = own.compact_revision,
                            "Detected compaction hash mismatch"
                        );
                        self.raise_alarm(member);
                    }
                    break;
                }
            }
        }
        tracing::info!("number-of-hashes-checked" = checked, "finished compaction hash check");
    }

    /// Raises the CORRUPT alarm. [`MemberId::NONE`] means that one member is damaged, but not
    /// which.
    fn raise_alarm(&self, member: MemberId) {
        self.shared.propose_unacknowledged(pb::InternalRaftRequest {
            alarm: Some(pb::AlarmRequest {
                action: pb::alarm_request::AlarmAction::Activate as i32,
                member_id: member.0,
                alarm: pb::AlarmType::Corrupt as i32,
            }),
            ..Default::default()
        });
    }
}

/// Asks every other member for its hash, all at once.
fn query_hashes(shared: &Shared, revision: i64) -> Vec<PeerReport> {
    let me = shared.identity.member;
    let membership = shared.membership.load_full();
    let others = membership.members().map(|member| member.id).filter(|id| *id != me);
    let asked: Vec<_> =
        others.map(|id| (id, shared.transport.call(id, PeerCall::HashKv { revision }))).collect();
    let await_report = |(id, answer): (MemberId, crate::PendingAnswer)| match answer.blocking_recv()
    {
        Ok(Ok(PeerAnswer::HashKv(hash))) => (id, Some(hash)),
        other => {
            tracing::warn!("remote-peer-id" = %id, ?other, "cannot fetch hash from remote peer");
            (id, None)
        }
    };
    asked.into_iter().map(await_report).collect()
}
