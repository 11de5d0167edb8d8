//! What the long run measures, and the check that it stays flat.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_interop::cluster::Cluster;

/// Titles of the measured quantities. All members have the same value of the last one.
pub(super) const QUANTITIES: [&str; 6] = [
    "anonymous memory, MB",
    "file descriptors",
    "threads",
    "database, MB",
    "data directory, MB",
    "archive, MB",
];

/// A line of the CSV file.
pub(super) struct Sample {
    pub(super) minute: f64,
    pub(super) member: usize,
    /// In the order of [`QUANTITIES`].
    pub(super) values: Vec<f64>,
}

/// Appends samples to a CSV file, which can be read while the run continues.
pub(super) struct Recorder {
    file: File,
    archive: PathBuf,
}

impl Recorder {
    pub(super) fn new(path: &Path, archive: &Path) -> Recorder {
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        let mut file = File::create(path).expect("a file");
        writeln!(file, "minute,member,\"{}\"", QUANTITIES.join("\",\"")).expect("a line");
        Recorder { file, archive: archive.to_owned() }
    }

    pub(super) fn record(&mut self, elapsed: Duration, cluster: &Cluster) {
        let archive = megabytes(&self.archive);
        for (member, node) in cluster.nodes.iter().enumerate() {
            let process = PathBuf::from(format!("/proc/{}", node.pid().expect("it runs")));
            let count = |name| fs::read_dir(process.join(name)).expect("it runs").count() as f64;
            let status = fs::read_to_string(process.join("status")).expect("it runs");
            let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
            let memory = memory.unwrap_or_else(|| panic!("it has exited:\n{}", node.log_tail()));
            let kibibytes: f64 = memory.trim_end_matches("kB").trim().parse().expect("a number");
            let values = [
                kibibytes * 1024.0 / 1e6,
                count("fd"),
                count("task"),
                megabytes(&node.dir().join("member/snap/db")),
                megabytes(node.dir()),
                archive,
            ];
            let values = values.map(|value| format!("{value:.1}")).join(",");
            let minute = elapsed.as_secs_f64() / 60.0;
            writeln!(self.file, "{minute:.3},{member},{values}").expect("a line");
        }
    }
}

/// Returns the size of a file or of a tree. Files that are deleted meanwhile count as empty.
fn megabytes(path: &Path) -> f64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| megabytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0.0, |file| file.len() as f64 / 1e6),
    }
}

pub(super) fn read(path: &Path) -> Vec<Sample> {
    let sample = |line: &str| {
        let fields: Vec<f64> =
            line.split(',').map(|field| field.parse().expect("a number")).collect();
        Sample { minute: fields[0], member: fields[1] as usize, values: fields[2..].to_vec() }
    };
    fs::read_to_string(path).expect("the samples").lines().skip(1).map(sample).collect()
}

/// Checks that the mean of each quantity in the last quarter of the run exceeds that of the third
/// quarter by at most a tenth, on the member that is never killed. The archive grows for an hour,
/// because it keeps the originals of merged log objects that long, so a shorter run only prints the figures.
pub(super) fn check_flat(samples: &[Sample]) {
    let end = samples.last().expect("samples").minute;
    let mut growing = Vec::new();
    for (index, quantity) in QUANTITIES.iter().enumerate() {
        let means = [1.0, 2.0, 3.0, 4.0].map(|quarter| {
            let in_quarter = |sample: &&Sample| (sample.minute * 4.0 / end).ceil() == quarter;
            let chosen = samples.iter().filter(|sample| sample.member == 0).filter(in_quarter);
            let values: Vec<f64> = chosen.map(|sample| sample.values[index]).collect();
            values.iter().sum::<f64>() / values.len() as f64
        });
        eprintln!("{quantity}: {means:.1?}");
        if means[3] > 1.1 * means[2] {
            growing.push(quantity);
        }
    }
    assert!(end < 120.0 || growing.is_empty(), "these grow: {growing:?}");
}

#[test]
#[should_panic(expected = r#"these grow: ["threads"]"#)]
fn a_thread_that_leaks_every_five_minutes_is_noticed() {
    let sample = |minute: u8| {
        let mut values = vec![30.0; QUANTITIES.len()];
        values[2] += f64::from(minute / 5);
        Sample { minute: minute.into(), member: 0, values }
    };
    check_flat(&(1..=120).map(sample).collect::<Vec<_>>());
}
