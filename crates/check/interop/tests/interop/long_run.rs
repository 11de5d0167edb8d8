//! Three members with an archive serve a real kube-apiserver, while members are killed and the
//! leader changes. Nothing may grow, and the archive must restore.
//!
//! `MAINSTAY_LONG_RUN_MINUTES` sets the duration. `samples.csv` and `chart.svg` are written to
//! `target/tmp/long-run-MINUTES`.

mod chart;
mod load;
mod samples;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_interop::{Directory, Kind, Start, our_program};
use mainstay_testing::until;
use serde_json::Value;

use crate::{kube_apiserver, patient};

/// A run has this many samples, whatever its duration.
const SAMPLES: u32 = 480;
/// Samples between two faults: three minutes in a run of two hours.
const FAULT_INTERVAL: u32 = 12;

#[test]
#[ignore = "soak: needs the kube-apiserver of .ci/kubernetes"]
fn nothing_grows_under_kube_apiserver() {
    let minutes = std::env::var("MAINSTAY_LONG_RUN_MINUTES").map_or(Ok(3), |text| text.parse());
    let minutes: u64 = minutes.expect("a number of minutes");
    let duration = Duration::from_secs(60 * minutes);
    let directory = Directory::new("long-run-archive");
    let archive = directory.path().join("archive");
    let url = format!("file://{}", archive.display());
    let plan = Plan::new("long-run", &[Implementation::Ours; 3])
        .flag(&format!("--archive-url={url}"))
        .flag("--archive-retention=15m")
        .flag("--snapshot-count=10000");
    let mut cluster = plan.start().expect("ours is there");
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    // Five minutes in a run of two hours, which is the default of the compaction.
    let period = (duration / 24).as_secs();
    let flags = [format!("--etcd-compaction-interval={period}s"), format!("--event-ttl={period}s")];
    let Some(server) = kube_apiserver::start(&directory, &endpoints, &[&flags[0], &flags[1]])
    else {
        return;
    };
    let mut load = load::Load::new(&server);

    let results = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("long-run-{minutes}"));
    let mut recorder = samples::Recorder::new(&results.join("samples.csv"), &archive);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| load.run(&stop));
        let _stop_also_after_a_panic = SetOnDrop(&stop);
        sample_and_inject_faults(&mut cluster, &mut recorder, duration);
    });
    let samples = samples::read(&results.join("samples.csv"));
    std::fs::write(results.join("chart.svg"), chart::draw(&samples).expect("a chart")).unwrap();

    load.check_acknowledged_writes();
    drop(server);
    cluster.check_equal_hashes();
    check_restore(&endpoints[0], &url, directory.path());
    samples::check_flat(&samples);
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The first member is never killed, because a restart would hide a leak.
fn sample_and_inject_faults(
    cluster: &mut Cluster,
    recorder: &mut samples::Recorder,
    duration: Duration,
) {
    let begun = Instant::now();
    let mut kills = 0;
    let mut of_leaders = 0;
    let mut transfers = 0;
    for sample in 1..=SAMPLES {
        std::thread::sleep((duration * sample / SAMPLES).saturating_sub(begun.elapsed()));
        recorder.record(begun.elapsed(), cluster);
        if sample % FAULT_INTERVAL != 0 || sample == SAMPLES {
            continue;
        }
        if (sample / FAULT_INTERVAL).is_multiple_of(2) {
            // The second and the third member take turns, as leaders and as followers.
            let victim = 1 + kills % 2;
            of_leaders += usize::from(cluster.leader() == victim);
            cluster.nodes[victim].kill();
            std::thread::sleep(duration / SAMPLES / 2);
            cluster.restart(victim);
            kills += 1;
        } else {
            let next = (cluster.leader() + 1) % 3;
            cluster.move_leader(next);
            transfers += 1;
        }
    }
    eprintln!("{kills} kills, {of_leaders} of a leader; {transfers} transfers of the leadership");
}

/// Verifies the archive, restores it, and compares all keys with those of the cluster.
fn check_restore(endpoint: &str, url: &str, directory: &Path) {
    let etcdctl = |args: &[&str]| {
        let mut command = patient::etcdctl(our_program("etcdctl"));
        command.args(args).current_dir(directory).output().expect("etcdctl runs")
    };
    let all_keys = |endpoint: &str| -> Value {
        let listed = etcdctl(&["--endpoints", endpoint, "get", "--prefix", "", "-w", "json"]);
        serde_json::from_slice(&listed.stdout).unwrap_or_else(|_| panic!("{listed:?}"))
    };
    let expected = all_keys(endpoint);
    let revision = expected["header"]["revision"].to_string();
    until("the archive has the last revision", || {
        let export = ["archive", "export", url, "--to-revision", &revision, "latest.db"];
        etcdctl(&export).status.success()
    });
    let verified = etcdctl(&["archive", "verify", url, "--all"]);
    assert!(verified.status.success(), "{verified:?}");
    eprint!("{}", String::from_utf8_lossy(&verified.stdout));

    let mut restore = std::process::Command::new(our_program("etcdutl"));
    restore.args(["snapshot", "restore", "latest.db", "--data-dir", "restored.etcd"]);
    let restored = restore.current_dir(directory).output().expect("etcdutl runs");
    assert!(restored.status.success(), "{restored:?}");
    let member = Start::new(Kind::Ours, &directory.join("restored.etcd")).run().expect("ours");
    assert!(all_keys(&member.endpoint())["kvs"] == expected["kvs"], "the restored keys differ");
    eprintln!("restored {} keys of revision {revision}", expected["count"]);
}
