//! Snapshots between members: sends the committed db, receives it, and installs it.

use std::sync::Arc;

use mainstay_apply::{CommittedState, committed_state};
use mainstay_driver::SnapshotReceiver;
use mainstay_env::Rng as _;
use mainstay_member::Input;
use mainstay_raft::{Message, Snapshot};
use mainstay_types::{Index, MemberId};
use mainstay_wal::snap;

use super::boot::{open_machine, received_db, snap_dir};
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::MS;

/// Metadata of a snapshot, as in a `.snap` file.
#[derive(Debug)]
pub(crate) struct SnapshotRequest {
    pub(crate) snapshot: Snapshot,
    /// Whether the log already has the snapshot's record (for a reintroduced bug).
    pub(crate) recorded: bool,
}

/// Size of the pieces in which a db is received.
const PIECE: usize = 16 * 1024;

impl RunningNode {
    /// Makes a snapshot for another member. All of its data comes from one committed reader.
    pub(super) fn make_snapshot(&mut self, ctx: &mut Ctx, to: MemberId) -> Result<(), NodeEnd> {
        let ahead = ctx.has(Bug::SnapshotAhead);
        if self.may_be_damaged {
            return self.snapshot_outcome(ctx, to, false);
        }
        if !ahead && !self.commit(ctx)? {
            return self.snapshot_outcome(ctx, to, false);
        }
        let state = committed_state(self.machine.backend()).map_err(NodeEnd::disk)?;
        let CommittedState { mut snapshot, reader } = state;
        if ahead {
            (snapshot.index, snapshot.term) = self.machine.applied();
        }
        let copy = reader.file_image();
        let mut bytes = vec![0; copy.len() as usize];
        copy.read_at(0, &mut bytes).map_err(NodeEnd::disk)?;
        ctx.log(|| format!("{} makes a snapshot at {} for {to}", self.id, snapshot.index));
        self.outgoing_dbs.insert(to, Arc::from(bytes));
        self.member.feed(Input::SnapshotReady { to, snapshot });
        self.turn(ctx)?;
        if self.outgoing_dbs.remove(&to).is_some() {
            // Raft no longer needs the snapshot.
            return self.snapshot_outcome(ctx, to, false);
        }
        Ok(())
    }

    /// Receives the db of a snapshot. The file is synced and has its final name before raft gets
    /// the message. Returns `false` when the disk is full.
    pub(super) fn receive_db(
        &mut self,
        ctx: &mut Ctx,
        message: &Message,
        db: &[u8],
    ) -> Result<bool, NodeEnd> {
        let Some(snapshot) = &message.snapshot else { return Ok(false) };
        self.maybe_cut_power(ctx, 4, 30);
        let (disk, index) = (Arc::clone(&self.disk), snapshot.index);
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
        ctx.at_node(delay, message.from, 0, outcome);
        Ok(ok)
    }

    /// Replaces the state by a received db. The state is loaded from the file, as at boot.
    pub(super) fn install(&mut self, ctx: &mut Ctx, index: Index) -> Result<(), NodeEnd> {
        self.maybe_cut_power(ctx, 4, 6);
        if ctx.has(Bug::RenameBeforeRecord) {
            self.machine = open_machine(&self.disk, &self.options).map_err(NodeEnd::disk)?;
        } else {
            self.machine.install(&received_db(index)).map_err(NodeEnd::disk)?;
        }
        self.last_commit_complete = false;
        let applied = self.machine.applied().0;
        if !ctx.has(Bug::SnapshotAhead) {
            assert_eq!(applied, index, "a snapshot's db holds what the snapshot says");
        }
        ctx.log(|| format!("{} installs the snapshot at {index}", self.id));
        ctx.stats.count("snapshots installed");
        self.view = self.machine.view();
        self.check_digest(ctx)?;
        self.requested_snapshot = None;
        self.timer = None;
        let view = Arc::clone(&self.view);
        if !ctx.has(Bug::WatchLostAtInstall) {
            self.skip_watch_to(ctx, view.revision());
        } else {
            self.watch.skip_events_until(view.revision());
        }
        if view.compact_revision() > 0 {
            self.watch_compacted(ctx, view.compact_revision());
        }
        // Best effort: the next snapshot removes leftovers.
        snap::purge_received(&*self.disk, &snap_dir(), index).map_err(NodeEnd::disk)?;
        self.member.feed(Input::Applied(index));
        self.resume_compaction(ctx);
        self.complete_reads(ctx);
        Ok(())
    }
}
