//! Opens an archive or a snapshot file, and rebuilds the state of a moment.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use indicatif::ProgressDrawTarget;
use mainstay_apply::Machine;
use mainstay_apply::quota::Quota;
use mainstay_archive::{Archive, Progress, Replay, Target, Timeline, choose};
use mainstay_backend::OpenOptions;
use mainstay_cli::archive::{Moment, Scratch, Source};
use mainstay_env::Disk;
use mainstay_env_os::OsDisk;
use mainstay_keys::Keys;
use mainstay_mvcc::View;
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use tempfile::TempDir;

use super::selection::Selector;

/// Keys that one read of the past returns.
const PAGE_KEYS: i64 = 1000;

/// Returns the file of a flag, or else that of the member's variable.
fn file(flag: Option<&PathBuf>, variable: &str) -> Option<PathBuf> {
    flag.cloned().or_else(|| std::env::var_os(variable).filter(|it| !it.is_empty()).map(Into::into))
}

pub(super) fn open(source: &Source) -> anyhow::Result<Archive> {
    let keys = Keys::new(file(source.archive_keys.as_ref(), "ETCD_ARCHIVE_KEYS").as_deref());
    keys.check()?;
    let config = file(source.archive_config.as_ref(), "ETCD_ARCHIVE_CONFIG");
    let url = match Path::new(&source.url) {
        path if path.is_dir() => format!("file://{}", std::path::absolute(path)?.display()),
        _ => source.url.clone(),
    };
    Ok(mainstay_store::open(&url, config.as_deref(), Arc::new(keys))?)
}

pub(super) fn target(moment: Moment) -> anyhow::Result<Target> {
    match moment {
        Moment { to_time: Some(time), .. } => Ok(Target::Time(time.0)),
        Moment { to_revision: Some(revision), .. } => Ok(Target::Revision(revision)),
        Moment { latest: true, .. } => Ok(Target::Latest),
        _ => bail!("give one of --to-time, --to-revision and --latest"),
    }
}

pub(super) fn scratch_directory(scratch: &Scratch) -> anyhow::Result<TempDir> {
    let parent = scratch.dir.clone().unwrap_or_else(std::env::temp_dir);
    let made = std::fs::create_dir_all(&parent)
        .and_then(|()| TempDir::with_prefix_in("etcd-replay-", &parent));
    let made = made.inspect(|directory| crate::interrupt::remove_at_signal(directory.path()));
    made.with_context(|| format!("no directory can be made in {}", parent.display()))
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
    let _ = writeln!(std::io::stderr(), "warning: {what}");
}

/// An archive with its timelines.
pub(super) struct Opened {
    pub(super) archive: Archive,
    pub(super) disk: Arc<dyn Disk>,
    /// Those that can be read, ascending.
    pub(super) timelines: Vec<Timeline>,
    /// Numbers of the others.
    unreadable: Vec<u32>,
    /// `--timeline`.
    wanted: Option<u32>,
}

impl Opened {
    pub(super) fn new(source: &Source) -> anyhow::Result<Opened> {
        let archive = open(source)?;
        let (mut timelines, mut failures) = (Vec::new(), Vec::new());
        for number in archive.timelines()? {
            match Timeline::read(&archive, number) {
                Err(error) if error.is_lasting() => failures.push((number, error)),
                timeline => timelines.extend(timeline?),
            }
        }
        let is_wanted =
            |(number, _): &(u32, _)| timelines.is_empty() || source.timeline == Some(*number);
        if let Some(at) = failures.iter().rposition(is_wanted) {
            return Err(failures.swap_remove(at).1.into());
        }
        ensure!(!timelines.is_empty(), "{} has no archive", source.url);
        failures
            .iter()
            .for_each(|(number, error)| warn(format_args!("timeline {number}: {error}")));
        let unreadable = failures.into_iter().map(|(number, _)| number).collect();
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
            "a newer timeline that cannot be read may have {target} too: give --timeline {} for the one that can",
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
        let replay = Replay::begin(&self.archive, timeline, target, (&self.disk, path), progress)?;
        replay
            .warnings
            .iter()
            .for_each(|error| warn(format_args!("{error}; an older base is used")));
        Ok(replay)
    }

    /// Rebuilds the state at `target` in the file `path`.
    pub(super) fn replay(&self, target: Target, path: &Path) -> anyhow::Result<Replay> {
        let mut replay = self.begin(self.choose(target)?, target, path, &progress())?;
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
    _scratch: TempDir,
}

impl Past {
    /// Replays an archive, or loads a snapshot file.
    ///
    /// # Errors
    /// The source does not have the moment, or cannot be read.
    pub fn open(source: &Source, moment: Moment, scratch: &Scratch) -> anyhow::Result<Past> {
        let scratch = scratch_directory(scratch)?;
        let db = scratch.path().join("db");
        let (view, cluster) = if Path::new(&source.url).is_file() {
            ensure!(moment.to_time.is_none(), "a snapshot file has no times: leave --to-time out");
            (
                load_snapshot(Path::new(&source.url), source.archive_keys.as_ref(), &db)
                    .with_context(|| source.url.clone())?
                    .view(),
                None,
            )
        } else {
            let (target, opened) = (target(moment)?, Opened::new(source)?);
            (
                opened.replay(target, &db)?.machine().view(),
                Some(opened.choose(target)?.last.cluster),
            )
        };
        let revision = moment.to_revision.unwrap_or_else(|| view.revision());
        Ok(Past { view, revision, cluster, _scratch: scratch })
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
        let mut all = Vec::new();
        for range in selector.ranges() {
            let mut request =
                pb::RangeRequest { limit: PAGE_KEYS, revision: self.revision, ..range };
            loop {
                let page = self.view.range(&request)?;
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
}

/// A snapshot file that is open for reading. The file itself is never written.
pub struct SnapshotCopy {
    /// The keys, leases and alarms.
    pub machine: Machine,
    _scratch: TempDir,
}

impl SnapshotCopy {
    /// Copies the file to a temporary directory, checks it, and loads it.
    ///
    /// # Errors
    /// The file is damaged, is encrypted with other keys, or has no room.
    pub fn open(path: &Path, keys: Option<&PathBuf>) -> anyhow::Result<SnapshotCopy> {
        let scratch = scratch_directory(&Scratch { dir: None })?;
        let machine = load_snapshot(path, keys, &scratch.path().join("db"))
            .with_context(|| path.display().to_string())?;
        Ok(SnapshotCopy { machine, _scratch: scratch })
    }
}

fn load_snapshot(from: &Path, keys: Option<&PathBuf>, db: &Path) -> anyhow::Result<Machine> {
    let mut copy = File::create(db)?;
    match file(keys, "ETCD_ARCHIVE_KEYS") {
        Some(keys) => crate::encryption::decrypt(from, &keys, &mut copy)?,
        None if mainstay_keys::is_encrypted(from)? => bail!("it is encrypted: give --archive-keys"),
        None => drop(std::io::copy(&mut File::open(from)?, &mut copy)?),
    }
    mainstay_backup::into_db(&OsDisk, db)?;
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
