//! Tests of a single-member cluster in which one thread stalls.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use mainstay_apply::AuthInfo;
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{
    ByteLimits, MemberHandle, MemberRuntime, RequestField, RuntimeOptions,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_types::LeaseId;

use crate::clock::ControlledClock;
use crate::support::{TempDataDir, block_on, long_timeout_options};

fn start_member(
    data_dir: &TempDataDir,
    limits: ByteLimits,
) -> (MemberRuntime, Arc<ControlledClock>) {
    let clock = Arc::new(ControlledClock::default());
    let options = RuntimeOptions { limits, ..long_timeout_options() };
    let mut runtime =
        data_dir.start_with_clock(options, OsDisk, clock.clone()).expect("member starts");
    block_on(runtime.ready());
    (runtime, clock)
}

fn put_request(value_len: usize) -> pb::PutRequest {
    pb::PutRequest { key: "large".into(), value: vec![0; value_len].into(), ..Default::default() }
}

/// Stalls the apply thread at the latest when it starts to apply a new entry.
pub(crate) fn stall_applier(handle: &MemberHandle, clock: &ControlledClock) {
    clock.set_stalled_thread(Some("apply"));
    drop(handle.propose(RequestField::Put, &put_request(1)));
    until("the apply thread stalls", || clock.is_thread_stalled());
}

/// Also checks that the watchdog reports the stalled thread.
#[test]
fn stalled_apply_thread_does_not_block_lease_renewal() {
    let data_dir = TempDataDir::new("stalled-applier");
    let (runtime, clock) = start_member(&data_dir, ByteLimits::default());
    let handle = runtime.handle();
    let request = pb::LeaseGrantRequest { id: 7, ttl: 1_000 };
    block_on(handle.propose(RequestField::LeaseGrant, &request)).expect("grant succeeds");

    stall_applier(&handle, &clock);
    assert_eq!(handle.may_renew(&AuthInfo::default(), LeaseId(7)), Some(true));
    assert_eq!(block_on(handle.lease_renew(LeaseId(7))), Ok(1_000));

    let is_applier_stuck = || handle.stats().stuck.load().names.contains(&"apply".to_owned());
    until("the watchdog reports the applier", is_applier_stuck);

    clock.set_stalled_thread(None);
    until("the applier resumes", || !is_applier_stuck());
    runtime.stop();
}

#[test]
fn stalled_committer_delays_writes_without_rejecting_them() {
    const LIMIT_BYTES: u64 = 100_000;
    const PUT_BYTES: usize = 10_000;
    let data_dir = TempDataDir::new("stalled-committer");
    let limits = ByteLimits {
        proposals: LIMIT_BYTES,
        backlog: LIMIT_BYTES,
        overlay: LIMIT_BYTES,
        ..Default::default()
    };
    let (runtime, clock) = start_member(&data_dir, limits);
    let handle = runtime.handle();

    clock.set_stalled_thread(Some("committer"));
    block_on(async {
        let proposals: tokio::task::JoinSet<_> =
            (0..100).map(|_| handle.propose(RequestField::Put, &put_request(PUT_BYTES))).collect();
        let mut writes = pin!(proposals.join_all());
        let pending_bytes = || handle.backend().pending_bytes();
        while pending_bytes() < LIMIT_BYTES {
            assert!(writes.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            tokio::task::yield_now().await;
        }
        assert!(pending_bytes() < LIMIT_BYTES + 2 * PUT_BYTES as u64);
        assert!(
            handle.backend().size_with_pending() >= LIMIT_BYTES * 9 / 10,
            "pending rows count toward the quota"
        );

        clock.set_stalled_thread(None);
        assert!(writes.await.iter().all(Result::is_ok));
    });
    runtime.stop();
}
