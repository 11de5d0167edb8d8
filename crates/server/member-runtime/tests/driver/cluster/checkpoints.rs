//! Lease checkpoints: made, used by the next leader, cleared, and not made beside a member that
//! would not clear them.

use std::time::Duration;

use mainstay_member_runtime::{Bootstrap, Handle, RequestField};
use mainstay_membership::{Change, Member};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_testing::until_some;
use mainstay_types::{LeaseId, MemberId};

use crate::cluster::harness::{Cluster, member};
use crate::support::block_on;

const ID: LeaseId = LeaseId(7);
const TTL: i64 = 10 * STEP;
/// Seconds by which a test sets the clock forward. Half a step is longer than a test, and than the
/// election timeouts that new leaders add to a lease.
const STEP: i64 = 3_600;
const EVERY: Duration = Duration::from_secs(1);

fn grant(handle: &Handle) {
    let request = pb::LeaseGrantRequest { id: ID.0, ttl: TTL };
    block_on(handle.propose(RequestField::LeaseGrant, &request)).expect("granted");
}

/// Returns the remaining time that a member has stored for the lease.
fn remaining(handle: &Handle) -> i64 {
    until_some("the member has the lease", || {
        handle.lease_table().lease(ID).map(|lease| lease.remaining)
    })
}

/// Returns the remaining time that the leader counts down.
fn counted_down(handle: &Handle) -> i64 {
    let mut times = None;
    until("the leader counts", || {
        times = handle.lease_times(ID);
        times.is_some()
    });
    times.expect("just seen").remaining
}

fn handles(cluster: &Cluster) -> Vec<Handle> {
    cluster.drivers.values().map(mainstay_member_runtime::Driver::handle).collect()
}

fn wait_until_all(cluster: &Cluster, what: &str, holds: impl Fn(i64) -> bool) {
    let handles = handles(cluster);
    until(what, || handles.iter().all(|handle| holds(remaining(handle))));
}

/// Sets the clock forward, and waits until all members have stored that a step has passed.
fn skip_to_checkpoint(cluster: &Cluster) {
    // The countdown must have begun.
    counted_down(&leader(cluster));
    let handles = handles(cluster);
    let skip = Duration::from_secs(2 * STEP.unsigned_abs());
    cluster.clock.skip(skip);
    until("all know what is left", || {
        // A leader that is elected before the checkpoint counts from the full TTL again.
        if handles.iter().any(|it| it.lease_times(ID).is_some_and(|it| it.remaining > TTL - STEP)) {
            cluster.clock.skip(skip);
        }
        handles.iter().all(|handle| (1..=TTL - STEP).contains(&remaining(handle)))
    });
}

fn with_checkpoints(name: &str) -> Cluster {
    Cluster::start_new_with(name, 3, |cluster| cluster.checkpoints = Some(EVERY))
}

fn leader(cluster: &Cluster) -> Handle {
    cluster.handle(cluster.index_of(cluster.leader()))
}

fn other_member(cluster: &Cluster, than: MemberId) -> MemberId {
    let ids = cluster.members.iter().map(|member| member.id);
    ids.into_iter().find(|id| *id != than).expect("three")
}

fn set_go_member(cluster: &Cluster, id: MemberId, foreign: bool) {
    let mut all = cluster.network.go_members.lock().expect("no panic holds it");
    if foreign {
        all.insert(id);
    } else {
        all.remove(&id);
    }
    drop(all);
    // A new connection stands for a new process.
    cluster.reconnect(id);
}

/// Stops the leader first, because it would clear the checkpoints once a member is away.
fn stop_all(cluster: &mut Cluster) {
    let leads = cluster.leader();
    let mut ids: Vec<_> = cluster.members.iter().map(|member| member.id).collect();
    ids.sort_by_key(|id| *id != leads);
    ids.into_iter().for_each(|id| cluster.stop(id));
}

#[test]
fn a_new_leader_goes_on_from_what_is_left() {
    let mut cluster = with_checkpoints("checkpoints");
    let first = cluster.leader();
    grant(&leader(&cluster));
    skip_to_checkpoint(&cluster);
    block_on(leader(&cluster).move_leader(other_member(&cluster, first))).expect("moved");
    let next = leader(&cluster);
    assert!(counted_down(&next) < TTL - STEP / 2, "{} of {TTL}", counted_down(&next));
    // A renewal restores the full TTL, which the next leader also counts from.
    assert_eq!(block_on(next.lease_renew(ID)), Ok(TTL));
    assert!(counted_down(&next) > TTL - STEP / 2, "{} of {TTL}", counted_down(&next));
    block_on(next.move_leader(first)).expect("moved");
    assert!(
        counted_down(&leader(&cluster)) > TTL - STEP / 2,
        "{} of {TTL}",
        counted_down(&leader(&cluster))
    );
    drop(next);
    // A restart of all members changes the leader, too.
    skip_to_checkpoint(&cluster);
    stop_all(&mut cluster);
    cluster.restart_all((None, None));
    let last = leader(&cluster);
    assert!(counted_down(&last) < TTL - STEP / 2, "{} of {TTL}", counted_down(&last));
}

#[test]
fn no_checkpoint_is_made_beside_a_member_that_would_not_clear_it() {
    let cluster = with_checkpoints("beside");
    let leads = cluster.leader();
    let go = other_member(&cluster, leads);
    set_go_member(&cluster, go, true);
    let via = leader(&cluster);
    grant(&via);
    let all = handles(&cluster);
    until("time passes", || {
        assert!(all.iter().all(|handle| remaining(handle) == 0), "beside an upstream member");
        counted_down(&via) <= TTL - 4
    });
    // The upstream member is replaced by a Mainstay member, and comes back as an upstream member.
    set_go_member(&cluster, go, false);
    wait_until_all(&cluster, "all know what is left", |left| left > 0);
    set_go_member(&cluster, go, true);
    wait_until_all(&cluster, "cleared", |left| left == 0);
    // A member that is away may come back as an upstream member.
    set_go_member(&cluster, go, false);
    wait_until_all(&cluster, "all know what is left", |left| left > 0);
    cluster.disconnect(go);
    let there: Vec<Handle> =
        handles(&cluster).into_iter().filter(|one| one.identity().member != go).collect();
    until("cleared", || there.iter().all(|handle| remaining(handle) == 0));
    assert!(counted_down(&via) < TTL - 4, "what the leader counts is not touched");
}

#[test]
fn leftover_checkpoints_are_cleared_without_the_gate() {
    let mut cluster = with_checkpoints("leftover");
    grant(&leader(&cluster));
    skip_to_checkpoint(&cluster);
    stop_all(&mut cluster);
    cluster.checkpoints = None;
    cluster.restart_all((None, None));
    let last = leader(&cluster);
    assert!(counted_down(&last) < TTL - STEP / 2, "{} of {TTL}", counted_down(&last));
    wait_until_all(&cluster, "cleared", |left| left == 0);
    assert_eq!(block_on(last.lease_renew(ID)), Ok(TTL));
    assert!(counted_down(&last) > TTL - STEP / 2, "the answer was true");
}

#[test]
fn a_member_that_is_added_has_not_said_anything_yet() {
    let mut cluster = with_checkpoints("added");
    let via = leader(&cluster);
    grant(&via);
    wait_until_all(&cluster, "all know what is left", |left| left > 0);
    let fourth = member(3);
    let bare = Member { name: String::new(), is_learner: true, ..fourth.clone() };
    let members = block_on(via.change_membership(&Change::Add(bare))).expect("added");
    wait_until_all(&cluster, "cleared", |left| left == 0);
    let founding = Bootstrap::Join { cluster: cluster.id(), me: fourth.id, members };
    cluster.start_as(&fourth, founding, false);
    cluster.wait_ready();
    wait_until_all(&cluster, "all know what is left, the learner too", |left| left > 0);
}
