//! A single-voter member without threads, which produces data directories for the startup tests.
//!
//! With threads, the committer's timing would leave different snapshots and segments in each run.
//! Instead, the test calls each *part* (the work of one thread, such as the committer) directly.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_env::Disk;
use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_proto::etcdserverpb as pb;
use mainstay_wal::WalOptions;

use super::boot::{BootHooks, boot};
use crate::simulation::{MemberEnvironment, MemberParts, NextTurn, SimulatedMember};
use crate::{MemberHandle, NoPeers, RequestField, RuntimeOptions};

/// Simulated time that passes in each call to [`TestMember::run_one_step`].
const STEP_DURATION: Duration = Duration::from_millis(1);
/// Maximum number of simulation steps to wait for a condition.
const STEPS_MAX: usize = 10_000;

/// Hooks that make WAL segments so small that a few writes cause old ones to be purged.
pub(crate) struct SmallSegments;

impl BootHooks for SmallSegments {
    fn adjust_wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = 4096;
    }
}

/// A member that does the work of all its threads on the test's thread.
pub(crate) struct TestMember {
    member: SimulatedMember,
    parts: MemberParts,
    clock: Arc<SimClock>,
}

impl TestMember {
    /// Starts a member on `disk` and runs it until it is the leader.
    pub(crate) fn start(disk: &SimDisk, options: &RuntimeOptions) -> TestMember {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let booted_member = boot(&disk, options, 1, &mut SmallSegments).expect("the member boots");
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let transport = Arc::new(NoPeers);
        let hooks = Arc::new(());
        let env = MemberEnvironment { disk, clock: clock.clone(), transport, hooks, seed: 1 };
        let (member, parts) = SimulatedMember::new(options.clone(), env, booted_member);

        let mut test_member = TestMember { member, parts, clock };
        test_member.run_until(|member| member.member.handle.is_leader());
        test_member.run_until_idle();
        test_member
    }

    pub(super) fn handle(&self) -> MemberHandle {
        self.member.handle.clone()
    }

    /// Puts a 300-byte value under the key `k{number}`.
    pub(crate) fn put(&mut self, number: usize) {
        let key = format!("k{number}").into();
        let value = vec![b'v'; 300].into();
        let request = pb::PutRequest { key, value, ..Default::default() };
        self.block_on(self.handle().propose(RequestField::Put, &request))
            .expect("the put succeeds");
    }

    /// Runs the member until `request` completes.
    pub(super) fn block_on<T>(&mut self, request: impl Future<Output = T>) -> T {
        // Requests need a Tokio runtime for their timeouts. It is never driven, so none expires.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("the runtime is created");
        let _runtime_guard = runtime.enter();

        let mut request = pin!(request);
        let mut response = None;
        self.run_until(|_| {
            if let Poll::Ready(output) =
                request.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                response = Some(output);
            }
            response.is_some()
        });
        response.expect("the request has completed")
    }

    /// Finishes all queued work, and stops as [`crate::MemberRuntime::stop`] does.
    pub(crate) fn stop(mut self) {
        self.run_until_idle();
        let shared = self.handle().shared;
        shared.consensus.stop();
        self.run_until_idle();
        shared.committer.stop();
        self.run_until_idle();
        shared.log.stop();
        self.run_until_idle();
    }

    fn run_until_idle(&mut self) {
        self.run_one_step();
        self.run_until(|member| member.parts.iter().all(|(_, part)| part.inbox().is_empty()));
    }

    fn run_until(&mut self, mut is_done: impl FnMut(&TestMember) -> bool) {
        for _ in 0..STEPS_MAX {
            if is_done(self) {
                return;
            }
            self.run_one_step();
        }
        panic!("the member hangs: {:?}", self.member.stop_reason());
    }

    /// Advances the clock, runs each part until it has to wait, and drops the parts that exit.
    fn run_one_step(&mut self) {
        self.clock.advance(STEP_DURATION);
        self.parts.retain_mut(|(_, part)| {
            loop {
                match part.turn() {
                    NextTurn::Now => {}
                    NextTurn::OnInput(_) if !part.inbox().is_empty() => {}
                    next_turn => return next_turn != NextTurn::Never,
                }
            }
        });
    }
}
