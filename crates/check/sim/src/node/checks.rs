//! Passes the actions and the state of a member to the checkers, after every event.

use mainstay_apply::parse_conf_state;
use mainstay_env::Clock as _;
use mainstay_raft::{EntryKind, Role, StepError};
use mainstay_types::{Index, MemberId};

use super::observer::{Observation, digest};
use super::{NodeEnd, RunningNode};
use crate::ctx::Ctx;

impl RunningNode {
    /// Handles everything that the driver has done since the last call.
    pub(super) fn handle_observations(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let observations = std::mem::take(&mut *self.observer.observations.lock());
        // An error ends the node, but later actions have happened all the same.
        let mut result = Ok(());
        for observation in observations {
            result = result.and(self.handle_observation(ctx, observation));
        }
        result
    }

    fn handle_observation(
        &mut self,
        ctx: &mut Ctx,
        observation: Observation,
    ) -> Result<(), NodeEnd> {
        match observation {
            Observation::Sent(messages) => {
                messages.into_iter().for_each(|message| self.send(ctx, message, None));
            }
            Observation::SentSnapshot(message, db) => self.send_snapshot(ctx, *message, &*db)?,
            Observation::Connected(members) => {
                self.connected = members;
                self.membership = self.handle().membership();
            }
            _ if ctx.may_fork => {}
            Observation::Proposed { id, has_leader } => self.proposals.taken(id, has_leader),
            Observation::LeaderKnown => self.proposals.leader_known(ctx, self.clock.now()),
            Observation::LogRead => ctx.stats.count("reads of the log files for a follower"),
            Observation::Ticked => self.pause.tick(self.clock.now()),
            Observation::Logged(before, entries) => {
                ctx.checkers.raft.check_logged(self.id, before, &entries);
                self.check_conf |= entries.iter().any(|entry| entry.kind != EntryKind::Normal);
                if self.is_installing() {
                    ctx.stats.count("entries written right behind a snapshot");
                }
            }
            Observation::Reconfigured { is_late } => {
                self.check_conf = true;
                ctx.stats.add("changes applied behind a snapshot", is_late.into());
            }
            Observation::ReceivedSnapshot(index, term) => {
                self.check_conf = true;
                self.check_received_snapshot(ctx, index, term);
            }
            Observation::SnapshotWanted(index) => self.snapshot_wanted(ctx, index),
            Observation::SnapshotTaken => {
                self.snapshots.wanted = None;
                ctx.stats.count("snapshots taken");
            }
            Observation::Ignored(from, error) => self.check_ignored(ctx, from, &error),
            Observation::Applied(entry, batch) => {
                ctx.stats.events += 1;
                ctx.log(|| format!("{} applies {} of term {}", self.id, entry.index, entry.term));
                let commit = self.handle().raft_status().committed;
                ctx.checkers.check_applying(self.id, &entry, commit, ctx.schedule.now());
                if let Some(batch) = batch.filter(|_| !self.may_be_damaged) {
                    self.pause.applied(entry.index, &batch);
                    ctx.checkers.raft.check_batch(self.id, entry.index, &batch);
                }
            }
            Observation::MemberAdded(member) => ctx.new_members.push(*member),
            Observation::Configured(index, conf) => {
                ctx.checkers.members.applied(self.id, index, conf)
            }
            Observation::Digest(..) if self.may_be_damaged => {}
            Observation::Digest(index, digest) => {
                ctx.checkers.raft.check_digest(self.id, index, digest.map_err(NodeEnd::disk)?);
            }
        }
        Ok(())
    }

    fn check_ignored(&self, ctx: &mut Ctx, from: MemberId, error: &StepError) {
        use StepError as E;
        ctx.stats.count("messages ignored");
        ctx.log(|| format!("{} ignores a message of {from}: {error}", self.id));
        match error {
            // A late message, a message from a removed member, or a proposal without a leader.
            E::UnknownPeer(_) | E::Dropped(_) => {}
            E::Local(_)
            | E::Incomplete(_)
            | E::Malformed(..)
            | E::TwoLeaders(..)
            | E::CommitBeyondLog { .. }
            | E::Diverged { .. }
            | E::FollowerDiverged(_) => panic!("{} gets nonsense from {from}: {error}", self.id),
        }
    }

    /// Checks raft's state.
    pub(super) fn check_raft(&mut self, ctx: &mut Ctx) {
        let core = self.member.core();
        let before = self.status;
        let status = core.status();
        self.status = status;
        if ctx.may_fork {
            return;
        }
        super::planted::report_commit(ctx, &core);
        if status.commit != self.seen_commit {
            ctx.checkers.raft.check_committed(&core, &status, self.seen_commit);
            if status.role == Role::Leader {
                ctx.checkers.members.committed(self.id, self.seen_commit.next()..=status.commit);
            }
            self.seen_commit = status.commit;
        }
        // Raft uses the initial members before they are applied.
        let index = status.applied.max(Index(status.first.0 - 1));
        if std::mem::take(&mut self.check_conf) && index.0 >= ctx.plan.initial_members as u64 {
            ctx.checkers.members.check_raft(self.id, index, &core.conf_state());
        }
        if (before.leader, before.term) != (status.leader, status.term) {
            ctx.log(|| format!("{} has changed to {status:?}", self.id));
        }
        if status.role == Role::Leader && status.term != self.seen_lead {
            self.seen_lead = status.term;
            ctx.stats.count("elections");
            ctx.new_leaders.push(self.id);
            ctx.checkers.raft.check_elected(&core, &status);
        }
        drop(core);
        if status.transferee.is_some() && before.transferee.is_none() {
            let lags = status.applied < status.commit.min(status.durable);
            ctx.stats.add("transfers by leaders whose appliers lag", lags.into());
        }
        let is_deposed = before.role == Role::Leader && status.role != Role::Leader;
        if is_deposed && self.member.next_round().1 > 0 {
            ctx.stats.count("leaders deposed with kept proposals");
            self.planted_with_kept_proposals();
        }
    }

    /// Checks the replicated state, and counts the effects of a full disk.
    pub(super) fn check_state(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let features = self.handle().features();
        self.applied = self.handle().raft_status().applied;
        ctx.features.lock().insert(self.id, features);
        let installed = self.snapshots.received.extract_if(.., |index| *index <= self.applied);
        if let Some(index) = installed.last() {
            ctx.log(|| format!("{} installs the snapshot at {index}", self.id));
            ctx.stats.count("snapshots installed");
            self.snapshots.installs += 1;
            self.last_commit_complete = false;
            self.check_digest(ctx)?;
        }
        let before = std::mem::replace(&mut self.space, self.member.space());
        self.last_commit_complete &= !self.space.db_full;
        if before != self.space {
            let now = self.space;
            ctx.stats.add("logs without room", u64::from(now.log_waits && !before.log_waits));
            ctx.stats.add("commits without room", u64::from(now.db_full && !before.db_full));
            let is_refilled = before.reserve_used_up && !now.reserve_used_up;
            ctx.stats.add("reserves taken back", u64::from(is_refilled));
            self.planted_at_full_disk();
        }
        Ok(())
    }

    /// Sends the row `confState` of the db file to the checker. Call after a complete commit.
    pub(super) fn check_conf_state_row(&self, ctx: &mut Ctx) {
        // The power may have failed.
        if let Ok(meta) = self.handle().backend().meta()
            && !self.may_be_damaged
            && !ctx.may_fork
        {
            let row = meta.conf_state.and_then(|json| parse_conf_state(&json));
            ctx.checkers.members.check_row(self.id, meta.applied, &row.unwrap_or_default());
        }
    }

    /// Sends a digest of the whole state to the checker.
    pub(super) fn check_digest(&self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        if !self.may_be_damaged && !ctx.may_fork && self.applied > Index(0) {
            let digest = digest(&self.member.machine()).map_err(NodeEnd::disk)?;
            ctx.checkers.raft.check_digest(self.id, self.applied, digest);
        }
        Ok(())
    }
}
