//! Shows that a member can run for months: its memory, threads, descriptors, files and metric series
//! level off, and its memory returns to the baseline after a surge of load.
//!
//! Three members with mutual TLS, users, an archive and an audit log run in *rounds*. In each, their
//! clocks jump ahead, and clients then churn keys, connections, watchers, leases and users. Once per
//! day on those clocks, the leader and the certificate change, and a learner joins and leaves. The
//! binaries are unchanged: a preloaded library moves their clocks, so it cannot miss a timer.
//!
//! # What the accelerated days prove
//!
//! The test has 720 rounds of an hour, or 72 of four hours without `MAINSTAY_SOAK`. Tasks with a
//! longer period than a round, such as the archive's bases and retention, run as often as they would
//! in that many real days. A task that is due every minute runs only twice per round, which is far
//! less often than in real days. The requests are those of minutes, not of a month, so a leak of a
//! few bytes per request or per heartbeat stays hidden. To a member, each jump looks like a pause of
//! its process. Raft's ticks and the kernel's timers, such as TCP's, are not accelerated.
//!
//! The samples are written to `target/tmp/endurance-DAYS-days.csv`.

mod clock;
mod growth;
mod load;
mod sample;
mod statistics;
mod tasks;
mod testbed;

use std::path::Path;
use std::time::{Duration, Instant};

use mainstay_end_to_end::{long_timeouts, mainstay_binary};
use mainstay_testing::{TIMEOUT, gate_or_soak, is_soak};

use self::sample::{ArchiveSample, MemberSample, Sample, list};
use self::testbed::{Testbed, VOTERS, audit_dir};

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// Length of the rounds during and after the surge. All of them together take less than a day.
const SHORT_ROUND: Duration = Duration::from_mins(20);
const SURGE_ROUND_COUNT: usize = 16;
const SURGE_MEGABYTES_PER_ROUND: usize = 4;
/// How far above its baseline a member's memory may stay after the load. The allocator keeps pages
/// that are partly in use, which came to between 1 and 12 MB in measurements.
const RETAINED_MB_MAX: f64 = 20.0;

#[test]
#[ignore = "soak: takes several minutes even at its small size"]
fn soak_members_level_off_and_return_to_baseline_over_accelerated_days() {
    let day_count = gate_or_soak(12, 30);
    let rounds_per_day = gate_or_soak(6, 24);
    let round_length = DAY / rounds_per_day as u32;
    let mut testbed = Testbed::start(gate_or_soak(2 * DAY, 7 * DAY));

    let mut samples = Vec::new();
    for day in 0..day_count {
        for round in 0..rounds_per_day {
            testbed.run_round(round_length);
            if round == 0 {
                testbed.run_daily_operations(day);
            }
            samples.push(testbed.sample());
        }
        write_csv(&format!("endurance-{day_count}-days.csv"), &samples);
    }
    eprintln!("{day_count} days in {} rounds", samples.len());
    let logs = VOTERS.map(|member| testbed.cluster.nodes[member].log()).concat();
    testbed.findings.extend(tasks::find_missing_runs(&samples, &logs, round_length));
    testbed.findings.extend(growth::find_growth(&samples));
    testbed.check_metrics_of_removed_members();

    run_surge(&mut testbed);
    check_return_to_baseline(&mut testbed, &samples);
    check_files_were_rotated(&mut testbed);
    check_nothing_was_lost(&mut testbed);
    eprintln!("{} steps of the load were repeated", testbed.load.retry_count);
    assert!(testbed.findings.is_empty(), "{:#?}", testbed.findings);
}

/// Serves many clients and large compressible values, and then the usual load for two hours.
fn run_surge(testbed: &mut Testbed) {
    // A new base makes a member forget the log before it, and could thereby hide a leak. So the
    // surge starts right after one.
    let newest_base = |testbed: &Testbed| ArchiveSample::take(&testbed.archive_dir()).bases.pop();
    let old_base = newest_base(testbed);
    let start = Instant::now();
    while newest_base(testbed) == old_base {
        assert!(start.elapsed() < TIMEOUT, "the archive gets no new base");
        testbed.run_round(4 * HOUR);
    }

    for member in VOTERS {
        testbed.load.connect_crowd(member);
    }
    for round in 0..SURGE_ROUND_COUNT {
        testbed.run_round(SHORT_ROUND);
        testbed.load.write_megabytes(round % VOTERS.len(), SURGE_MEGABYTES_PER_ROUND);
    }

    // These rounds compact the large values, and let the archive check and merge their objects.
    for _ in 0..6 {
        testbed.run_round(SHORT_ROUND);
    }
}

/// Waits until the idle members use about as much as in the middle of the run, when their caches
/// had filled.
fn check_return_to_baseline(testbed: &mut Testbed, samples: &[Sample]) {
    let start = Instant::now();
    for member in VOTERS {
        let baseline = |measure: fn(&MemberSample) -> f64| {
            let values = samples.iter().map(|sample| measure(&sample.members[member]));
            let (middle_level, _) = growth::middle_and_end_levels(&values.collect::<Vec<f64>>());
            middle_level
        };
        let baseline_mb = baseline(|sample| sample.memory_mb);
        let baseline_descriptors = baseline(|sample| sample.descriptor_count);

        loop {
            let MemberSample { memory_mb, descriptor_count, .. } =
                testbed.sample().members.swap_remove(member);
            let summary = format!(
                "m{} has {memory_mb:.1} MB and {descriptor_count} descriptors after the load, and \
                 had {baseline_mb:.1} MB and {baseline_descriptors} in the middle",
                member + 1
            );
            if memory_mb <= baseline_mb + RETAINED_MB_MAX
                && descriptor_count <= baseline_descriptors + 10.0
            {
                eprintln!("{summary}");
                break;
            }
            if start.elapsed() > TIMEOUT {
                testbed.findings.push(summary);
                break;
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

/// Checks that the audit log and the WAL have filled their files, and keep no more than allowed.
fn check_files_were_rotated(testbed: &mut Testbed) {
    for member in VOTERS {
        let audit_files = list(&audit_dir(&testbed.cluster, member));
        if audit_files.len() != 2 {
            testbed.findings.push(format!("expected an audit log and a backup: {audit_files:?}"));
        }

        let wal_dir = testbed.cluster.nodes[member].data_dir().join("member/wal");
        let first_segment = wal_dir.join("0000000000000000-0000000000000000.wal");
        testbed.cluster.eventually("the first WAL segment is deleted", |_| {
            (wal_dir.exists() && !first_segment.exists()).then_some(())
        });
    }
}

fn check_nothing_was_lost(testbed: &mut Testbed) {
    testbed.cluster.check_equal_hashes();
    for member in testbed.sample().members {
        assert_eq!(member.metric("mainstay_audit_lost_total"), 0.0);
        assert_eq!(member.metric("mainstay_contained_panics_total"), 0.0);
    }

    let archive_url = format!("file://{}", testbed.archive_dir().display());
    let mut etcdctl = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    let output = etcdctl.args(["archive", "verify", &archive_url]).output().expect("etcdctl runs");
    assert!(output.status.success(), "{output:?}");
}

fn write_csv(file_name: &str, samples: &[Sample]) {
    let resources = growth::resources(is_soak());
    let names = resources.each_ref().map(|resource| resource.name);
    let mut rows = vec![format!("round,member,{}\n", names.join(","))];
    for (round, sample) in samples.iter().enumerate() {
        for (index, member) in sample.members.iter().enumerate() {
            let values = resources.each_ref().map(|resource| (resource.measure)(sample, member));
            let columns = values.map(|value| format!("{value:.2}")).join(",");
            rows.push(format!("{round},m{},{columns}\n", index + 1));
        }
    }
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(file_name);
    std::fs::write(path, rows.concat()).expect("the directory is writable");
}
