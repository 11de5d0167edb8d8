//! Handles peer messages, snapshot transfers and leader changes.

use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Message, MessageKind, Role, WriteId};
use mainstay_raft_node::RaftInput;
use mainstay_types::{MemberId, Term};

use super::Consensus;
use crate::consensus::events::MemberEvent;
use crate::hooks::SafetyStep;
use crate::storage::snapshot_cleanup::ReceivedDbClaim;
use crate::threads::stop::StopReason;

impl Consensus {
    pub(super) fn receive_message(
        &mut self,
        message: Message,
        bytes: usize,
        db_claim: Option<ReceivedDbClaim>,
    ) {
        self.shared.consensus.release_peer_message_bytes(bytes);
        if self.ticks.take_initial_advance() {
            self.advance_election_ticks();
        }

        self.feed_peer_message(message);
        if let Some(db_claim) = db_claim {
            db_claim.release(self.raft_node.status().commit);
        }
    }

    /// Stops the member because its state is inconsistent with the cluster's.
    pub(super) fn stop_member(&self, reason: StopReason) {
        tracing::error!("{reason}");
        self.shared.stop.set(reason);
    }

    fn feed_peer_message(&mut self, mut message: Message) {
        let carries_replicated_data = matches!(message.kind, MessageKind::App | MessageKind::Snap);
        if carries_replicated_data && self.shared.peer_compatibility.is_outdated(message.from) {
            // The message may have passed the version check just before auth was enabled.
            if self.shared.published.is_auth_enabled_without_waiting() {
                return;
            }
            let applied_index = self.apply_progress.applied_index();
            self.auth_barrier.admit(&mut message, applied_index, self.raft_node.status().last);
        }
        self.feed(RaftInput::Peer(message));
    }

    /// Fast-forwards the first election timeout once a peer is connected (upstream's
    /// `--initial-election-tick-advance`). Two ticks remain, which gives an existing leader time to
    /// send a heartbeat.
    fn advance_election_ticks(&mut self) {
        let status = self.raft_node.status();
        if status.leader.is_some() || status.role == Role::Leader {
            return;
        }

        let ticks = self.shared.options.election_ticks().saturating_sub(2);
        tracing::info!(
            "forward-ticks" = ticks,
            "initialized peer connections; fast-forwarding election ticks"
        );
        for _ in 0..ticks {
            self.feed(RaftInput::Tick);
        }
    }

    /// Feeds the events of this member's other threads to Raft.
    pub(super) fn drain_events(&mut self) {
        for event in self.shared.events.drain() {
            match event {
                MemberEvent::ConfChanged(index, change) => {
                    self.feed(RaftInput::ConfChangeApplied { index, change });
                }
                MemberEvent::SnapshotTaken { index } => {
                    self.shared.published.record_saved_snapshot(index);
                    self.feed(RaftInput::SnapshotTaken { index });
                }
                MemberEvent::SnapshotReady { to, snapshot, db } => {
                    if let Some(older_db) = self.outgoing_snapshots.insert(to, db) {
                        self.shared.snapshot_cleanup.discard_unsent_copy(older_db);
                    }
                    self.feed(RaftInput::SnapshotReady { to, snapshot });
                }
                MemberEvent::SnapshotSent { to, ok } => {
                    self.feed(RaftInput::SnapshotSent { to, was_delivered: ok })
                }
                MemberEvent::LogRead(read, entries) => self.feed(RaftInput::LogRead(read, entries)),
                MemberEvent::SnapshotFailed { to } => {
                    self.feed(RaftInput::SnapshotSent { to, was_delivered: false })
                }
            }
        }
    }

    /// Sends messages to other members. The transport drops those to unknown members.
    pub(super) fn send(&mut self, mut messages: Vec<Message>) {
        if self.apply_progress.has_pending_snapshot() {
            self.withhold_heartbeat_responses(&mut messages);
        }

        let messages = self.extract_and_send_snapshots(messages);
        if !messages.is_empty() {
            self.shared.transport.send(messages);
        }
    }

    /// Stays silent until a received snapshot is in the WAL, like upstream. Each response would
    /// make the leader repeat an append, and eventually send another snapshot.
    fn withhold_heartbeat_responses(&self, messages: &mut Vec<Message>) {
        if self.has_planted_bug(SafetyStep::WithholdHeartbeatResponses) {
            return;
        }
        messages.retain(|message| message.kind != MessageKind::HeartbeatResp);
    }

    /// Sends snapshots through [`Transport::send_snapshot`](crate::Transport::send_snapshot), and
    /// returns all other messages.
    pub(super) fn extract_and_send_snapshots(
        &mut self,
        mut messages: Vec<Message>,
    ) -> Vec<Message> {
        if messages.iter().any(|message| message.kind == MessageKind::Snap) {
            let (snapshots, other_messages) =
                messages.into_iter().partition(|message| message.kind == MessageKind::Snap);
            messages = other_messages;
            self.send_snapshots(snapshots);
        }
        messages
    }

    fn send_snapshots(&mut self, messages: Vec<Message>) {
        for message in messages {
            let follower = message.to;
            match self.outgoing_snapshots.remove(&follower) {
                Some(db) => self.shared.transport.send_snapshot(message, db),
                None => self.feed(RaftInput::SnapshotSent { to: follower, was_delivered: false }),
            }
        }
    }

    /// Drops prepared snapshots that Raft no longer needs, and reports them as failed.
    pub(super) fn drop_unsent_snapshots(&mut self) {
        while let Some((to, db)) = self.outgoing_snapshots.pop_first() {
            self.shared.snapshot_cleanup.discard_unsent_copy(db);
            self.feed(RaftInput::SnapshotSent { to, was_delivered: false });
        }
    }

    /// Installs a leader's snapshot once the log has persisted it, and before Raft returns later
    /// entries.
    pub(super) fn install_snapshot_if_durable(&mut self, persisted_write: WriteId) {
        let Some(snapshot) = self.apply_progress.take_durable_snapshot(persisted_write) else {
            return;
        };

        fail_point!("raftBeforeApplySnap");
        let replaced_indexes = self.shared.apply.install_snapshot(snapshot, &*self.shared.hooks);
        // Replaced snapshots would fill the disk while the applier is stuck.
        self.shared.snapshot_cleanup.discard_superseded_dbs(replaced_indexes);
        fail_point!("raftAfterApplySnap");
    }

    pub(super) fn log_leadership_transfer(&self, transferee: MemberId) {
        let status = self.raft_node.status();
        mainstay_events::emit!(
            self.shared.options.events,
            Handover(transferee),
            warn,
            "transferee-member-id" = %transferee,
            "last-index" = status.last.0,
            "synced-index" = status.durable.0,
            "applied-index" = status.applied.0,
            "this leader's disk or apply loop is slowing down the cluster: transferring leadership"
        );
    }

    pub(super) fn on_leader_changed(&mut self, role: Role, leader: MemberId, term: Term) {
        self.leadership_log.log_role(&self.shared, role, term);
        self.leadership_log.log_leader(self.shared.identity.member, leader, term);

        self.restart_lease_countdown(role, term);
        if leader != MemberId::NONE {
            self.shared.status.record_election(self.shared.clock.now());
            self.shared.stats.leader_changes.inc();
        }
    }

    fn restart_lease_countdown(&self, role: Role, term: Term) {
        if self.has_planted_bug(SafetyStep::RestartCountdown) {
            return;
        }
        self.shared.leases.set_leader_term((role == Role::Leader).then_some(term));
    }

    /// Counts and logs heartbeats that are sent more than one interval late, once per follower. The
    /// metric and the message match upstream, whose message names a slow disk whatever the cause.
    pub(super) fn count_late_heartbeats(&mut self, now: Duration) {
        let interval = self.shared.options.tick;
        let excess_delay = now.saturating_sub(self.ticks.next_tick()).saturating_sub(interval);
        if excess_delay.is_zero() || !self.shared.is_leader() {
            return;
        }

        let local_id = self.shared.identity.member;
        let peers = self.raft_node.peers();
        let followers: Vec<MemberId> =
            peers.iter().map(|peer| peer.id).filter(|id| *id != local_id).collect();
        self.shared.stats.heartbeat_failures.inc_by(followers.len() as u64);

        if !self.ticks.try_acquire_warning(now) {
            return;
        }
        for follower in followers {
            mainstay_events::emit!(
                self.shared.options.events,
                Stall,
                warn,
                to = %follower,
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(2 * interval),
                "exceeded-duration" = ?excess_delay,
                path = %self.shared.options.wal_path().display(),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 likely from slow disk"
            );
        }
    }
}
