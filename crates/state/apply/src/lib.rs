//! The replicated state machine, which applies log entries.
//!
//! [`Machine::apply`] decodes an entry ([`entry`]), runs the guards, and executes the request in
//! one exhaustive match. All results are returned as an [`Applied`]: the rows, the outcome and the
//! events. The function itself has no side effects outside the machine. The changes of the rows are
//! exactly those of etcd 3.7.1, on every member (invariant 7). Stricter rules of our own are
//! checked before a proposal, in [`check`].

mod alarms;
mod auth;
pub mod check;
pub mod classify;
mod committed;
pub mod entry;
mod error;
mod execute;
mod guard;
mod index_checkpoint;
mod keys;
mod load;
pub mod loggable;
mod machine;
pub mod nested;
mod op;
pub mod quota;
mod reply;
mod txn;
mod v2;

pub use alarms::{Alarms, FULL_DISK_ALARM};
pub use auth::{AuthRequest, permission};
pub use committed::{CommittedState, committed_state};
pub use error::{ApplyError, EntryFault, StopError};
pub use index_checkpoint::{CheckpointError, IndexCheckpoint};
pub use load::LoadError;
pub use machine::{Machine, Options};
pub use mainstay_auth::{Auth, AuthError, AuthInfo, Password};
pub use op::Op;
pub use reply::{
    Applied, Compaction, ConfEffect, Effects, LeaseChange, MemberChange, Reply, Token, TokenChange,
};
pub use v2::parse_conf_state;
