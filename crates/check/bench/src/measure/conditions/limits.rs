//! The values of `--conditions`, and the limits that they stand for.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;

/// The kind of machine that each member appears to run on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Conditions {
    /// This machine, without limits.
    Local,
    /// An ordinary cloud volume, with the members in different zones.
    Cloud,
    /// Like cloud, but with a cheap volume and half a CPU.
    Small,
}

/// The limits of one member. The kernel limits reads and writes separately.
#[derive(Clone, Copy)]
pub(crate) struct MemberLimits {
    pub(crate) iops: u64,
    pub(crate) mb_per_second: u64,
    /// Time that is added to each `fsync` and `fdatasync`. These conditions imitate healthy disks
    /// under heavy load, where serving a `Volume` would take CPU time from the measured members.
    pub(crate) sync_delay: Duration,
    pub(crate) peer_round_trip: Duration,
    pub(crate) cpus: Option<f64>,
}

const CLOUD: MemberLimits = MemberLimits {
    iops: 3_000,
    mb_per_second: 125,
    sync_delay: Duration::from_millis(2),
    peer_round_trip: Duration::from_millis(2),
    cpus: None,
};

const SMALL: MemberLimits =
    MemberLimits { iops: 500, sync_delay: Duration::from_millis(8), cpus: Some(0.5), ..CLOUD };

impl Conditions {
    pub(crate) fn limits(self) -> Option<MemberLimits> {
        match self {
            Conditions::Local => None,
            Conditions::Cloud => Some(CLOUD),
            Conditions::Small => Some(SMALL),
        }
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is hidden").get_name())
    }
}
