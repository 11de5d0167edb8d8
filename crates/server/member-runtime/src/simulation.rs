//! A member without threads. The simulator runs its [`Part`]s one step at a time.

use std::any::Any;
use std::ops::Deref;
use std::sync::Arc;

use mainstay_apply::StateMachine;
pub use mainstay_env_os::{may_wait_for_disk, without_waiting_for_disk};
use mainstay_raft_node::RaftNode;
pub use mainstay_sync::queue::Inbox;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::apply::Applier;
use crate::assembly::AssembledMember;
pub use crate::assembly::{MemberEnvironment, MemberParts, PartName};
use crate::consensus::Consensus;
use crate::handle::MemberHandle;
pub use crate::hooks::{RuntimeHooks, SafetyStep, Tunable};
use crate::options::RuntimeOptions;
use crate::startup::boot::BootedMember;
pub use crate::storage::disk_check::is_running_raft;
use crate::threads::disk_threads::DiskThreads;
pub use crate::threads::part::{NextTurn, Part};
use crate::threads::read_pool::ReadPool;
use crate::threads::stop::StopReason;

/// A member without threads. Dropping it and its parts simulates a process crash.
pub struct SimulatedMember {
    /// Accepts requests as in production, except that the read pool rejects all jobs.
    pub handle: MemberHandle,
    applier: Arc<Mutex<Applier>>,
    ready: tokio::sync::watch::Receiver<bool>,
}

/// Effects of a full disk on a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpaceStatus {
    /// Whether WAL records are waiting for disk space.
    pub is_log_waiting: bool,
    /// Whether the database file failed to grow.
    pub is_db_full: bool,
    /// Whether the disk reserve has been released.
    pub is_reserve_used_up: bool,
}

/// The sizes of the member's queues outside Raft.
#[derive(Clone, Copy, Debug)]
pub struct QueueSizes {
    /// Bytes of queued proposals that Raft has not seen yet.
    pub proposal_bytes: u64,
    /// Bytes queued for the log thread.
    pub log_bytes: u64,
    /// Bytes of events queued for the watch thread.
    pub watch_bytes: u64,
    /// Number of commands queued for the applier that carry neither entries nor a snapshot.
    pub apply_control_commands: usize,
}

impl SimulatedMember {
    /// Assembles a member as [`crate::MemberRuntime::start`] does, and returns its [`Part`]s for
    /// the caller to run.
    pub fn new(
        options: RuntimeOptions,
        env: MemberEnvironment,
        booted: BootedMember,
    ) -> (SimulatedMember, MemberParts) {
        let (read_pool, _) = ReadPool::start(0).expect("no thread is started");
        let (disk_threads, runners) = DiskThreads::new();
        let AssembledMember { shared, applier, mut parts, ready, .. } =
            AssembledMember::new(options, env, booted, read_pool, disk_threads);
        for (lane, runner) in runners {
            parts.push((PartName::Disk(lane), Box::new(runner)));
        }
        (SimulatedMember { handle: MemberHandle::new(shared), applier, ready }, parts)
    }

    /// Returns whether startup is complete, at which point a server would accept clients.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Processes queued requests, as a client-serving thread does after its tasks have run.
    pub fn process_queued_requests(&self) {
        self.handle.shared.consensus.process_pending_work();
    }

    /// Prevents other threads from running Raft until the consensus thread next runs, as if that
    /// thread were holding the Raft lock.
    pub fn hold_raft_lock(&self) {
        self.handle.shared.consensus.restrict_to_consensus_thread(true);
    }

    /// Locks the Raft node for inspection.
    pub fn raft_node(&self) -> impl Deref<Target = RaftNode> {
        MappedMutexGuard::map(self.consensus(), Consensus::raft_node_mut)
    }

    /// Locks the state machine for inspection.
    pub fn state_machine(&self) -> impl Deref<Target = StateMachine> {
        MutexGuard::map(self.applier.lock(), |applier| &mut applier.state_machine)
    }

    /// Returns the current sizes of the queues outside Raft.
    pub fn queue_sizes(&self) -> QueueSizes {
        let shared = &self.handle.shared;
        QueueSizes {
            proposal_bytes: shared.consensus.proposal_bytes(),
            log_bytes: shared.log.queued_bytes(),
            watch_bytes: shared.watch.queued_bytes() as u64,
            apply_control_commands: shared.apply.control_command_count(),
        }
    }

    /// Returns the revision that the watch hub has reached, if no watcher lags behind it.
    pub fn synced_watch_revision(&self) -> Option<i64> {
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
    pub fn disk_space_status(&self) -> DiskSpaceStatus {
        let space_monitor = &self.handle.shared.space;
        DiskSpaceStatus {
            is_log_waiting: space_monitor.is_log_waiting(),
            is_db_full: space_monitor.is_db_full(),
            is_reserve_used_up: space_monitor.is_reserve_used_up(),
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
