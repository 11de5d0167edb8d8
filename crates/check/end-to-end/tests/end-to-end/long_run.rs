//! Three members with an archive serve a real kube-apiserver, while members are killed and the
//! leader changes. Resource usage must stay flat, and the archive must be restorable.
//!
//! `MAINSTAY_LONG_RUN_MINUTES` sets the duration. `samples.csv` and `chart.svg` are written to
//! `target/tmp/long-run-MINUTES`.

mod chart;
mod load;
mod samples;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, mainstay_binary};
use mainstay_testing::until;
use serde_json::Value;

use crate::long_timeouts;

/// Number of samples per run, regardless of its duration.
const SAMPLE_COUNT: u32 = 480;
/// Number of samples between two faults: one fault every three minutes in a two-hour run.
const SAMPLES_PER_FAULT: u32 = 12;

#[test]
#[ignore = "soak: needs kube-apiserver from .ci/kubernetes"]
fn soak_resource_usage_stays_flat_under_kube_apiserver_load() {
    let minutes: u64 = std::env::var("MAINSTAY_LONG_RUN_MINUTES")
        .map_or(3, |text| text.parse().expect("a number of minutes"));
    let duration = Duration::from_secs(60 * minutes);

    let directory = TestDirectory::new("long-run-archive");
    let archive_dir = directory.path().join("archive");
    let archive_url = format!("file://{}", archive_dir.display());
    let cluster_spec = ClusterSpec::new("long-run", &[EtcdKind::Mainstay; 3])
        .flag(&format!("--archive-url={archive_url}"))
        .flag("--archive-retention=15m")
        .flag("--snapshot-count=10000");
    let mut cluster = cluster_spec.start();

    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    // In a two-hour run this is five minutes, kube-apiserver's default compaction interval.
    let compaction_interval_secs = (duration / 24).as_secs();
    let flags = [
        format!("--etcd-compaction-interval={compaction_interval_secs}s"),
        format!("--event-ttl={compaction_interval_secs}s"),
    ];
    let server = mainstay_testing::KubeApiserver::start(
        directory.path(),
        &endpoints,
        &[&flags[0], &flags[1]],
    );
    let mut load = load::KubeLoad::new(&server);

    let results_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("long-run-{minutes}"));
    let mut recorder = samples::SampleRecorder::new(&results_dir.join("samples.csv"), &archive_dir);
    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| load.run(&should_stop));
        let _stop_guard = SetOnDrop(&should_stop);
        sample_and_inject_faults(&mut cluster, &mut recorder, duration);
    });

    let samples = samples::read_csv(&results_dir.join("samples.csv"));
    std::fs::write(results_dir.join("chart.svg"), chart::render_svg(&samples).expect("a chart"))
        .unwrap();

    load.check_acknowledged_writes();
    drop(server);
    cluster.check_equal_hashes();
    assert_archive_restores_all_keys(&endpoints[0], &archive_url, directory.path());
    samples::assert_no_growth(&samples);
}

/// Sets a flag when dropped, so that the load thread stops even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Records resource usage for `duration`, while killing members and moving the leadership. The
/// first member is never killed, because a restart would hide a leak.
fn sample_and_inject_faults(
    cluster: &mut ProcessCluster,
    recorder: &mut samples::SampleRecorder,
    duration: Duration,
) {
    let start_time = Instant::now();
    let mut kill_count = 0;
    let mut leader_kill_count = 0;
    let mut transfer_count = 0;

    for sample in 1..=SAMPLE_COUNT {
        std::thread::sleep((duration * sample / SAMPLE_COUNT).saturating_sub(start_time.elapsed()));
        recorder.record(start_time.elapsed(), cluster);
        if sample % SAMPLES_PER_FAULT != 0 || sample == SAMPLE_COUNT {
            continue;
        }

        if (sample / SAMPLES_PER_FAULT).is_multiple_of(2) {
            // Alternate between the second and third member, whichever role they currently have.
            let victim_index = 1 + kill_count % 2;
            leader_kill_count += usize::from(cluster.wait_for_leader() == victim_index);
            cluster.nodes[victim_index].kill();
            std::thread::sleep(duration / SAMPLE_COUNT / 2);
            cluster.restart(victim_index);
            kill_count += 1;
        } else {
            let next_leader = (cluster.wait_for_leader() + 1) % 3;
            cluster.move_leader(next_leader);
            transfer_count += 1;
        }
    }

    eprintln!(
        "{kill_count} kills, {leader_kill_count} of a leader; {transfer_count} leader transfers"
    );
}

/// Verifies and restores the archive, and checks that the result has the same keys as the cluster.
fn assert_archive_restores_all_keys(endpoint: &str, archive_url: &str, directory: &Path) {
    let etcdctl = |args: &[&str]| {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.args(args).current_dir(directory).output().expect("etcdctl runs")
    };
    let get_all_keys = |endpoint: &str| -> Value {
        let output = etcdctl(&["--endpoints", endpoint, "get", "--prefix", "", "-w", "json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    };

    let expected = get_all_keys(endpoint);
    let revision = expected["header"]["revision"].to_string();
    until("the archive has the last revision", || {
        let export_args =
            ["archive", "export", archive_url, "--to-revision", &revision, "latest.db"];
        etcdctl(&export_args).status.success()
    });

    let verify_output = etcdctl(&["archive", "verify", archive_url, "--all"]);
    assert!(verify_output.status.success(), "{verify_output:?}");
    eprint!("{}", String::from_utf8_lossy(&verify_output.stdout));

    let mut restore_command = std::process::Command::new(mainstay_binary("etcdutl"));
    restore_command.args(["snapshot", "restore", "latest.db", "--data-dir", "restored.etcd"]);
    let restore_output = restore_command.current_dir(directory).output().expect("etcdutl runs");
    assert!(restore_output.status.success(), "{restore_output:?}");

    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.join("restored.etcd")).run();
    assert!(get_all_keys(&member.endpoint())["kvs"] == expected["kvs"], "the restored keys differ");
    eprintln!("restored {} keys of revision {revision}", expected["count"]);
}
