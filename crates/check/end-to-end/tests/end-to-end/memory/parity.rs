//! Runs the same random workloads against upstream etcd and Mainstay, in cgroups of the same size.
//!
//! A workload is *comparable* if upstream etcd serves it with an eighth of the container to spare.
//! Mainstay must then serve it too. In other workloads it may refuse or disconnect heavy clients,
//! but must survive, keep serving a light client, and leave no client hanging.
//!
//! `MAINSTAY_SEED` repeats the requests of one workload, but not their timing. With an odd seed,
//! Mainstay runs 16 shards, which needs the development build.

use std::time::{Duration, Instant};

use mainstay_end_to_end::EtcdKind;
use mainstay_env::Rng as _;
use mainstay_testing::is_soak;

use super::container::{Outcome, Service, run_in_container};
use super::support::raise_descriptor_limit;
use super::workload::Workload;

/// No workload starts after this time.
const RUN_DURATION: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The workload is comparable, and Mainstay served it.
    Matched,
    /// The workload is not comparable, and Mainstay withstood it.
    Survived,
    TooSlow,
    Failed,
}

fn judge(upstream: &Outcome, mainstay: &Outcome) -> Verdict {
    // This leaves time for a debug build, but not for waiting until a frozen reader is closed.
    let allowed_duration = 3 * upstream.duration + Duration::from_secs(10);
    let is_too_slow = is_soak() && mainstay.duration > allowed_duration;
    match (&upstream.service, &mainstay.service) {
        (Service::Complete, Service::Complete) if is_too_slow => Verdict::TooSlow,
        (Service::Complete, Service::Complete) => Verdict::Matched,
        (Service::Complete, _) | (_, Service::Failed(_)) => Verdict::Failed,
        _ => Verdict::Survived,
    }
}

#[test]
#[ignore = "soak: takes five minutes, and needs root for cgroups"]
fn soak_random_workloads_that_upstream_serves_are_served_and_none_kills_member() {
    raise_descriptor_limit();
    let replayed_seed: Option<u64> =
        std::env::var("MAINSTAY_SEED").ok().map(|seed| seed.parse().expect("the seed is a number"));
    let seeds = match replayed_seed {
        Some(seed) => seed..=seed,
        None => mainstay_env_os::OsRng::new().next_u64() % 1_000_000..=u64::MAX,
    };

    let start_time = Instant::now();
    let mut comparable_count = 0;
    let mut failed_seeds = Vec::new();
    for seed in seeds.take_while(|_| start_time.elapsed() < RUN_DURATION) {
        let workload = Workload::generate(seed);
        let has_16_shards = seed % 2 == 1;
        let run = |kind, allowed_mib| run_in_container(kind, &workload, allowed_mib, has_16_shards);
        let upstream = run(EtcdKind::Upstream, workload.limit_mib * 7 / 8);
        let mainstay = run(EtcdKind::Mainstay, workload.limit_mib);

        let verdict = judge(&upstream, &mainstay);
        println!("seed {seed}: {verdict:?} | {workload} | etcd: {upstream} | Mainstay: {mainstay}");
        match verdict {
            Verdict::Matched => comparable_count += 1,
            Verdict::Survived => {}
            Verdict::TooSlow | Verdict::Failed => failed_seeds.push(seed),
        }
    }

    assert!(failed_seeds.is_empty(), "to replay, set MAINSTAY_SEED to one of {failed_seeds:?}");
    assert!(comparable_count > 0 || replayed_seed.is_some(), "no workload was comparable");
}
