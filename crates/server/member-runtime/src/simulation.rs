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

/// A member without threads. Dropping it and its parts is a crash of the process.
pub struct SimulatedMember {
    /// Takes requests, as for a real member. The read pool refuses all work.
    pub handle: Handle,
    applier: Arc<Mutex<Applier>>,
    ready: tokio::sync::watch::Receiver<bool>,
}

/// Effects of a full disk on a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceStatus {
    /// Records of the log wait for space.
    pub log_waits: bool,
    /// The db could not grow.
    pub db_full: bool,
    /// The reserve was given up.
    pub reserve_used_up: bool,
}

/// Content of the queues outside raft.
#[derive(Clone, Copy, Debug)]
pub struct Queues {
    /// Bytes of the proposals that raft has not seen.
    pub proposal_bytes: u64,
    /// Bytes that wait for the log thread.
    pub log_bytes: u64,
    /// Bytes of the events that wait for the watch thread.
    pub watch_bytes: u64,
    /// Orders for the apply thread that have neither entries nor a snapshot.
    pub other_apply_orders: usize,
}

impl SimulatedMember {
    /// Makes a member as [`Driver::start`](crate::Driver::start) does, and returns its parts.
    pub fn new(options: Options, env: Environment, booted: Booted) -> (SimulatedMember, Parts) {
        let (pool, _) = ReadPool::new(0);
        let Assembly { shared, applier, parts, ready, .. } =
            Assembly::new(options, env, booted, pool);
        (SimulatedMember { handle: Handle { shared }, applier, ready }, parts)
    }

    /// Returns whether the start is complete, so that a server would begin to accept clients.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Processes queued requests, as a shard does after its tasks have run.
    pub fn run_on_shard(&self) {
        self.handle.shared.consensus.run_pending();
    }

    /// Keeps other threads from working on raft until the next turn of the consensus thread, as if
    /// that thread held raft's lock.
    pub fn hold_raft(&self) {
        self.handle.shared.consensus.restrict_to_own_thread(true);
    }

    /// Locks raft.
    pub fn core(&self) -> impl Deref<Target = MemberCore> {
        MappedMutexGuard::map(self.consensus(), |consensus| &mut consensus.member)
    }

    /// Locks the replicated state.
    pub fn machine(&self) -> impl Deref<Target = Machine> {
        MutexGuard::map(self.applier.lock(), |applier| &mut applier.machine)
    }

    /// Returns the time of the round for which proposals wait, and the number of kept proposals.
    pub fn next_round(&self) -> (Option<Duration>, usize) {
        let consensus = self.consensus();
        (consensus.next_round, consensus.kept.len())
    }

    /// Returns the content of the queues outside raft.
    pub fn queues(&self) -> Queues {
        let shared = &self.handle.shared;
        Queues {
            proposal_bytes: shared.consensus.proposal_bytes(),
            log_bytes: shared.log.queued_bytes(),
            watch_bytes: shared.watch.queued_bytes() as u64,
            other_apply_orders: shared.apply.other_orders(),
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

    /// Returns why the member has to stop, if it has to.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.handle.shared.stop.reason()
    }

    /// Returns the effects of a full disk.
    pub fn space(&self) -> SpaceStatus {
        let space = &self.handle.shared.space;
        SpaceStatus {
            log_waits: space.is_log_waiting(),
            db_full: space.is_db_full(),
            reserve_used_up: space.is_reserve_used_up(),
        }
    }

    fn consensus(&self) -> MappedMutexGuard<'_, Consensus> {
        MappedMutexGuard::map(self.handle.shared.consensus.lock(), |work| {
            (work as &mut dyn Any).downcast_mut().expect("the assembly has installed consensus")
        })
    }
}

impl Drop for SimulatedMember {
    fn drop(&mut self) {
        self.handle.shared.consensus.end();
    }
}
