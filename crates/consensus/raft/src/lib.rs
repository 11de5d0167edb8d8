//! The Raft protocol as a pure state machine with plain types.
//!
//! [`Raft`] must not depend on a clock, threads, the disk, the network or a source of entropy. The
//! caller advances time with [`Raft::tick`], delivers peer messages with [`Raft::step`] and reports
//! durable writes with [`Raft::report_persisted`]. Random numbers are derived from a seed.
//!
//! [`Raft::take_output`] returns the work that the caller must do next. Messages that must wait
//! until a write is durable are returned separately, in [`RaftOutput::after_persist`].
//!
//! Start reading at `raft.rs` and `role_state.rs` (the state), `inbound.rs` (message dispatch) and
//! `output.rs` (the contract with the caller). The protocol is specified in
//! `crates/consensus/raft/raft.md`, which comments cite as `raft.md 5.4`:
//!
//! | Sections | Subject | Modules |
//! | --- | --- | --- |
//! | 5 | Leader election | `campaign.rs` |
//! | 6 | Time | `timers.rs` |
//! | 7 | Following | `follower.rs` |
//! | 8 | Log replication | `leader.rs`, and `replicator.rs` for a single peer |
//! | 9 to 11 | Proposals, reads and transfers | `requests.rs`, `leader.rs`, `read_queue.rs` |
//!
//! # Terminology
//!
//! - The *backlog* consists of the log entries that have not been applied yet.
//! - A follower's *window* limits the appends that it has been sent but has not acknowledged.
//! - A member's *promises* are its votes and its acknowledgments of entries, which it must never
//!   forget.
//! - A member has *diverged* if its committed entries contradict the leader's log.
//!
//! # Compatibility
//!
//! The protocol matches go.etcd.io/raft v3.7 as etcd configures it, so upstream and Mainstay
//! members can form one cluster. Three details differ, none of which is visible to a peer:
//! - Vote requests are sent only after the candidate's own vote is durable. Otherwise a candidate
//!   that crashes could lead the same term twice.
//! - Appends, and heartbeats that confirm reads, are sent when the output is taken. All proposals
//!   and reads between two outputs share one message per follower.
//! - Even a single voter serves reads only after it has committed an entry in its own term.
//!
//! # Example
//!
//! ```
//! use mainstay_raft::{ConfState, HardState, InitialRaftLog, Raft, RaftConfig};
//! use mainstay_types::MemberId;
//!
//! let id = MemberId(1);
//! let conf = ConfState { voters: vec![id], ..ConfState::default() };
//! let config = RaftConfig::new(id);
//! let mut raft = Raft::new(config, HardState::default(), conf, InitialRaftLog::default())
//!     .expect("the initial state is valid");
//!
//! // A single voter becomes the leader as soon as its own vote is durable.
//! raft.campaign();
//! let output = raft.take_output();
//! raft.report_persisted(output.write_id);
//!
//! // The proposal follows the empty entry that every new leader appends.
//! raft.propose(bytes::Bytes::from_static(b"hello")).expect("the leader accepts proposals");
//! let output = raft.take_output();
//! assert_eq!(output.entries.len(), 2);
//!
//! // Both entries are committed once they are durable.
//! raft.report_persisted(output.write_id);
//! assert_eq!(raft.take_output().committed.len(), 2);
//! ```

mod campaign;
mod codec;
mod config;
mod error;
mod follower;
mod inbound;
mod leader;
mod log;
mod membership;
mod message;
mod outbox;
mod output;
mod raft;
mod read_queue;
mod read_window;
mod replica;
mod replicator;
mod requests;
mod role_state;
mod status;
mod timers;
mod types;
mod window;

pub use codec::ConfChangeDecodeError;
pub use config::{RaftConfig, RaftStartError};
pub use error::{ProposeError, StepError};
pub use log::InitialRaftLog;
pub use message::{Message, MessageKind};
pub use outbox::{LogRead, SoftState};
pub use output::RaftOutput;
pub use raft::Raft;
pub use read_window::{READ_WINDOW_MIN, ReadWindow};
pub use replica::ProgressState;
pub use status::{PeerStatus, RaftNodeStatus};
pub use types::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState,
    Entry, EntryKind, HardState, InitialVoter, ReadState, Role, Snapshot, WriteId,
};
