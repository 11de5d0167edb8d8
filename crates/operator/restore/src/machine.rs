//! Decides the next step of a restore or an abort, on one host or on several.
//!
//! A command that was interrupted leaves a [`RestoreRecord`](crate::RestoreRecord). The next one
//! compares it with the data directories, and chooses its [`RestoreIntent`] from that
//! [`RestoreProgress`]:
//!
//! | Progress | The same backup | Another backup | `--abort` |
//! | --- | --- | --- | --- |
//! | `NotStarted` | | Restore | refused |
//! | `Recorded` | Restore | Restore | Abort |
//! | `Switching` | Retry | Retry | Abort |
//! | `Superseded` | Restore | Restore | refused |
//! | `Served` | Resume | Restore | refused |
//!
//! Once another cluster has served, the old one never returns as it was. Its revision is lower, so
//! watchers would miss changes, and its archive would have two current timelines.

use serde::{Deserialize, Serialize};

/// What the administrator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RestoreRequest {
    /// Restore the backup that the unfinished restore has used.
    SameBackup,
    /// Restore the data that the unfinished restore is setting aside.
    ReplacedData,
    /// Restore anything else.
    OtherBackup,
    /// Abandon the unfinished restore.
    Abort,
}

/// How far an unfinished restore has got. With several hosts, the greatest value counts.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum RestoreProgress {
    /// There is no record.
    #[default]
    NotStarted,
    /// Members may have stopped, but no data has moved.
    Recorded,
    /// Data has moved, and the restored member has never run.
    Switching,
    /// The old data is set aside, and somebody has since replaced or moved the restored member.
    Superseded,
    /// The restored member has run, so clients may have seen it.
    Served,
}

/// What a directory contains, compared with the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MemberKind {
    /// The restored member, exactly as it was staged. Only this kind may be deleted.
    Unused,
    /// A member of the restored cluster that has run, or may have.
    Used,
    /// Any other member, even an unreadable one.
    Other,
}

/// What the hosts show of an unfinished restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RestoreObservation {
    /// How far the restore has got.
    pub progress: RestoreProgress,
    /// Whether any host has data from before the restore, in place or set aside.
    pub has_old_data: bool,
    /// Whether all members and clients have been started, and the restored cluster has new writes.
    pub is_in_use: bool,
}

impl RestoreObservation {
    /// Interprets one data directory, given its member and the one under the record's name.
    pub(crate) fn of_directory(
        in_place: Option<MemberKind>,
        set_aside: Option<MemberKind>,
    ) -> RestoreObservation {
        use MemberKind::{Other, Used};
        let progress = match (in_place, set_aside) {
            (Some(Used), _) | (_, Some(Used)) => RestoreProgress::Served,
            (Some(Other), Some(Other)) => RestoreProgress::Superseded,
            (None | Some(Other), None) => RestoreProgress::Recorded,
            _ => RestoreProgress::Switching,
        };
        let has_old_data = in_place == Some(Other) || set_aside == Some(Other);
        RestoreObservation { progress, has_old_data, is_in_use: false }
    }

    /// Combines the observations of several directories or hosts.
    pub fn combine(parts: impl IntoIterator<Item = RestoreObservation>) -> RestoreObservation {
        let mut total = RestoreObservation::default();
        for part in parts {
            total.progress = total.progress.max(part.progress);
            total.has_old_data |= part.has_old_data;
        }
        total
    }
}

/// What a command is going to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RestoreIntent {
    /// Replace the data in place.
    Restore,
    /// Put back what an interrupted restore has moved, and then replace it.
    Retry,
    /// Start what an interrupted restore has not started yet. The cluster keeps its writes.
    Resume,
    /// Put the old cluster back, and start it.
    Abort,
}

/// The last thing that this command has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RestoreState {
    Requested,
    Reviewed(RestoreIntent),
    Confirmed(RestoreIntent),
    /// All old data is in place, and is to be replaced.
    ReadyToRecord,
    Recorded,
    Stopped,
    /// The intended data is in place.
    ReadyToStart(RestoreIntent),
    Started(RestoreIntent),
    Finished(RestoreIntent),
    /// The record was that of a restore with nothing left to do.
    FoundFinished,
    Reported,
}

/// Something to do. Each step may be interrupted anywhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RestoreStep {
    /// Stage and try the backup if one is needed, show the facts, and check the risks.
    Review(RestoreIntent),
    /// Ask the command's only question.
    Confirm(RestoreIntent),
    /// Delete the unused restored member, and return the old data to its place.
    PutBack,
    /// Write a new record.
    Record,
    /// Stop all members.
    Stop,
    /// Set the old data aside, and put the staged member in place.
    Switch,
    /// Start the members and their clients.
    Start(RestoreIntent),
    DeleteRecord,
    /// Say what is served, and how to go back.
    Report(RestoreIntent),
}

/// The reason why a command cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum RestoreRefusal {
    #[error("no restore is unfinished, so there is nothing to abort")]
    NothingToAbort,
    #[error(
        "the restore has not replaced any data, so there is no cluster to put back. Run it again, \
         with this or another backup"
    )]
    NoOldData,
    #[error(
        "the old cluster cannot return as it was, because another one has run since, and its \
         clients would miss changes. To finish the restore, run it again"
    )]
    TooLateToAbort,
    #[error("the unfinished restore is still setting that data aside. Abort it instead")]
    DataIsMoving,
    #[error(
        "an earlier run had already restored this backup, and the cluster still has all writes \
         since then. Only to discard them, run this command again"
    )]
    AlreadyRestored,
    #[error("the data has changed while the question was open. Run this command again")]
    Changed,
}

/// Returns the next step and the state after it, or `None` when the command has succeeded.
pub(crate) fn next_step(
    request: RestoreRequest,
    state: RestoreState,
    observed: RestoreObservation,
) -> Result<Option<(RestoreStep, RestoreState)>, RestoreRefusal> {
    use RestoreIntent::{Abort, Restore, Resume, Retry};
    use {RestoreState as State, RestoreStep as Step};

    let has_moved_data = observed.progress == RestoreProgress::Switching;
    Ok(Some(match state {
        State::Requested => match choose_intent(request, observed)? {
            Resume if observed.is_in_use => (Step::DeleteRecord, State::FoundFinished),
            intent => (Step::Review(intent), State::Reviewed(intent)),
        },
        State::Reviewed(intent) => (Step::Confirm(intent), State::Confirmed(intent)),
        State::Confirmed(intent) if choose_intent(request, observed)? != intent => {
            return Err(RestoreRefusal::Changed);
        }

        State::Confirmed(Retry) => (Step::PutBack, State::ReadyToRecord),
        State::Confirmed(Restore) | State::ReadyToRecord => (Step::Record, State::Recorded),
        State::Recorded => (Step::Stop, State::Stopped),
        State::Stopped => (Step::Switch, State::ReadyToStart(Restore)),
        State::Confirmed(Abort) if has_moved_data => (Step::PutBack, State::ReadyToStart(Abort)),

        State::Confirmed(intent @ (Resume | Abort)) | State::ReadyToStart(intent) => {
            (Step::Start(intent), State::Started(intent))
        }
        State::Started(intent) => (Step::DeleteRecord, State::Finished(intent)),
        State::Finished(intent) => (Step::Report(intent), State::Reported),
        State::FoundFinished => return Err(RestoreRefusal::AlreadyRestored),
        State::Reported => return Ok(None),
    }))
}

fn choose_intent(
    request: RestoreRequest,
    observed: RestoreObservation,
) -> Result<RestoreIntent, RestoreRefusal> {
    use RestoreProgress::{NotStarted, Recorded, Served, Superseded, Switching};
    use RestoreRequest::{Abort, ReplacedData, SameBackup};

    match (request, observed.progress) {
        (Abort, NotStarted) => Err(RestoreRefusal::NothingToAbort),
        (Abort, Superseded | Served) => Err(RestoreRefusal::TooLateToAbort),
        (Abort, Recorded | Switching) if observed.has_old_data => Ok(RestoreIntent::Abort),
        (Abort, Recorded | Switching) => Err(RestoreRefusal::NoOldData),
        // The newest copy may still be in place on another host.
        (ReplacedData, Recorded | Switching) => Err(RestoreRefusal::DataIsMoving),
        (_, Switching) => Ok(RestoreIntent::Retry),
        (SameBackup, Served) => Ok(RestoreIntent::Resume),
        _ => Ok(RestoreIntent::Restore),
    }
}

#[cfg(test)]
mod tests;
