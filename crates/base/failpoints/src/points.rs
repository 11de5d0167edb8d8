//! State of all failure points in this process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::terms::{Action, Chain};

/// Names of all points (etcd 3.7).
pub const NAMES: [&str; 39] = [
    "afterCommit",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeSendWatchResponse",
    "beforeStartDBTxn",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "raftBeforeAdvance",
    "walAfterSync",
    "walBeforeSync",
    "beforePublishing",
    "raftBeforeWALSaveSnaphot",
];

/// Errors when a point is set or queried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailPointError {
    /// The point does not exist.
    Unknown(String),
    /// The point is off.
    Disabled(String),
    /// The terms are invalid.
    Terms(String),
}

impl std::fmt::Display for FailPointError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            FailPointError::Unknown(_) => f.write_str("failpoint: failpoint does not exist"),
            FailPointError::Disabled(_) => f.write_str("failpoint: failpoint is disabled"),
            FailPointError::Terms(text) => write!(f, "failpoint: could not parse {text:?}"),
        }
    }
}

impl std::error::Error for FailPointError {}

struct Point {
    terms: String,
    chain: Chain,
    count: u64,
}

static POINTS: Mutex<BTreeMap<&'static str, Point>> = Mutex::new(BTreeMap::new());
/// Number of active points. If it is zero, a point returns at once.
static ACTIVE_POINTS: AtomicUsize = AtomicUsize::new(0);
/// State of the random number generator, with an arbitrary start.
static RNG_STATE: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);
/// Held by tasks that no point may interrupt. See [`quiet`].
static PANIC_LOCK: Mutex<()> = Mutex::new(());

fn points() -> MutexGuard<'static, BTreeMap<&'static str, Point>> {
    POINTS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn named(name: &str) -> Result<&'static str, FailPointError> {
    let found = NAMES.into_iter().find(|known| *known == name);
    found.ok_or_else(|| FailPointError::Unknown(name.to_owned()))
}

fn next_u64() -> u64 {
    let mut mixed = RNG_STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Called when the process reaches the point `name`. Applies the term of the point, and returns the
/// value of a `return`.
///
/// # Panics
/// There is no such point.
pub fn hit(name: &'static str) -> Option<String> {
    match evaluate(name)? {
        Action::Sleep(time) => {
            #[expect(clippy::disallowed_methods, reason = "it is there to stop whoever comes by")]
            std::thread::sleep(time);
            None
        }
        Action::Return(value) => Some(value),
        Action::Off | Action::Panic => None,
    }
}

/// Like [`hit`], but returns the duration of a `sleep` instead of sleeping.
///
/// # Panics
/// There is no such point.
pub fn delay(name: &'static str) -> Option<Duration> {
    match evaluate(name)? {
        Action::Sleep(time) => Some(time),
        Action::Off | Action::Panic | Action::Return(_) => None,
    }
}

/// Returns the action to apply now. Applies a `panic` itself.
fn evaluate(name: &'static str) -> Option<Action> {
    if ACTIVE_POINTS.load(Ordering::Acquire) == 0 {
        return None;
    }
    assert!(NAMES.contains(&name), "{name} is in the list of names");
    let action = {
        let mut points = points();
        let point = points.get_mut(name)?;
        let action = point.chain.next(next_u64())?;
        point.count += 1;
        action
    };
    if action == Action::Panic { exit_with_panic(name) } else { Some(action) }
}

/// Ends the process like a panic in Go: at once, with status 2.
fn exit_with_panic(name: &str) -> ! {
    let _guard = suppress_panics();
    eprintln!("panic: failpoint panic: {name}");
    std::process::exit(2)
}

/// Returns a guard. While it exists, no point ends the process, so that a response can still be
/// sent.
pub fn suppress_panics() -> MutexGuard<'static, ()> {
    PANIC_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets the terms of a point, and resets its count.
///
/// # Errors
/// The point does not exist, or the terms are invalid.
pub fn set(name: &str, terms: &str) -> Result<(), FailPointError> {
    let name = named(name)?;
    let terms = terms.trim().to_owned();
    let chain = Chain::parse(&terms).ok_or_else(|| FailPointError::Terms(terms.clone()))?;
    let mut points = points();
    points.insert(name, Point { terms, chain, count: 0 });
    ACTIVE_POINTS.store(points.len(), Ordering::Release);
    Ok(())
}

/// Switches a point off.
///
/// # Errors
/// The point does not exist or is already off.
pub fn clear(name: &str) -> Result<(), FailPointError> {
    let name = named(name)?;
    let mut points = points();
    let there = points.remove(name).is_some();
    ACTIVE_POINTS.store(points.len(), Ordering::Release);
    if there { Ok(()) } else { Err(FailPointError::Disabled(name.to_owned())) }
}

/// Returns all points with their terms, ordered by name. The terms are empty if the point is off.
pub fn list() -> Vec<(&'static str, String)> {
    let points = points();
    let mut names = NAMES;
    names.sort_unstable();
    let terms = |name| points.get(name).map_or(String::new(), |point| point.terms.clone());
    names.into_iter().map(|name| (name, terms(name))).collect()
}

/// Returns the terms of a point.
///
/// # Errors
/// The point does not exist or is off.
pub fn terms(name: &str) -> Result<String, FailPointError> {
    let name = named(name)?;
    let disabled = || FailPointError::Disabled(name.to_owned());
    points().get(name).map(|point| point.terms.clone()).ok_or_else(disabled)
}

/// Returns how often a point has applied a term since it was set.
///
/// # Errors
/// The point does not exist or is off.
pub fn count(name: &str) -> Result<u64, FailPointError> {
    let name = named(name)?;
    let disabled = || FailPointError::Disabled(name.to_owned());
    points().get(name).map(|point| point.count).ok_or_else(disabled)
}

/// Sets several points: `a=terms;b=terms`.
///
/// # Errors
/// As [`set`]. Points before the invalid one are set.
pub fn set_many(text: &str) -> Result<(), FailPointError> {
    for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
        let wrong = || FailPointError::Terms(part.to_owned());
        let (name, terms) = part.split_once('=').ok_or_else(wrong)?;
        set(name.trim(), terms)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_set_counted_and_cleared() {
        assert_eq!(hit("beforeCommit"), None);
        set_many("beforeCommit=2*return(\"x\"); afterCommit=off").unwrap();
        assert_eq!(hit("beforeCommit"), Some("x".into()));
        assert_eq!(hit("beforeCommit"), Some("x".into()));
        assert_eq!(hit("beforeCommit"), None);
        assert_eq!(hit("afterCommit"), None);
        assert_eq!((count("beforeCommit"), count("afterCommit")), (Ok(2), Ok(1)));
        assert_eq!(terms("beforeCommit"), Ok("2*return(\"x\")".into()));
        assert_eq!(list().iter().filter(|(_, terms)| !terms.is_empty()).count(), 2);
        assert_eq!(clear("beforeCommit"), Ok(()));
        assert_eq!(clear("beforeCommit"), Err(FailPointError::Disabled("beforeCommit".into())));
        assert_eq!(set("nowhere", "off"), Err(FailPointError::Unknown("nowhere".into())));
        assert_eq!(set("afterCommit", "bang"), Err(FailPointError::Terms("bang".into())));
        assert!(set_many("afterCommit").is_err());
    }

    #[test]
    fn no_name_is_twice_in_the_list() {
        let mut names = NAMES.to_vec();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), NAMES.len());
    }
}
