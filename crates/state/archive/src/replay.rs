//! Rebuilds the state of a moment: a base, and the entries behind it.

use std::fmt;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::{LoadError, Machine, StopError};
use mainstay_backend::{BackendError, OpenOptions};
use mainstay_env::Disk;
use mainstay_mvcc::Event;
use mainstay_proto::raftpb;
use mainstay_snapshot_file::BackupError;
use mainstay_types::limits::REVISION_MAX;
use mainstay_wal::convert::entry_from_pb;

use crate::archive::Archive;
use crate::disk_file::DiskFile;
use crate::error::ArchiveError;
use crate::format_time;
use crate::listing::{Listing, LogReader, single_after};
use crate::member::Checkpoint;
use crate::names::BaseName;
use crate::object::{LogObject, MachineOptions};
use crate::store::Listed;
use crate::timeline::Timeline;

/// Bytes of rows in memory at which a replay commits them.
const PENDING_BYTES_MAX: u64 = 32 << 20;
/// Rows that one slice of a compaction deletes.
const COMPACTION_SLICE: usize = 10_000;
/// Revisions by which the clock has to be ahead of the archive, to be above its lost end too.
const CLOCK_LEAD_MIN: i64 = 1_000_000;
/// Revisions that are added otherwise.
const REVISION_MARGIN: i64 = 1_000_000_000;

/// The moment at which a replay stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Before the first change after this time, in milliseconds since 1970.
    Time(u64),
    /// Behind the entry that made this revision.
    Revision(i64),
    /// Behind this entry.
    Index(u64),
    /// At the end of the timeline.
    Latest,
}

impl Target {
    /// Returns whether a replay from this base reaches the target.
    pub(crate) fn is_behind(self, base: &BaseName) -> bool {
        match self {
            Target::Time(time) => base.time <= time,
            Target::Revision(revision) => base.revision <= revision,
            Target::Index(index) => base.index <= index,
            Target::Latest => true,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Target::Time(time) => f.write_str(&format_time(time)),
            Target::Revision(revision) => write!(f, "revision {revision}"),
            Target::Index(index) => write!(f, "entry {index}"),
            Target::Latest => f.write_str("the latest state"),
        }
    }
}

/// Reason why a state cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// No timeline has the target. The texts describe all timelines.
    #[error("the archive does not contain {0}: {what}{hint}", what = join(.1), hint = hint(*.0))]
    NotCovered(Target, Vec<String>),
    /// Several timelines have the target. The texts describe them.
    #[error("several timelines contain {0}; choose one with --timeline: {what}", what = join(.1))]
    Ambiguous(Target, Vec<String>),
    /// The newest timeline is not the one that was written last. The texts describe both.
    #[error("two histories were written at the same time: {}", join(.0))]
    Forked(Vec<String>),
    /// A log object is missing or damaged.
    #[error(
        "{error}; this timeline can be restored up to {} (revision {}){}",
        format_time(reached.time),
        reached.revision,
        resumes.map(|it| format!(", and again {}", from(it))).unwrap_or_default()
    )]
    Broken {
        /// The object and its fault.
        error: Box<ArchiveError>,
        /// The last state before it.
        reached: Checkpoint,
        /// The first base behind it.
        resumes: Option<BaseName>,
    },
    /// No base before the target can be used.
    #[error("{error}; no earlier base is usable{}", resumes.map(|it| format!(", but this timeline can be restored {}", from(it))).unwrap_or_default())]
    NoBase {
        /// The newest such base, and its fault.
        error: Box<ArchiveError>,
        /// The first base behind the target.
        resumes: Option<BaseName>,
    },
    /// The replay of a base does not give the next base.
    #[error(
        "{0} differs in its {1} from the replay of the entries before it: a member has diverged, \
         or another version applies entries differently. Restores skip this base and later ones. \
         Compare the members with etcdctl endpoint hashkv --cluster. Replace one that differs \
         from a healthy majority, and keep its data directory. If all are correct, save the \
         replayed state with archive export, then run archive verify --accept"
    )]
    Differs(String, &'static str),
    /// The store or a local file fails, or no base can be used.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The db cannot be checked or finished.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The db cannot be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The db cannot be written.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The keys cannot be read.
    #[error(transparent)]
    Keys(#[from] mainstay_mvcc::MvccError),
    /// An entry cannot be applied.
    #[error(transparent)]
    Entry(#[from] StopError),
}

impl ReplayError {
    /// Returns the fault of the archive's object, if one is the reason.
    pub(crate) fn object_error(&self) -> Option<&ArchiveError> {
        match self {
            ReplayError::Archive(error) => Some(error).filter(|error| error.is_lasting()),
            ReplayError::Broken { error, .. } | ReplayError::NoBase { error, .. } => Some(error),
            _ => None,
        }
    }
}

fn join(timelines: &[String]) -> String {
    if timelines.is_empty() { "it is empty".to_owned() } else { timelines.join("; ") }
}

fn hint(target: Target) -> &'static str {
    match target {
        Target::Time(_) => {
            ". The end of an idle cluster lags by up to 10 s; --latest gives that end"
        }
        _ => "",
    }
}

fn from(base: BaseName) -> String {
    format!("from {} (revision {})", format_time(base.time), base.revision)
}

/// Receives the stored bytes that a replay has read, and about how many it will read.
pub type Progress = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Returns a revision above all that clients may have seen: those of the archive, of its lost end,
/// and of an earlier restore, which went by the clock too.
///
/// The clock counts 10,000 revisions per second since 1970. That stays below 10^14, from which on
/// the JSON of Lua's clients rounds.
pub fn free_revision(highest_archived: i64, wall: Duration) -> i64 {
    let by_clock = i64::try_from(wall.as_micros() / 100).unwrap_or(i64::MAX);
    let is_ahead = by_clock > highest_archived.saturating_add(CLOCK_LEAD_MIN);
    let free = if is_ahead { by_clock } else { highest_archived.saturating_add(REVISION_MARGIN) };
    free.min(REVISION_MAX)
}

/// What a replay needs to go on, besides its db.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Place {
    #[prost(uint32, tag = "1")]
    pub(crate) timeline: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) timeline_id: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) cluster: u64,
    /// Serial number of the log object that has the next entry, or lies before it.
    #[prost(uint64, tag = "4")]
    pub(crate) serial: u64,
    #[prost(uint64, tag = "5")]
    time: u64,
    #[prost(message, required, tag = "6")]
    options: MachineOptions,
    #[prost(uint64, tag = "7")]
    complete_until: u64,
}

/// A state machine on a scratch db, which moves forward through a timeline.
pub struct Replay {
    machine: Machine,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    listing: Listing,
    reader: LogReader,
    place: Place,
    /// The object of that place, once it is read.
    object: Option<LogObject>,
    /// The state. Its time is an upper bound.
    reached: Checkpoint,
    /// Faults of newer bases, which were passed over.
    pub warnings: Vec<ArchiveError>,
    progress: Box<dyn Fn(u64)>,
}

impl Replay {
    /// Loads the newest sound base before `target` into the file `path`, which it replaces.
    ///
    /// # Errors
    /// No base before the target can be used, or the store or the disk fails.
    pub fn begin(
        archive: &Archive,
        timeline: &Timeline,
        target: Target,
        (disk, path): (&Arc<dyn Disk>, &Path),
        progress: &Progress,
    ) -> Result<Replay, ReplayError> {
        let listing = &timeline.listing;
        let mut warnings = Vec::new();
        let is_trusted = |base: &BaseName| listing.trusted().is_none_or(|it| base.serial <= it);
        for base in listing.bases.iter().rev() {
            if !target.is_behind(&base.0) || !is_trusted(&base.0) {
                continue;
            }
            match Replay::from_base(archive, timeline, base, (disk, path), progress) {
                Err(ReplayError::Archive(error)) if error.is_lasting() => warnings.push(error),
                replay => return Ok(Replay { warnings, ..replay? }),
            }
        }
        let none = || ReplayError::NotCovered(target, vec![timeline.describe()]);
        let resumes = listing.bases.iter().map(|(base, _)| *base).find(|it| !target.is_behind(it));
        let no_base = |error| ReplayError::NoBase { error: Box::new(error), resumes };
        Err(warnings.into_iter().next().map_or_else(none, no_base))
    }

    /// Loads this base into the file `path`.
    pub(crate) fn from_base(
        archive: &Archive,
        timeline: &Timeline,
        (base, stored): &(BaseName, Listed),
        (disk, path): (&Arc<dyn Disk>, &Path),
        progress: &Progress,
    ) -> Result<Replay, ReplayError> {
        let listing = &timeline.listing;
        let last = &timeline.last;
        let name = base.in_timeline(listing.number);
        let before = stored.bytes;
        let progress = Arc::clone(progress);
        let total = before.saturating_add(listing.bytes_from(base.serial));
        let counted = |bytes| progress(bytes, total);
        download(archive, (last.timeline_id, &name), (&**disk, path), &counted)?;
        let machine = load(&name, *base, (disk, path), last.options)?;
        let revision = machine.view().revision();
        let mut replay = Replay {
            machine,
            disk: Arc::clone(disk),
            path: path.to_owned(),
            listing: listing.clone(),
            reader: LogReader::new(archive, listing),
            place: Place {
                timeline: listing.number,
                timeline_id: last.timeline_id,
                cluster: last.cluster,
                serial: base.serial,
                time: base.time,
                options: last.options,
                complete_until: 0,
            },
            object: None,
            reached: Checkpoint { index: base.index, revision, time: base.time, complete_until: 0 },
            warnings: Vec::new(),
            progress: Box::new(move |bytes| progress(before.saturating_add(bytes), total)),
        };
        replay.finish_compaction().map(|()| replay)
    }

    /// Goes on with the db of an earlier replay. Its commits are synced from here on.
    pub(crate) fn resume(
        archive: &Archive,
        place: Place,
        (disk, path): (&Arc<dyn Disk>, &Path),
    ) -> Result<Replay, ReplayError> {
        // Opening would create an empty db.
        DiskFile::open(&**disk, path).map_err(ArchiveError::disk(path))?;
        let file = OpenOptions { no_sync: false, checksums: None };
        let machine = Machine::open(Arc::clone(disk), path, file, place.options.into())?;
        let index = machine.applied().0.0;
        let revision = machine.view().revision();
        let listing = Listing { number: place.timeline, ..Listing::default() };
        Ok(Replay {
            machine,
            disk: Arc::clone(disk),
            path: path.to_owned(),
            reader: LogReader::new(archive, &listing),
            listing,
            place,
            object: None,
            reached: Checkpoint {
                index,
                revision,
                time: place.time,
                complete_until: place.complete_until,
            },
            warnings: Vec::new(),
            progress: Box::new(|_| {}),
        })
    }

    pub(crate) fn place(&self) -> Place {
        Place { time: self.reached.time, complete_until: self.reached.complete_until, ..self.place }
    }

    /// Returns the number of the timeline.
    pub fn timeline(&self) -> u32 {
        self.place.timeline
    }

    /// Takes a newer listing of the timeline.
    pub(crate) fn relist(&mut self, archive: &Archive, listing: &Listing) {
        (self.reader, self.listing) = (LogReader::new(archive, listing), listing.clone());
    }

    /// Applies everything that the timeline has now.
    pub(crate) fn follow(&mut self, archive: &Archive) -> Result<(), ReplayError> {
        let applied = self.place.serial.checked_sub(1);
        self.listing.single = single_after(archive, self.place.timeline, applied)?;
        self.run(Target::Latest, &mut |_, _| {})
    }

    /// Drops the receiver of the progress.
    pub fn end_progress(&mut self) {
        self.progress = Box::new(|_| {});
    }

    /// Returns the state.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns index and revision of the state, and a time at which the cluster had it.
    pub fn reached(&self) -> Checkpoint {
        self.reached
    }

    /// Applies the entries up to `target`. `visit` gets each change of a key, with its time.
    ///
    /// # Errors
    /// An object before the target is missing or damaged, or the timeline ends before the target.
    pub fn run(
        &mut self,
        target: Target,
        visit: &mut dyn FnMut(u64, &Event),
    ) -> Result<(), ReplayError> {
        while !self.is_at(target) {
            let Some(object) =
                self.object.take().map_or_else(|| self.read(None), |it| Ok(Some(it)))?
            else {
                return self.check_end(target);
            };
            let is_done = self.apply_object(&object, target, visit)?;
            if is_done {
                self.object = Some(object);
                return Ok(());
            }
            self.place.serial += 1;
            self.object = self.read(Some(&object))?;
            if self.object.is_none() {
                return self.check_end(target);
            }
        }
        Ok(())
    }

    fn is_at(&self, target: Target) -> bool {
        match target {
            Target::Revision(revision) => self.reached.revision >= revision,
            Target::Index(index) => self.reached.index >= index,
            Target::Time(_) | Target::Latest => false,
        }
    }

    fn check_end(&self, target: Target) -> Result<(), ReplayError> {
        if target == Target::Latest || matches!(target, Target::Time(it) if it <= self.reached.time)
        {
            return Ok(());
        }
        let time = format_time(self.reached.time);
        let revision = self.reached.revision;
        let end = format!("timeline {} ends at {time}, revision {revision}", self.listing.number);
        Err(ReplayError::NotCovered(target, vec![end]))
    }

    /// Reads the object at the serial number, or returns `None` behind the last one.
    fn read(&mut self, previous: Option<&LogObject>) -> Result<Option<LogObject>, ReplayError> {
        if self.listing.last_serial().is_none_or(|last| self.place.serial > last) {
            return Ok(None);
        }
        let object = self.reader.read(self.place.serial).map_err(|error| self.broken(error))?;
        (self.progress)(self.reader.bytes);
        let continues = previous.map_or(object.start.index <= self.reached.index, |previous| {
            previous.end == object.start
        });
        if object.timeline_id != self.place.timeline_id || !continues {
            let why = "it does not continue the objects before it";
            return Err(self.broken(ArchiveError::damaged(&object.name, why)));
        }
        Ok(Some(object))
    }

    fn broken(&self, error: ArchiveError) -> ReplayError {
        if !error.is_lasting() {
            return error.into();
        }
        let mut bases = self.listing.bases.iter().map(|(base, _)| *base);
        let resumes = bases.find(|base| base.serial > self.place.serial);
        ReplayError::Broken { error: Box::new(error), reached: self.reached, resumes }
    }

    /// Applies the entries of an object up to the target. Returns whether that is reached.
    fn apply_object(
        &mut self,
        object: &LogObject,
        target: Target,
        visit: &mut dyn FnMut(u64, &Event),
    ) -> Result<bool, ReplayError> {
        self.machine.set_options(object.options.into());
        let is_later = |time: u64| matches!(target, Target::Time(wanted) if time > wanted);
        if object.start.index == self.reached.index {
            self.note_complete(object.start_complete_until);
        }
        let mut checkpoints = object.checkpoints.iter().chain([&object.bound]).peekable();
        for entry in &object.entries {
            let index = entry.index.unwrap_or(0);
            if index <= self.reached.index {
                continue;
            }
            while let Some(passed) = checkpoints.next_if(|it| it.index < index) {
                self.note_complete(passed.complete_until);
            }
            let next = **checkpoints.peek().unwrap_or(&&object.bound);
            if self.is_at(target) || is_later(next.time) {
                return Ok(true);
            }
            let damaged = |why: String| ArchiveError::damaged(&object.name, why);
            let events = self.apply(entry).map_err(|error| match error {
                ReplayError::Entry(error) => self.broken(damaged(error.to_string())),
                other => other,
            })?;
            events.iter().for_each(|event| visit(next.time, event));
            let revision = events.first().map_or(self.reached.revision, |it| it.revision.main);
            if next.index == index && next.revision != revision {
                let why = format!(
                    "entry {index} originally produced revision {}, but now produces \
                         {revision}",
                    next.revision
                );
                return Err(self.broken(damaged(why)));
            }
            self.reached = Checkpoint { index, revision, time: next.time, ..self.reached };
        }
        self.note_complete(object.complete_until());
        if object.end.index < self.reached.index {
            return Ok(false);
        }
        // An object without entries says that the state has lasted until its time.
        if object.entries.is_empty() && object.bound.time > self.reached.time {
            match target {
                Target::Time(wanted) if wanted <= object.bound.time => return Ok(true),
                Target::Time(_) | Target::Latest => self.reached.time = object.bound.time,
                Target::Revision(_) | Target::Index(_) => {}
            }
        }
        Ok(self.is_at(target))
    }

    fn note_complete(&mut self, until: u64) {
        if until > 0 {
            self.reached.complete_until = until;
        }
    }

    fn apply(&mut self, entry: &raftpb::Entry) -> Result<Vec<Event>, ReplayError> {
        let name = || format!("entry {}", entry.index.unwrap_or(0));
        let entry =
            entry_from_pb(entry.clone()).map_err(|it| ArchiveError::damaged(&name(), it))?;
        let applied = self.machine.apply(&entry, |_| false)?;
        applied.batch.into_iter().for_each(|batch| self.machine.backend().append(batch));
        self.finish_compaction()?;
        Ok(applied.events)
    }

    /// Deletes the rows of a compaction, and commits whenever many rows wait in memory.
    fn finish_compaction(&mut self) -> Result<(), ReplayError> {
        loop {
            if self.machine.backend().pending_bytes() >= PENDING_BYTES_MAX {
                self.machine.backend().commit()?;
            }
            let Some((batch, _)) = self.machine.compaction_slice(COMPACTION_SLICE) else {
                return Ok(());
            };
            self.machine.backend().append(batch);
        }
    }

    /// Commits and closes the db, and returns its path.
    ///
    /// # Errors
    /// The disk fails.
    pub fn close(self) -> Result<PathBuf, ReplayError> {
        self.machine.backend().commit()?;
        Ok(self.path)
    }

    /// Turns the scratch db into a snapshot file without alarms, and syncs it. With `raise_to`
    /// above the revision, that becomes the revision, and all earlier ones count as compacted.
    ///
    /// # Errors
    /// The disk fails.
    pub fn into_snapshot(self, raise_to: i64) -> Result<(), ReplayError> {
        let disk = Arc::clone(&self.disk);
        Ok(mainstay_snapshot_file::into_snapshot(
            &*disk,
            &self.close()?,
            raise_to.min(REVISION_MAX),
        )?)
    }
}

/// Writes the snapshot file of a base to `path`.
fn download(
    archive: &Archive,
    (timeline_id, name): (u64, &str),
    (disk, path): (&dyn Disk, &Path),
    progress: &dyn Fn(u64),
) -> Result<(), ArchiveError> {
    let mut file = DiskFile::overwrite(disk, path).map_err(ArchiveError::disk(path))?;
    archive.read_base(timeline_id, name, progress, &mut |chunk| {
        file.write_all(chunk).map_err(ArchiveError::disk(path))
    })
}

/// Checks the snapshot file of a base, and opens it as a db.
fn load(
    name: &str,
    base: BaseName,
    (disk, path): (&Arc<dyn Disk>, &Path),
    options: MachineOptions,
) -> Result<Machine, ArchiveError> {
    mainstay_snapshot_file::into_db(&**disk, path)
        .map_err(|error| ArchiveError::damaged(name, error))?;
    let file = OpenOptions { no_sync: true, checksums: None };
    let machine = Machine::open(Arc::clone(disk), path, file, options.into());
    let machine = machine.map_err(|error| ArchiveError::damaged(name, error))?;
    if machine.applied().0.0 != base.index || machine.view().revision() > base.revision {
        return Err(ArchiveError::damaged(name, "its database has a different index or revision"));
    }
    Ok(machine)
}
