//! Suspends random threads for seconds, while members join, leave and crash.
//!
//! In addition to the rules of the history checker, the checks are:
//!
//! - No write is acknowledged without a quorum.
//! - A renewed lease survives the suspension of one thread.
//! - The peak memory of each member stays below a limit.
//! - After each fault, all members serve again and respond to progress requests.
//! - All members have the same hash.
//!
//! `MAINSTAY_SEED` repeats the steps of a run, but not their timing.

mod run;
mod schedule;
mod suspend;

use std::time::{Duration, SystemTime};

use mainstay_client::ClientCredentials;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::{KEY_PREFIX, Load, LoadOptions, ResponseKind};
use mainstay_end_to_end::signal::{self, Signal};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, UpstreamVersion};
use mainstay_proto::{authpb, etcdserverpb as pb};
use mainstay_testing::{TIMEOUT, until, until_some};

use run::StallRun;
use schedule::StallSchedule;
use suspend::ThreadSuspension;

const PASSWORD: &str = "canary-of-stalls";

/// By default, Linux lets an ordinary user trace child processes.
const PTRACE_REMEDY: &str = "cannot trace a child process; run the test with CAP_SYS_PTRACE";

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
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let is_shard = |(name, _): &(String, _)| name == "shard-0";
    let (_, shard) =
        until_some("a shard", || suspend::list_threads(member.pid()).into_iter().find(is_shard));
    let suspension = ThreadSuspension::start(shard, 2 * TIMEOUT).expect(PTRACE_REMEDY);

    assert!(signal::send(member.pid(), Signal::TERM));
    // The suspended thread stays in the list until its tracer releases it.
    until("the other threads exit", || suspend::list_threads(member.pid()).iter().all(is_shard));
    drop(suspension);
    assert_eq!(member.wait_for_exit().code(), Some(1));
}

#[test]
#[ignore = "soak: suspends threads for minutes"]
fn soak_long_thread_stalls_preserve_consistency() {
    run_and_check_schedule(&long_schedule(false), seed_from_clock());
}

#[test]
#[ignore = "soak: suspends threads for minutes"]
fn soak_long_thread_stalls_preserve_consistency_in_mixed_cluster() {
    run_and_check_schedule(&long_schedule(true), seed_from_clock());
}

#[test]
fn readyz_reports_stuck_peer_thread() {
    let mut cluster = ClusterSpec::new("stalls-named", &[EtcdKind::Mainstay]).start();
    cluster.wait_all_healthy();
    require_ptrace(&cluster);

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
    let mut cluster = initial_cluster_spec(&key_dir).start();
    require_ptrace(&cluster);

    let mut options = LoadOptions::overlapping(seed);
    options.client.credentials = Some(enable_authentication(&mut cluster));
    options.root_credentials = cluster.login.clone();
    let mut run = StallRun::new(cluster, Load::new(options), seed);
    schedule.run(&mut run);

    let result = run.cluster.verify_load(&run.load);
    let report = result.unwrap_or_else(|error| panic!("MAINSTAY_SEED={seed}: {error}"));
    run.kill(run.voters[0]);

    let StallRun { load, step_counts, peak_memory_kib, violations, .. } = &run;
    let response_counts = [
        ResponseKind::Write,
        ResponseKind::SerializableRead,
        ResponseKind::Progress,
        ResponseKind::Renewal,
    ]
    .map(|kind| (kind, load.response_count(None, kind)));
    eprintln!("{step_counts:?}, {response_counts:?}, at most {peak_memory_kib} KiB, {report:#?}");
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
    assert!(report.expired_leases > 0 || !schedule.is_long, "no lease expired");
    let compaction_count = load.response_count(None, ResponseKind::Compaction);
    assert!(compaction_count > 0 || !schedule.is_long, "no compaction succeeded");
}

/// Describes the initial single-member cluster. It uses JWT tokens, because they are valid on every
/// member. A learner rejects logins, and may miss a simple token if it catches up from a snapshot.
fn initial_cluster_spec(key_dir: &TestDirectory) -> ClusterSpec {
    let key_path = key_dir.path().join("key");
    std::fs::write(&key_path, "k".repeat(64)).expect("the file is writable");
    ClusterSpec::new("stalls", &[EtcdKind::Mainstay])
        // Mainstay refuses some older versions as peers while authentication is enabled.
        .with_upstream(UpstreamVersion::default())
        .with_short_logs()
        // This check would reject membership changes for five seconds after each new connection.
        .flag("--strict-reconfig-check=false")
        .mainstay_flag("--max-learners=2")
        .flag("--bcrypt-cost=4")
        .flag(&format!(
            "--auth-token=jwt,sign-method=HS256,ttl=24h,priv-key={}",
            key_path.display()
        ))
}

/// Fails the test unless threads can be suspended.
fn require_ptrace(cluster: &ProcessCluster) {
    let (_, thread) = suspend::list_threads(cluster.nodes[0].pid().expect("the member is running"))
        .into_iter()
        .find(|(name, _)| name == "committer")
        .expect("a member has a committer thread");
    ThreadSuspension::start(thread, Duration::ZERO).expect(PTRACE_REMEDY);
}

/// Enables authentication, and makes the cluster's helper methods act as root. Returns the login of
/// a user who may read all keys, but write only those under [`KEY_PREFIX`].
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

        let prefix_end = KEY_PREFIX.replace('/', "0");
        for (access, key, range_end) in [
            (authpb::permission::Type::Read, "\0", "\0".to_owned()),
            (authpb::permission::Type::Readwrite, KEY_PREFIX, prefix_end),
        ] {
            let perm = Some(authpb::Permission {
                perm_type: access as i32,
                key: key.into(),
                range_end: range_end.into(),
            });
            let grant = pb::AuthRoleGrantPermissionRequest { name: "alice".to_owned(), perm };
            auth.role_grant_permission(grant).await?;
        }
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
