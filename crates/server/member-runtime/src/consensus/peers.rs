//! Handles peer messages, snapshot transfers and leader changes.

use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Message, MessageKind, Role, WriteId};
use mainstay_raft_node::RaftInput;
use mainstay_types::{Index, MemberId, Term};

use super::Consensus;
use crate::consensus::events::MemberEvent;
use crate::hooks::SafetyStep;
use crate::storage::snapshot_receiver::{may_be_in_log, received_db_path};
use crate::threads::stop::StopReason;

/// Minimum time between warnings about late heartbeats. An overloaded machine would otherwise log
/// ten per second.
const LATE_HEARTBEAT_WARN_INTERVAL: Duration = Duration::from_secs(10);

impl Consensus {
    pub(super) fn receive_message(&mut self, message: Message, bytes: usize) {
        self.shared.consensus.release_peer_message_bytes(bytes);
        if std::mem::take(&mut self.should_advance_ticks) {
            self.advance_election_ticks();
        }

        match message.snapshot.as_ref().filter(|_| message.kind == MessageKind::Snap) {
            Some(snapshot) => self.receive_snapshot(snapshot.index, message),
            None => self.feed_peer_message(message),
        }
    }

    /// Stops the member because its log is inconsistent with the leader's.
    pub(super) fn stop_member(&self, reason: StopReason) {
        tracing::error!("{reason}");
        self.shared.stop.set(reason);
    }

    /// Passes a snapshot to Raft, and deletes its database file if Raft ignores it.
    ///
    /// The file could otherwise use up the space needed for the next snapshot, and nothing else
    /// deletes files while the member is waiting for one.
    fn receive_snapshot(&mut self, index: Index, message: Message) {
        let snap_dir = self.shared.options.snap_path();
        let db_path = received_db_path(&snap_dir, index);
        // The file is gone if an earlier message for this index was rejected in the meantime.
        if !self.shared.disk.metadata(&db_path).is_ok_and(|metadata| metadata.is_some()) {
            return;
        }

        self.feed_peer_message(message);
        let disk = &*self.shared.disk;
        if self.raft_node.status().commit < index && !may_be_in_log(disk, &snap_dir, index) {
            // If this fails, the file is removed after a later snapshot or at startup.
            let _ = disk.remove_in_background(&db_path);
        }
    }

    fn feed_peer_message(&mut self, mut message: Message) {
        let carries_replicated_data = matches!(message.kind, MessageKind::App | MessageKind::Snap);
        if carries_replicated_data && self.shared.peer_compatibility.is_outdated(message.from) {
            // The message may have passed the version check just before auth was enabled.
            if self.shared.published.is_auth_enabled_without_waiting() {
                return;
            }
            self.auth_barrier.admit(&mut message, self.applied_index, self.raft_node.status().last);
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
                    self.outgoing_snapshots.insert(to, db);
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
        if self.pending_install.is_some()
            && !self.shared.hooks.has_planted_bug(SafetyStep::WithholdHeartbeatResponses)
        {
            // Like upstream, stay silent until the snapshot is in the WAL. Each response would make
            // the leader repeat an append, and eventually send another snapshot.
            messages.retain(|message| message.kind != MessageKind::HeartbeatResp);
        }

        let messages = self.extract_and_send_snapshots(messages);
        if !messages.is_empty() {
            self.shared.transport.send(messages);
        }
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
        while let Some((to, _)) = self.outgoing_snapshots.pop_first() {
            self.feed(RaftInput::SnapshotSent { to, was_delivered: false });
        }
    }

    /// Installs a leader's snapshot once the log has persisted it, and before Raft returns later
    /// entries.
    pub(super) fn install_snapshot_if_durable(&mut self, persisted_write: WriteId) {
        if self
            .pending_install
            .as_ref()
            .is_some_and(|(snapshot_write, _)| *snapshot_write <= persisted_write)
            && let Some((_, snapshot)) = self.pending_install.take()
        {
            fail_point!("raftBeforeApplySnap");
            for replaced_index in self.shared.apply.install_snapshot(*snapshot, &*self.shared.hooks)
            {
                // Replaced snapshots would fill the disk while the applier is stuck. If this fails,
                // the file is removed after a later snapshot or at startup.
                let path = received_db_path(&self.shared.options.snap_path(), replaced_index);
                let _ = self.shared.disk.remove_in_background(&path);
            }
            fail_point!("raftAfterApplySnap");
        }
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

    /// Logs a change of role or term, with the same messages as upstream's Raft.
    pub(super) fn log_role(&mut self, role: Role, term: Term) {
        let previous_role_and_term = self.last_logged_role.replace((role, term));
        if previous_role_and_term == Some((role, term)) {
            return;
        }

        let local_id = self.shared.identity.member;
        let role_name = match role {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        };

        if let Some((Role::Follower, previous_term)) = previous_role_and_term
            && role != Role::Follower
        {
            tracing::info!("{local_id} is starting a new election at term {previous_term}");
        }
        // A leader steps down within its term only if it lost the quorum or was removed.
        if previous_role_and_term == Some((Role::Leader, term))
            && self.shared.published.membership().voters().contains(&local_id)
        {
            mainstay_events::emit!(
                self.shared.options.events,
                Peer,
                warn,
                "{local_id} stepped down to follower since quorum is not active"
            );
        }
        tracing::info!("{local_id} became {role_name} at term {term}");
    }

    pub(super) fn on_leader_changed(&mut self, role: Role, leader: MemberId, term: Term) {
        self.log_role(role, term);
        let (old_leader, old_term) =
            std::mem::replace(&mut self.last_logged_leader, (leader, term));
        let local_id = self.shared.identity.member;
        self.shared.stats.round_interval_micros.set(0);

        if leader == MemberId::NONE {
            tracing::info!("raft.node: {local_id} lost leader {old_leader} at term {term}");
        } else if old_leader == MemberId::NONE {
            tracing::info!("raft.node: {local_id} elected leader {leader} at term {term}");
        } else {
            tracing::info!(
                "raft.node: {local_id} changed leader from {old_leader} to {leader} at term {term} (was {old_term})"
            );
        }

        if !self.shared.hooks.has_planted_bug(SafetyStep::RestartCountdown) {
            self.shared.leases.set_leader_term((role == Role::Leader).then_some(term));
        }
        if leader != MemberId::NONE {
            self.shared.status.record_election(self.shared.clock.now());
            self.shared.stats.leader_changes.inc();
        }
    }

    /// Counts and logs heartbeats that are sent more than one interval late, once per follower. The
    /// metric and the message match upstream, whose message names a slow disk whatever the cause.
    pub(super) fn count_late_heartbeats(&mut self, now: Duration) {
        let interval = self.shared.options.tick;
        let excess_delay = now.saturating_sub(self.next_tick).saturating_sub(interval);
        if excess_delay.is_zero() || !self.shared.is_leader() {
            return;
        }

        let local_id = self.shared.identity.member;
        let peers = self.raft_node.peers();
        let followers: Vec<MemberId> =
            peers.iter().map(|peer| peer.id).filter(|id| *id != local_id).collect();
        self.shared.stats.heartbeat_failures.inc_by(followers.len() as u64);

        if self
            .last_heartbeat_warning
            .is_some_and(|warned_at| now < warned_at + LATE_HEARTBEAT_WARN_INTERVAL)
        {
            return;
        }
        self.last_heartbeat_warning = Some(now);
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
