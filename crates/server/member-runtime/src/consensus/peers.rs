//! The part of consensus that deals with other members: messages, snapshots, new leaders.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Mark, Message, MessageKind, Role};
use mainstay_raft_node::Input;
use mainstay_types::{Index, MemberId, Term};

use super::Consensus;
use crate::consensus::events::MemberEvent;
use crate::hooks::Step;
use crate::storage::snapshot_receiver::{may_be_in_log, received_db_path};
use crate::threads::stop::StopReason;

/// Least time between two warnings of late heartbeats. An overloaded machine has ten late
/// heartbeats each second.
const LATE_HEARTBEAT_WARN_INTERVAL: Duration = Duration::from_secs(10);

impl Consensus {
    pub(super) fn receive_message(&mut self, message: Message, bytes: usize) {
        self.shared.status.inbox_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if std::mem::take(&mut self.advance_due) {
            self.advance_ticks();
        }
        match message.snapshot.as_ref().filter(|_| message.kind == MessageKind::Snap) {
            Some(snapshot) => self.receive_snapshot(snapshot.index, message),
            None => self.step(message),
        }
    }

    /// Stops the member because its log does not fit the leader's.
    pub(super) fn stop_for(&self, reason: StopReason) {
        tracing::error!("{reason}");
        self.shared.stop.set(reason);
    }

    /// Gives raft a snapshot, and removes its db if raft has no use for it. That file could take
    /// the room of the next one, and a member that waits for a snapshot removes no files otherwise.
    fn receive_snapshot(&mut self, index: Index, message: Message) {
        let directory = self.shared.options.snap_path();
        let path = received_db_path(&directory, index);
        // An earlier message for the same index may have been refused since this one was queued.
        if !self.shared.disk.metadata(&path).is_ok_and(|found| found.is_some()) {
            return;
        }
        self.step(message);
        let disk = &*self.shared.disk;
        if self.member.status().commit < index && !may_be_in_log(disk, &directory, index) {
            // If the file stays, a later snapshot or a start removes it.
            let _ = disk.remove_in_background(&path);
        }
    }

    fn step(&mut self, mut message: Message) {
        let brings_state = matches!(message.kind, MessageKind::App | MessageKind::Snap);
        if brings_state && self.shared.old_peers.lock().contains(&message.from) {
            // The message may have passed the fence just before it closed.
            if self.shared.status.auth_enabled.load(Ordering::Acquire) {
                return;
            }
            self.auth_barrier.admit(&mut message, self.applied, self.member.status().last);
        }
        self.feed(Input::Peer(message));
    }

    /// Fast-forwards the first election timeout once a peer is connected (etcd,
    /// `--initial-election-tick-advance`). Two ticks stay, in which an existing leader would send a
    /// heartbeat.
    fn advance_ticks(&mut self) {
        let status = self.member.status();
        if status.leader.is_some() || status.role == Role::Leader {
            return;
        }
        let ticks = self.shared.options.election_ticks().saturating_sub(2);
        tracing::info!(
            "forward-ticks" = ticks,
            "initialized peer connections; fast-forwarding election ticks"
        );
        for _ in 0..ticks {
            self.feed(Input::Tick);
        }
    }

    /// Feeds the events of this member's other threads to raft.
    pub(super) fn drain_events(&mut self) {
        for event in self.shared.events.drain() {
            match event {
                MemberEvent::ConfChanged(index, change) => {
                    self.feed(Input::ConfChangeApplied { index, change });
                }
                MemberEvent::SnapshotTaken { index } => {
                    let clear = |needed| (needed <= index.0).then_some(0);
                    let needed = &self.shared.status.downgrade_index;
                    let _ = needed.fetch_update(Ordering::AcqRel, Ordering::Acquire, clear);
                    self.feed(Input::SnapshotTaken { index });
                }
                MemberEvent::SnapshotReady { to, snapshot, db } => {
                    self.outgoing_snapshots.insert(to, db);
                    self.feed(Input::SnapshotReady { to, snapshot });
                }
                MemberEvent::SnapshotSent { to, ok } => self.feed(Input::SnapshotSent { to, ok }),
                MemberEvent::LogRead(read, entries) => self.feed(Input::LogRead(read, entries)),
                MemberEvent::SnapshotFailed { to } => {
                    self.feed(Input::SnapshotSent { to, ok: false })
                }
            }
        }
    }

    /// Sends messages to other members. The transport drops those to unknown members.
    pub(super) fn send(&mut self, mut messages: Vec<Message>) {
        if self.pending_install.is_some()
            && !self.shared.hooks.skips(Step::WithholdHeartbeatResponses)
        {
            // As in etcd, a follower is silent until its log has the snapshot. The leader would
            // repeat an append at each response, and at last send further snapshots.
            messages.retain(|message| message.kind != MessageKind::HeartbeatResp);
        }
        let messages = self.send_snapshots_apart(messages);
        if !messages.is_empty() {
            self.shared.transport.send(messages);
        }
    }

    /// Sends snapshots through [`Transport::send_snapshot`](crate::Transport::send_snapshot), and
    /// returns all other messages.
    pub(super) fn send_snapshots_apart(&mut self, mut messages: Vec<Message>) -> Vec<Message> {
        if messages.iter().any(|message| message.kind == MessageKind::Snap) {
            let (snapshots, others) =
                messages.into_iter().partition(|message| message.kind == MessageKind::Snap);
            messages = others;
            self.send_snapshots(snapshots);
        }
        messages
    }

    fn send_snapshots(&mut self, messages: Vec<Message>) {
        for message in messages {
            let to = message.to;
            match self.outgoing_snapshots.remove(&to) {
                Some(db) => self.shared.transport.send_snapshot(message, db),
                None => self.feed(Input::SnapshotSent { to, ok: false }),
            }
        }
    }

    /// Drops snapshots that raft no longer wanted when they were ready, and reports them as failed.
    pub(super) fn drop_unwanted_snapshots(&mut self) {
        while let Some((to, _)) = self.outgoing_snapshots.pop_first() {
            self.feed(Input::SnapshotSent { to, ok: false });
        }
    }

    /// Installs a leader's snapshot once the log has persisted it, and before raft returns later
    /// entries.
    pub(super) fn install_when_durable(&mut self, mark: Mark) {
        if self.pending_install.as_ref().is_some_and(|(wanted, _)| *wanted <= mark)
            && let Some((_, snapshot)) = self.pending_install.take()
        {
            fail_point!("raftBeforeApplySnap");
            for replaced in self.shared.apply.install(*snapshot, &*self.shared.hooks) {
                // Such files would fill the disk while the applier is stuck. If one stays, a later
                // snapshot or a start removes it.
                let path = received_db_path(&self.shared.options.snap_path(), replaced);
                let _ = self.shared.disk.remove_in_background(&path);
            }
            fail_point!("raftAfterApplySnap");
        }
    }

    pub(super) fn log_handover(&self, to: MemberId) {
        let status = self.member.status();
        mainstay_events::emit!(
            self.shared.options.events,
            Handover(to),
            warn,
            "transferee-member-id" = %to,
            "last-index" = status.last.0,
            "synced-index" = status.durable.0,
            "applied-index" = status.applied.0,
            "this leader's disk or apply loop is slowing down the cluster: transferring leadership"
        );
    }

    /// Logs a new role or term, in the words of etcd's raft.
    pub(super) fn log_role(&mut self, role: Role, term: Term) {
        let before = self.last_logged_role.replace((role, term));
        if before == Some((role, term)) {
            return;
        }
        let me = self.shared.identity.member;
        let name = match role {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        };
        if let Some((Role::Follower, earlier)) = before
            && role != Role::Follower
        {
            tracing::info!("{me} is starting a new election at term {earlier}");
        }
        // Within its term, a leader gives up only without a quorum, or after its own removal.
        if before == Some((Role::Leader, term))
            && self.shared.membership.load().voters().contains(&me)
        {
            mainstay_events::emit!(
                self.shared.options.events,
                Peer,
                warn,
                "{me} stepped down to follower since quorum is not active"
            );
        }
        tracing::info!("{me} became {name} at term {term}");
    }

    pub(super) fn leader_changed(&mut self, role: Role, leader: MemberId, term: Term) {
        self.log_role(role, term);
        let (before, before_term) = std::mem::replace(&mut self.last_logged_leader, (leader, term));
        let me = self.shared.identity.member;
        let atomics = &self.shared.status;
        self.shared.stats.round_interval_micros.set(0);
        if leader == MemberId::NONE {
            tracing::info!("raft.node: {me} lost leader {before} at term {term}");
        } else if before == MemberId::NONE {
            tracing::info!("raft.node: {me} elected leader {leader} at term {term}");
        } else {
            tracing::info!(
                "raft.node: {me} changed leader from {before} to {leader} at term {term} (was {before_term})"
            );
        }
        if !self.shared.hooks.skips(Step::RestartCountdown) {
            self.shared.leases.lead((role == Role::Leader).then_some(term));
        }
        if leader != MemberId::NONE {
            let now = u64::try_from(self.shared.clock.now().as_millis()).unwrap_or(u64::MAX);
            atomics.leader_since_ms.store(now, Ordering::Release);
            atomics.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts and logs heartbeats that leave more than one interval late, once for each follower.
    /// The metric and the text are etcd's, which blames the disk for every cause.
    pub(super) fn count_late_heartbeats(&mut self, now: Duration) {
        let interval = self.shared.options.tick;
        let exceeded = now.saturating_sub(self.next_tick).saturating_sub(interval);
        if exceeded.is_zero() || !self.shared.leads() {
            return;
        }
        let me = self.shared.identity.member;
        let peers = self.member.peers();
        let followers: Vec<MemberId> =
            peers.iter().map(|peer| peer.id).filter(|id| *id != me).collect();
        self.shared.stats.heartbeat_failures.inc_by(followers.len() as u64);
        if self.warned_late.is_some_and(|warned| now < warned + LATE_HEARTBEAT_WARN_INTERVAL) {
            return;
        }
        self.warned_late = Some(now);
        for follower in followers {
            mainstay_events::emit!(
                self.shared.options.events,
                Stall,
                warn,
                to = %follower,
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(2 * interval),
                "exceeded-duration" = ?exceeded,
                path = %self.shared.options.wal_path().display(),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 likely from slow disk"
            );
        }
    }
}
