//! Samples resource usage during the long run, and checks that it stays flat.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_end_to_end::cluster::ProcessCluster;

/// Titles of the measured quantities. The archive size is the same for all members.
pub(super) const QUANTITIES: [&str; 6] = [
    "anonymous memory, MB",
    "file descriptors",
    "threads",
    "database, MB",
    "data directory, MB",
    "archive, MB",
];

/// One member's resource usage at one point in time: a row of the CSV file.
pub(super) struct Sample {
    pub(super) minute: f64,
    pub(super) member: usize,
    /// The measurements, in the order of [`QUANTITIES`].
    pub(super) values: Vec<f64>,
}

/// Appends samples to a CSV file, which can be read while the run continues.
pub(super) struct SampleRecorder {
    file: File,
    archive_dir: PathBuf,
}

impl SampleRecorder {
    pub(super) fn new(path: &Path, archive_dir: &Path) -> SampleRecorder {
        fs::create_dir_all(path.parent().expect("a parent directory"))
            .expect("create the directory");
        let mut file = File::create(path).expect("create the file");
        writeln!(file, "minute,member,\"{}\"", QUANTITIES.join("\",\""))
            .expect("write the CSV row");
        SampleRecorder { file, archive_dir: archive_dir.to_owned() }
    }

    pub(super) fn record(&mut self, elapsed: Duration, cluster: &ProcessCluster) {
        let archive_mb = size_in_mb(&self.archive_dir);
        for (member, node) in cluster.nodes.iter().enumerate() {
            let proc_dir =
                PathBuf::from(format!("/proc/{}", node.pid().expect("the member is running")));
            let count_entries = |name| {
                fs::read_dir(proc_dir.join(name)).expect("the member is running").count() as f64
            };
            let status =
                fs::read_to_string(proc_dir.join("status")).expect("the member is running");
            let rss_field = status
                .lines()
                .find_map(|line| line.strip_prefix("RssAnon:"))
                .unwrap_or_else(|| panic!("the member has exited:\n{}", node.log_tail()));
            let rss_kib: f64 = rss_field.trim_end_matches("kB").trim().parse().expect("a number");

            let values = [
                rss_kib * 1024.0 / 1e6,
                count_entries("fd"),
                count_entries("task"),
                size_in_mb(&node.data_dir().join("member/snap/db")),
                size_in_mb(node.data_dir()),
                archive_mb,
            ];

            let columns = values.map(|value| format!("{value:.1}")).join(",");
            let minute = elapsed.as_secs_f64() / 60.0;
            writeln!(self.file, "{minute:.3},{member},{columns}").expect("write the CSV row");
        }
    }
}

/// Returns the size of a file or directory tree. Files deleted during the scan count as empty.
fn size_in_mb(path: &Path) -> f64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_in_mb(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0.0, |metadata| metadata.len() as f64 / 1e6),
    }
}

pub(super) fn read_csv(path: &Path) -> Vec<Sample> {
    let parse_sample = |line: &str| {
        let fields: Vec<f64> =
            line.split(',').map(|field| field.parse().expect("a number")).collect();
        Sample { minute: fields[0], member: fields[1] as usize, values: fields[2..].to_vec() }
    };
    fs::read_to_string(path).expect("read the samples").lines().skip(1).map(parse_sample).collect()
}

/// Asserts that no quantity's mean grows by more than 10% from the third to the last quarter of the
/// run, on the member that is never killed.
///
/// Runs shorter than two hours only print the means: the archive grows for the first hour, because
/// it keeps the originals of merged log objects for that long.
pub(super) fn assert_no_growth(samples: &[Sample]) {
    let last_minute = samples.last().expect("at least one sample").minute;
    let mut growing_quantities = Vec::new();
    for (index, quantity) in QUANTITIES.iter().enumerate() {
        let quarter_means = [1.0, 2.0, 3.0, 4.0].map(|quarter| {
            let is_in_quarter =
                |sample: &&Sample| (sample.minute * 4.0 / last_minute).ceil() == quarter;
            let quarter_samples =
                samples.iter().filter(|sample| sample.member == 0).filter(is_in_quarter);
            let values: Vec<f64> = quarter_samples.map(|sample| sample.values[index]).collect();
            values.iter().sum::<f64>() / values.len() as f64
        });

        eprintln!("{quantity}: {quarter_means:.1?}");
        if quarter_means[3] > 1.1 * quarter_means[2] {
            growing_quantities.push(quantity);
        }
    }

    assert!(
        last_minute < 120.0 || growing_quantities.is_empty(),
        "these grow: {growing_quantities:?}"
    );
}

#[test]
#[should_panic(expected = r#"these grow: ["threads"]"#)]
fn growth_check_detects_thread_leaked_every_five_minutes() {
    let sample_at = |minute: u8| {
        let mut values = vec![30.0; QUANTITIES.len()];
        values[2] += f64::from(minute / 5);
        Sample { minute: minute.into(), member: 0, values }
    };
    assert_no_growth(&(1..=120).map(sample_at).collect::<Vec<_>>());
}
