//! Follows whether a member's server would accept clients: not during the start, and not while a
//! full disk has taken the member out of service.
//!
//! Such a member refuses the renewals of clients. Other requests reach it all the same, like those
//! that other members forward.

use mainstay_driver::{DiskState, Handle};
use mainstay_env::Rng as _;
use mainstay_raft::Role;
use mainstay_types::Term;
use tokio::sync::watch;

use super::{NodeEvent, RunningNode};
use crate::ctx::Ctx;
use crate::plan::{MS, SECOND, Time, pick};

/// State of the server above a member.
pub(super) struct Service {
    is_ready: bool,
    is_listening: bool,
    out_of_service: watch::Receiver<bool>,
    /// Term and time of the last event, if this member has led then without accepting clients.
    closed_leader: Option<(Term, Time)>,
}

impl Service {
    pub(super) fn new(handle: &Handle) -> Service {
        let out_of_service = handle.out_of_service();
        Service { is_ready: false, is_listening: false, out_of_service, closed_leader: None }
    }

    pub(super) fn accepts_clients(&self) -> bool {
        self.is_listening && !*self.out_of_service.borrow()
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
        let state = self.service.out_of_service.borrow_and_update();
        let (is_out, has_changed) = (*state, state.has_changed());
        drop(state);
        if is_out && has_changed {
            self.check_leaving(ctx);
        }
        let (term, now) = (self.status.term, ctx.now());
        let leads = self.status.role == Role::Leader && ctx.checkers.raft.is_newest_term(term);
        let is_closed = leads && !self.service.accepts_clients();
        let before = self.service.closed_leader.take().filter(|(led, _)| leads && *led == term);
        if let Some((_, since)) = before {
            ctx.checkers.leases.leader_was_closed(since, now);
        }
        self.service.closed_leader = is_closed.then_some((term, now));
    }

    /// Checks that a member which the cluster needs leaves only for lack of space. If all members
    /// left for a slow entry or sync, no lease could be renewed.
    fn check_leaving(&self, ctx: &mut Ctx) {
        let (id, status, handle) = (self.id, self.status, self.handle());
        ctx.log(|| format!("{id} is out of service"));
        ctx.stats.count("members out of service");
        ctx.stats.add("leaders out of service", (status.role == Role::Leader).into());
        let overlay_max = ctx.plan.limits.overlay_on_full_disk();
        let has_room = !self.space.log_waits && handle.backend().pending_bytes() < overlay_max;
        // An idle follower may lack the room for a snapshot.
        let has_work = status.role == Role::Leader || self.applied < status.commit;
        let is_needed = handle.disk_state() == DiskState::Needed;
        assert!(
            !(is_needed && has_work && has_room),
            "{id} leaves, although it is needed and has room"
        );
    }
}
