//! The raft protocol as a pure state machine with plain types.
//!
//! [`Raft`] has no clock, threads, disk or random source. The caller reports time with
//! [`Raft::tick`], messages of peers with [`Raft::step`] and durable writes with
//! [`Raft::persisted`]. Random numbers come from a seed.
//!
//! [`Raft::take_output`] returns the work that the caller must do next. Messages that must wait
//! until a write is durable are in a field of their own ([`Output::after_persist`]).
//!
//! The protocol is that of go.etcd.io/raft v3.7 as etcd configures it, so upstream members and ours
//! can form one cluster. Three details differ, none visible to a peer:
//! - Requests for votes leave after the candidate's own vote is durable. Otherwise a candidate that
//!   crashes could lead the same term twice.
//! - Appends and read rounds are sent when the output is taken. All proposals and reads between two
//!   outputs share one message per follower.
//! - A single voter also answers reads only after it has committed an entry of its own term.
//!
//! The loop of a caller:
//! ```
//! use mainstay_raft::{Config, ConfState, HardState, LogStart, Raft};
//! use mainstay_types::MemberId;
//!
//! let me = MemberId(1);
//! let conf = ConfState { voters: vec![me], ..ConfState::default() };
//! let mut raft =
//!     Raft::new(Config::new(me), HardState::default(), conf, LogStart::default()).expect("fits");
//! raft.campaign();
//! let output = raft.take_output(); // the vote: persist it
//! raft.persisted(output.mark); // the single voter leads and appends its first entry
//! raft.propose(bytes::Bytes::from_static(b"hello")).expect("it leads");
//! let output = raft.take_output();
//! assert_eq!(output.entries.len(), 2);
//! raft.persisted(output.mark);
//! assert_eq!(raft.take_output().committed.len(), 2);
//! ```

mod change;
mod codec;
mod config;
mod election;
mod follower;
mod leader;
mod log;
mod message;
mod output;
mod progress;
mod quorum;
mod raft;
mod read;
mod reconfigure;
mod status;
mod types;

pub use codec::DecodeError;
pub use config::{Config, StartError};
pub use log::LogStart;
pub use message::{Message, MessageKind};
pub use output::{LogRead, Output, SoftState};
pub use progress::ProgressState;
pub use raft::{ProposeError, Raft, StepError};
pub use status::{NodeStatus, PeerStatus};
pub use types::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState,
    Entry, EntryKind, HardState, InitialVoter, Mark, ReadState, Role, Snapshot,
};
