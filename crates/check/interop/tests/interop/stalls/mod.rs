//! Random threads of running members are held for seconds, while members join, leave and crash.
//!
//! The checks are:
//!
//! - No acknowledged write is lost, and none is acknowledged without a quorum.
//! - No linearizable read or write finds the store older than any client has seen it.
//! - Events have no gaps, are equal on all members, and explain every read.
//! - No lease ends before its promised time. A renewed lease survives the hold of one thread.
//! - The peak memory of a member has a limit.
//! - After each fault all members serve again and answer progress requests. Their hashes are equal.
//!
//! `MAINSTAY_SEED` repeats the steps of a run, but not their timing.

mod clients;
mod hold;
mod record;
mod run;
mod schedule;

use std::time::{Duration, SystemTime};

use mainstay_client::Login;
use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_interop::signal::{self, Signal};
use mainstay_interop::{Directory, Kind, Start, missing};
use mainstay_proto::{authpb, etcdserverpb as pb};
use mainstay_testing::{TIMEOUT, until, until_some};

use clients::{Clients, prefix_end};
use hold::Hold;
use record::{Answer, PREFIX};
use run::Run;
use schedule::Schedule;

const PASSWORD: &str = "canary-of-stalls";

#[test]
fn short_holds_break_no_promise() {
    let longest_hold = Duration::from_millis(1_500);
    check(&Schedule { is_mixed: false, is_long: false, cycles: 1, longest_hold }, 1);
}

#[test]
fn a_shutdown_does_not_wait_for_a_held_thread_for_good() {
    let directory = Directory::new("held-shutdown");
    let member = Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours");
    let is_shard = |(name, _): &(String, _)| name == "shard-0";
    let (_, shard) =
        until_some("a shard", || hold::threads(member.pid()).into_iter().find(is_shard));
    let Ok(hold) = Hold::start(shard, 2 * TIMEOUT) else {
        return missing("the right to use ptrace", "run the tests with CAP_SYS_PTRACE");
    };
    assert!(signal::send(member.pid(), Signal::TERM));
    // The held thread stays in the list until its tracer lets it go.
    until("the other threads end", || hold::threads(member.pid()).iter().all(is_shard));
    drop(hold);
    assert_eq!(member.ended().code(), Some(1));
}

#[test]
#[ignore = "soak: holds threads for minutes"]
fn long_holds_break_no_promise() {
    check(&long_schedule(false), seed_from_the_clock());
}

#[test]
#[ignore = "soak: holds threads for minutes"]
fn long_holds_break_no_promise_beside_go_members() {
    if Implementation::Go.binary().is_some() {
        check(&long_schedule(true), seed_from_the_clock());
    }
}

#[test]
fn readiness_names_the_threads_of_the_transport_while_they_are_held() {
    let Some(mut cluster) = Plan::new("stalls-named", &[Implementation::Ours]).start() else {
        return;
    };
    cluster.wait_all_healthy();
    if !may_trace(&cluster) {
        return;
    }
    let node = &cluster.nodes[0];
    let threads = hold::threads(node.pid().expect("the member runs"));
    let hold = |wanted: &str| {
        let (_, thread) = threads.iter().find(|(name, _)| name == wanted).expect("such a thread");
        Hold::start(*thread, TIMEOUT).expect("the thread runs")
    };
    let readiness = || cluster.http_get(0, "/readyz").expect("the member answers");
    let holds = hold("peer");
    until("the thread is named", || {
        let text = readiness();
        let names: Vec<&str> = text.split([' ', ',', '\n']).collect();
        names.contains(&"peer")
    });
    drop(holds);
    until("the member is ready again", || !readiness().contains("failed"));
}

fn long_schedule(is_mixed: bool) -> Schedule {
    let cycles = mainstay_testing::gate_or_soak(1, 3);
    Schedule { is_mixed, is_long: true, cycles, longest_hold: Duration::from_secs(4) }
}

fn seed_from_the_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs())
}

fn check(schedule: &Schedule, seed: u64) {
    let seed = std::env::var("MAINSTAY_SEED").map_or(seed, |seed| seed.parse().expect("a number"));
    eprintln!("MAINSTAY_SEED={seed}");
    let keys = Directory::new("stalls-key");
    let Some(mut cluster) = plan(&keys).start() else { return };
    if !may_trace(&cluster) {
        return;
    }
    // Mainstay refuses etcd 3.5.16 as a peer while authentication is on.
    let login = (!schedule.is_mixed).then(|| enable_authentication(&mut cluster));
    let mut run = Run::new(cluster, Clients::new(login), seed);
    schedule.run(&mut run);
    check_last_member(&mut run);
    let record = run.clients.record();
    let expired = record.leases.values().filter(|lease| lease.ended.is_some()).count();
    let answers = [Answer::Write, Answer::LearnerRead, Answer::Progress, Answer::Renewal]
        .map(|kind| (kind, record.total(kind)));
    let faults = record.faults.clone();
    drop(record);
    let Run { counts, memory_kib, .. } = &run;
    eprintln!("{counts:?}, {answers:?}, {expired} leases expired, at most {memory_kib} KiB");
    assert!(faults.is_empty(), "MAINSTAY_SEED={seed}: {faults:#?}");
    let least = if schedule.is_long { [30, 12, 4, 3] } else { [4, 6, 1, 1] };
    for (what, least) in ["holds", "changes", "restarts", "snapshots"].into_iter().zip(least) {
        assert!(counts.get(what).is_some_and(|count| *count >= least), "too few {what}");
    }
    assert!(answers.iter().all(|(_, count)| *count > 0) && *memory_kib > 0, "nothing was proved");
    assert!(expired > 0 || !schedule.is_long, "no lease expired");
}

/// Returns the settings of the first member. A learner refuses logins and may miss a simple token
/// in a snapshot, so tokens are signed.
fn plan(keys: &Directory) -> Plan {
    let key = keys.path().join("key");
    std::fs::write(&key, "k".repeat(64)).expect("a file in a new directory");
    Plan::new("stalls", &[Implementation::Ours])
        .short_logs()
        // The check refuses changes for five seconds after each new connection.
        .flag("--strict-reconfig-check=false")
        .our_flag("--max-learners=2")
        .our_flag("--bcrypt-cost=4")
        .our_flag(&format!("--auth-token=jwt,sign-method=HS256,ttl=24h,priv-key={}", key.display()))
}

/// Returns whether threads can be held, or records that the test does not run.
fn may_trace(cluster: &Cluster) -> bool {
    let (_, thread) = hold::threads(cluster.nodes[0].pid().expect("the member runs"))
        .into_iter()
        .find(|(name, _)| name == "apply")
        .expect("a member has an apply thread");
    let Err(why) = Hold::start(thread, Duration::ZERO) else { return true };
    missing("the right to use ptrace", &format!("run the tests with CAP_SYS_PTRACE ({why})"));
    false
}

/// Turns authentication on. The cluster's own requests are root's from then on. Returns the login
/// of a user who may only use the keys of the test.
fn enable_authentication(cluster: &mut Cluster) -> Login {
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
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX).into(),
        });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "alice".to_owned(), perm };
        auth.role_grant_permission(grant).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        let mut tokens = Vec::new();
        for name in names {
            let request = pb::AuthenticateRequest { name, password: password.clone() };
            tokens.push(Login::Token(auth.authenticate(request).await?.into_inner().token));
        }
        Ok(tokens)
    });
    let tokens = tokens.expect("authentication is turned on");
    cluster.login = Some(tokens[0].clone());
    tokens[1].clone()
}

/// Watches the whole history again on the last member, and compares all answers with it.
fn check_last_member(run: &mut Run) {
    let n = run.voters[0];
    run.clients.remove_member(n);
    let end = run.clients.record().newest();
    run.clients.add_member(n, &run.cluster.nodes[n].endpoint(), 0);
    run.cluster.eventually("the last member has all events", |_| {
        (run.clients.record().watched[&n] >= end).then_some(())
    });
    run.clients.record().check_history(end);
    run.kill(n);
}
