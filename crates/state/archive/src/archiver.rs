//! Writes the log objects of one member.
//!
//! Every member has an archiver, and the one that wrote the last object is active. Any other looks
//! at the store only when its own entries are late, and writes if they are really missing there.
//! The store creates each serial number once, so two writers never fork a timeline.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::entry::without_credentials;
use mainstay_env::{Clock, Rng};
use mainstay_types::Index;
use mainstay_types::limits::{ARCHIVE_CHECKPOINTS_MAX, ARCHIVE_OBJECT_BYTES};
use mainstay_wal::convert::entry_to_pb;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{End, Listing, LogReader, single_after};
use crate::member::{Checkpoint, Member, MemberError, Settings};
use crate::names;
use crate::object::{Cause, FORMAT, LogObject, Mark};

/// Time between two empty log objects of an idle cluster. Only the time up to one can be restored.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Time beyond `--archive-interval` in which a running cluster writes a log object, even if it is
/// idle and another member has to take over.
pub const SILENCE: Duration = Duration::from_secs(20);
/// Time between two looks at all timelines.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a timeline that the own keys do not open has to stand still. Until then, another
/// member may have got a new key first.
const LOCKED_DELAY: Duration = Duration::from_secs(120);
/// Time beyond `--archive-interval` after which the member with the lowest id takes over.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);
/// Further time for each member with a lower id.
const TAKEOVER_DELAY_PER_RANK: Duration = Duration::from_secs(2);
/// Time between two searches while another member may continue a timeline.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time after which a log object that another member may have overwritten is read again.
const REREAD_DELAY: Duration = Duration::from_secs(1);
/// Milliseconds by which a clock may go back. One that goes back further was wrong before.
const CLOCK_STEP_MAX: u64 = 24 * 3_600_000;
/// Entries before the start of a timeline in which one with a request ID is looked for.
const WITNESS_LOOKBACK: u64 = 64;
/// The newest timelines that an archiver looks at.
const TIMELINES_MAX: usize = 16;

/// The end of the timeline that has this member's history.
#[derive(Clone, Debug, PartialEq)]
pub struct Position {
    /// Number of the timeline.
    pub timeline: u32,
    /// Whether this member wrote the last object.
    pub is_active: bool,
    /// Random number that the objects of the timeline share.
    pub timeline_id: u64,
    /// Serial number of the last object.
    pub(crate) serial: u64,
    pub(crate) mark: Mark,
    cause: i32,
    /// Whether the last object has entries.
    has_entries: bool,
    /// False until a last object that other members may have written at once is read again.
    pub(crate) is_settled: bool,
    /// No archived entry has a later time, even if the clock has gone back since.
    pub(crate) time: u64,
    /// The timeline has every write that was acknowledged before this time.
    pub complete_until: u64,
}

impl Position {
    /// Returns the first index that the log has to keep, for a writer that continues from here.
    pub fn needed(&self) -> Index {
        Index(if self.mark.witness > 0 { self.mark.witness } else { self.mark.index })
    }
}

/// Result of comparing the end of a timeline with the own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    Same,
    Other,
    /// The own log does not reach back to its end, which has this index.
    Unknown(u64),
    /// The own log on the disk has not got that far yet.
    Later,
    /// No own key opens it, or the store does not hand it out.
    Locked,
}

/// The state machine that writes log objects. [`Archiver::step`] runs it.
pub struct Archiver {
    archive: Archive,
    member: Arc<dyn Member>,
    clock: Arc<dyn Clock>,
    settings: Settings,
    /// Random. It names this process in objects, and the timelines that it begins.
    writer: u64,
    position: Option<Position>,
    /// An object that may or may not have been created, with the position behind it.
    unconfirmed: Option<(Bytes, Position)>,
    /// Checkpoints beyond the position, each with the monotonic time at which it was seen.
    unarchived: VecDeque<(Checkpoint, Duration)>,
    /// Monotonic time of the last write, or of the last look at the own timeline.
    last_request: Duration,
    /// Monotonic time at which the position last moved.
    last_progress: Duration,
    /// Whether the next object is due at once.
    is_behind: bool,
    /// Monotonic time and time of day of the last look at all timelines.
    surveyed: Option<(Duration, Duration)>,
    /// The last checkpoint that is archived.
    archived: Checkpoint,
    /// Monotonic time before which no request is made.
    paused_until: Duration,
    /// The progress of the timelines that may have this member's history, and its monotonic time.
    undecided: Option<(Vec<u64>, Duration)>,
    /// An index that the own log will never have. Only a timeline that has it can be continued.
    gone: u64,
    /// The last serial number of each other timeline, at the last survey.
    others: BTreeMap<u32, u64>,
    has_conflict: bool,
    /// Timeline and serial number of an end that no key opens, and the time at which it was found.
    locked: Option<((u32, u64), Duration)>,
    /// The timeline of the last position, or 0.
    former: u32,
    is_stopping: bool,
    /// Whether no client has been served from the member's data, which came from the archive.
    pub is_unserved: bool,
}

impl Archiver {
    /// Makes an archiver for a member that has published itself since its start.
    pub fn new(
        archive: Archive,
        member: Arc<dyn Member>,
        clock: Arc<dyn Clock>,
        settings: Settings,
        rng: &mut dyn Rng,
    ) -> Archiver {
        let now = clock.now();
        Archiver {
            archive,
            member,
            clock,
            settings,
            writer: rng.next_u64(),
            position: None,
            unconfirmed: None,
            unarchived: VecDeque::new(),
            last_request: now,
            last_progress: now,
            is_behind: true,
            surveyed: None,
            archived: Checkpoint::default(),
            paused_until: Duration::ZERO,
            undecided: None,
            gone: 0,
            others: BTreeMap::new(),
            has_conflict: false,
            locked: None,
            former: 0,
            is_stopping: false,
            is_unserved: false,
        }
    }

    /// Returns the end of the own timeline, once it is known.
    pub fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Returns whether this member wrote the last object, and lately. A member that is cut off from
    /// the store does not learn that another one has taken over.
    pub fn is_writing(&self) -> bool {
        let is_recent =
            self.clock.now() - self.last_progress < self.settings.interval + 2 * IDLE_INTERVAL;
        is_recent && self.position.as_ref().is_some_and(|position| position.is_active)
    }

    /// Returns whether another timeline of the archive grows.
    pub fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    /// Does what is due, and returns whether more is due at once.
    ///
    /// # Errors
    /// The store, the keys or the member have failed. A later step tries again.
    pub fn step(&mut self) -> Result<bool, ArchiveError> {
        self.collect_checkpoints();
        if self.clock.now() < self.paused_until && !self.is_stopping {
            return Ok(false);
        }
        let Some(position) = &self.position else {
            self.search()?;
            return Ok(self.position.is_some());
        };
        if !position.is_settled {
            self.follow()?;
            return Ok(self.position.as_ref().is_some_and(|position| position.is_settled));
        }
        if !self.is_due() {
            return Ok(false);
        }
        let now = self.clock.now();
        let wall = self.clock.wall();
        // The monotonic clock stands still while a machine sleeps. A writer that has slept for an
        // hour could create a name again that was merged and deleted.
        let is_fresh = |(then, then_wall): (Duration, Duration)| {
            now - then < SURVEY_INTERVAL && wall.abs_diff(then_wall) < SURVEY_INTERVAL
        };
        if !self.surveyed.is_some_and(is_fresh) {
            self.survey()?;
        }
        let was_behind = std::mem::take(&mut self.is_behind);
        if self.position.as_ref().is_some_and(|position| !position.is_active) && !was_behind {
            self.follow()?;
            if !self.is_late(self.member.rank().0) {
                return Ok(false);
            }
        }
        self.write()?;
        Ok(self.is_behind)
    }

    /// Writes everything that is applied, and returns whether that is done. A member that stops
    /// calls this instead of [`Archiver::step`].
    ///
    /// # Errors
    /// Those of [`Archiver::step`].
    pub fn finish(&mut self) -> Result<bool, ArchiveError> {
        self.is_stopping = true;
        self.collect_checkpoints();
        // The empty object of a lone member shows that nothing has happened up to its end.
        if !self.unarchived.is_empty() || self.member.rank().1 == 1 {
            self.is_behind = true;
            while self.step()? {}
        }
        Ok(self.unarchived.is_empty())
    }

    fn collect_checkpoints(&mut self) {
        let now = self.clock.now();
        let archived = self.position.as_ref().map_or(0, |it| it.mark.index);
        for checkpoint in self.member.take_checkpoints().into_iter().chain([self.member.applied()])
        {
            match self.unarchived.back_mut() {
                _ if checkpoint.index <= archived => self.archived = checkpoint,
                Some((newest, _)) if checkpoint.index == newest.index => *newest = checkpoint,
                Some((newest, _)) if checkpoint.index < newest.index => {}
                _ => self.unarchived.push_back((checkpoint, now)),
            }
        }
        if self.unarchived.len() > ARCHIVE_CHECKPOINTS_MAX {
            thin_out(&mut self.unarchived);
        }
    }

    fn is_due(&self) -> bool {
        let Some(position) = &self.position else { return false };
        let now = self.clock.now();
        let interval = self.settings.interval;
        let is_rested = now - self.last_request >= interval;
        if !position.is_active {
            return self.is_behind || is_rested && self.is_late(self.member.rank().0);
        }
        // One empty object soon after the last write shows that no other has followed.
        let quiet = if position.has_entries { interval } else { IDLE_INTERVAL };
        let has_work = !self.unarchived.is_empty() || now - self.last_progress >= quiet;
        self.is_behind || is_rested && has_work
    }

    /// Returns whether the member with this rank takes over by now.
    fn is_late(&self, rank: u32) -> bool {
        let delay = self.settings.interval + TAKEOVER_DELAY + TAKEOVER_DELAY_PER_RANK * rank;
        let due = self.unarchived.front().map_or(self.last_progress + IDLE_INTERVAL, |it| it.1);
        self.clock.now() >= due + delay
    }

    /// Finds the timeline with this member's history, or begins one.
    fn search(&mut self) -> Result<(), ArchiveError> {
        self.archive.check_store()?;
        let mut numbers = self.archive.timelines()?;
        // A directory is there before its first object. Both members have to try the same name.
        if let Some(last) = numbers.last()
            && self.archive.is_empty(*last)?
        {
            numbers.pop();
        }
        let mut cause = if numbers.is_empty() { Cause::First } else { Cause::OtherHistory };
        let mut progress = Vec::new();
        let mut locked = None;
        let mut newer_began = None;
        for number in numbers.iter().rev().take(TIMELINES_MAX) {
            let mut listing = Listing::of_log(&self.archive, *number)?;
            let is_newest = Some(number) == numbers.last();
            let has_ended = *number != self.former && Some(listing.last_written()) < newer_began;
            newer_began = newer_began.max(listing.first_written());
            match self.try_timeline(&mut listing) {
                Ok(History::Same | History::Later) => return Ok(()),
                Ok(History::Unknown(index)) => {
                    // An old timeline is out of reach anyway, and says nothing about this history.
                    cause = if is_newest { Cause::Gap } else { cause };
                    // Objects without entries only count if nothing is missing behind them.
                    let is_current = index >= self.member.applied().index;
                    progress
                        .extend([index, listing.last_serial().filter(|_| is_current).unwrap_or(0)]);
                }
                Ok(History::Locked) if is_newest || *number == self.former => {
                    locked = Some(listing)
                }
                Ok(History::Other | History::Locked) => {}
                Err(ArchiveError::Store { .. } | ArchiveError::Keys(_)) if has_ended => {}
                Err(error) => return Err(error),
            }
        }
        locked.map_or(Ok(()), |listing| self.wait_for_key(listing))?;
        // The own log will reach the end of a timeline that another member keeps writing.
        let now = self.clock.now();
        let silence = self.settings.interval + SILENCE;
        if !progress.is_empty() && self.member.rank().1 > 1 {
            self.undecided.take_if(|(before, _)| *before != progress);
            if now - self.undecided.get_or_insert((progress, now)).1 < silence {
                self.paused_until = now + SEARCH_INTERVAL;
                return Ok(());
            }
        }
        let Some(number) = numbers.last().map_or(Some(1), |last| last.checked_add(1)) else {
            return Err(ArchiveError::damaged("the archive", "it has the highest timeline number"));
        };
        self.begin(number, cause)
    }

    /// Takes the end of a timeline as the position, if it has this member's history.
    fn try_timeline(&mut self, listing: &mut Listing) -> Result<History, ArchiveError> {
        let end = listing.find_end(&self.archive).and_then(|end| match end {
            Some(End { damage: Some(error), .. }) => Err(error),
            end => Ok(end),
        });
        let end = match end {
            Err(ArchiveError::Locked { .. }) => return Ok(History::Locked),
            Err(error) if error.is_lasting() => {
                mainstay_events::emit!(
                    self.archive.events,
                    Archive,
                    warn,
                    error = %error,
                    "this member cannot continue a timeline of the archive"
                );
                return Ok(History::Other);
            }
            end => end?,
        };
        let Some(End { serial, object, .. }) = end else { return Ok(History::Other) };
        let history = self.compare(&object)?;
        if history == History::Same {
            self.move_to(self.position_behind(&object, listing.number, serial));
        }
        Ok(history)
    }

    /// Fails while another member may still write this timeline, with a key that this one lacks.
    fn wait_for_key(&mut self, listing: Listing) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let end = (listing.number, listing.last_serial().unwrap_or(0));
        self.locked.take_if(|(before, _)| *before != end);
        if self.member.rank().1 > 1 && now - self.locked.get_or_insert((end, now)).1 < LOCKED_DELAY
        {
            LogReader::new(&self.archive, &listing).read(end.1)?;
        }
        Ok(())
    }

    /// Compares the end of a log object with the own log.
    fn compare(&self, object: &LogObject) -> Result<History, ArchiveError> {
        let end = &object.end;
        if object.cluster != self.settings.cluster.0 {
            return Ok(History::Other);
        }
        if end.index < self.gone {
            return Ok(History::Unknown(end.index));
        }
        if end.index > self.member.applied().index {
            self.member.catch_up()?;
            if end.index > self.member.applied().index {
                return Ok(History::Other);
            }
        }
        let known = self.position.as_ref().map(|position| &position.mark);
        let mut mark = match known.filter(|it| it.digest == end.digest && it.index <= end.index) {
            Some(known) => known.clone(),
            None if end.witness == 0 => return Ok(History::Unknown(end.index)),
            None => Mark { index: end.witness.min(end.index).saturating_sub(1), ..Mark::default() },
        };
        while mark.index < end.index {
            match self.member.entries(Index(mark.index + 1), Index(end.index), ARCHIVE_OBJECT_BYTES)
            {
                Ok(entries) if entries.is_empty() => return Ok(History::Later),
                Ok(entries) => mark.advance(&entries),
                Err(error) if is_gone(&error) => return Ok(History::Unknown(end.index)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(if mark == *end { History::Same } else { History::Other })
    }

    /// Creates the first object of a timeline, which has no entries.
    fn begin(&mut self, timeline: u32, cause: Cause) -> Result<(), ArchiveError> {
        // A member that is cut off must not present its old state as the newest timeline.
        let time = self.clock.wall().as_millis() as u64;
        self.member.catch_up()?;
        let applied = self.member.applied();
        let Some(mark) = self.mark_at(applied.index)? else { return Ok(()) };
        let timeline_id = self.writer ^ u64::from(timeline);
        let name = names::object(timeline, names::LOG, &[0]);
        let mut object = self.new_object(name, (timeline_id, cause.into()), mark, applied);
        object.start_complete_until = time;
        match self.archive.create(&object.name, self.archive.encode(&object)?) {
            Err(error) if error.is_taken() => return Ok(()),
            created => created?,
        }
        mainstay_events::emit!(
            self.archive.events,
            Archive,
            info,
            timeline = timeline,
            index = applied.index,
            cause = ?cause,
            "started a new timeline in the archive"
        );
        self.move_to(self.position_behind(&object, timeline, 0));
        self.is_behind = false;
        self.reread_later();
        Ok(())
    }

    /// Makes the archiver read its last object again, before anything builds on it. Some stores
    /// accept two creations of one name that arrive together, and keep the later one.
    fn reread_later(&mut self) {
        if self.member.rank().1 > 1 && !self.is_stopping {
            self.position.iter_mut().for_each(|own| own.is_settled = false);
            self.paused_until = self.clock.now() + REREAD_DELAY;
        }
    }

    /// Returns the mark behind an applied entry, or `None` while the log on the disk lags.
    fn mark_at(&self, index: u64) -> Result<Option<Mark>, ArchiveError> {
        // Without a witness, only this process can recognize the mark.
        let digest = Bytes::copy_from_slice(&self.writer.to_be_bytes());
        let mut mark = Mark { index, digest, ..Mark::default() };
        let mut first = index.saturating_sub(WITNESS_LOOKBACK).max(1);
        while first <= index {
            match self.member.entries(Index(first), Index(index), ARCHIVE_OBJECT_BYTES) {
                Ok(entries) if entries.is_empty() => return Ok(None),
                Ok(entries) => {
                    mark.advance(&entries);
                    first = mark.index + 1;
                }
                // The log begins with a snapshot. Halving the distance needs few reads.
                Err(error) if is_gone(&error) => {
                    first += (index - first) / 2 + 1;
                    mark = Mark { index, digest: mark.digest, ..Mark::default() };
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Some(mark))
    }

    /// Looks at all timelines: for the true end of the own one, and for others that grow.
    fn survey(&mut self) -> Result<(), ArchiveError> {
        let Some(own) = self.position.clone() else { return Ok(()) };
        let begun = (self.clock.now(), self.clock.wall());
        let listing = Listing::of_log(&self.archive, own.timeline)?;
        if listing.last_serial() != Some(own.serial) {
            self.continue_from(listing)?;
        }
        let mut others = BTreeMap::new();
        self.has_conflict = false;
        for number in self.archive.timelines()?.into_iter().rev().take(TIMELINES_MAX) {
            // A member that stands by leaves old timelines to the active one.
            if number == own.timeline || number < own.timeline && !own.is_active {
                continue;
            }
            let mut listing = Listing::of_log(&self.archive, number)?;
            let Some(serial) = listing.last_serial() else { continue };
            let before = self.others.get(&number).copied();
            // Of two timelines with the same history, the newer one goes on.
            let is_candidate = number > own.timeline && before != Some(serial);
            match is_candidate.then(|| self.try_timeline(&mut listing)) {
                Some(Ok(History::Same)) => break,
                // The own timeline goes on, and the next survey tries again.
                Some(Err(_)) => continue,
                _ => {}
            }
            self.has_conflict |= before.is_some_and(|before| before < serial);
            others.insert(number, serial);
        }
        (self.others, self.surveyed) = (others, Some(begun));
        Ok(())
    }

    /// Moves the position to the end of the own timeline, where another member may have written.
    fn follow(&mut self) -> Result<(), ArchiveError> {
        let Some(own) = &self.position else { return Ok(()) };
        self.last_request = self.clock.now();
        let single = single_after(&self.archive, own.timeline, own.serial.checked_sub(1))?;
        if own.is_settled && single.iter().all(|run| run.first == own.serial) {
            return Ok(());
        }
        self.continue_from(Listing { number: own.timeline, single, ..Listing::default() })
    }

    fn continue_from(&mut self, mut listing: Listing) -> Result<(), ArchiveError> {
        match self.try_timeline(&mut listing)? {
            History::Same => {}
            History::Later => self.position.iter_mut().for_each(|own| own.is_active = false),
            History::Other | History::Unknown(_) | History::Locked => self.lose_position(),
        }
        Ok(())
    }

    fn lose_position(&mut self) {
        (self.position, self.unconfirmed, self.is_behind) = (None, None, true);
    }

    /// Creates the next log object. A failed attempt is repeated with the same bytes.
    fn write(&mut self) -> Result<(), ArchiveError> {
        self.last_request = self.clock.now();
        if self.unconfirmed.is_none() {
            self.unconfirmed = self.next_object()?;
        }
        let Some((stored, behind)) = self.unconfirmed.clone() else { return Ok(()) };
        let name = names::object(behind.timeline, names::LOG, &[behind.serial]);
        match self.archive.create(&name, stored) {
            Err(error) if error.is_taken() => return self.follow(),
            created => created?,
        }
        let has_stalled = self.is_late(0)
            && self.clock.now() - self.last_progress >= self.settings.interval + TAKEOVER_DELAY;
        let is_contested = has_stalled || self.position.as_ref().is_some_and(|own| !own.is_active);
        self.move_to(behind);
        if is_contested {
            self.reread_later();
        }
        // The object was full, or waited for the store.
        let oldest = self.unarchived.front();
        self.is_behind = oldest.is_some_and(|(_, seen)| *seen <= self.last_request);
        Ok(())
    }

    /// Returns the stored bytes of the next object, and the position behind it.
    fn next_object(&mut self) -> Result<Option<(Bytes, Position)>, ArchiveError> {
        let Some(own) = self.position.clone() else { return Ok(None) };
        let time = self.clock.wall().as_millis() as u64;
        if self.unarchived.is_empty() {
            // An empty object says that nothing was committed up to now, which needs a quorum.
            self.member.catch_up()?;
            self.collect_checkpoints();
        }
        let name = names::object(own.timeline, names::LOG, &[own.serial + 1]);
        let bound = Checkpoint { time, ..self.member.applied() };
        let mut object = self.new_object(name, (own.timeline_id, own.cause), own.mark, bound);
        let Checkpoint { index, complete_until, .. } = self.archived;
        object.start_complete_until = match index <= object.start.index && complete_until > 0 {
            _ if self.unarchived.is_empty() => time,
            true => complete_until,
            false => own.complete_until,
        };
        if let Some((newest, _)) = self.unarchived.back() {
            let from = Index(object.start.index + 1);
            let to = Index(newest.index);
            let entries = match self.member.entries(from, to, ARCHIVE_OBJECT_BYTES) {
                Ok(entries) if entries.is_empty() => return Ok(None),
                Err(error) if is_gone(&error) => {
                    mainstay_events::emit!(
                        self.archive.events,
                        Archive,
                        warn,
                        index = from.0,
                        "the log no longer has the next entry for the archive"
                    );
                    self.gone = from.0;
                    self.lose_position();
                    return Ok(None);
                }
                read => read?,
            };
            object.end.advance(&entries);
            let entries = entries.into_iter().map(without_credentials);
            object.entries = entries.map(|entry| entry_to_pb(&entry)).collect();
            let end = object.end.index;
            let known = self.unarchived.iter().map(|(it, _)| *it);
            object.checkpoints = known.clone().take_while(|it| it.index <= end).collect();
            object.bound = known.clone().find(|it| it.index >= end).unwrap_or(*newest);
        } else if bound.index != object.end.index {
            return Ok(None);
        }
        let behind = self.position_behind(&object, own.timeline, own.serial + 1);
        Ok(Some((self.archive.encode(&object)?, behind)))
    }

    /// Returns an object without entries.
    fn new_object(
        &self,
        name: String,
        (timeline_id, cause): (u64, i32),
        mark: Mark,
        bound: Checkpoint,
    ) -> LogObject {
        LogObject {
            format: FORMAT,
            name,
            timeline_id,
            cause,
            cluster: self.settings.cluster.0,
            writer: self.writer,
            is_stopping: self.is_stopping,
            is_unserved: self.is_unserved,
            options: self.settings.machine.into(),
            start: mark.clone(),
            end: mark,
            bound,
            ..LogObject::default()
        }
    }

    fn position_behind(&self, object: &LogObject, timeline: u32, serial: u64) -> Position {
        // A member that stops only writes its rest, and takes nobody's place.
        let stays = object.is_stopping && self.position.as_ref().is_some_and(|own| own.is_active);
        let before = self.position.as_ref().map_or(0, |own| own.time);
        let has_gone_back = (1..CLOCK_STEP_MAX).contains(&before.saturating_sub(object.bound.time));
        Position {
            timeline,
            is_active: object.writer == self.writer || stays,
            timeline_id: object.timeline_id,
            serial,
            mark: object.end.clone(),
            cause: object.cause,
            has_entries: !object.entries.is_empty(),
            is_settled: true,
            time: if has_gone_back { before } else { object.bound.time },
            complete_until: object.complete_until(),
        }
    }

    fn move_to(&mut self, position: Position) {
        self.former = position.timeline;
        let is_archived = |(it, _): &mut (Checkpoint, _)| it.index <= position.mark.index;
        while let Some((checkpoint, _)) = self.unarchived.pop_front_if(is_archived) {
            self.archived = checkpoint;
        }
        // A stray object makes a member read the same end again.
        if self.position.as_ref() != Some(&position) {
            self.last_progress = self.clock.now();
        }
        (self.position, self.unconfirmed, self.undecided) = (Some(position), None, None);
    }
}

/// Keeps the last checkpoint of each span of time. The spans are as short as the limit allows, so
/// the start of an outage keeps as many checkpoints as its end.
fn thin_out(checkpoints: &mut VecDeque<(Checkpoint, Duration)>) {
    for shift in 1..u64::BITS {
        let mut all = checkpoints.iter().peekable();
        let mut kept = VecDeque::new();
        while let Some(this) = all.next() {
            if all.peek().is_none_or(|next| next.0.time >> shift != this.0.time >> shift) {
                kept.push_back(*this);
            }
        }
        *checkpoints = kept;
        if checkpoints.len() <= ARCHIVE_CHECKPOINTS_MAX * 3 / 4 {
            return;
        }
    }
}

/// Returns whether the log will never have the entries.
fn is_gone(error: &MemberError) -> bool {
    use mainstay_wal::WalError::{BeginsLate, Corrupt, Missing};
    matches!(error, MemberError::Log(BeginsLate { .. } | Missing { .. } | Corrupt { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_of_two_hours_keeps_a_checkpoint_in_each_second() {
        let mut all = VecDeque::new();
        for index in 0..720_000 {
            all.push_back((
                Checkpoint { index, time: index * 10, ..Checkpoint::default() },
                Duration::ZERO,
            ));
            if all.len() > ARCHIVE_CHECKPOINTS_MAX {
                thin_out(&mut all);
            }
        }
        let times: Vec<u64> = [0].into_iter().chain(all.iter().map(|(it, _)| it.time)).collect();
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] < 1000));
        assert_eq!(times.last(), Some(&7_199_990));
    }
}
