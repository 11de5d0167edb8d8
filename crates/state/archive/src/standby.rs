//! Keeps a db on the local disk up to date with an archive (`--archive-follow`).

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_env::{Clock, Disk, OpenMode};
use prost::Message as _;

use crate::archive::Archive;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::listing::Listing;
use crate::object::Cause;
use crate::replay::{Place, Progress, Replay, ReplayError, Target};
use crate::timeline::{Timeline, choose_newest};

/// Time between two looks at all timelines.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// Milliseconds by which the followed timeline has to outlast a newer one, such as that of a drill.
const OVERLAP: u64 = 120_000;
/// The db.
const DB: &str = "db";
/// The db while a base is loaded.
const NEW_DB: &str = "db.new";
/// The [`Place`] of the db, which may be ahead of it.
const PLACE: &str = "place";

/// The state machine of a standby. [`Standby::step`] runs it.
pub struct Standby {
    archive: Archive,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    directory: PathBuf,
    replay: Option<Replay>,
    /// The last fault of a log object. Only a newer base leads past it.
    damage: Option<(String, String)>,
    /// Whether the next log object could not be used, for that or another reason.
    is_stuck: bool,
    surveyed: Option<Duration>,
    last_arrival: Duration,
    highest_revision: i64,
    has_conflict: bool,
}

impl Standby {
    /// Opens the db that an earlier process has left in `directory`. Makes no request.
    pub fn new(
        archive: Archive,
        (disk, clock): (Arc<dyn Disk>, Arc<dyn Clock>),
        directory: &Path,
    ) -> Standby {
        let mut standby = Standby {
            last_arrival: clock.now(),
            archive,
            disk,
            clock,
            directory: directory.to_owned(),
            replay: None,
            damage: None,
            is_stuck: false,
            surveyed: None,
            highest_revision: 0,
            has_conflict: false,
        };
        if let Err(error) = standby.resume() {
            tracing::warn!(%error, "the standby is reloading a base");
        }
        standby
    }

    /// Returns the state, once a base is loaded.
    pub fn replay(&self) -> Option<&Replay> {
        self.replay.as_ref()
    }

    /// Gives up the state, with the highest revision that any timeline is known to have.
    pub fn into_replay(self) -> Option<(Replay, i64)> {
        let replay = self.replay?;
        let highest = self.highest_revision.max(replay.reached().revision);
        Some((replay, highest))
    }

    /// Returns the monotonic time at which the last log object has arrived.
    pub fn last_arrival(&self) -> Duration {
        self.last_arrival
    }

    /// Returns whether another timeline may have later writes, which the standby does not follow.
    pub fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    /// Makes the next step look at all timelines.
    pub fn survey_soon(&mut self) {
        self.surveyed = None;
    }

    /// Applies what has arrived, and makes it durable.
    ///
    /// # Errors
    /// The store or the disk has failed, or an object is damaged. A later step tries again.
    pub fn step(&mut self) -> Result<(), ReplayError> {
        if self.replay.is_none()
            || self.surveyed.is_none_or(|at| self.clock.now() >= at + SURVEY_INTERVAL)
        {
            self.survey()?;
        }
        if let Some((name, why)) = &self.damage {
            return Err(ArchiveError::damaged(name, why).into());
        }
        let Some(replay) = &mut self.replay else { return Ok(()) };
        let before = replay.place();
        let followed = replay.follow(&self.archive);
        self.is_stuck = matches!(followed, Err(ReplayError::Broken { .. }));
        if let Err(ReplayError::Broken { error, .. }) = &followed
            && let ArchiveError::Damaged { name, why } = &**error
        {
            self.damage = Some((name.clone(), why.clone()));
        } else if let place = replay.place()
            && place != before
        {
            replay.machine().backend().commit()?;
            self.last_arrival = self.clock.now();
            self.save(place)?;
        }
        followed
    }

    /// Chooses the timeline to follow, and loads its newest base where the log does not lead on.
    fn survey(&mut self) -> Result<(), ReplayError> {
        let place = self.replay.as_ref().map(Replay::place);
        let timeline = match place {
            Some(place) => self.continuation(place)?,
            None => choose_newest(&self.archive)?.map(|(timeline, highest)| {
                self.highest_revision = highest;
                timeline
            }),
        };
        let with_base = timeline.as_ref().and_then(|it| Some((it, it.newest_base()?)));
        let (timeline, base) =
            with_base.ok_or(ReplayError::NotCovered(Target::Latest, Vec::new()))?;
        let leads_on = |place: Place| {
            let is_passable = !self.is_stuck && place.serial >= timeline.listing.complete_from();
            place.timeline_id == timeline.last.timeline_id
                && (is_passable || base.serial <= place.serial)
        };
        if !place.is_some_and(leads_on) {
            self.load(timeline)?;
        }
        self.replay.iter_mut().for_each(|replay| replay.relist(&self.archive, &timeline.listing));
        self.has_conflict = self.is_overtaken(&timeline.listing)?;
        self.surveyed = Some(self.clock.now());
        Ok(())
    }

    /// Returns the timeline of a place, or the last one that continues it after gaps.
    fn continuation(&mut self, place: Place) -> Result<Option<Timeline>, ArchiveError> {
        let mut last = None;
        let mut is_same = true;
        for number in self.archive.timelines()?.into_iter().filter(|it| *it >= place.timeline) {
            let timeline = match Timeline::read(&self.archive, number) {
                Err(error) if error.is_lasting() && number > place.timeline => None,
                read => read?,
            };
            let Some(timeline) = timeline else { continue };
            let end = &timeline.last;
            self.highest_revision = self.highest_revision.max(end.bound.revision);
            is_same &= end.timeline_id == place.timeline_id
                || end.cause() == Cause::Gap && end.cluster == place.cluster;
            if is_same && timeline.newest_base().is_some() {
                last = Some(timeline);
            }
        }
        Ok(last)
    }

    /// Returns whether another timeline may have later writes than the one that is followed.
    fn is_overtaken(&self, own: &Listing) -> Result<bool, ArchiveError> {
        let mut last = 0;
        for number in self.archive.timelines()?.into_iter().filter(|it| *it != own.number) {
            let slack = if number > own.number { OVERLAP } else { 0 };
            let written = Listing::of_log(&self.archive, number)?.last_written();
            last = last.max(if written > 0 { written.saturating_add(slack) } else { 0 });
        }
        // Listed last, so that a timeline that grows is not overtaken by the time of these requests.
        Ok(last > 0 && last > Listing::of_log(&self.archive, own.number)?.last_written())
    }

    /// Replaces the db by the newest base of a timeline.
    fn load(&mut self, timeline: &Timeline) -> Result<(), ReplayError> {
        let [db, new, saved] = [DB, NEW_DB, PLACE].map(|name| self.directory.join(name));
        let (disk, silent): (_, Progress) = (Arc::clone(&self.disk), Arc::new(|_, _| {}));
        let mut replay =
            Replay::begin(&self.archive, timeline, Target::Latest, (&disk, &new), &silent)?;
        // An older base would take the standby back in time.
        if let Some(damage) = replay.warnings.pop().filter(|_| self.replay.is_some()) {
            return Err(damage.into());
        }
        let place = replay.place();
        replay.close()?;
        let replace = || {
            disk.open(&new, OpenMode::ReadWrite)?.sync()?;
            disk_file::remove(&*disk, &saved)?;
            disk.sync_dir(&self.directory)?;
            disk.rename(&new, &db)?;
            disk.sync_dir(&self.directory)
        };
        (self.replay, self.damage, self.is_stuck) = (None, None, false);
        replace().map_err(ArchiveError::disk(&db))?;
        self.save(place)?;
        tracing::info!(timeline = place.timeline, "the standby has loaded a base");
        self.resume()
    }

    fn save(&self, place: Place) -> Result<(), ArchiveError> {
        let path = self.directory.join(PLACE);
        let save = || {
            let mut file = DiskFile::replace(&*self.disk, &path.with_extension("new"))?;
            file.write_all(&place.encode_to_vec())?;
            file.file.sync()?;
            self.disk.rename(&path.with_extension("new"), &path)?;
            self.disk.sync_dir(&self.directory)
        };
        save().map_err(ArchiveError::disk(&path))
    }

    fn resume(&mut self) -> Result<(), ReplayError> {
        let path = self.directory.join(PLACE);
        let mut bytes = Vec::new();
        match DiskFile::open(&*self.disk, &path).and_then(|mut file| file.read_to_end(&mut bytes)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(ArchiveError::disk(&path))?,
        };
        let place = Place::decode(&bytes[..]).map_err(|it| ArchiveError::disk(&path)(it.into()))?;
        self.replay =
            Some(Replay::resume(&self.archive, place, (&self.disk, &self.directory.join(DB)))?);
        Ok(())
    }
}
