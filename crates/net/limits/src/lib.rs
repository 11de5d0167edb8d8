//! The [memory] budget, and the table of all limits that can cause a client to be rejected.
//!
//! Start reading at [`Limit`]. Its table defines the names for the `--limits` flag, the `reason`
//! labels of `mainstay_refusals_total`, and what is logged on a rejection. `docs/limits.md`
//! explains each limit. Values and counters are process-wide, and the values are set at startup.
//!
//! The crate only does the accounting. It must not know about sockets, protocols or services.

pub mod memory;

use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_types::limits;
use parking_lot::Mutex;

/// Name of the metric that counts rejections, labeled by `reason`.
pub const REFUSALS_METRIC: &str = "mainstay_refusals_total";
/// Help text of [`REFUSALS_METRIC`].
pub const REFUSALS_METRIC_HELP: &str =
    "Total number of calls and connections terminated by a limit, by its name in --limits.";

/// Minimum interval between log messages about the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum value of any limit, low enough that adding a few values cannot overflow.
const VALUE_MAX: u64 = 1 << 40;

macro_rules! define_limits {
    ($($limit:ident $name:literal $minimum:expr, $default:expr, $effect:literal;)*) => {
        /// A configurable limit that can cause a client to be rejected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Limit {
            $(#[doc = concat!("`", $name, "`: ", $effect, ".")] $limit,)*
        }

        impl Limit {
            /// All limits.
            pub const ALL: &[Limit] = &[$(Limit::$limit),*];
        }

        static LIMIT_STATES: [LimitState; Limit::ALL.len()] = [$(LimitState {
            name: $name,
            effect: $effect,
            minimum: $minimum,
            value: AtomicU64::new($default as u64),
            refusals: AtomicU64::new(0),
            last_logged_at: Mutex::new(None),
        }),*];
    };
}

// Columns: variant, name, minimum value, default value, and the effect of reaching the limit.
define_limits! {
    Memory "memory-bytes" 32 << 20, 0,
        "refused a call that cannot wait for memory, or closed an untrusted connection for a new one";
    StallSeconds "stall-seconds" 1, limits::STALL_SECONDS_MAX,
        "closed a connection that stopped sending or reading while others waited for its memory";
    HandshakeSeconds "handshake-seconds" 1, limits::HANDSHAKE_SECONDS_MAX,
        "closed a connection that did not finish its TLS handshake";
    HeaderSeconds "header-seconds" 1, limits::HEADER_SECONDS_MAX,
        "closed a connection that did not send its request headers, or the rest of the body, in \
         time";
    HeaderBytes "header-bytes" 8 << 10, limits::HEADER_BYTES_MAX,
        "rejected a request whose headers are too large";
    WaitingLogins "waiting-logins" 1, limits::PASSWORDS_WAITING_MAX,
        "rejected an authentication request because too many are waiting";
    SimpleTokens "simple-tokens" 8, limits::SIMPLE_TOKENS_MAX,
        "removed the least recently used tokens, whose clients must log in again";
    AuthBytes "auth-bytes" 1, limits::AUTH_BYTES_MAX,
        "rejected a user, role or grant because users and roles use too much memory";
    Alarms "alarms" 1, limits::ALARMS_MAX,
        "rejected a client's alarm because too many are active";
    SnapshotRate "snapshot-bytes-per-second" 0, limits::PEER_SNAPSHOT_BYTES_PER_SECOND_MIN,
        "aborted a snapshot that arrived too slowly";
}

struct LimitState {
    name: &'static str,
    effect: &'static str,
    minimum: u64,
    value: AtomicU64,
    refusals: AtomicU64,
    last_logged_at: Mutex<Option<Instant>>,
}

impl Limit {
    fn state(self) -> &'static LimitState {
        &LIMIT_STATES[self as usize]
    }

    /// Returns the name used in the `--limits` flag, in metrics and in logs.
    pub fn name(self) -> &'static str {
        self.state().name
    }

    /// Returns the current value, in the unit that the limit's name indicates.
    pub fn get(self) -> u64 {
        self.state().value.load(Ordering::Relaxed)
    }

    /// Sets the value for the whole process.
    pub fn set(self, value: u64) {
        self.state().value.store(value, Ordering::Relaxed);
    }

    /// Returns the value as a length or a count.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.get()).unwrap_or(usize::MAX)
    }

    /// Returns the value as a duration, for limits that are measured in seconds.
    pub fn as_duration(self) -> Duration {
        Duration::from_secs(self.get().min(u32::MAX.into()))
    }

    /// Returns how many times this limit has rejected a client since the process started.
    pub fn refusals(self) -> u64 {
        self.state().refusals.load(Ordering::Relaxed)
    }

    /// Counts a rejection, and logs it at most once every ten seconds per limit. `remote_addr`
    /// is the client's address, or empty if it is unknown.
    pub fn record_refusal(self, remote_addr: &str) {
        let state = self.state();
        let total = state.refusals.fetch_add(1, Ordering::Relaxed) + 1;

        let mut last_logged_at = state.last_logged_at.lock();
        if last_logged_at.is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
            return;
        }
        *last_logged_at = Some(Instant::now());
        drop(last_logged_at);

        tracing::warn!(
            reason = state.name,
            effect = state.effect,
            "remote-addr" = Some(remote_addr).filter(|remote_addr| !remote_addr.is_empty()),
            total,
            flag = format!("--limits={}={}", state.name, self.get()),
            "a client was rejected by a limit"
        );
    }
}

/// The parsed `--limits` flag: a comma-separated list of `NAME=NUMBER`. A number may have the
/// suffix `KiB`, `MiB` or `GiB`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitOverrides(Vec<(Limit, u64)>);

/// An error from parsing the `--limits` flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitOverrideError {
    /// No limit has this name.
    #[error("unknown limit {0:?}; the limits are {names}", names = format_limit_names())]
    UnknownName(String),
    /// The number is missing or out of range.
    #[error("expected {}=NUMBER, with a number from {} to {VALUE_MAX}", .0.name(), .0.state().minimum)]
    InvalidValue(Limit),
}

fn format_limit_names() -> String {
    Limit::ALL.iter().map(|limit| limit.name()).collect::<Vec<_>>().join(", ")
}

impl FromStr for LimitOverrides {
    type Err = LimitOverrideError;

    fn from_str(text: &str) -> Result<LimitOverrides, LimitOverrideError> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(parse_override).collect::<Result<_, _>>().map(LimitOverrides)
    }
}

/// Parses one `NAME=NUMBER` item.
fn parse_override(item: &str) -> Result<(Limit, u64), LimitOverrideError> {
    let (name, value_text) = item.split_once('=').unwrap_or((item, ""));
    let Some(&limit) = Limit::ALL.iter().find(|limit| limit.name() == name) else {
        return Err(LimitOverrideError::UnknownName(name.to_owned()));
    };

    let valid_range = limit.state().minimum..=VALUE_MAX;
    match parse_number_with_unit(value_text) {
        Some(value) if valid_range.contains(&value) => Ok((limit, value)),
        _ => Err(LimitOverrideError::InvalidValue(limit)),
    }
}

fn parse_number_with_unit(text: &str) -> Option<u64> {
    let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("", 0)];
    let (digits, shift) =
        units.into_iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))?;
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

impl LimitOverrides {
    /// Returns the override for `limit`. If there are several, the last one wins.
    pub fn get(&self, limit: Limit) -> Option<u64> {
        self.0.iter().rfind(|(candidate, _)| *candidate == limit).map(|(_, value)| *value)
    }

    /// Sets the values for the whole process.
    pub fn apply(&self) {
        for (limit, value) in &self.0 {
            limit.set(*value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_flag_parses_names_and_values_with_units() {
        let result = "header-bytes=1MiB, stall-seconds=9".parse();
        let expected = vec![(Limit::HeaderBytes, 1 << 20), (Limit::StallSeconds, 9)];
        assert_eq!(result, Ok(LimitOverrides(expected)));
        assert_eq!("".parse(), Ok(LimitOverrides::default()));
    }

    #[test]
    fn limits_flag_rejects_invalid_value_and_unknown_name() {
        for suffix in ["", "=", "=1", "=-1", "=1MB", "=99999999999GiB"] {
            let result = format!("header-bytes{suffix}").parse::<LimitOverrides>();
            assert_eq!(
                result,
                Err(LimitOverrideError::InvalidValue(Limit::HeaderBytes)),
                "{suffix}"
            );
        }

        let error = "headers=1".parse::<LimitOverrides>().expect_err("no such limit");
        assert!(error.to_string().contains("header-bytes"), "{error}");
    }

    #[test]
    fn each_limit_is_documented_with_its_default() {
        let document = include_str!("../../../../docs/limits.md");
        for limit in Limit::ALL {
            let row_prefix = format!("| `{}` | ", limit.name());
            let table_row = document.lines().find_map(|line| line.strip_prefix(&row_prefix));
            let documented_default = table_row
                .and_then(|table_row| parse_number_with_unit(table_row.split(' ').next()?));
            assert_eq!(documented_default, Some(limit.get()), "{}", limit.name());
        }
    }
}
