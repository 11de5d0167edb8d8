//! A member without threads, whose turns the simulator runs.

use std::any::Any;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_raft_node::MemberCore;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::apply::Applier;
use crate::assembly::Assembly;
pub use crate::assembly::{Environment, PartName, Parts};
use crate::consensus::Consensus;
use crate::handle::Handle;
pub use crate::hooks::{Hooks, Setting, Step};
use crate::options::Options;
use crate::startup::boot::Booted;
pub use crate::threads::part::{NextTurn, Part};
pub use crate::threads::queue::Inbox;
use crate::threads::read_pool::ReadPool;
use crate::threads::stop::StopReason;

/// A member without threads. Dropping it and its parts simulates a process crash.
pub struct SimulatedMember {
    /// Accepts requests as in production, except that the read pool rejects all jobs.
    pub handle: Handle,
    applier: Arc<Mutex<Applier>>,
    ready: tokio::sync::watch::Receiver<bool>,
}

/// Effects of a full disk on a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
// RENAME SpaceStatus=DiskSpaceStatus
pub struct SpaceStatus {
    /// Whether WAL records are waiting for disk space.
    // RENAME log_waits=is_log_waiting
    pub log_waits: bool,
    /// Whether the database file failed to grow.
    // RENAME db_full=is_db_full
    pub db_full: bool,
    /// Whether the disk reserve has been released.
    // RENAME reserve_used_up=is_reserve_used_up
    pub reserve_used_up: bool,
}

/// The sizes of the member's queues outside Raft.
#[derive(Clone, Copy, Debug)]
// RENAME Queues=QueueSizes
pub struct Queues {
    /// Bytes of queued proposals that Raft has not seen yet.
    pub proposal_bytes: u64,
    /// Bytes queued for the log thread.
    pub log_bytes: u64,
    /// Bytes of events queued for the watch thread.
    pub watch_bytes: u64,
    /// Number of commands queued for the applier that carry neither entries nor a snapshot.
    // RENAME other_apply_orders=apply_control_commands
    pub other_apply_orders: usize,
}

impl SimulatedMember {
    /// Assembles a member as [`Driver::start`](crate::Driver::start) does, and returns
    /// its parts for the caller to run.
    pub fn new(options: Options, env: Environment, booted: Booted) -> (SimulatedMember, Parts) {
        let (pool, _) = ReadPool::new(0);
        let Assembly { shared, applier, parts, ready, .. } =
            Assembly::new(options, env, booted, pool);
        (SimulatedMember { handle: Handle { shared }, applier, ready }, parts)
    }

    /// Returns whether startup is complete, at which point a server would accept clients.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Processes queued requests, as a shard does after its tasks have run.
    pub fn run_on_shard(&self) {
        self.handle.shared.consensus.run_pending();
    }

    /// Prevents other threads from running Raft until the consensus thread's next turn, as if that
    /// thread were holding the Raft lock.
    // RENAME hold_raft=hold_raft_lock
    pub fn hold_raft(&self) {
        self.handle.shared.consensus.restrict_to_consensus_thread(true);
    }

    /// Locks the Raft node for inspection.
    // RENAME core=raft_node
    pub fn core(&self) -> impl Deref<Target = MemberCore> {
        MappedMutexGuard::map(self.consensus(), |consensus| &mut consensus.member)
    }

    /// Locks the state machine for inspection.
    pub fn machine(&self) -> impl Deref<Target = Machine> {
        MutexGuard::map(self.applier.lock(), |applier| &mut applier.machine)
    }

    /// Returns when the next round is due, if one is scheduled, and the number of deferred
    /// proposals.
    pub fn next_round(&self) -> (Option<Duration>, usize) {
        let consensus = self.consensus();
        (consensus.next_round, consensus.deferred_proposals.len())
    }

    /// Returns the current sizes of the queues outside Raft.
    pub fn queues(&self) -> Queues {
        let shared = &self.handle.shared;
        Queues {
            proposal_bytes: shared.consensus.proposal_bytes(),
            log_bytes: shared.log.queued_bytes(),
            watch_bytes: shared.watch.queued_bytes() as u64,
            other_apply_orders: shared.apply.control_command_count(),
        }
    }

    /// Returns the revision that the watch hub has reached, if no watcher lags behind it.
    pub fn watched_revision(&self) -> Option<i64> {
        self.handle.shared.watch.synced_revision()
    }

    /// Returns the id of the newest proposal.
    pub fn last_request_id(&self) -> u64 {
        self.handle.shared.request_ids.last()
    }

    /// Returns the reason why the member must stop, if any.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.handle.shared.stop.reason()
    }

    /// Returns how the member is currently affected by a full disk.
    pub fn space(&self) -> SpaceStatus {
        let space = &self.handle.shared.space;
        SpaceStatus {
            log_waits: space.is_log_waiting(),
            db_full: space.is_db_full(),
            reserve_used_up: space.is_reserve_used_up(),
        }
    }

    fn consensus(&self) -> MappedMutexGuard<'_, Consensus> {
        MappedMutexGuard::map(self.handle.shared.consensus.lock(), |state| {
            (state as &mut dyn Any).downcast_mut().expect("the assembly has installed consensus")
        })
    }
}

impl Drop for SimulatedMember {
    fn drop(&mut self) {
        self.handle.shared.consensus.shut_down();
    }
}
