//! Observes the members and their archive from outside.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mainstay_end_to_end::cluster::ProcessCluster;

/// The state of the cluster after one round.
pub(super) struct Sample {
    pub(super) members: Vec<MemberSample>,
    pub(super) archive: ArchiveSample,
    /// Number of progress notifications that the load has received so far.
    pub(super) progress_notification_count: u64,
}

pub(super) struct MemberSample {
    pub(super) memory_mb: f64,
    pub(super) thread_count: f64,
    pub(super) descriptor_count: f64,
    pub(super) series_count: f64,
    /// The data directory, without the audit log.
    pub(super) files: FileUsage,
    /// The metrics that have no labels.
    metrics: BTreeMap<String, f64>,
}

impl MemberSample {
    pub(super) fn take(cluster: &mut ProcessCluster, member: usize) -> MemberSample {
        let node = &cluster.nodes[member];
        let pid = node.pid().expect("the member was started");
        let memory_mb = anonymous_mb(pid)
            .unwrap_or_else(|| panic!("{} has exited:\n{}", node.name, node.log_tail()));
        let count_entries = |name: &str| list(Path::new(&format!("/proc/{pid}/{name}"))).len();
        let thread_count = count_entries("task") as f64;
        let descriptor_count = count_entries("fd") as f64;
        let files = FileUsage::measure(node.data_dir());

        let page = scrape(cluster, member);
        let series: Vec<&str> = page.lines().filter(|line| !line.starts_with('#')).collect();
        let parse_unlabeled = |line: &&str| {
            let (name, value) = line.split_once(' ').filter(|(name, _)| !name.contains('{'))?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        let metrics = series.iter().filter_map(parse_unlabeled).collect();
        let series_count = series.len() as f64;
        MemberSample { memory_mb, thread_count, descriptor_count, series_count, files, metrics }
    }

    pub(super) fn metric(&self, name: &str) -> f64 {
        *self.metrics.get(name).unwrap_or_else(|| panic!("there is no metric {name}"))
    }
}

pub(super) fn scrape(cluster: &mut ProcessCluster, member: usize) -> String {
    cluster.eventually("the member serves metrics", |cluster| {
        cluster.http_get(member, "/metrics").ok()
    })
}

/// Returns the resident anonymous memory of a process, or `None` if it has exited.
pub(super) fn anonymous_mb(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let (_, rest) = status.split_once("RssAnon:")?;
    let kib: f64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024.0 / 1e6)
}

/// The objects of an archive, each kind from the oldest to the newest.
pub(super) struct ArchiveSample {
    pub(super) files: FileUsage,
    pub(super) bases: Vec<PathBuf>,
    pub(super) log_objects: Vec<PathBuf>,
    pub(super) merged_objects: Vec<PathBuf>,
}

impl ArchiveSample {
    pub(super) fn take(archive_dir: &Path) -> ArchiveSample {
        let list_kind = |kind: &str| -> Vec<PathBuf> {
            let timelines = list(archive_dir);
            let objects = timelines.iter().flat_map(|timeline| list(&timeline.join(kind)));
            objects.filter(|path| is_finished_object(path)).collect()
        };
        ArchiveSample {
            files: FileUsage::measure(archive_dir),
            bases: list_kind("base"),
            log_objects: list_kind("log"),
            merged_objects: list_kind("merged"),
        }
    }

    pub(super) fn last_written_at(&self) -> Option<SystemTime> {
        self.log_objects.last()?.metadata().ok()?.modified().ok()
    }
}

/// Tells an object, whose name consists of numbers, from the temporary file of an upload.
fn is_finished_object(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.chars().all(|character| character.is_ascii_digit() || character == '-')
}

#[derive(Default)]
pub(super) struct FileUsage {
    pub(super) count: f64,
    pub(super) megabytes: f64,
}

impl FileUsage {
    /// Measures a directory tree. Files that are deleted meanwhile count as empty.
    pub(super) fn measure(path: &Path) -> FileUsage {
        if !path.is_dir() {
            let bytes = path.metadata().map_or(0, |metadata| metadata.len());
            return FileUsage { count: 1.0, megabytes: bytes as f64 / 1e6 };
        }

        let mut total = FileUsage::default();
        for entry in list(path) {
            let usage = FileUsage::measure(&entry);
            total.count += usage.count;
            total.megabytes += usage.megabytes;
        }
        total
    }
}

/// Returns the sorted entries of a directory, or none if it does not exist.
pub(super) fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
