//! Leases under leaders of both implementations: renewals through any member, no early expiry, and
//! expiry in the end. Meanwhile members compact and defragment.

use std::time::{Duration, Instant};

use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

/// Time to live of all leases, in seconds.
const TTL: i64 = 5;

/// Grants a lease with a key. The lease may expire before the put, and is then granted again.
fn grant(cluster: &mut Cluster, via: usize, id: i64) {
    cluster.eventually("a key has the lease", |cluster| {
        let key = format!("lease/{id}").into();
        let put = pb::PutRequest { key, value: "x".into(), lease: id, ..Default::default() };
        let done = cluster.query(via, |client| async move {
            // The lease may exist from an earlier attempt. If the grant failed, so does the put.
            let _ = client.lease().lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await;
            client.kv().put(put).await.map(drop)
        });
        done.ok()
    });
}

/// Renews a lease, and returns the new time to live.
fn keep_alive(cluster: &Cluster, via: usize, id: i64) -> anyhow::Result<i64> {
    cluster.query(via, |client| async move {
        let once = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let mut answers = client.lease().lease_keep_alive(once).await?.into_inner();
        let answer = answers.message().await?;
        Ok(answer.ok_or_else(|| tonic::Status::unavailable("no answer"))?.ttl)
    })
}

fn exists(cluster: &Cluster, via: usize, id: i64) -> anyhow::Result<bool> {
    cluster.query(via, |client| async move {
        let key = format!("lease/{id}").into();
        let range = pb::RangeRequest { key, ..Default::default() };
        Ok(client.kv().range(range).await?.into_inner().count == 1)
    })
}

/// Lease that is renewed through one member.
struct RenewedLease {
    id: i64,
    via: usize,
    /// Time before which the lease must not expire.
    until: Instant,
}

impl RenewedLease {
    fn renew(&mut self, cluster: &mut Cluster) {
        let sent = Instant::now();
        match keep_alive(cluster, self.via, self.id) {
            Ok(TTL) => self.until = sent + Duration::from_secs(TTL as u64),
            Ok(ttl) => {
                let id = self.id;
                let via = self.via + 1;
                // A pause of the machine may have lasted as long as the lease.
                let due = Instant::now() >= self.until;
                assert!(ttl == 0 && due, "lease {id} through member {via} was gone early");
                grant(cluster, self.via, id);
            }
            Err(why) => eprintln!("keep alive through member {}: {why}", self.via + 1),
        }
    }
}

/// Renews all leases for a while, each through its member.
fn renew_all(cluster: &mut Cluster, kept: &mut [RenewedLease], lasts: Duration) {
    let begun = Instant::now();
    while begun.elapsed() < lasts {
        kept.iter_mut().for_each(|one| one.renew(cluster));
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn defragment(cluster: &Cluster, n: usize) {
    let done = cluster.query(n, |client| async move {
        client.maintenance().defragment(pb::DefragmentRequest {}).await.map(drop)
    });
    done.unwrap_or_else(|why| panic!("defragment member {}: {why}", n + 1));
}

#[test]
fn leases_live_and_end_under_leaders_of_both_makes() {
    let makes = [
        Implementation::Ours,
        Implementation::Go,
        Implementation::Ours,
        Implementation::Go,
        Implementation::Ours,
    ];
    let Some(mut cluster) = Plan::new("leases", &makes).start() else { return };
    let load = Load::start(11, &mut cluster, true);
    let mut kept: Vec<RenewedLease> = Vec::new();
    for via in 0..4 {
        // Grant through one implementation, and renew through the other.
        let id = 1_000 + via as i64;
        grant(&mut cluster, via, id);
        kept.push(RenewedLease { id, via: (via + 1) % 4, until: Instant::now() });
    }
    for leader in [0, 1] {
        cluster.move_leader(leader);
        renew_all(&mut cluster, &mut kept, Duration::from_secs(2));
        defragment(&cluster, leader);
        defragment(&cluster, leader + 2);
        renew_all(&mut cluster, &mut kept, Duration::from_secs(2));
    }
    // Kill the leader, through which no lease is renewed.
    cluster.move_leader(4);
    load.allow_failures(4);
    cluster.nodes[4].kill();
    renew_all(&mut cluster, &mut kept, Duration::from_secs(4));
    cluster.restart(4);
    load.forbid_failures(4);
    renew_all(&mut cluster, &mut kept, Duration::from_secs(1));
    check_expiry(&mut cluster, &kept);
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}

/// Stops all renewals under a leader of the other implementation. Each lease must expire, but not
/// early.
fn check_expiry(cluster: &mut Cluster, kept: &[RenewedLease]) {
    cluster.move_leader(1);
    let last = Instant::now();
    let mut left: Vec<&RenewedLease> = kept.iter().collect();
    while !left.is_empty() {
        left.retain(|one| {
            // Read the lease before the clock, because it may expire while the reply is in transit.
            match exists(cluster, 2, one.id) {
                Ok(false) => {
                    assert!(Instant::now() >= one.until, "lease {} ended early", one.id);
                    eprintln!("lease {} ended {:?} after", one.id, last.elapsed());
                    false
                }
                _ => true,
            }
        });
        assert!(last.elapsed() < TIMEOUT, "leases do not end");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the remaining time of a lease, read through a member; `None` without a reply.
fn remaining(cluster: &Cluster, via: usize, id: i64) -> Option<i64> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let told = cluster.query(via, |client| async move {
        Ok(client.lease().lease_time_to_live(request).await?.into_inner().ttl)
    });
    told.ok()
}

fn wait_for_remaining(cluster: &mut Cluster, via: usize, id: i64) -> i64 {
    cluster.eventually("somebody counts the lease down", |cluster| remaining(cluster, via, id))
}

#[test]
fn checkpoints_go_from_leader_to_leader_but_not_to_one_that_would_not_clear_them() {
    let plan = Plan::new("checkpoints", &[Implementation::Ours; 3])
        .our_flag("--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true")
        .our_flag("--lease-checkpoint-interval=1s");
    let (Some(mut cluster), Some(_)) = (plan.start(), Implementation::Go.binary()) else { return };
    let id = 77;
    cluster.eventually("a lease", |cluster| {
        let granted = cluster.query(0, |client| async move {
            let request = pb::LeaseGrantRequest { id, ttl: 600 };
            client.lease().lease_grant(request).await.map(drop)
        });
        granted.err().is_none_or(|why| why.to_string().contains("already exists")).then_some(())
    });
    let lower = |cluster: &mut Cluster, most: i64| {
        cluster.eventually("time passes", |cluster| {
            remaining(cluster, 0, id).filter(|left| *left <= most)
        })
    };
    // A leader that has just been elected clears the checkpoints before a transfer.
    let (next, seen) = cluster.eventually("a transfer without an election", |cluster| {
        let term = cluster.status(0).ok()?.term;
        let from = wait_for_remaining(cluster, 0, id);
        lower(cluster, from.min(600) - 8);
        let next = (cluster.leader() + 1) % 3;
        cluster.move_leader(next);
        let seen = wait_for_remaining(cluster, next, id);
        (cluster.status(next).ok()?.term == term + 1).then_some((next, seen))
    });
    // Without any of the last five checkpoints, the next leader would start from 600.
    assert!(seen <= 598, "{seen} s left of 600 under the next leader");
    // After the leader is killed, the next one continues from the checkpoints.
    cluster.nodes[next].kill();
    let seen = wait_for_remaining(&mut cluster, (next + 1) % 3, id);
    assert!(seen <= 598, "{seen} s left of 600 after the leader died");
    // Restart the member with the real etcd, and let the leader notice that.
    cluster.nodes[next].implementation = Implementation::Go;
    cluster.restart(next);
    let seen = wait_for_remaining(&mut cluster, 0, id);
    lower(&mut cluster, seen - 4);
    let begun = Instant::now();
    let least = || 598 - begun.elapsed().as_secs().cast_signed();
    cluster.move_leader(next);
    let seen = wait_for_remaining(&mut cluster, next, id);
    assert!(seen >= least(), "{seen} s left of 600 under a leader that does not clear");
    let renewed = cluster.eventually("a renewal", |c| keep_alive(c, (next + 1) % 3, id).ok());
    assert_eq!(renewed, 600);
    let seen = wait_for_remaining(&mut cluster, next, id);
    assert!(seen >= least(), "{seen} s left of 600 that were answered");
}

/// Raises or clears the NOSPACE alarm of member `of`.
fn alarm(cluster: &mut Cluster, via: usize, action: pb::alarm_request::AlarmAction, of: usize) {
    let member_id = cluster.nodes[of].id;
    let alarm = pb::AlarmType::Nospace as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm };
    cluster.eventually("the alarm has changed", |cluster| {
        cluster.query(via, |client| async move { client.maintenance().alarm(request).await }).ok()
    });
}

fn put(cluster: &Cluster, via: usize) -> anyhow::Result<()> {
    let put = pb::PutRequest { key: "full".into(), value: "x".into(), ..Default::default() };
    cluster.query(via, |client| async move { client.kv().put(put).await.map(drop) })
}

#[test]
fn an_alarm_of_one_make_is_one_of_the_other() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let makes = [Implementation::Ours, Implementation::Go, Implementation::Ours];
    let Some(mut cluster) = Plan::new("alarms", &makes).start() else { return };
    for raised in [0, 1] {
        cluster.move_leader(1 - raised);
        alarm(&mut cluster, raised, Activate, raised);
        for n in 0..3 {
            cluster.eventually("no member has room", |cluster| {
                put(cluster, n)
                    .is_err_and(|why| why.to_string().contains("space exceeded"))
                    .then_some(())
            });
            let health = cluster.http_get(n, "/health").expect("an answer");
            assert!(health.contains("NOSPACE"), "{health}");
        }
        // Clear the alarm through another member than the one that has raised it.
        alarm(&mut cluster, 1 - raised, Deactivate, raised);
        for n in 0..3 {
            cluster.eventually("every member has room", |cluster| put(cluster, n).ok());
        }
    }
    cluster.check_equal_hashes();
}
