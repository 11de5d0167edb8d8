//! Tracks whether a member's server would accept clients, which it does not during startup.
//!
//! Until it does, the member refuses lease renewals that come directly from clients. Other
//! requests still reach it, as if another member had forwarded them.

use mainstay_env::Rng as _;
use mainstay_raft::Role;
use mainstay_types::Term;

use super::{NodeEvent, RunningNode};
use crate::ctx::SimContext;
use crate::plan::{MS, SECOND, Time, pick};

/// A moment at which a member was the leader but did not accept clients yet.
#[derive(Clone, Copy)]
struct LeaderUnavailability {
    term: Term,
    start_time: Time,
}

/// The state of the client-facing server that would wrap the member in production.
#[derive(Default)]
pub(super) struct ServerState {
    is_ready: bool,
    is_listening: bool,
    /// Set if, at the last event, the member was a leader that accepted no clients.
    leader_unavailability: Option<LeaderUnavailability>,
}

impl ServerState {
    pub(super) fn accepts_clients(&self) -> bool {
        self.is_listening
    }
}

impl RunningNode {
    /// Starts accepting clients and counting down leases.
    pub(super) fn start_listening(&mut self) {
        self.server.is_listening = true;
        self.handle().start_lease_countdown();
    }

    /// Schedules the listeners to open once the member is ready. Until they do, reports to the
    /// lease checker how long the newest leader has been unavailable to clients.
    pub(super) fn update_server_state(&mut self, ctx: &mut SimContext) {
        if !self.server.is_ready && self.member.is_ready() {
            self.server.is_ready = true;
            // The thread that opens the listeners may stall too.
            let max_delay = pick(&mut ctx.rng, &[MS, MS, 10 * SECOND]);
            let delay = ctx.rng.below(max_delay);
            self.schedule_after(ctx, delay, NodeEvent::Listen);
        }

        let term = self.status.term;
        let now = ctx.now();
        let is_newest_leader =
            self.status.role == Role::Leader && ctx.checkers.raft.is_newest_term(term);
        let is_unavailable = is_newest_leader && !self.server.accepts_clients();
        if let Some(unavailability) = self.server.leader_unavailability
            && is_newest_leader
            && unavailability.term == term
        {
            ctx.checkers.leases.record_leader_unavailable(unavailability.start_time, now);
        }
        self.server.leader_unavailability =
            is_unavailable.then_some(LeaderUnavailability { term, start_time: now });
    }

    /// Checks that a member exits on a full disk only if it has no space for a committed entry. If
    /// a slow apply or sync were enough, all members might exit and nobody could delete keys.
    pub(super) fn check_full_disk_exit(&self, ctx: &mut SimContext) {
        ctx.stats.increment("exits for a full disk");

        let disk_status = self.member.disk_space_status();
        let status = self.handle().raft_status();
        let buffered_row_bytes_max = ctx.plan.limits.buffered_rows_limit_on_full_disk();
        let is_out_of_space = disk_status.is_log_waiting
            || self.handle().backend().pending_bytes() >= buffered_row_bytes_max;
        let is_lagging = status.applied < status.committed;
        assert!(
            is_out_of_space && is_lagging,
            "{} exits, although it is not lagging or has free disk space",
            self.id
        );
    }
}
