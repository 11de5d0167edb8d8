//! Suspends random threads for seconds, while members join, leave and crash.
//!
//! The checks are:
//!
//! - No acknowledged write is lost, and none is acknowledged without a quorum.
//! - No linearizable read or write observes a revision older than one that any client has seen.
//! - Events have no gaps, are identical on all members, and are consistent with every read.
//! - No lease expires before its TTL has passed. A renewed lease survives the suspension of one
//!   thread.
//! - The peak memory of each member stays below a limit.
//! - After each fault, all members serve again and respond to progress requests.
//! - All members have the same hash.
//!
//! `MAINSTAY_SEED` repeats the steps of a run, but not their timing.

mod checker;
mod clients;
mod run;
mod schedule;
mod suspend;

use std::time::{Duration, SystemTime};

use mainstay_client::ClientCredentials;
use mainstay_interop::cluster::{ClusterSpec, Implementation, ProcessCluster};
use mainstay_interop::signal::{self, Signal};
use mainstay_interop::{EtcdKind, LaunchSpec, TestDirectory, report_missing};
use mainstay_proto::{authpb, etcdserverpb as pb};
use mainstay_testing::{TIMEOUT, until, until_some};

use checker::{KEY_PREFIX, ResponseKind};
use clients::{WorkloadClients, prefix_end};
use run::StallRun;
use schedule::StallSchedule;
use suspend::ThreadSuspension;

const PASSWORD: &str = "canary-of-stalls";

#[test]
fn short_thread_stalls_preserve_consistency() {
    let max_suspension = Duration::from_millis(1_500);
    run_and_check_schedule(
        &StallSchedule { is_mixed: false, is_long: false, cycles: 1, max_suspension },
        1,
    );
}

#[test]
fn member_exits_with_error_if_request_thread_is_stuck_at_shutdown() {
    let directory = TestDirectory::new("suspended-shutdown");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .run()
        .expect("Mainstay is built");
    let is_shard = |(name, _): &(String, _)| name == "shard-0";
    let (_, shard) =
        until_some("a shard", || suspend::list_threads(member.pid()).into_iter().find(is_shard));
    let Ok(suspension) = ThreadSuspension::start(shard, 2 * TIMEOUT) else {
        return report_missing("the right to use ptrace", "run the tests with CAP_SYS_PTRACE");
    };

    assert!(signal::send(member.pid(), Signal::TERM));
    // The suspended thread stays in the list until its tracer releases it.
    until("the other threads exit", || suspend::list_threads(member.pid()).iter().all(is_shard));
    drop(suspension);
    assert_eq!(member.wait_for_exit().code(), Some(1));
}

#[test]
#[ignore = "soak: suspends threads for minutes"]
fn long_thread_stalls_preserve_consistency() {
    run_and_check_schedule(&long_schedule(false), seed_from_clock());
}

#[test]
#[ignore = "soak: suspends threads for minutes"]
fn long_thread_stalls_preserve_consistency_in_mixed_cluster() {
    if Implementation::Upstream.binary().is_some() {
        run_and_check_schedule(&long_schedule(true), seed_from_clock());
    }
}

#[test]
fn readyz_reports_stuck_peer_thread() {
    let Some(mut cluster) = ClusterSpec::new("stalls-named", &[Implementation::Mainstay]).start()
    else {
        return;
    };
    cluster.wait_all_healthy();
    if !can_use_ptrace(&cluster) {
        return;
    }

    let node = &cluster.nodes[0];
    let threads = suspend::list_threads(node.pid().expect("the member is running"));
    let (_, peer_thread) =
        threads.iter().find(|(name, _)| name == "peer").expect("a member has a peer thread");
    let read_readiness = || cluster.http_get(0, "/readyz").expect("the member responds");

    let suspension = ThreadSuspension::start(*peer_thread, TIMEOUT).expect("the thread is running");
    until("/readyz names the peer thread", || {
        let body = read_readiness();
        let words: Vec<&str> = body.split([' ', ',', '\n']).collect();
        words.contains(&"peer")
    });

    drop(suspension);
    until("the member is ready again", || !read_readiness().contains("failed"));
}

fn long_schedule(is_mixed: bool) -> StallSchedule {
    let cycles = mainstay_testing::gate_or_soak(1, 3);
    StallSchedule { is_mixed, is_long: true, cycles, max_suspension: Duration::from_secs(4) }
}

fn seed_from_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs())
}

fn run_and_check_schedule(schedule: &StallSchedule, seed: u64) {
    let seed = std::env::var("MAINSTAY_SEED")
        .map_or(seed, |seed| seed.parse().expect("the value is a number"));
    eprintln!("MAINSTAY_SEED={seed}");

    let key_dir = TestDirectory::new("stalls-key");
    let Some(mut cluster) = initial_cluster_spec(&key_dir).start() else { return };
    if !can_use_ptrace(&cluster) {
        return;
    }

    // Mainstay refuses etcd 3.5.16 as a peer while authentication is on.
    let login = if schedule.is_mixed { None } else { Some(enable_authentication(&mut cluster)) };
    let mut run = StallRun::new(cluster, WorkloadClients::new(login), seed);
    schedule.run(&mut run);
    check_history_on_last_member(&mut run);

    let checker = run.clients.checker();
    let expired_leases = checker.leases.values().filter(|lease| lease.expired_at.is_some()).count();
    let response_counts = [
        ResponseKind::Write,
        ResponseKind::LearnerRead,
        ResponseKind::Progress,
        ResponseKind::Renewal,
    ]
    .map(|kind| (kind, checker.total_response_count(kind)));
    let violations = checker.violations.clone();
    drop(checker);

    let StallRun { step_counts, peak_memory_kib, .. } = &run;
    eprintln!(
        "{step_counts:?}, {response_counts:?}, {expired_leases} leases expired, \
         at most {peak_memory_kib} KiB"
    );
    assert!(violations.is_empty(), "MAINSTAY_SEED={seed}: {violations:#?}");

    // The run proves nothing unless every kind of step and response occurred often enough.
    let min_counts = if schedule.is_long { [30, 12, 4, 3] } else { [4, 6, 1, 1] };
    for (step, min_count) in
        ["suspensions", "changes", "restarts", "snapshots"].into_iter().zip(min_counts)
    {
        assert!(step_counts.get(step).is_some_and(|count| *count >= min_count), "too few {step}");
    }
    assert!(
        response_counts.iter().all(|(_, count)| *count > 0) && *peak_memory_kib > 0,
        "the workload made too little progress"
    );
    assert!(expired_leases > 0 || !schedule.is_long, "no lease expired");
}

/// Describes the initial single-member cluster. It uses JWT tokens, because they are valid on every
/// member. A learner rejects logins, and may miss a simple token if it catches up from a snapshot.
fn initial_cluster_spec(key_dir: &TestDirectory) -> ClusterSpec {
    let key_path = key_dir.path().join("key");
    std::fs::write(&key_path, "k".repeat(64)).expect("the file is writable");
    ClusterSpec::new("stalls", &[Implementation::Mainstay])
        .with_short_logs()
        // This check would reject membership changes for five seconds after each new connection.
        .flag("--strict-reconfig-check=false")
        .mainstay_flag("--max-learners=2")
        .mainstay_flag("--bcrypt-cost=4")
        .mainstay_flag(&format!(
            "--auth-token=jwt,sign-method=HS256,ttl=24h,priv-key={}",
            key_path.display()
        ))
}

/// Returns whether threads can be suspended. If not, records the test as skipped.
fn can_use_ptrace(cluster: &ProcessCluster) -> bool {
    let (_, thread) = suspend::list_threads(cluster.nodes[0].pid().expect("the member is running"))
        .into_iter()
        .find(|(name, _)| name == "committer")
        .expect("a member has a committer thread");
    let Err(error) = ThreadSuspension::start(thread, Duration::ZERO) else { return true };
    report_missing(
        "the right to use ptrace",
        &format!("run the tests with CAP_SYS_PTRACE ({error})"),
    );
    false
}

/// Enables authentication, and makes the cluster's helper methods act as root. Returns the login of
/// a user who may access only the keys under [`KEY_PREFIX`].
fn enable_authentication(cluster: &mut ProcessCluster) -> ClientCredentials {
    let tokens = cluster.query(0, |client| async move {
        let mut auth = client.auth();
        let password = PASSWORD.to_owned();
        let names = ["root", "alice"].map(str::to_owned);
        for name in names.clone() {
            let user = name.clone();
            let role = name.clone();
            let password = password.clone();
            auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
            auth.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
        }

        let perm = Some(authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite as i32,
            key: KEY_PREFIX.into(),
            range_end: prefix_end(KEY_PREFIX).into(),
        });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "alice".to_owned(), perm };
        auth.role_grant_permission(grant).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await?;

        let mut tokens = Vec::new();
        for name in names {
            let request = pb::AuthenticateRequest { name, password: password.clone() };
            tokens.push(ClientCredentials::Token(
                auth.authenticate(request).await?.into_inner().token,
            ));
        }
        Ok(tokens)
    });

    let tokens = tokens.expect("authentication is turned on");
    cluster.login = Some(tokens[0].clone());
    tokens[1].clone()
}

/// Replays all events from the last remaining member, and checks every response against them.
fn check_history_on_last_member(run: &mut StallRun) {
    let last_member = run.voters[0];
    run.clients.remove_member(last_member);
    let last_revision = run.clients.checker().highest_revision();
    run.clients.add_member(last_member, &run.cluster.nodes[last_member].endpoint(), 0);
    run.cluster.eventually("the last member has all events", |_| {
        (run.clients.checker().watched_revisions[&last_member] >= last_revision).then_some(())
    });

    run.clients.checker().check_history(last_revision);
    run.kill(last_member);
}
