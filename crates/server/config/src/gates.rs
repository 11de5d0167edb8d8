//! Feature gates: `--feature-gates=Name=true,Other=false`.

use std::fmt;

use crate::number::parse_bool;

/// Maturity of a feature in etcd 3.7. `AllAlpha` and `AllBeta` switch all features of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FeatureStage {
    Alpha,
    Beta,
}

/// A feature gate of etcd 3.7 or 3.8.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FeatureGate {
    /// The leader compares the compaction hashes of its followers.
    CompactHashCheck,
    /// Lease renewals do not wait for the applied index.
    FastLeaseKeepAlive,
    /// The member compares its data with other members before it serves.
    InitialCorruptCheck,
    /// The leader sends the remaining TTLs of leases to its followers.
    LeaseCheckpoint,
    /// Lease checkpoints are kept on disk.
    LeaseCheckpointPersist,
    /// Requests are served during defragmentation (etcd 3.8). Mainstay always serves them.
    NonBlockingDefrag,
    /// Under load, revocations and similar requests may be proposed even if many entries are not
    /// applied yet.
    PriorityRequest,
    /// Connections to members use the advertised address as their source.
    SetMemberLocalAddr,
    /// The health service reports `NOT_SERVING` during a defragmentation.
    StopGRPCServiceOnDefrag,
    /// Write transactions share the read buffer.
    TxnModeWriteWithSharedBuffer,
}

impl FeatureGate {
    /// Returns the name used in `--feature-gates`.
    pub fn name(self) -> &'static str {
        self.spec().name
    }

    /// Returns the gate with this name.
    pub fn from_name(name: &str) -> Option<FeatureGate> {
        GATES.iter().find(|spec| spec.name == name).map(|spec| spec.gate)
    }

    /// Returns all gates, ordered by name.
    pub fn all() -> impl Iterator<Item = FeatureGate> {
        GATES.iter().map(|spec| spec.gate)
    }

    /// Returns whether the gate is enabled by default in etcd 3.7.
    pub fn is_enabled_by_default(self) -> bool {
        self.spec().is_enabled_by_default
    }

    /// Returns whether the gate affects Mainstay. Changing any other gate only logs a warning.
    pub fn has_effect(self) -> bool {
        self.spec().has_effect
    }

    fn spec(self) -> &'static GateSpec {
        GATES.iter().find(|spec| spec.gate == self).expect("every gate is listed in GATES")
    }
}

/// The static properties of a feature gate.
struct GateSpec {
    gate: FeatureGate,
    name: &'static str,
    stage: FeatureStage,
    is_enabled_by_default: bool,
    has_effect: bool,
}

const GATES: &[GateSpec] = &[
    GateSpec {
        gate: FeatureGate::CompactHashCheck,
        name: "CompactHashCheck",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::FastLeaseKeepAlive,
        name: "FastLeaseKeepAlive",
        stage: FeatureStage::Beta,
        is_enabled_by_default: true,
        has_effect: false,
    },
    GateSpec {
        gate: FeatureGate::InitialCorruptCheck,
        name: "InitialCorruptCheck",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::LeaseCheckpoint,
        name: "LeaseCheckpoint",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::LeaseCheckpointPersist,
        name: "LeaseCheckpointPersist",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::NonBlockingDefrag,
        name: "NonBlockingDefrag",
        stage: FeatureStage::Beta,
        is_enabled_by_default: true,
        has_effect: false,
    },
    GateSpec {
        gate: FeatureGate::PriorityRequest,
        name: "PriorityRequest",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: false,
    },
    GateSpec {
        gate: FeatureGate::SetMemberLocalAddr,
        name: "SetMemberLocalAddr",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::StopGRPCServiceOnDefrag,
        name: "StopGRPCServiceOnDefrag",
        stage: FeatureStage::Alpha,
        is_enabled_by_default: false,
        has_effect: true,
    },
    GateSpec {
        gate: FeatureGate::TxnModeWriteWithSharedBuffer,
        name: "TxnModeWriteWithSharedBuffer",
        stage: FeatureStage::Beta,
        is_enabled_by_default: true,
        has_effect: false,
    },
];

/// An invalid value of `--feature-gates`. The messages match etcd's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FeatureGateError {
    /// The named gate has no value.
    #[error("missing bool value for {0}")]
    MissingValue(String),
    /// The value of a gate is neither true nor false.
    #[error(
        "invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax"
    )]
    InvalidValue {
        /// The name of the gate.
        name: String,
        /// The value that failed to parse.
        value: String,
    },
    /// No gate has this name.
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
}

/// The value of `--feature-gates`. A gate that is not set explicitly follows `AllAlpha` or
/// `AllBeta` if the one for its stage is set, and otherwise has its default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gates {
    /// Explicitly set gates, in sorted order.
    named: Vec<(FeatureGate, bool)>,
    all_alpha: Option<bool>,
    all_beta: Option<bool>,
}

impl Gates {
    /// Parses the value of `--feature-gates`.
    ///
    /// # Errors
    /// Fails with etcd's message if a gate is unknown, or its value is missing or not a boolean.
    pub fn parse(text: &str) -> Result<Gates, FeatureGateError> {
        let mut gates = Gates::default();
        for entry in text.split(',').filter(|entry| !entry.is_empty()) {
            let (name, value) = entry
                .split_once('=')
                .ok_or_else(|| FeatureGateError::MissingValue(entry.trim().to_owned()))?;
            let name = name.trim();
            let value = value.trim();
            let is_enabled = parse_bool(value).map_err(|_| FeatureGateError::InvalidValue {
                name: name.to_owned(),
                value: value.to_owned(),
            })?;

            match (name, FeatureGate::from_name(name)) {
                ("AllAlpha", _) => gates.all_alpha = Some(is_enabled),
                ("AllBeta", _) => gates.all_beta = Some(is_enabled),
                (_, Some(gate)) => gates.set(gate, is_enabled),
                (_, None) => return Err(FeatureGateError::Unknown(name.to_owned())),
            }
        }
        Ok(gates)
    }

    /// Returns whether `gate` is enabled: explicitly, by `AllAlpha` or `AllBeta`, or by default.
    pub fn is_enabled(&self, gate: FeatureGate) -> bool {
        let stage_value = match gate.spec().stage {
            FeatureStage::Alpha => self.all_alpha,
            FeatureStage::Beta => self.all_beta,
        };
        self.explicit_value(gate).or(stage_value).unwrap_or(gate.is_enabled_by_default())
    }

    /// Returns `(name, stage, is_enabled)` for `AllAlpha`, `AllBeta` and every gate, as etcd
    /// reports them.
    pub fn states(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        let stages = [
            ("AllAlpha", "ALPHA", self.all_alpha.unwrap_or(false)),
            ("AllBeta", "BETA", self.all_beta.unwrap_or(false)),
        ];
        let gates = GATES.iter().map(|spec| {
            let stage = match spec.stage {
                FeatureStage::Alpha => "ALPHA",
                FeatureStage::Beta => "BETA",
            };
            (spec.name, stage, self.is_enabled(spec.gate))
        });
        stages.into_iter().chain(gates)
    }

    /// Returns the value set explicitly for `gate`, ignoring its stage and its default.
    pub fn explicit_value(&self, gate: FeatureGate) -> Option<bool> {
        self.named
            .iter()
            .find(|(other_gate, _)| *other_gate == gate)
            .map(|(_, is_enabled)| *is_enabled)
    }

    /// Adds the gates of a later `--feature-gates` flag. As in etcd, a named gate takes its last
    /// value, whereas `AllAlpha` and `AllBeta` affect only gates that have no value yet.
    pub(crate) fn merge(&mut self, later: Gates) {
        self.all_alpha = self.all_alpha.or(later.all_alpha);
        self.all_beta = self.all_beta.or(later.all_beta);
        for (gate, is_enabled) in later.named {
            self.set(gate, is_enabled);
        }
    }

    /// Sets `gate` explicitly, replacing any earlier value.
    pub fn set(&mut self, gate: FeatureGate, is_enabled: bool) {
        self.named.retain(|(other_gate, _)| *other_gate != gate);
        self.named.push((gate, is_enabled));
        self.named.sort();
    }
}

impl fmt::Display for Gates {
    /// Writes the configured gates.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stages = [("AllAlpha", self.all_alpha), ("AllBeta", self.all_beta)]
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)));
        let explicit_gates = self.named.iter().map(|(gate, is_enabled)| (gate.name(), *is_enabled));

        for (index, (name, is_enabled)) in stages.chain(explicit_gates).enumerate() {
            write!(f, "{}{name}={is_enabled}", if index == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}
