//! Feature gates: `--feature-gates=Name=true,Other=false`.

use std::fmt;

use crate::number::parse_bool;

/// Maturity of a feature in etcd 3.7. `AllAlpha` and `AllBeta` switch all features of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
}

/// A feature gate of etcd 3.7 or 3.8.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gate {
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
    /// Requests are served during a defragmentation (3.8). Mainstay always does that.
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

impl Gate {
    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// Returns the gate with this name.
    pub fn find(name: &str) -> Option<Gate> {
        GATES.iter().find(|row| row.1 == name).map(|row| row.0)
    }

    /// Returns all gates, ordered by name.
    pub fn all() -> impl Iterator<Item = Gate> {
        GATES.iter().map(|row| row.0)
    }

    /// Returns whether the gate is on by default in etcd 3.7.
    pub fn default_on(self) -> bool {
        self.row().3
    }

    /// Returns whether the gate has an effect here. Other gates are accepted with a warning.
    pub fn has_effect(self) -> bool {
        self.row().4
    }

    fn row(self) -> &'static Row {
        GATES.iter().find(|row| row.0 == self).expect("every gate has its row; a test counts them")
    }
}

type Row = (Gate, &'static str, Stage, bool, bool);

// Gate, name, stage, default, and whether it has an effect here.
const GATES: &[Row] = &[
    (Gate::CompactHashCheck, "CompactHashCheck", Stage::Alpha, false, true),
    (Gate::FastLeaseKeepAlive, "FastLeaseKeepAlive", Stage::Beta, true, false),
    (Gate::InitialCorruptCheck, "InitialCorruptCheck", Stage::Alpha, false, true),
    (Gate::LeaseCheckpoint, "LeaseCheckpoint", Stage::Alpha, false, true),
    (Gate::LeaseCheckpointPersist, "LeaseCheckpointPersist", Stage::Alpha, false, true),
    (Gate::NonBlockingDefrag, "NonBlockingDefrag", Stage::Beta, true, false),
    (Gate::PriorityRequest, "PriorityRequest", Stage::Alpha, false, false),
    (Gate::SetMemberLocalAddr, "SetMemberLocalAddr", Stage::Alpha, false, true),
    (Gate::StopGRPCServiceOnDefrag, "StopGRPCServiceOnDefrag", Stage::Alpha, false, true),
    (Gate::TxnModeWriteWithSharedBuffer, "TxnModeWriteWithSharedBuffer", Stage::Beta, true, false),
];

/// Reason why a list of gates is invalid, in etcd's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GateError {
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
        /// The value as it was given.
        value: String,
    },
    /// No gate has this name.
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
}

/// The configured gates. Other gates follow their stage, if it is configured, or else their
/// default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gates {
    named: Vec<(Gate, bool)>,
    all_alpha: Option<bool>,
    all_beta: Option<bool>,
}

impl Gates {
    /// Parses the value of `--feature-gates`. Errors have etcd's text.
    pub fn parse(text: &str) -> Result<Gates, GateError> {
        let mut gates = Gates::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) = part
                .split_once('=')
                .ok_or_else(|| GateError::MissingValue(part.trim().to_owned()))?;
            let name = name.trim();
            let value = value.trim();
            let on = parse_bool(value).map_err(|_| GateError::InvalidValue {
                name: name.to_owned(),
                value: value.to_owned(),
            })?;
            match (name, Gate::find(name)) {
                ("AllAlpha", _) => gates.all_alpha = Some(on),
                ("AllBeta", _) => gates.all_beta = Some(on),
                (_, Some(gate)) => gates.set(gate, on),
                (_, None) => return Err(GateError::Unknown(name.to_owned())),
            }
        }
        Ok(gates)
    }

    /// Returns whether `gate` is on.
    pub fn on(&self, gate: Gate) -> bool {
        let stage = match gate.row().2 {
            Stage::Alpha => self.all_alpha,
            Stage::Beta => self.all_beta,
        };
        self.named(gate).or(stage).unwrap_or(gate.default_on())
    }

    /// Returns name, stage and state of every gate, and of `AllAlpha` and `AllBeta`, as etcd shows
    /// them.
    pub fn states(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        let stages = [
            ("AllAlpha", "ALPHA", self.all_alpha.unwrap_or(false)),
            ("AllBeta", "BETA", self.all_beta.unwrap_or(false)),
        ];
        let gates = GATES.iter().map(|row| {
            let stage = match row.2 {
                Stage::Alpha => "ALPHA",
                Stage::Beta => "BETA",
            };
            (row.1, stage, self.on(row.0))
        });
        stages.into_iter().chain(gates)
    }

    /// Returns the value that is configured for `gate` itself.
    pub fn named(&self, gate: Gate) -> Option<bool> {
        self.named.iter().find(|(named, _)| *named == gate).map(|(_, on)| *on)
    }

    /// Configures `gate`, and replaces an earlier value.
    pub fn set(&mut self, gate: Gate, on: bool) {
        self.named.retain(|(named, _)| *named != gate);
        self.named.push((gate, on));
        self.named.sort();
    }
}

impl fmt::Display for Gates {
    /// Writes the configured gates.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stages = [("AllAlpha", self.all_alpha), ("AllBeta", self.all_beta)];
        let stages = stages.into_iter().filter_map(|(name, on)| Some((name, on?)));
        let named = self.named.iter().map(|(gate, on)| (gate.name(), *on));
        for (n, (name, on)) in stages.chain(named).enumerate() {
            write!(f, "{}{name}={on}", if n == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}
