//! A lone member, one of whose threads stalls.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use mainstay_apply::AuthInfo;
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{ByteLimits, Driver, Handle, Options, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_types::LeaseId;

use crate::clock::SkippingClock;
use crate::support::{Scratch, block_on, patient};

fn start(scratch: &Scratch, limits: ByteLimits) -> (Driver, Handle, Arc<SkippingClock>) {
    let clock = Arc::new(SkippingClock::default());
    let options = Options { limits, ..patient() };
    let mut driver = scratch.start_with_clock(options, OsDisk, clock.clone()).expect("starts");
    block_on(driver.ready());
    let handle = driver.handle();
    (driver, handle, clock)
}

fn put(bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: "large".into(), value: vec![0; bytes].into(), ..Default::default() }
}

/// Stalls the apply thread in an entry that is too large to be applied inline.
pub(crate) fn stall_applier(handle: &Handle, clock: &SkippingClock) {
    clock.stall(Some("apply"));
    drop(handle.propose(RequestField::Put, &put(300 << 10)));
    until("the apply thread stalls", || clock.has_stalled());
}

#[test]
fn leases_are_renewed_while_the_applier_stalls_and_the_watchdog_names_it() {
    let scratch = Scratch::new("stalled-applier");
    let (driver, handle, clock) = start(&scratch, ByteLimits::default());
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 1_000 };
    block_on(handle.propose(RequestField::LeaseGrant, &grant)).expect("granted");
    stall_applier(&handle, &clock);
    assert_eq!(handle.may_renew(&AuthInfo::default(), LeaseId(7)), Some(true));
    assert_eq!(block_on(handle.lease_renew(LeaseId(7))), Ok(1_000));
    let is_stuck = || handle.stats().stuck.load().names.contains(&"apply".to_owned());
    until("the watchdog names the applier", is_stuck);
    clock.stall(None);
    until("the applier goes on", || !is_stuck());
    driver.stop();
}

#[test]
fn a_stalled_committer_makes_writers_wait_and_refuses_none() {
    const LIMIT: u64 = 100_000;
    const PUT_BYTES: usize = 10_000;
    let scratch = Scratch::new("stalled-committer");
    let limits =
        ByteLimits { proposals: LIMIT, backlog: LIMIT, overlay: LIMIT, ..Default::default() };
    let (driver, handle, clock) = start(&scratch, limits);
    clock.stall(Some("committer"));
    block_on(async {
        let writes = (0..100).map(|_| handle.propose(RequestField::Put, &put(PUT_BYTES)));
        let mut writes = pin!(writes.collect::<tokio::task::JoinSet<_>>().join_all());
        let pending = || handle.backend().pending_bytes();
        while pending() < LIMIT {
            assert!(writes.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            tokio::task::yield_now().await;
        }
        assert!(pending() < LIMIT + 2 * PUT_BYTES as u64);
        assert!(handle.backend().size_with_pending() >= LIMIT * 9 / 10, "the quota sees the rows");
        clock.stall(None);
        assert!(writes.await.iter().all(Result::is_ok));
    });
    driver.stop();
}
