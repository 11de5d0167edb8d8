//! The member state machine: raft, with queues for proposals and reads that wait for a leader, and
//! a policy for snapshots.
//!
//! [`MemberCore`] is pure. Every event is an [`Input`], and every action is an [`Effect`]. A driver
//! feeds all waiting inputs, then flushes. All proposals of a turn share one [`Effect::Persist`]
//! and one message per follower.
//!
//! ```
//! use mainstay_raft_node::{Effect, Input, MemberCore, MemberConfig};
//! use mainstay_raft::{ConfState, HardState, LogStart};
//! use mainstay_types::MemberId;
//!
//! let me = MemberId(1);
//! let conf = ConfState { voters: vec![me], ..ConfState::default() };
//! let config = MemberConfig::new(me);
//! let mut member =
//!     MemberCore::new(config, HardState::default(), conf, LogStart::default()).expect("fits");
//! let mut effects = Vec::new();
//! member.flush(&mut effects); // a lone voter campaigns at once
//! for effect in effects {
//!     if let Effect::Persist { mark, .. } = effect {
//!         member.feed(Input::Persisted(mark));
//!     }
//! }
//! assert_eq!(member.status().leader, Some(me));
//! ```

mod effect;
mod followers;
mod input;
mod member;
mod policy;
mod proposals;
mod read_requests;
mod snapshot_backoff;

pub use effect::{Effect, RefuseReason};
pub use input::Input;
pub use member::{MemberCore, Memory};
pub use policy::MemberConfig;
