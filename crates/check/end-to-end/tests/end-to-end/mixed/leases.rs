//! Leases under leaders of both implementations. They can be renewed through any member, and expire
//! eventually but never early, while members compact and defragment.

use std::time::{Duration, Instant};

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

/// Time to live of all leases, in seconds.
const TTL_SECS: i64 = 5;

/// Grants a lease and attaches a key to it. Retries if the lease expires before the put.
fn grant_lease_with_key(cluster: &mut ProcessCluster, via_member: usize, id: i64) {
    cluster.eventually("a key has the lease", |cluster| {
        let key = format!("lease/{id}").into();
        let put_request =
            pb::PutRequest { key, value: "x".into(), lease: id, ..Default::default() };
        let result = cluster.query(via_member, |client| async move {
            // The lease may exist from an earlier attempt. If the grant failed, so does the put.
            let _ = client.lease().lease_grant(pb::LeaseGrantRequest { id, ttl: TTL_SECS }).await;
            client.kv().put(put_request).await.map(drop)
        });
        result.ok()
    });
}

/// Renews a lease, and returns the new time to live.
fn keep_alive(cluster: &ProcessCluster, via_member: usize, id: i64) -> anyhow::Result<i64> {
    cluster.query(via_member, |client| async move {
        let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let mut responses = client.lease().lease_keep_alive(requests).await?.into_inner();
        let response = responses.message().await?;
        Ok(response.ok_or_else(|| tonic::Status::unavailable("no response"))?.ttl)
    })
}

fn leased_key_exists(cluster: &ProcessCluster, via_member: usize, id: i64) -> anyhow::Result<bool> {
    cluster.query(via_member, |client| async move {
        let key = format!("lease/{id}").into();
        let range = pb::RangeRequest { key, ..Default::default() };
        Ok(client.kv().range(range).await?.into_inner().count == 1)
    })
}

/// A lease that the test keeps alive through one particular member.
struct RenewedLease {
    id: i64,
    via_member: usize,
    /// Time before which the lease must not expire.
    earliest_expiry: Instant,
}

impl RenewedLease {
    fn renew(&mut self, cluster: &mut ProcessCluster) {
        let sent_at = Instant::now();
        match keep_alive(cluster, self.via_member, self.id) {
            Ok(TTL_SECS) => self.earliest_expiry = sent_at + Duration::from_secs(TTL_SECS as u64),
            Ok(ttl) => {
                let id = self.id;
                let member_number = self.via_member + 1;
                // The test machine may have stalled for the whole TTL.
                let may_have_expired = Instant::now() >= self.earliest_expiry;
                assert!(
                    ttl == 0 && may_have_expired,
                    "lease {id} renewed through member {member_number} expired early"
                );
                grant_lease_with_key(cluster, self.via_member, id);
            }
            Err(error) => eprintln!("keep alive through member {}: {error}", self.via_member + 1),
        }
    }
}

/// Keeps renewing all leases for `duration`, each through its own member.
fn keep_renewing_leases(
    cluster: &mut ProcessCluster,
    leases: &mut [RenewedLease],
    duration: Duration,
) {
    let start = Instant::now();
    while start.elapsed() < duration {
        for lease in leases.iter_mut() {
            lease.renew(cluster);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn defragment(cluster: &ProcessCluster, member: usize) {
    let result = cluster.query(member, |client| async move {
        client.maintenance().defragment(pb::DefragmentRequest {}).await.map(drop)
    });
    result.unwrap_or_else(|error| panic!("defragment member {}: {error}", member + 1));
}

#[test]
#[ignore = "needs upstream etcd"]
fn leases_renew_and_expire_under_mainstay_and_upstream_leaders() {
    let kinds = [
        EtcdKind::Mainstay,
        EtcdKind::Upstream,
        EtcdKind::Mainstay,
        EtcdKind::Upstream,
        EtcdKind::Mainstay,
    ];
    let mut cluster = ClusterSpec::new("leases", &kinds).start();
    let load = cluster.start_load(11, true);

    let mut leases: Vec<RenewedLease> = Vec::new();
    for via_member in 0..4 {
        // Grant through one implementation, and renew through the other.
        let id = 1_000 + via_member as i64;
        grant_lease_with_key(&mut cluster, via_member, id);
        leases.push(RenewedLease {
            id,
            via_member: (via_member + 1) % 4,
            earliest_expiry: Instant::now(),
        });
    }

    for leader in [0, 1] {
        cluster.move_leader(leader);
        keep_renewing_leases(&mut cluster, &mut leases, Duration::from_secs(2));
        defragment(&cluster, leader);
        defragment(&cluster, leader + 2);
        keep_renewing_leases(&mut cluster, &mut leases, Duration::from_secs(2));
    }

    // Kill a leader. Member 4 is the only one through which no lease is renewed.
    cluster.move_leader(4);
    load.allow_failures(4);
    cluster.nodes[4].kill();
    keep_renewing_leases(&mut cluster, &mut leases, Duration::from_secs(4));
    cluster.restart(4);
    load.forbid_failures(4);
    keep_renewing_leases(&mut cluster, &mut leases, Duration::from_secs(1));

    check_leases_expire_on_time(&mut cluster, &leases);
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// Checks that, without further renewals, an upstream leader expires every lease, but none early.
fn check_leases_expire_on_time(cluster: &mut ProcessCluster, leases: &[RenewedLease]) {
    cluster.move_leader(1);
    let start = Instant::now();
    let mut live_leases: Vec<&RenewedLease> = leases.iter().collect();
    while !live_leases.is_empty() {
        live_leases.retain(|lease| {
            // Read the lease before the clock, because it may expire while the reply is in transit.
            match leased_key_exists(cluster, 2, lease.id) {
                Ok(false) => {
                    assert!(
                        Instant::now() >= lease.earliest_expiry,
                        "lease {} expired early",
                        lease.id
                    );
                    eprintln!("lease {} expired after {:?}", lease.id, start.elapsed());
                    false
                }
                _ => true,
            }
        });
        assert!(start.elapsed() < TIMEOUT, "leases did not expire");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns a lease's remaining TTL in seconds, or `None` if the request fails.
fn query_remaining_ttl(cluster: &ProcessCluster, via_member: usize, id: i64) -> Option<i64> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let result = cluster.query(via_member, |client| async move {
        Ok(client.lease().lease_time_to_live(request).await?.into_inner().ttl)
    });
    result.ok()
}

fn wait_for_remaining_ttl(cluster: &mut ProcessCluster, via_member: usize, id: i64) -> i64 {
    cluster.eventually("a leader reports the TTL", |cluster| {
        query_remaining_ttl(cluster, via_member, id)
    })
}

/// A lease checkpoint stores the remaining TTL. An upstream leader would not clear it when the
/// lease is renewed, so Mainstay must clear all checkpoints before an upstream member can lead.
#[test]
#[ignore = "needs upstream etcd"]
fn lease_checkpoints_carry_over_to_mainstay_leader_but_not_to_upstream_leader() {
    let spec = ClusterSpec::new("checkpoints", &[EtcdKind::Mainstay; 3])
        .mainstay_flag("--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true")
        .mainstay_flag("--lease-checkpoint-interval=1s");
    let mut cluster = spec.start();

    let id = 77;
    cluster.eventually("the lease is granted", |cluster| {
        let result = cluster.query(0, |client| async move {
            let request = pb::LeaseGrantRequest { id, ttl: 600 };
            client.lease().lease_grant(request).await.map(drop)
        });
        result.err().is_none_or(|error| error.to_string().contains("already exists")).then_some(())
    });

    let wait_for_ttl_at_most = |cluster: &mut ProcessCluster, max_ttl: i64| {
        cluster.eventually("the TTL decreases", |cluster| {
            query_remaining_ttl(cluster, 0, id).filter(|ttl| *ttl <= max_ttl)
        })
    };

    // Retry after an unplanned election: a newly elected leader clears the checkpoints before it
    // transfers leadership.
    let (next_leader, remaining_ttl) =
        cluster.eventually("a transfer without an election", |cluster| {
            let term = cluster.status(0).ok()?.term;
            let initial_ttl = wait_for_remaining_ttl(cluster, 0, id);
            wait_for_ttl_at_most(cluster, initial_ttl.min(600) - 8);
            let next_leader = (cluster.wait_for_leader() + 1) % 3;
            cluster.move_leader(next_leader);
            let remaining_ttl = wait_for_remaining_ttl(cluster, next_leader, id);
            (cluster.status(next_leader).ok()?.term == term + 1)
                .then_some((next_leader, remaining_ttl))
        });
    // The TTL ran down by eight seconds. Without lease checkpoints, the next leader would reset it
    // to 600.
    assert!(remaining_ttl <= 598, "{remaining_ttl} s left of 600 under the next leader");

    // After the leader is killed, the next one continues from the checkpoints.
    cluster.nodes[next_leader].kill();
    let remaining_ttl = wait_for_remaining_ttl(&mut cluster, (next_leader + 1) % 3, id);
    assert!(remaining_ttl <= 598, "{remaining_ttl} s left of 600 after the leader died");

    // Restart the killed member as upstream etcd, and give the leader time to notice.
    cluster.nodes[next_leader].kind = EtcdKind::Upstream;
    cluster.restart(next_leader);
    let remaining_ttl = wait_for_remaining_ttl(&mut cluster, 0, id);
    wait_for_ttl_at_most(&mut cluster, remaining_ttl - 4);

    let start = Instant::now();
    let min_expected_ttl = || 598 - start.elapsed().as_secs().cast_signed();
    cluster.move_leader(next_leader);
    let remaining_ttl = wait_for_remaining_ttl(&mut cluster, next_leader, id);
    assert!(
        remaining_ttl >= min_expected_ttl(),
        "{remaining_ttl} s left of 600 under the upstream leader"
    );

    let renewed_ttl = cluster.eventually("the lease is renewed", |cluster| {
        keep_alive(cluster, (next_leader + 1) % 3, id).ok()
    });
    assert_eq!(renewed_ttl, 600);
    let remaining_ttl = wait_for_remaining_ttl(&mut cluster, next_leader, id);
    assert!(remaining_ttl >= min_expected_ttl(), "{remaining_ttl} s left of 600 after the renewal");
}

/// Raises or clears the NOSPACE alarm of `target_member`.
fn set_nospace_alarm(
    cluster: &mut ProcessCluster,
    via_member: usize,
    action: pb::alarm_request::AlarmAction,
    target_member: usize,
) {
    let member_id = cluster.nodes[target_member].id;
    let alarm = pb::AlarmType::Nospace as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm };
    cluster.eventually("the alarm has changed", |cluster| {
        cluster
            .query(via_member, |client| async move { client.maintenance().alarm(request).await })
            .ok()
    });
}

fn try_put(cluster: &ProcessCluster, via_member: usize) -> anyhow::Result<()> {
    let request = pb::PutRequest { key: "full".into(), value: "x".into(), ..Default::default() };
    cluster.query(via_member, |client| async move { client.kv().put(request).await.map(drop) })
}

#[test]
#[ignore = "needs upstream etcd"]
fn nospace_alarm_applies_to_mainstay_and_upstream_members() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let kinds = [EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay];
    let mut cluster = ClusterSpec::new("alarms", &kinds).start();

    for alarmed_member in [0, 1] {
        cluster.move_leader(1 - alarmed_member);
        set_nospace_alarm(&mut cluster, alarmed_member, Activate, alarmed_member);
        for member in 0..3 {
            cluster.eventually("puts fail with NOSPACE", |cluster| {
                try_put(cluster, member)
                    .is_err_and(|error| error.to_string().contains("space exceeded"))
                    .then_some(())
            });
            let health = cluster.http_get(member, "/health").expect("the member responds");
            assert!(health.contains("NOSPACE"), "{health}");
        }

        // Clear the alarm through a member of the other implementation.
        set_nospace_alarm(&mut cluster, 1 - alarmed_member, Deactivate, alarmed_member);
        for member in 0..3 {
            cluster.eventually("puts succeed again", |cluster| try_put(cluster, member).ok());
        }
    }

    cluster.check_equal_hashes();
}
