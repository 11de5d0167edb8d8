//! The [memory] budget, and the limits that can turn a client away, in one table.
//!
//! The table defines the names in the flag `--limits`, the values of the label `reason` of
//! `mainstay_refusals_total`, and the log line of a refusal. `docs/limits.md` explains each row.
//! Values and counters belong to the process. A program sets the values once, before it serves.

pub mod memory;

use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_types::limits;
use parking_lot::Mutex;

/// Name of the counter of refusals, with the label `reason`.
pub const METRIC: &str = "mainstay_refusals_total";
/// Help text of [`METRIC`].
pub const METRIC_HELP: &str =
    "Total number of calls and connections terminated by a limit, by its name in --limits.";

/// Shortest time between two log lines about one limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Largest value of a limit. Sums of a few values cannot overflow.
const VALUE_MAX: u64 = 1 << 40;

macro_rules! table {
    ($($limit:ident $name:literal $lowest:expr, $default:expr, $effect:literal;)*) => {
        /// A limit that can turn a client away.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Limit {
            $(#[doc = concat!("`", $name, "`: ", $effect, ".")] $limit,)*
        }

        impl Limit {
            /// All limits.
            pub const ALL: &[Limit] = &[$(Limit::$limit),*];
        }

        static ROWS: [Row; Limit::ALL.len()] = [$(Row {
            name: $name,
            effect: $effect,
            lowest: $lowest,
            value: AtomicU64::new($default as u64),
            refusals: AtomicU64::new(0),
            logged_at: Mutex::new(None),
        }),*];
    };
}

// Each row has a name, the lowest value, the default, and what happens at the limit.
table! {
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

struct Row {
    name: &'static str,
    effect: &'static str,
    lowest: u64,
    value: AtomicU64,
    refusals: AtomicU64,
    logged_at: Mutex<Option<Instant>>,
}

impl Limit {
    fn row(self) -> &'static Row {
        &ROWS[self as usize]
    }

    /// Returns the name in the flag, the metric and the log.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// Returns the value.
    pub fn get(self) -> u64 {
        self.row().value.load(Ordering::Relaxed)
    }

    /// Sets the value for the whole process.
    pub fn set(self, value: u64) {
        self.row().value.store(value, Ordering::Relaxed);
    }

    /// Returns the value as a length or a count.
    pub fn size(self) -> usize {
        usize::try_from(self.get()).unwrap_or(usize::MAX)
    }

    /// Returns the value of a limit in seconds.
    pub fn time(self) -> Duration {
        Duration::from_secs(self.get().min(u32::MAX.into()))
    }

    /// Returns the number of refusals since the start of the process.
    pub fn refusals(self) -> u64 {
        self.row().refusals.load(Ordering::Relaxed)
    }

    /// Counts a refusal, and logs at most one in ten seconds. `client` is the remote address, or
    /// empty if the caller does not know it.
    pub fn refuse(self, client: &str) {
        let row = self.row();
        let total = row.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        let mut logged_at = row.logged_at.lock();
        if logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        *logged_at = Some(Instant::now());
        drop(logged_at);
        tracing::warn!(
            reason = row.name,
            effect = row.effect,
            "remote-addr" = Some(client).filter(|client| !client.is_empty()),
            total,
            flag = format!("--limits={}={}", row.name, self.get()),
            "a client was rejected by a limit"
        );
    }
}

/// The value of `--limits`: `NAME=NUMBER`, with commas between. A number may end in `KiB`, `MiB` or
/// `GiB`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides(Vec<(Limit, u64)>);

/// Reasons why the value of `--limits` cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    /// No limit has this name.
    #[error("unknown limit {0:?}; the limits are {names}", names = names())]
    Name(String),
    /// The number is missing or out of range.
    #[error("expected {}=NUMBER, with a number from {} to {VALUE_MAX}", .0.name(), .0.row().lowest)]
    Value(Limit),
}

fn names() -> String {
    Limit::ALL.iter().map(|limit| limit.name()).collect::<Vec<_>>().join(", ")
}

impl FromStr for Overrides {
    type Err = OverrideError;

    fn from_str(text: &str) -> Result<Overrides, OverrideError> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let parse = |item: &str| {
            let (name, value) = item.split_once('=').unwrap_or((item, ""));
            let limit = Limit::ALL.iter().find(|limit| limit.name() == name);
            let limit = *limit.ok_or_else(|| OverrideError::Name(name.to_owned()))?;
            let value = number(value).filter(|n| (limit.row().lowest..=VALUE_MAX).contains(n));
            Ok((limit, value.ok_or(OverrideError::Value(limit))?))
        };
        items.map(parse).collect::<Result<_, _>>().map(Overrides)
    }
}

fn number(text: &str) -> Option<u64> {
    let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("", 0)];
    let (digits, shift) =
        units.into_iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))?;
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

impl Overrides {
    /// Returns the value given for `limit`.
    pub fn get(&self, limit: Limit) -> Option<u64> {
        self.0.iter().rfind(|(given, _)| *given == limit).map(|(_, value)| *value)
    }

    /// Sets the values for the whole process.
    pub fn apply(&self) {
        self.0.iter().for_each(|(limit, value)| limit.set(*value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_takes_names_and_numbers() {
        let parsed = "header-bytes=1MiB, stall-seconds=9".parse();
        let wanted = vec![(Limit::HeaderBytes, 1 << 20), (Limit::StallSeconds, 9)];
        assert_eq!(parsed, Ok(Overrides(wanted)));
        assert_eq!("".parse(), Ok(Overrides::default()));
        for wrong in ["", "=", "=1", "=-1", "=1MB", "=99999999999GiB"] {
            let parsed = format!("header-bytes{wrong}").parse::<Overrides>();
            assert_eq!(parsed, Err(OverrideError::Value(Limit::HeaderBytes)), "{wrong}");
        }
        let unknown = "headers=1".parse::<Overrides>().expect_err("no such limit");
        assert!(unknown.to_string().contains("header-bytes"), "{unknown}");
    }

    #[test]
    fn each_limit_is_documented_with_its_default() {
        let page = include_str!("../../../../docs/limits.md");
        for limit in Limit::ALL {
            let start = format!("| `{}` | ", limit.name());
            let row = page.lines().find_map(|line| line.strip_prefix(&start));
            let default = row.and_then(|row| number(row.split(' ').next()?));
            assert_eq!(default, Some(limit.get()), "{}", limit.name());
        }
    }
}
