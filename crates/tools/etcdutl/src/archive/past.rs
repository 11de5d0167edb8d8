//! Opens an archive or a snapshot file, and rebuilds the state of a moment.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use indicatif::ProgressDrawTarget;
use mainstay_apply::Machine;
use mainstay_apply::quota::Quota;
use mainstay_archive::{
    Archive, ArchiveError, Progress, Replay, Target, Timeline, choose, format_time,
};
use mainstay_backend::OpenOptions;
use mainstay_cli::archive::{Moment, Scratch, Source};
use mainstay_encryption::Keys;
use mainstay_env::Disk;
use mainstay_env_os::OsDisk;
use mainstay_kube_objects::printable_text;
use mainstay_mvcc::View;
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};

use super::selection::Selector;
use crate::scratch::ScratchFile;

/// Keys that one read of the past returns.
const PAGE_KEYS: i64 = 1000;
/// Milliseconds of writes that the state of a time may lack. A member confirms each second that it
/// has all writes.
const UNCONFIRMED_MAX: u64 = 2000;
/// Time in which a running cluster has to archive a revision.
const ARCHIVED_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the file of a flag, or else that of the member's variable.
fn file(flag: Option<&PathBuf>, variable: &str) -> Option<PathBuf> {
    flag.cloned().or_else(|| std::env::var_os(variable).filter(|it| !it.is_empty()).map(Into::into))
}

fn url(source: &Source) -> anyhow::Result<String> {
    let url = source.url.clone().or_else(|| std::env::var("ETCD_ARCHIVE_URL").ok());
    url.context("specify the URL of the archive, or pass --kubeadm on a kubeadm host")
}

pub(super) fn open(source: &Source) -> anyhow::Result<Archive> {
    let keys = Keys::new(file(source.archive_keys.as_ref(), "ETCD_ARCHIVE_KEYS").as_deref());
    keys.check()?;
    let config = file(source.archive_config.as_ref(), "ETCD_ARCHIVE_CONFIG");
    let url = match url(source)? {
        path if Path::new(&path).is_dir() => {
            format!("file://{}", std::path::absolute(path)?.display())
        }
        url => url,
    };
    Ok(mainstay_archive_store::open(&url, config.as_deref(), Arc::new(keys), None)?)
}

pub(super) fn target(moment: Moment) -> anyhow::Result<Target> {
    match moment {
        Moment { to_time: Some(time), .. } => Ok(Target::Time(time.0)),
        Moment { to_revision: Some(revision), .. } => Ok(Target::Revision(revision)),
        Moment { latest: true, .. } => Ok(Target::Latest),
        _ => bail!("specify one of --to-time, --to-revision or --latest"),
    }
}

/// Returns why the state of a replay may lack writes from before its target.
pub(super) fn doubt(replay: &Replay, target: Target) -> Option<String> {
    let (Target::Time(time), reached) = (target, replay.reached()) else { return None };
    (time.saturating_sub(reached.complete_until) > UNCONFIRMED_MAX).then(|| {
        format!(
            "the archive does not show which revision the cluster had at {target}, because \
             the member that wrote it was down or disconnected. It is revision {} of {}, or a \
             later one: find it with archive changes, then pass --to-revision",
            reached.revision,
            format_time(reached.time.max(reached.complete_until)),
        )
    })
}

pub(super) fn scratch_file(scratch: &Scratch) -> anyhow::Result<ScratchFile> {
    if let Some(directory) = &scratch.dir {
        // Creating the file reports a directory that is still missing.
        let _ = mainstay_env_os::create_private_directory(directory);
    }
    ScratchFile::new(scratch.dir.as_deref())
}

/// Returns a callback that shows a bar on a terminal, until it is dropped.
pub(super) fn progress() -> Progress {
    let bar = mainstay_cli::progress::bytes("replaying", 0, ProgressDrawTarget::stderr());
    Arc::new(move |bytes, total| {
        bar.set_length(total);
        bar.set_position(bytes);
    })
}

pub(super) fn warn(what: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "warning: {}", printable_text(&what.to_string()));
}

/// An archive with its timelines.
pub(super) struct Opened {
    pub(super) archive: Archive,
    pub(super) disk: Arc<dyn Disk>,
    /// Those that can be read, ascending.
    pub(super) timelines: Vec<Timeline>,
    /// Numbers of the others that have a base.
    unreadable: Vec<u32>,
    /// `--timeline`.
    wanted: Option<u32>,
}

impl Opened {
    pub(super) fn new(source: &Source) -> anyhow::Result<Opened> {
        let archive = open(source)?;
        let mut timelines = Vec::new();
        let mut failures = Vec::new();
        for number in archive.timelines()? {
            match Timeline::read(&archive, number) {
                Err(error) => failures.push((number, error)),
                Ok(timeline) => timelines.extend(timeline),
            }
        }
        let is_wanted =
            |(number, _): &(u32, _)| timelines.is_empty() || source.timeline == Some(*number);
        if let Some(at) = failures.iter().rposition(is_wanted) {
            return Err(failures.swap_remove(at).1.into());
        }
        ensure!(!timelines.is_empty(), "{} has no archive", url(source)?);
        failures
            .iter()
            .for_each(|(number, error)| warn(format_args!("timeline {number}: {error}")));
        timelines.iter().flat_map(|timeline| &timeline.warnings).for_each(warn);
        // A directory with nothing but stray objects hides no later state.
        let is_stray = |(number, error): &(u32, ArchiveError)| {
            error.is_lasting() && archive.has_base(*number).is_ok_and(|has_base| !has_base)
        };
        let unreadable = failures.iter().filter(|it| !is_stray(it)).map(|it| it.0).collect();
        Ok(Opened {
            archive,
            disk: Arc::new(OsDisk),
            timelines,
            unreadable,
            wanted: source.timeline,
        })
    }

    /// Returns the timeline of `--timeline`, or else the one that was written last.
    pub(super) fn newest(&self) -> anyhow::Result<&Timeline> {
        let allowed =
            self.timelines.iter().filter(|it| self.wanted.is_none_or(|n| n == it.listing.number));
        allowed.max_by_key(|it| it.last.bound.time).context("the archive has no such timeline")
    }

    pub(super) fn is_newest(&self, timeline: &Timeline) -> bool {
        self.unreadable.iter().all(|number| *number < timeline.listing.number)
    }

    pub(super) fn choose(&self, target: Target) -> anyhow::Result<&Timeline> {
        let timeline = choose(&self.timelines, target, self.wanted)?;
        ensure!(
            self.wanted.is_some() || self.is_newest(timeline),
            "a newer timeline that cannot be read may also contain {target}: pass --timeline \
             {} to use the readable one",
            timeline.listing.number
        );
        Ok(timeline)
    }

    /// Loads the last base before `target` into the file `path`.
    pub(super) fn begin(
        &self,
        timeline: &Timeline,
        target: Target,
        path: &Path,
        progress: &Progress,
    ) -> anyhow::Result<Replay> {
        if timeline.listing.trusted().is_some() {
            warn("verification found a base that differs from the log; using an older base");
        }
        let replay = Replay::begin(&self.archive, timeline, target, (&self.disk, path), progress)?;
        replay.warnings.iter().for_each(|error| warn(format_args!("{error}; using an older base")));
        Ok(replay)
    }

    /// Rebuilds the state at `target` in the file `path`.
    pub(super) fn replay(&self, target: Target, path: &Path) -> anyhow::Result<Replay> {
        let timeline = self.choose(target)?;
        // Such as after a start with an empty data directory.
        let is_further = |it: &&Timeline| it.last.bound.revision > timeline.last.bound.revision;
        let further = self.timelines.iter().rfind(is_further);
        if let Some(further) = further.filter(|_| target == Target::Latest && self.wanted.is_none())
        {
            warn(format_args!(
                "the newest timeline has not reached the revisions of an older one, so its \
                 cluster started empty or from an older state. {}: pass --timeline {} to use \
                 it",
                further.describe(),
                further.listing.number
            ));
        }
        let mut replay = self.begin(timeline, target, path, &progress())?;
        replay.run(target, &mut |_, _| {})?;
        replay.end_progress();
        Ok(replay)
    }
}

/// The keys of a past moment.
pub struct Past {
    view: Arc<View>,
    /// The revision to read.
    revision: i64,
    /// Id of the cluster, which a snapshot file does not have.
    pub cluster: Option<u64>,
    /// Why the keys may be older than the wanted time.
    pub doubt: Option<String>,
    _scratch: ScratchFile,
}

impl Past {
    /// Replays an archive, or loads a snapshot file.
    ///
    /// # Errors
    /// The source does not have the moment, or cannot be read.
    pub fn open(source: &Source, moment: Moment, scratch: &Scratch) -> anyhow::Result<Past> {
        let scratch = scratch_file(scratch)?;
        let url = url(source)?;
        let (view, cluster, doubt) = if Path::new(&url).is_file() {
            ensure!(
                moment.to_time.is_none(),
                "a snapshot file contains no timestamps: omit --to-time"
            );
            let loaded =
                load_snapshot(Path::new(&url), source.archive_keys.as_ref(), &scratch.path);
            (loaded.context(url)?.view(), None, None)
        } else {
            let target = target(moment)?;
            let opened = Opened::new(source)?;
            let replay = opened.replay(target, &scratch.path)?;
            let cluster = opened.choose(target)?.last.cluster;
            (replay.machine().view(), Some(cluster), doubt(&replay, target))
        };
        let revision = moment.to_revision.unwrap_or_else(|| view.revision());
        Ok(Past { view, revision, cluster, doubt, _scratch: scratch })
    }

    /// Returns the revision of the moment.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the selected keys, ascending.
    ///
    /// # Errors
    /// A snapshot file does not have the revision.
    pub fn read(&self, selector: &Selector) -> anyhow::Result<Vec<mvccpb::KeyValue>> {
        read_selected(&self.view, self.revision, selector)
    }
}

/// Returns the selected keys at a revision, where 0 means the latest.
fn read_selected(
    view: &View,
    revision: i64,
    selector: &Selector,
) -> anyhow::Result<Vec<mvccpb::KeyValue>> {
    let mut all = Vec::new();
    for range in selector.ranges() {
        let mut request = pb::RangeRequest { limit: PAGE_KEYS, revision, ..range };
        loop {
            let page = view.range(&request)?;
            for encoded in page.kvs {
                let kv = mvccpb::KeyValue::decode(encoded)?;
                request.key = [&kv.key[..], &[0]].concat().into();
                all.extend(selector.has(&kv.key).then_some(kv));
            }
            if !page.more {
                break;
            }
        }
    }
    Ok(all)
}

/// An update or deletion of an existing key.
pub struct KeyChange<'a> {
    /// Milliseconds since 1970.
    pub time: u64,
    /// The revision of the change.
    pub revision: i64,
    /// The key before the change.
    pub previous: &'a mvccpb::KeyValue,
    /// The new value, or `None` for a deletion.
    pub value: Option<&'a [u8]>,
}

/// Reads the changes in an archive backward, one period between two bases at a time.
pub struct History {
    opened: Opened,
    scratch: ScratchFile,
    /// The log index from which all changes have been visited.
    visited_from: Option<u64>,
}

impl History {
    /// Waits until the archive contains `revision`. Returns `None` for a snapshot file.
    ///
    /// # Errors
    /// The archive cannot be read, or does not catch up.
    pub fn open(
        source: &Source,
        scratch: &Scratch,
        revision: i64,
    ) -> anyhow::Result<Option<History>> {
        if Path::new(&url(source)?).is_file() {
            return Ok(None);
        }

        let start = Instant::now();
        let mut opened = Opened::new(source)?;
        while source.timeline.is_none()
            && opened.choose(Target::Latest)?.last.bound.revision < revision
        {
            ensure!(
                start.elapsed() < ARCHIVED_TIMEOUT,
                "the archive has not reached the cluster's revision {revision}: pass --to-time or \
                 --to-revision"
            );
            std::thread::sleep(Duration::from_secs(1));
            opened = Opened::new(source)?;
        }
        Ok(Some(History { opened, scratch: scratch_file(scratch)?, visited_from: None }))
    }

    /// Visits the changes of the selected keys in the next older period. Returns the time at which
    /// that period starts, or `None` if there is no older one.
    ///
    /// # Errors
    /// An object of the period is missing or damaged.
    pub fn visit_older(
        &mut self,
        selector: &Selector,
        mut visit: impl FnMut(KeyChange<'_>),
    ) -> anyhow::Result<Option<u64>> {
        let timeline = self.opened.choose(Target::Latest)?;
        let first = timeline.listing.first_base().with_context(|| timeline.describe())?;
        let unvisited = first.index..self.visited_from.unwrap_or(u64::MAX);
        let mut bases = timeline.listing.bases.iter();
        let Some((base, _)) = bases.rfind(|(base, _)| unvisited.contains(&base.index)) else {
            return Ok(None);
        };

        let start = Target::Index(base.index);
        let mut replay = self.opened.begin(timeline, start, &self.scratch.path, &progress())?;
        // If the base is damaged, the replay starts at an older one.
        replay.run(start, &mut |_, _| {})?;
        let selected = read_selected(&replay.machine().view(), 0, selector)?;
        let mut current: BTreeMap<_, _> =
            selected.into_iter().map(|kv| (kv.key.clone(), kv)).collect();

        let end = self.visited_from.map_or(Target::Latest, Target::Index);
        replay.run(end, &mut |time, event| {
            if !selector.has(&event.key) {
                return;
            }
            let kv = mvccpb::KeyValue::decode(event.kv.clone()).expect("the replay has encoded it");
            if let Some(previous) = &current.remove(&kv.key) {
                let value = (!event.deleted).then_some(&*kv.value);
                visit(KeyChange { time, revision: event.revision.main, previous, value });
            }
            if !event.deleted {
                current.insert(kv.key.clone(), kv);
            }
        })?;
        self.visited_from = Some(base.index);
        Ok(Some(base.time))
    }
}

/// A snapshot file that is open for reading. The file itself is never written.
pub struct SnapshotCopy {
    /// The keys, leases and alarms.
    pub machine: Machine,
    _scratch: ScratchFile,
}

impl SnapshotCopy {
    /// Copies the file to a temporary file, checks it, and loads it.
    ///
    /// # Errors
    /// The file is damaged, is encrypted with other keys, or has no room.
    pub fn open(path: &Path, keys: Option<&PathBuf>) -> anyhow::Result<SnapshotCopy> {
        let scratch = ScratchFile::new(None)?;
        let machine =
            load_snapshot(path, keys, &scratch.path).with_context(|| path.display().to_string())?;
        Ok(SnapshotCopy { machine, _scratch: scratch })
    }
}

fn load_snapshot(from: &Path, keys: Option<&PathBuf>, db: &Path) -> anyhow::Result<Machine> {
    let mut copy = File::create(db)?;
    match file(keys, "ETCD_ARCHIVE_KEYS") {
        Some(keys) => crate::encryption::decrypt(from, &keys, &mut copy)?,
        None if mainstay_encryption::is_encrypted(from)? => {
            bail!("it is encrypted: pass --archive-keys")
        }
        None => drop(std::io::copy(&mut File::open(from)?, &mut copy)?),
    }
    mainstay_snapshot_file::into_db(&OsDisk, db)?;
    // No entry is applied, so the options have no effect.
    let options = mainstay_apply::Options {
        lease_ttl_min: 0,
        learners_max: 0,
        quota: Quota::from_flag(-1),
        persist_checkpoints: false,
        allow_auth: true,
    };
    let file = OpenOptions { no_sync: true, checksums: None };
    Ok(Machine::open(Arc::new(OsDisk), db, file, options)?)
}
