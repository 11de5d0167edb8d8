//! A member's Raft node. It wraps Raft with a snapshot policy, and with queues for proposals and
//! reads that are waiting for a leader.
//!
//! Start with [`RaftNode`], a pure state machine that must not depend on disks, sockets, clocks
//! or the contents of client requests. Every event is a [`RaftInput`], and every action is an
//! [`Effect`]. The runtime feeds all pending inputs and then flushes, so that the proposals among
//! them share one [`Effect::Persist`] and one message per follower.
//!
//! The *backlog* consists of the log entries that have not been applied yet, and the *applier* is
//! the runtime's thread that applies them.
//!
//! *Maintenance* is the work that keeps a cluster healthy, such as compactions and membership
//! changes. It never waits for client writes; see `docs/design/memory.md`.
//!
//! ```
//! use mainstay_raft::{ConfState, HardState, InitialRaftLog};
//! use mainstay_raft_node::{Effect, RaftInput, RaftNode, RaftNodeConfig};
//! use mainstay_types::MemberId;
//!
//! let id = MemberId(1);
//! let conf_state = ConfState { voters: vec![id], ..ConfState::default() };
//! let config = RaftNodeConfig::new(id);
//! let initial_log = InitialRaftLog::default();
//! let mut node = RaftNode::new(config, HardState::default(), conf_state, initial_log)
//!     .expect("the initial state is consistent");
//!
//! // A lone voter campaigns immediately, and wins once its vote is durable.
//! let mut effects = Vec::new();
//! node.flush(&mut effects);
//! for effect in effects {
//!     if let Effect::Persist { write_id, .. } = effect {
//!         node.feed(RaftInput::Persisted(write_id));
//!     }
//! }
//! assert_eq!(node.status().leader, Some(id));
//! ```

mod ack_filter;
mod availability;
mod bound_proposals;
mod effect;
mod followers;
mod input;
mod node;
mod policy;
mod proposals;
mod read_requests;
mod snapshot_backoff;

pub use availability::Unavailability;
pub use effect::{Effect, RefuseReason};
pub use input::RaftInput;
pub use node::{RaftMemoryUsage, RaftNode};
pub use policy::RaftNodeConfig;
pub use proposals::{MAINTENANCE_BYTES_MAX, take_maintenance};
