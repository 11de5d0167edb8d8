//! Follows whether a member's server would accept clients, which it does not during the start.
//!
//! Such a member refuses the renewals of clients. Other requests reach it all the same, like those
//! that other members forward.

use mainstay_env::Rng as _;
use mainstay_raft::Role;
use mainstay_types::Term;

use super::{NodeEvent, RunningNode};
use crate::ctx::Ctx;
use crate::plan::{MS, SECOND, Time, pick};

/// State of the server above a member.
#[derive(Default)]
pub(super) struct Service {
    is_ready: bool,
    is_listening: bool,
    /// Term and time of the last event, if this member has led then without accepting clients.
    closed_leader: Option<(Term, Time)>,
}

impl Service {
    pub(super) fn accepts_clients(&self) -> bool {
        self.is_listening
    }
}

impl RunningNode {
    /// Begins to accept clients.
    pub(super) fn listen(&mut self) {
        self.service.is_listening = true;
        self.handle().start_lease_countdown();
    }

    /// Tells the checker of leases for how long the newest leader has accepted no client.
    pub(super) fn check_service(&mut self, ctx: &mut Ctx) {
        if !self.service.is_ready && self.member.is_ready() {
            self.service.is_ready = true;
            // The thread that opens the listeners may stall too.
            let longest = pick(&mut ctx.rng, &[MS, MS, 10 * SECOND]);
            let delay = ctx.rng.below(longest);
            self.after(ctx, delay, NodeEvent::Listen);
        }
        let term = self.status.term;
        let now = ctx.now();
        let leads = self.status.role == Role::Leader && ctx.checkers.raft.is_newest_term(term);
        let is_closed = leads && !self.service.accepts_clients();
        let before = self.service.closed_leader.take().filter(|(led, _)| leads && *led == term);
        if let Some((_, since)) = before {
            ctx.checkers.leases.leader_was_closed(since, now);
        }
        self.service.closed_leader = is_closed.then_some((term, now));
    }

    /// Checks that a member exits for a full disk only if a committed entry lacks space. If all
    /// members exited for a slow entry or sync, nobody could delete keys.
    pub(super) fn check_exit_for_space(&self, ctx: &mut Ctx) {
        ctx.stats.count("exits for a full disk");
        let space = self.member.space();
        let status = self.handle().raft_status();
        let overlay_max = ctx.plan.limits.overlay_on_full_disk();
        let lacks_room = space.log_waits || self.handle().backend().pending_bytes() >= overlay_max;
        let is_behind = status.applied < status.committed;
        assert!(lacks_room && is_behind, "{} exits, although it keeps up or has room", self.id);
    }
}
