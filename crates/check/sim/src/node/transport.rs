//! Carries a member's messages and snapshots over the simulated network.

use std::sync::Arc;

use mainstay_env::Rng as _;
use mainstay_member_runtime::{DbCopy, RequestError, SnapshotReceiver};
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;

use super::paths::snap_dir;
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::net::{Delivery, Packet};
use crate::plan::{MS, SECOND};

/// Size of the pieces in which a db is received.
const PIECE: usize = 16 * 1024;

impl RunningNode {
    pub(super) fn send(&self, ctx: &mut Ctx, message: Message, db: Option<Arc<[u8]>>) {
        ctx.stats.events += 1;
        if message.kind == MessageKind::VoteResp && !message.reject {
            ctx.maybe_kill(10, self.id, "fault: killed after a vote");
        }
        let to = message.to;
        let incarnation = self.number;
        if !self.knows(to) {
            if db.is_some() {
                self.after(ctx, MS, NodeEvent::SnapshotOutcome { to, ok: false });
            }
            return;
        }
        match ctx.net.deliver(&ctx.plan, &mut ctx.rng, &message) {
            Delivery::Lost => self.lost(ctx, to, db.is_some()),
            Delivery::Arrives(delay, again) => {
                if let Some(later) = again {
                    let packet = Packet { message: message.clone(), db: None, incarnation };
                    ctx.at_node(later, to, 0, NodeEvent::Packet(Box::new(packet)));
                }
                let packet = NodeEvent::Packet(Box::new(Packet { message, db, incarnation }));
                ctx.at_node(delay, to, 0, packet);
            }
        }
    }

    pub(super) fn send_snapshot(
        &self,
        ctx: &mut Ctx,
        message: Message,
        db: &dyn DbCopy,
    ) -> Result<(), NodeEnd> {
        if self.may_be_damaged {
            self.lost(ctx, message.to, true);
            return Ok(());
        }
        ctx.log(|| {
            format!("{} sends a snapshot to {} in term {}", self.id, message.to, message.term)
        });
        let mut bytes = vec![0; db.len() as usize];
        db.read_at(0, &mut bytes).map_err(NodeEnd::disk)?;
        self.send(ctx, message, Some(Arc::from(bytes)));
        Ok(())
    }

    fn lost(&self, ctx: &mut Ctx, to: MemberId, snapshot: bool) {
        let delay = ctx.rng.below(SECOND);
        if snapshot {
            self.after(ctx, 5 * delay, NodeEvent::SnapshotOutcome { to, ok: false });
        } else if ctx.rng.one_in(4) {
            self.after(ctx, delay, NodeEvent::Unreachable(to));
        }
    }

    /// Returns whether there is a connection to `to`: the driver has named that member, or the
    /// member has sent a message. The latter are etcd's remotes, which a member that lags behind
    /// does not know yet.
    fn knows(&self, to: MemberId) -> bool {
        self.connected.member(to).is_some()
            || (self.remotes.contains(&to) && !self.membership.is_removed(to))
    }

    pub(super) fn receive(&mut self, ctx: &mut Ctx, packet: Packet) -> Result<(), NodeEnd> {
        let Packet { message, db, incarnation } = packet;
        // The transport refuses removed members. Messages in transit are lost when a link is cut.
        let refused = self.membership.is_removed(message.from);
        if refused || ctx.net.is_cut(message.from, self.id) {
            if message.kind == MessageKind::Snap {
                let what = NodeEvent::SnapshotOutcome { to: self.id, ok: false };
                ctx.at_node(MS, message.from, incarnation, what);
            }
            return Ok(());
        }
        if ctx.net.withheld == Some(message.from) && self.would_append_new(&message) {
            return Ok(());
        }
        if !self.knows(message.from) {
            self.remotes.insert(message.from);
        }
        ctx.log(|| format!("{} hears {message:?}", self.id));
        if message.kind == MessageKind::Snap {
            let Some(db) = db else { return Ok(()) };
            if !self.receive_db(ctx, &message, incarnation, &db)? {
                return Ok(());
            }
        }
        // A write on the peer thread takes no simulated time. The other way leads through the
        // consensus thread and the log thread, as with a slow disk or a taken lock.
        let is_append = !message.entries.is_empty();
        let received = if self.slow_disk > 1
            || ctx.sync_min > 0
            || ctx.rng.one_in(if is_append { 2 } else { 16 })
        {
            self.handle().receive(message)
        } else {
            self.handle().enqueue_message(message).map(|()| self.handle().process_enqueued())
        };
        if received == Err(RequestError::TooManyRequests) {
            ctx.stats.count("messages dropped at a full queue");
            return Ok(());
        }
        received.map_err(NodeEnd::disk)
    }

    /// Returns whether this message would add entries of its leader's own term to the log.
    fn would_append_new(&self, message: &Message) -> bool {
        message.entries.iter().any(|entry| entry.term == message.term)
            && self.member.core().entry_term(message.index) == Some(message.log_term)
    }

    /// Receives the db of a snapshot. The file is synced and has its final name before raft gets
    /// the message. Returns `false` when the disk is full.
    fn receive_db(
        &mut self,
        ctx: &mut Ctx,
        message: &Message,
        incarnation: u32,
        db: &[u8],
    ) -> Result<bool, NodeEnd> {
        let Some(snapshot) = &message.snapshot else { return Ok(false) };
        self.maybe_cut_power(ctx, 4, 30);
        self.maybe_stall_log(ctx);
        let disk = Arc::new(self.disk.clone());
        let index = snapshot.index;
        let written = if ctx.has(Bug::UnsyncedReceive) {
            super::planted::receive_unsynced(&*disk, index, db)
        } else {
            let serial = ctx.next_id();
            SnapshotReceiver::create(disk, snap_dir(), index, serial).and_then(|mut file| {
                db.chunks(PIECE).try_for_each(|piece| file.write(piece))?;
                file.finish()
            })
        };
        let ok = match written {
            Ok(()) => true,
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => false,
            Err(error) => return Err(NodeEnd::disk(error)),
        };
        let outcome = NodeEvent::SnapshotOutcome { to: self.id, ok };
        let delay = MS + ctx.rng.below(ctx.plan.delay);
        ctx.at_node(delay, message.from, incarnation, outcome);
        Ok(ok)
    }
}
