//! The [memory] budget, the [window of proposals](proposal_window), and the table of all limits
//! that can cause a client to be rejected.
//!
//! Start reading at [`Limit`]. Its table defines the names for the `--limits` flag, the `reason`
//! labels of `mainstay_refusals_total`, and what is logged on a rejection.
//! `docs/reference/limits.md` explains each limit. [`ClientLimits`] holds the values and counters
//! of one member.
//!
//! The crate only does the accounting. It must not know about sockets, protocols or services.

pub mod memory;
pub mod proposal_window;

use std::str::FromStr;
use std::sync::Arc;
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
/// The memory limit if none is configured and the available memory is unknown.
const FALLBACK_MEMORY_BYTES: u64 = 16 << 30;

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

        static LIMIT_DEFINITIONS: [LimitDefinition; Limit::ALL.len()] = [$(LimitDefinition {
            name: $name,
            effect: $effect,
            minimum: $minimum,
            default_value: $default as u64,
        }),*];
    };
}

// Columns: variant, name, minimum value, default value, and the effect of reaching the limit.
define_limits! {
    Memory "memory-bytes" 32 << 20, 0,
        "refused a call that cannot wait for memory, or closed a connection to make room";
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

struct LimitDefinition {
    name: &'static str,
    effect: &'static str,
    minimum: u64,
    default_value: u64,
}

impl Limit {
    fn definition(self) -> &'static LimitDefinition {
        &LIMIT_DEFINITIONS[self as usize]
    }

    /// Returns the name used in the `--limits` flag, in metrics and in logs.
    pub fn name(self) -> &'static str {
        self.definition().name
    }
}

/// The values of all limits for one member or proxy, and the number of clients that each rejected.
///
/// All parts of a member must share one instance, so that they obey the same `--limits` flag and
/// their rejections appear in its metrics. That is why the type is neither `Clone` nor `Default`.
#[derive(Debug)]
pub struct ClientLimits {
    values: [AtomicU64; Limit::ALL.len()],
    refusals: [RefusalCounter; Limit::ALL.len()],
}

#[derive(Debug, Default)]
struct RefusalCounter {
    total: AtomicU64,
    last_logged_at: Mutex<Option<Instant>>,
}

impl ClientLimits {
    /// Creates the limits from `overrides` and the defaults. [`Limit::Memory`] defaults to
    /// `available_memory_bytes`, or to 16 GiB if that is unknown.
    pub fn new(
        overrides: &LimitOverrides,
        available_memory_bytes: Option<u64>,
    ) -> Arc<ClientLimits> {
        let values = std::array::from_fn(|index| {
            let limit = Limit::ALL[index];
            let default_value = match limit {
                Limit::Memory => available_memory_bytes.unwrap_or(FALLBACK_MEMORY_BYTES),
                _ => limit.definition().default_value,
            };
            AtomicU64::new(overrides.get(limit).unwrap_or(default_value))
        });
        Arc::new(ClientLimits { values, refusals: Default::default() })
    }

    /// Creates default limits that belong to no member, for tests, the fuzzer and the simulator.
    pub fn for_tests() -> Arc<ClientLimits> {
        ClientLimits::new(&LimitOverrides::default(), None)
    }

    /// Returns the value of `limit`, in the unit that its name indicates.
    pub fn get(&self, limit: Limit) -> u64 {
        self.values[limit as usize].load(Ordering::Relaxed)
    }

    fn set_memory_limit(&self, bytes: usize) {
        self.values[Limit::Memory as usize].store(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the value of `limit` as a length or a count.
    pub fn get_usize(&self, limit: Limit) -> usize {
        usize::try_from(self.get(limit)).unwrap_or(usize::MAX)
    }

    /// Returns the value of a limit that is measured in seconds.
    pub fn get_duration(&self, limit: Limit) -> Duration {
        Duration::from_secs(self.get(limit).min(u32::MAX.into()))
    }

    /// Returns how many times `limit` has rejected a client.
    pub fn refusals(&self, limit: Limit) -> u64 {
        self.refusals[limit as usize].total.load(Ordering::Relaxed)
    }

    /// Counts a rejection, and logs it at most once every ten seconds per limit. `remote_addr`
    /// is the client's address, or empty if it is unknown.
    pub fn record_refusal(&self, limit: Limit, remote_addr: &str) {
        let counter = &self.refusals[limit as usize];
        let total = counter.total.fetch_add(1, Ordering::Relaxed) + 1;

        let mut last_logged_at = counter.last_logged_at.lock();
        if last_logged_at.is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
            return;
        }
        *last_logged_at = Some(Instant::now());
        drop(last_logged_at);

        tracing::warn!(
            reason = limit.name(),
            effect = limit.definition().effect,
            "remote-addr" = Some(remote_addr).filter(|remote_addr| !remote_addr.is_empty()),
            total,
            flag = format!("--limits={}={}", limit.name(), self.get(limit)),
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
    #[error("expected {}=NUMBER, with a number from {} to {VALUE_MAX}", .0.name(), .0.definition().minimum)]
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

    let valid_range = limit.definition().minimum..=VALUE_MAX;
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
    fn two_sets_of_limits_have_independent_values_and_counters() {
        let first = ClientLimits::new(&"alarms=3".parse().unwrap(), None);
        let second = ClientLimits::new(&LimitOverrides::default(), None);
        assert_eq!(first.get(Limit::Alarms), 3);
        assert_eq!(second.get_usize(Limit::Alarms), limits::ALARMS_MAX);

        first.record_refusal(Limit::Alarms, "");
        assert_eq!(first.refusals(Limit::Alarms), 1);
        assert_eq!(first.refusals(Limit::Memory), 0);
        assert_eq!(second.refusals(Limit::Alarms), 0);
    }

    #[test]
    fn memory_limit_defaults_to_available_memory() {
        let memory_limit = |flag: &str, available_bytes| {
            ClientLimits::new(&flag.parse().unwrap(), available_bytes).get(Limit::Memory)
        };
        assert_eq!(memory_limit("memory-bytes=2GiB", Some(1 << 30)), 2 << 30);
        assert_eq!(memory_limit("", Some(1 << 30)), 1 << 30);
        assert_eq!(memory_limit("", None), 16 << 30);
    }

    #[test]
    fn each_limit_is_documented_with_its_default() {
        let document = include_str!("../../../../docs/reference/limits.md");
        for limit in Limit::ALL {
            let row_prefix = format!("| `{}` | ", limit.name());
            let table_row = document.lines().find_map(|line| line.strip_prefix(&row_prefix));
            let documented_default = table_row
                .and_then(|table_row| parse_number_with_unit(table_row.split(' ').next()?));
            assert_eq!(
                documented_default,
                Some(limit.definition().default_value),
                "{}",
                limit.name()
            );
        }
    }
}
