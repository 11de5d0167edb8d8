//! The process-wide registry of failpoints.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::terms::{Action, TermChain};

/// The names of all failpoints, as in etcd 3.7. Those that etcd lacks start with `mainstay`.
pub const NAMES: [&str; 43] = [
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
    "snapDBDirSyncError",
    "snapDBRenameBeforeDirSync",
    "mainstayDropRaftMessages",
    "mainstaySkipReadIndex",
];

/// An error from setting or querying a failpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailPointError {
    /// No failpoint has this name.
    Unknown(String),
    /// The failpoint is disabled.
    Disabled(String),
    /// The gofail terms could not be parsed.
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

/// The state of an enabled failpoint.
struct FailPoint {
    /// The text from which `chain` was parsed.
    terms: String,
    chain: TermChain,
    /// How often the failpoint has triggered an action.
    trigger_count: u64,
}

static FAILPOINTS: Mutex<BTreeMap<&'static str, FailPoint>> = Mutex::new(BTreeMap::new());
/// Number of enabled failpoints. While it is zero, reaching a failpoint takes no lock.
static ENABLED_FAILPOINT_COUNT: AtomicUsize = AtomicUsize::new(0);
/// State of the SplitMix64 random number generator. The seed is arbitrary.
static RNG_STATE: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);
/// Held during work that a panicking failpoint must not interrupt. See [`suppress_panics`].
static PANIC_LOCK: Mutex<()> = Mutex::new(());

fn lock_failpoints() -> MutexGuard<'static, BTreeMap<&'static str, FailPoint>> {
    FAILPOINTS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn resolve_failpoint_name(name: &str) -> Result<&'static str, FailPointError> {
    NAMES
        .into_iter()
        .find(|candidate| *candidate == name)
        .ok_or_else(|| FailPointError::Unknown(name.to_owned()))
}

fn next_random() -> u64 {
    let mut bits = RNG_STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Triggers the failpoint `name` by applying its current term. Returns the value of a `return`
/// term.
///
/// # Panics
/// Panics if `name` is not in [`NAMES`] while any failpoint is enabled.
pub fn hit(name: &'static str) -> Option<String> {
    match evaluate_failpoint(name)? {
        Action::Sleep(duration) => {
            #[expect(clippy::disallowed_methods, reason = "a `sleep` term must block the thread")]
            std::thread::sleep(duration);
            None
        }
        Action::Return(value) => Some(value),
        Action::Off | Action::Panic => None,
    }
}

/// Like [`hit`], but returns the duration of a `sleep` instead of sleeping.
///
/// # Panics
/// Panics if `name` is not in [`NAMES`] while any failpoint is enabled.
pub fn delay(name: &'static str) -> Option<Duration> {
    match evaluate_failpoint(name)? {
        Action::Sleep(duration) => Some(duration),
        Action::Off | Action::Panic | Action::Return(_) => None,
    }
}

/// Returns the action that the caller must apply, or exits the process for a `panic` term.
fn evaluate_failpoint(name: &'static str) -> Option<Action> {
    if ENABLED_FAILPOINT_COUNT.load(Ordering::Acquire) == 0 {
        return None;
    }
    assert!(NAMES.contains(&name), "failpoint {name} is missing from NAMES");

    let action = {
        let mut points = lock_failpoints();
        let point = points.get_mut(name)?;
        let action = point.chain.next_action(next_random())?;
        point.trigger_count += 1;
        if point.trigger_count == 1 {
            // Shows a test that its fault happened. A single write keeps other output off the line.
            let line = format!("failpoint triggered: {name}\n");
            eprint!("{line}");
        }
        action
    };
    if action == Action::Panic { exit_with_panic(name) } else { Some(action) }
}

/// Exits immediately with status 2, like a panic in Go.
fn exit_with_panic(name: &str) -> ! {
    let _guard = suppress_panics();
    eprintln!("panic: failpoint panic: {name}");
    std::process::exit(2)
}

/// Prevents failpoints from exiting the process until the returned guard is dropped, so that a
/// response can still be sent.
pub(crate) fn suppress_panics() -> MutexGuard<'static, ()> {
    PANIC_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Enables a failpoint with the given terms, and resets its hit count.
///
/// # Errors
/// Fails if the failpoint does not exist or the terms are invalid.
pub(crate) fn set(name: &str, terms: &str) -> Result<(), FailPointError> {
    let name = resolve_failpoint_name(name)?;
    let terms = terms.trim().to_owned();
    let chain = TermChain::parse(&terms).ok_or_else(|| FailPointError::Terms(terms.clone()))?;

    let mut points = lock_failpoints();
    points.insert(name, FailPoint { terms, chain, trigger_count: 0 });
    ENABLED_FAILPOINT_COUNT.store(points.len(), Ordering::Release);
    Ok(())
}

/// Disables a failpoint.
///
/// # Errors
/// Fails if the failpoint does not exist or is already disabled.
pub(crate) fn clear(name: &str) -> Result<(), FailPointError> {
    let name = resolve_failpoint_name(name)?;
    let mut points = lock_failpoints();
    let was_enabled = points.remove(name).is_some();
    ENABLED_FAILPOINT_COUNT.store(points.len(), Ordering::Release);
    if was_enabled { Ok(()) } else { Err(FailPointError::Disabled(name.to_owned())) }
}

/// Returns all failpoints and their terms, sorted by name. Disabled failpoints have empty terms.
pub(crate) fn list() -> Vec<(&'static str, String)> {
    let points = lock_failpoints();
    let mut names = NAMES;
    names.sort_unstable();
    let get_terms = |name| points.get(name).map_or(String::new(), |point| point.terms.clone());
    names.into_iter().map(|name| (name, get_terms(name))).collect()
}

/// Returns the terms with which a failpoint was enabled.
///
/// # Errors
/// Fails if the failpoint does not exist or is disabled.
pub(crate) fn terms(name: &str) -> Result<String, FailPointError> {
    let name = resolve_failpoint_name(name)?;
    let disabled_error = || FailPointError::Disabled(name.to_owned());
    lock_failpoints().get(name).map(|point| point.terms.clone()).ok_or_else(disabled_error)
}

/// Returns how often a failpoint has triggered an action since it was enabled.
///
/// # Errors
/// Fails if the failpoint does not exist or is disabled.
pub(crate) fn trigger_count(name: &str) -> Result<u64, FailPointError> {
    let name = resolve_failpoint_name(name)?;
    let disabled_error = || FailPointError::Disabled(name.to_owned());
    lock_failpoints().get(name).map(|point| point.trigger_count).ok_or_else(disabled_error)
}

/// Enables several failpoints from a list of the form `a=terms;b=terms`.
///
/// # Errors
/// Fails at the first malformed item or error from [`set`]. Earlier items stay in effect.
pub(crate) fn set_many(text: &str) -> Result<(), FailPointError> {
    for assignment in text.split(';').map(str::trim).filter(|assignment| !assignment.is_empty()) {
        let syntax_error = || FailPointError::Terms(assignment.to_owned());
        let (name, terms) = assignment.split_once('=').ok_or_else(syntax_error)?;
        set(name.trim(), terms)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoint_can_be_set_counted_and_cleared() {
        assert_eq!(hit("beforeCommit"), None);
        set_many("beforeCommit=2*return(\"x\"); afterCommit=off").unwrap();
        assert_eq!(hit("beforeCommit"), Some("x".into()));
        assert_eq!(hit("beforeCommit"), Some("x".into()));
        assert_eq!(hit("beforeCommit"), None);
        assert_eq!(hit("afterCommit"), None);

        assert_eq!(trigger_count("beforeCommit"), Ok(2));
        assert_eq!(trigger_count("afterCommit"), Ok(1));
        assert_eq!(terms("beforeCommit"), Ok("2*return(\"x\")".into()));
        assert_eq!(list().iter().filter(|(_, terms)| !terms.is_empty()).count(), 2);

        assert_eq!(clear("beforeCommit"), Ok(()));
        assert_eq!(clear("beforeCommit"), Err(FailPointError::Disabled("beforeCommit".into())));

        assert_eq!(set("nowhere", "off"), Err(FailPointError::Unknown("nowhere".into())));
        assert_eq!(set("afterCommit", "bang"), Err(FailPointError::Terms("bang".into())));
        assert!(set_many("afterCommit").is_err());
    }

    #[test]
    fn failpoint_names_are_unique() {
        let mut names = NAMES.to_vec();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), NAMES.len());
    }
}
