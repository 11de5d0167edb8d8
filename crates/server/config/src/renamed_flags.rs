//! Flag names of etcd before 3.7.
//!
//! Renamed flags still work, with a warning. Removed flags have no effect. If 3.5 still had the
//! flag, it is accepted with a warning. Older ones are refused on the command line, and the error
//! names the replacement.

use crate::gates::Gate;
use crate::settings::Value;
use crate::table::Kind;
use crate::{Invalid, Notice};

/// Replacement of an old name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// The flag with this name, and the same value.
    Flag(&'static str),
    /// A feature gate. The old flag is a boolean.
    Gate(Gate),
}

/// A name of 3.5 or 3.6, and its replacement.
#[derive(Debug, Clone, Copy)]
pub struct Renamed {
    /// Name without dashes.
    pub old: &'static str,
    /// The replacement.
    pub new: Replacement,
}

/// A removed flag.
#[derive(Debug, Clone, Copy)]
pub struct Removed {
    /// Name without dashes.
    pub name: &'static str,
    /// Hint for the user about the replacement.
    pub advice: &'static str,
    /// Type of its value in 3.5. `None` if 3.5 already refused the flag.
    pub(crate) kind: Option<Kind>,
}

/// Returns the row of a renamed flag.
pub fn renamed(name: &str) -> Option<&'static Renamed> {
    RENAMED.iter().find(|row| row.old == name)
}

/// Returns the row of a removed flag.
pub fn removed(name: &str) -> Option<&'static Removed> {
    REMOVED.iter().find(|row| row.name == name)
}

impl Removed {
    /// Returns whether the command line accepts the flag.
    pub fn is_accepted(&self) -> bool {
        self.kind.is_some()
    }

    /// Returns a warning that the flag has no effect.
    ///
    /// # Errors
    ///
    /// `value` asks for a v2 proxy instead of a member, which does not exist here.
    pub(crate) fn given(&self, value: &Value) -> Result<Notice, Invalid> {
        self.check(&value.to_string())?;
        Ok(Notice::Warn(format!("--{}={value} has no effect: {}", self.name, self.advice)))
    }

    /// Refuses a value that asks for a v2 proxy. A member in its place would found a cluster of
    /// its own, and serve an empty store.
    pub(crate) fn check(&self, value: &str) -> Result<(), Invalid> {
        if self.name == "proxy" && matches!(value, "on" | "readonly") {
            return Err(Invalid(format!("--proxy={value} is not supported: {}", self.advice)));
        }
        Ok(())
    }
}

impl Renamed {
    /// Returns the replacement, in the words of 3.6's warning.
    pub fn advice(&self) -> String {
        match self.new {
            Replacement::Flag(name) => format!("--{name}"),
            Replacement::Gate(gate) => format!("--feature-gates={}=true", gate.name()),
        }
    }
}

const fn flag(old: &'static str, new: &'static str) -> Renamed {
    Renamed { old, new: Replacement::Flag(new) }
}

const fn gate(old: &'static str, new: Gate) -> Renamed {
    Renamed { old, new: Replacement::Gate(new) }
}

const fn removed_before_35(name: &'static str, advice: &'static str) -> Removed {
    Removed { name, advice, kind: None }
}

const fn removed_after_35(name: &'static str, kind: Kind, advice: &'static str) -> Removed {
    Removed { name, advice, kind: Some(kind) }
}

/// All renamed flags.
pub const RENAMED: &[Renamed] = &[
    flag(
        "experimental-bootstrap-defrag-threshold-megabytes",
        "bootstrap-defrag-threshold-megabytes",
    ),
    gate("experimental-compact-hash-check-enabled", Gate::CompactHashCheck),
    flag("experimental-compact-hash-check-time", "compact-hash-check-time"),
    flag("experimental-compaction-batch-limit", "compaction-batch-limit"),
    flag("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    flag("experimental-corrupt-check-time", "corrupt-check-time"),
    gate("experimental-initial-corrupt-check", Gate::InitialCorruptCheck),
    flag("experimental-distributed-tracing-address", "distributed-tracing-address"),
    flag("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    flag("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    flag("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    flag("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    flag("experimental-downgrade-check-time", "downgrade-check-time"),
    gate("experimental-enable-lease-checkpoint", Gate::LeaseCheckpoint),
    gate("experimental-enable-lease-checkpoint-persist", Gate::LeaseCheckpointPersist),
    flag("experimental-memory-mlock", "memory-mlock"),
    flag("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    flag("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    // A second spelling that existed only in configuration files.
    flag("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
    gate("experimental-stop-grpc-service-on-defrag", Gate::StopGRPCServiceOnDefrag),
    gate("experimental-txn-mode-write-with-shared-buffer", Gate::TxnModeWriteWithSharedBuffer),
    flag("experimental-warning-apply-duration", "warning-apply-duration"),
    flag("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    flag("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
    flag("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
];

/// All removed flags.
pub const REMOVED: &[Removed] = &[
    removed_after_35("experimental-enable-v2v3", Kind::Text, NO_V2),
    removed_after_35("proxy", Kind::Choice(&[PROXY_OFF, "readonly", "on"]), NO_PROXY),
    removed_after_35("proxy-failure-wait", Kind::Uint, NO_PROXY),
    removed_after_35("proxy-refresh-interval", Kind::Uint, NO_PROXY),
    removed_after_35("proxy-dial-timeout", Kind::Uint, NO_PROXY),
    removed_after_35("proxy-write-timeout", Kind::Uint, NO_PROXY),
    removed_after_35("proxy-read-timeout", Kind::Uint, NO_PROXY),
    removed_before_35("debug", "use --log-level=debug"),
    removed_before_35("log-output", "use --log-outputs"),
    removed_before_35("log-package-levels", "use --log-level"),
    removed_before_35("next-cluster-version-compatible", "use --initial-cluster-version"),
    removed_before_35("ca-file", "use --trusted-ca-file and --client-cert-auth"),
    removed_before_35("peer-ca-file", "use --peer-trusted-ca-file and --peer-client-cert-auth"),
];

const PROXY_OFF: &str = "off";
const NO_V2: &str = "--enable-v2 serves the v2 API from the v3 store";
const NO_PROXY: &str = "the v2 proxy was removed; use etcd gateway or etcd grpc-proxy";
