//! The errors that `--yes` does not pass, and the one flag that overrides them.

use std::fmt::Display;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A reason to stop, which an administrator can override by name. The comments are in `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum Risk {
    /// The backup is a copy of member/snap/db, so damage may go unnoticed.
    NoChecksum,
    /// The backup was taken during a CORRUPT alarm.
    CorruptAlarm,
    /// The backup has no member in common with the cluster that it replaces.
    OtherCluster,
    /// The restored member did not start in isolation.
    FailedTrial,
    /// Something responds at an old member's address.
    RunningMembers,
    /// None of the cluster's members would stay.
    RemoveAllMembers,
    /// The archive may have writes that the survivor lacks.
    ArchiveAhead,
    /// Somebody else's change would be reverted.
    RevertChanges,
    /// Too few hosts have the old data to form a quorum.
    NoQuorum,
}

impl Risk {
    /// Fails with `explanation` unless this risk is among the `accepted` ones.
    pub fn require(self, accepted: &[Risk], explanation: impl Display) -> Result<()> {
        let value = self.to_possible_value().expect("every risk has a name");
        let name = value.get_name();
        ensure!(
            accepted.contains(&self),
            "{explanation}. To continue anyway, pass --accept {name}"
        );
        Ok(())
    }
}

/// The flags with which an administrator agrees in advance.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConsentArgs {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Continue despite an error that names this risk. May be repeated.
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    pub accept: Vec<Risk>,
}
