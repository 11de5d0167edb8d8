//! Corruption checks: compare the hashes of the members' key spaces (semantics 13; etcd,
//! `corrupt.go`).
//!
//! A member whose hash differs gets a CORRUPT alarm, which blocks writes until it is disarmed.

mod hash_comparison;

use std::sync::Arc;
use std::time::Duration;

use mainstay_mvcc::MvccError;
use mainstay_proto::etcdserverpb as pb;
use mainstay_sync::queue::{Receiver, RecvError};
use mainstay_types::MemberId;

use crate::peers::transport::{PeerCall, PeerCallResponse, PeerHash};
use crate::request::RequestError;
use crate::shared::Shared;
use hash_comparison::{HashTally, HashVerdict, PeriodicHashCheck};

/// Interval at which the thread wakes up to see whether a check is due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A peer's ID and the hash that it reported, or `None` if the request failed.
type PeerHashReport = (MemberId, Option<PeerHash>);

/// A failure of the initial corruption check, which prevents the member from serving.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InitialCheckError {
    #[error("{local_id} failed to fetch hash ({error})")]
    Hash { local_id: MemberId, error: Box<MvccError> },
    #[error(
        "{local_id} found data inconsistency with peers ({}): one of them, or this one, is damaged. \
         Copy every member's data directory first. Replace a member only if a healthy majority \
         agrees without it in `etcdctl endpoint hashkv --cluster`, and keep its directory, which \
         may be the only copy of acknowledged writes. See \"When a member has diverged\" in \
         docs/guides/repair.md",
        peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Inconsistent { local_id: MemberId, peers: Vec<MemberId> },
}

/// An error that prevented a periodic check from completing.
#[derive(Debug, thiserror::Error)]
enum PeriodicCheckError {
    #[error(transparent)]
    Hash(#[from] MvccError),
    #[error(transparent)]
    CatchUp(#[from] RequestError),
}

/// Periodically compares the leader's hashes with its peers' hashes, on a dedicated thread.
pub(crate) struct CorruptionChecker {
    pub(crate) shared: Arc<Shared>,
    /// Revision of the newest compaction whose hash all members have agreed on.
    verified_revision: i64,
}

impl CorruptionChecker {
    pub(crate) fn new(shared: Arc<Shared>) -> CorruptionChecker {
        CorruptionChecker { shared, verified_revision: 0 }
    }

    /// Runs the checks at their configured intervals until `stop` is closed.
    pub(crate) fn run(mut self, stop: &Receiver<()>) {
        let clock = Arc::clone(&self.shared.clock);
        let options = &self.shared.options;
        let periodic_interval = options.corrupt_check_every;
        let compaction_interval = options.compact_hash_check_every;
        let mut last_periodic_check = clock.now();
        let mut last_compaction_check = clock.now();

        while let Err(RecvError::Timeout) = stop.recv_timeout(POLL_INTERVAL) {
            let now = clock.now();
            if !self.shared.is_leader() {
                continue;
            }

            if periodic_interval.is_some_and(|interval| now >= last_periodic_check + interval) {
                last_periodic_check = now;
                if let Err(error) = self.run_periodic_check() {
                    tracing::warn!(%error, "failed to check hash KV");
                }
            }

            if compaction_interval.is_some_and(|interval| now >= last_compaction_check + interval) {
                last_compaction_check = now;
                self.check_compaction_hashes();
            }
        }
    }

    /// Compares this member's hash with its peers' hashes before it serves clients (feature
    /// gate `InitialCorruptCheck`).
    ///
    /// # Errors
    /// Fails if the hashes differ or the local hash cannot be computed. The member must not
    /// serve clients in either case.
    pub(crate) fn run_initial_check(shared: &Shared) -> Result<(), InitialCheckError> {
        let local_id = shared.identity.member;
        tracing::info!("local-member-id" = %local_id, "starting initial corruption check");
        let local_hash =
            shared
                .published
                .view()
                .blocking_load()
                .and_then(|view| view.hash_kv(0))
                .map_err(|error| InitialCheckError::Hash { local_id, error: Box::new(error) })?;

        let mut mismatched_peers = Vec::new();
        for (peer, report) in fetch_peer_hashes(shared, local_hash.revision) {
            let Some(report) = report.filter(|report| report.hash != local_hash.hash) else {
                continue;
            };
            let has_same_compaction = report.compact_revision == local_hash.compact_revision;
            let differing_field = if has_same_compaction { "hash" } else { "compact revision" };
            tracing::warn!(
                "local-member-id" = %local_id,
                "local-member-revision" = local_hash.revision,
                "local-member-compact-revision" = local_hash.compact_revision,
                "local-member-hash" = local_hash.hash,
                "remote-peer-id" = %peer,
                "remote-peer-compact-revision" = report.compact_revision,
                "remote-peer-hash" = report.hash,
                "found different {differing_field} values from remote peer"
            );
            if has_same_compaction {
                mismatched_peers.push(peer);
            }
        }

        if mismatched_peers.is_empty() {
            let message = "initial corruption checking passed; no corruption";
            tracing::info!("local-member-id" = %local_id, "{message}");
            return Ok(());
        }
        Err(InitialCheckError::Inconsistent { local_id, peers: mismatched_peers })
    }

    fn run_periodic_check(&self) -> Result<(), PeriodicCheckError> {
        let shared = &self.shared;
        let compute_hash = || shared.published.view().blocking_load()?.hash_kv(0);
        let hash_before = compute_hash()?;
        let reports = fetch_peer_hashes(shared, hash_before.revision);
        self.shared.catch_up()?;
        let hash_after = compute_hash()?;

        let local_id = shared.identity.member;
        let check = PeriodicHashCheck { local_id, hash_before, hash_after };
        if let Some((member, reason)) = check.find_corrupt_member(&reports) {
            mainstay_events::emit!(
                self.shared.options.events,
                Damage(member),
                warn,
                "member-id" = %member,
                "{reason}"
            );
            self.raise_alarm(member);
        }

        let checked_peer_count = reports.iter().filter(|(_, report)| report.is_some()).count();
        tracing::info!(
            "number-of-peers-checked" = checked_peer_count,
            "finished peer corruption check"
        );
        Ok(())
    }

    /// Compares the stored compaction hashes, newest first, until all members agree on one or
    /// a mismatch is found.
    fn check_compaction_hashes(&mut self) {
        let shared = Arc::clone(&self.shared);
        let local_id = shared.identity.member;
        tracing::info!("local-member-id" = %local_id, "starting compact hash check");

        let mut hashes = shared.hashes.computed_hashes();
        hashes.retain(|hash| hash.revision > self.verified_revision);

        let mut checked_hash_count = 0;
        for local_hash in hashes.iter().rev() {
            let reports = fetch_peer_hashes(&shared, local_hash.revision);
            if reports.is_empty() {
                continue;
            }

            checked_hash_count += 1;
            match HashTally::from_reports(local_id, local_hash, &reports).verdict() {
                HashVerdict::AllMatch => {
                    self.verified_revision = local_hash.revision;
                    break;
                }
                HashVerdict::Incomplete => {}
                HashVerdict::Corrupt(members) => {
                    for member in members {
                        mainstay_events::emit!(
                            self.shared.options.events,
                            Damage(member),
                            error,
                            "member-id" = %member,
                            "revision" = local_hash.revision,
                            "compact-revision" = local_hash.compact_revision,
                            "Detected compaction hash mismatch"
                        );
                        self.raise_alarm(member);
                    }
                    break;
                }
            }
        }
        tracing::info!(
            "number-of-hashes-checked" = checked_hash_count,
            "finished compaction hash check"
        );
    }

    /// Raises the CORRUPT alarm for `member`. [`MemberId::NONE`] means that the corrupt member
    /// could not be identified.
    fn raise_alarm(&self, member: MemberId) {
        self.shared.propose_without_waiting(pb::InternalRaftRequest {
            alarm: Some(pb::AlarmRequest {
                action: pb::alarm_request::AlarmAction::Activate as i32,
                member_id: member.0,
                alarm: pb::AlarmType::Corrupt as i32,
            }),
            ..Default::default()
        });
    }
}

/// Requests the hash at `revision` from all peers concurrently, and waits for the responses.
fn fetch_peer_hashes(shared: &Shared, revision: i64) -> Vec<PeerHashReport> {
    let local_id = shared.identity.member;
    let membership = shared.published.owned_membership();
    let peer_ids = membership.members().map(|member| member.id).filter(|id| *id != local_id);
    let pending_calls: Vec<_> =
        peer_ids.map(|id| (id, shared.transport.call(id, PeerCall::HashKv { revision }))).collect();

    let mut reports = Vec::new();
    for (id, response) in pending_calls {
        let hash = match response.blocking_recv() {
            Ok(Ok(PeerCallResponse::HashKv(hash))) => Some(hash),
            other => {
                tracing::warn!(
                    "remote-peer-id" = %id,
                    ?other,
                    "cannot fetch hash from remote peer"
                );
                None
            }
        };
        reports.push((id, hash));
    }
    reports
}
