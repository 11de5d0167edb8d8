//! Flags of earlier etcd versions that have been renamed or removed in 3.7.
//!
//! Renamed flags still work, with a warning. A removed flag that existed in 3.5 is accepted with a
//! warning, but has no effect. Flags removed earlier are rejected on the command line, with an
//! error that suggests the replacement.

use crate::gates::FeatureGate;
use crate::settings::FlagValue;
use crate::table::FlagType;
use crate::{ConfigNotice, InvalidConfig};

/// The setting that replaces a renamed flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagReplacement {
    /// The flag with this name, which takes the same value.
    Flag(&'static str),
    /// A feature gate. The old flag is a boolean.
    Gate(FeatureGate),
}

/// A flag from etcd 3.5 or 3.6 that now has a different name.
#[derive(Debug, Clone, Copy)]
pub struct RenamedFlag {
    /// The old name, without leading dashes.
    pub old_name: &'static str,
    /// The flag or feature gate to use instead.
    pub replacement: FlagReplacement,
}

/// A flag that no longer exists in etcd 3.7.
#[derive(Debug, Clone, Copy)]
pub struct RemovedFlag {
    /// Name without leading dashes.
    pub name: &'static str,
    /// Hint for the user about the replacement.
    pub advice: &'static str,
    /// The flag's type in etcd 3.5, or `None` if it was removed before 3.5.
    pub(crate) kind: Option<FlagType>,
}

/// Looks up a renamed flag by its old name.
pub fn find_renamed(name: &str) -> Option<&'static RenamedFlag> {
    RENAMED_FLAGS.iter().find(|flag| flag.old_name == name)
}

/// Looks up a removed flag by name.
pub fn find_removed(name: &str) -> Option<&'static RemovedFlag> {
    REMOVED_FLAGS.iter().find(|flag| flag.name == name)
}

impl RemovedFlag {
    /// Returns whether the command line accepts the flag.
    pub fn is_accepted(&self) -> bool {
        self.kind.is_some()
    }

    /// Returns a warning that the flag has no effect.
    ///
    /// # Errors
    ///
    /// Fails if `value` enables the v2 proxy, which Mainstay does not have.
    pub(crate) fn no_effect_warning(
        &self,
        value: &FlagValue,
    ) -> Result<ConfigNotice, InvalidConfig> {
        self.reject_v2_proxy(&value.to_string())?;
        Ok(ConfigNotice::Warn(format!("--{}={value} has no effect: {}", self.name, self.advice)))
    }

    /// Rejects a value that enables the v2 proxy. If the flag were ignored, the process would start
    /// as a member, create its own cluster and serve an empty store.
    pub(crate) fn reject_v2_proxy(&self, value: &str) -> Result<(), InvalidConfig> {
        if self.name == "proxy" && matches!(value, "on" | "readonly") {
            return Err(InvalidConfig(format!(
                "--proxy={value} is not supported: {}",
                self.advice
            )));
        }
        Ok(())
    }
}

impl RenamedFlag {
    /// Formats the replacement as it appears in etcd 3.6's deprecation warning.
    pub fn format_replacement(&self) -> String {
        match self.replacement {
            FlagReplacement::Flag(name) => format!("--{name}"),
            FlagReplacement::Gate(gate) => format!("--feature-gates={}=true", gate.name()),
        }
    }
}

const fn renamed_to(old_name: &'static str, new_name: &'static str) -> RenamedFlag {
    RenamedFlag { old_name, replacement: FlagReplacement::Flag(new_name) }
}

const fn replaced_by_gate(old_name: &'static str, gate: FeatureGate) -> RenamedFlag {
    RenamedFlag { old_name, replacement: FlagReplacement::Gate(gate) }
}

const fn removed_before_v3_5(name: &'static str, advice: &'static str) -> RemovedFlag {
    RemovedFlag { name, advice, kind: None }
}

const fn removed_after_v3_5(
    name: &'static str,
    kind: FlagType,
    advice: &'static str,
) -> RemovedFlag {
    RemovedFlag { name, advice, kind: Some(kind) }
}

/// All renamed flags.
pub const RENAMED_FLAGS: &[RenamedFlag] = &[
    renamed_to(
        "experimental-bootstrap-defrag-threshold-megabytes",
        "bootstrap-defrag-threshold-megabytes",
    ),
    replaced_by_gate("experimental-compact-hash-check-enabled", FeatureGate::CompactHashCheck),
    renamed_to("experimental-compact-hash-check-time", "compact-hash-check-time"),
    renamed_to("experimental-compaction-batch-limit", "compaction-batch-limit"),
    renamed_to("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    renamed_to("experimental-corrupt-check-time", "corrupt-check-time"),
    replaced_by_gate("experimental-initial-corrupt-check", FeatureGate::InitialCorruptCheck),
    renamed_to("experimental-distributed-tracing-address", "distributed-tracing-address"),
    renamed_to("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    renamed_to("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    renamed_to(
        "experimental-distributed-tracing-sampling-rate",
        "distributed-tracing-sampling-rate",
    ),
    renamed_to("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    renamed_to("experimental-downgrade-check-time", "downgrade-check-time"),
    replaced_by_gate("experimental-enable-lease-checkpoint", FeatureGate::LeaseCheckpoint),
    replaced_by_gate(
        "experimental-enable-lease-checkpoint-persist",
        FeatureGate::LeaseCheckpointPersist,
    ),
    renamed_to("experimental-memory-mlock", "memory-mlock"),
    renamed_to(
        "experimental-peer-skip-client-san-verification",
        "peer-skip-client-san-verification",
    ),
    renamed_to("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    // A second spelling that existed only in configuration files.
    renamed_to("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
    replaced_by_gate(
        "experimental-stop-grpc-service-on-defrag",
        FeatureGate::StopGRPCServiceOnDefrag,
    ),
    replaced_by_gate(
        "experimental-txn-mode-write-with-shared-buffer",
        FeatureGate::TxnModeWriteWithSharedBuffer,
    ),
    renamed_to("experimental-warning-apply-duration", "warning-apply-duration"),
    renamed_to("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    renamed_to("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
    renamed_to("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
];

/// All removed flags.
pub const REMOVED_FLAGS: &[RemovedFlag] = &[
    removed_after_v3_5("experimental-enable-v2v3", FlagType::Text, V2V3_ADVICE),
    removed_after_v3_5("proxy", FlagType::Choice(&[PROXY_OFF, "readonly", "on"]), PROXY_ADVICE),
    removed_after_v3_5("proxy-failure-wait", FlagType::Uint, PROXY_ADVICE),
    removed_after_v3_5("proxy-refresh-interval", FlagType::Uint, PROXY_ADVICE),
    removed_after_v3_5("proxy-dial-timeout", FlagType::Uint, PROXY_ADVICE),
    removed_after_v3_5("proxy-write-timeout", FlagType::Uint, PROXY_ADVICE),
    removed_after_v3_5("proxy-read-timeout", FlagType::Uint, PROXY_ADVICE),
    removed_before_v3_5("debug", "use --log-level=debug"),
    removed_before_v3_5("log-output", "use --log-outputs"),
    removed_before_v3_5("log-package-levels", "use --log-level"),
    removed_before_v3_5("next-cluster-version-compatible", "use --initial-cluster-version"),
    removed_before_v3_5("ca-file", "use --trusted-ca-file and --client-cert-auth"),
    removed_before_v3_5("peer-ca-file", "use --peer-trusted-ca-file and --peer-client-cert-auth"),
];

const PROXY_OFF: &str = "off";
const V2V3_ADVICE: &str = "--enable-v2 serves the v2 API from the v3 store";
const PROXY_ADVICE: &str = "the v2 proxy was removed; use etcd gateway or etcd grpc-proxy";
