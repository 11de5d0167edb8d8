//! A lone voter without threads, which makes the directories for the tests of a start.
//!
//! With threads, a late committer would leave other snapshots and segments in each run.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_env::Disk;
use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_proto::etcdserverpb as pb;
use mainstay_wal::WalOptions;

use super::boot::{BootHooks, boot};
use crate::simulation::{Environment, NextTurn, Parts, SimulatedMember};
use crate::{Handle, NoPeers, Options, RequestField};

/// Time that passes in one round of turns.
const ROUND: Duration = Duration::from_millis(1);
/// Most rounds of one wait.
const ROUNDS_MAX: usize = 10_000;

/// Uses segments so small that old ones are removed.
pub(crate) struct SmallSegments;

impl BootHooks for SmallSegments {
    fn wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = 4096;
    }
}

/// A member whose parts take turns on the test's thread.
pub(super) struct TestMember {
    member: SimulatedMember,
    parts: Parts,
    clock: Arc<SimClock>,
}

impl TestMember {
    /// Starts a member on `disk`, and runs it until it leads.
    pub(super) fn start(disk: &SimDisk, options: &Options) -> TestMember {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let booted = boot(&disk, options, 1, &mut SmallSegments).expect("starts");
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let transport = Arc::new(NoPeers);
        let hooks = Arc::new(());
        let env = Environment { disk, clock: clock.clone(), transport, hooks, seed: 1 };
        let (member, parts) = SimulatedMember::new(options.clone(), env, booted);
        let mut started = TestMember { member, parts, clock };
        started.run_until(|member| member.member.handle.leads());
        started.settle();
        started
    }

    pub(super) fn handle(&self) -> Handle {
        self.member.handle.clone()
    }

    /// Puts 300 bytes under the key with this number.
    pub(super) fn put(&mut self, number: usize) {
        let key = format!("k{number}").into();
        let value = vec![b'v'; 300].into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        self.block_on(self.handle().propose(RequestField::Put, &put)).expect("put");
    }

    /// Runs the member until `request` is answered.
    pub(super) fn block_on<T>(&mut self, request: impl Future<Output = T>) -> T {
        // Requests need a runtime for their timeouts. This one never runs, so no timeout ends.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let _entered = runtime.enter();
        let mut request = pin!(request);
        let mut answer = None;
        self.run_until(|_| {
            if let Poll::Ready(reply) =
                request.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                answer = Some(reply);
            }
            answer.is_some()
        });
        answer.expect("the wait has ended")
    }

    /// Finishes all queued work, and stops as [`Driver::stop`](crate::Driver::stop) does.
    pub(super) fn stop(mut self) {
        self.settle();
        let shared = self.handle().shared;
        shared.consensus.stop();
        self.settle();
        shared.committer.stop();
        self.settle();
        shared.log.stop();
        self.settle();
    }

    fn settle(&mut self) {
        self.round();
        self.run_until(|member| member.parts.iter().all(|(_, part)| part.inbox().is_empty()));
    }

    fn run_until(&mut self, mut is_done: impl FnMut(&TestMember) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if is_done(self) {
                return;
            }
            self.round();
        }
        panic!("the member hangs: {:?}", self.member.stop_reason());
    }

    /// Gives each part its turns until the part waits.
    fn round(&mut self) {
        self.clock.advance(ROUND);
        self.parts.retain_mut(|(_, part)| {
            loop {
                match part.turn() {
                    NextTurn::Now => {}
                    NextTurn::OnInput(_) if !part.inbox().is_empty() => {}
                    next => return next != NextTurn::Never,
                }
            }
        });
    }
}
