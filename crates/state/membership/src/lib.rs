//! Members, learners and the cluster version.
//!
//! Start with [`Membership`], the replicated state. It is loaded from database rows and changed
//! only by applied entries. [`reconfigure`] has the checks that run before a change is proposed,
//! and [`versions`] has the rules for upgrades and downgrades.
//!
//! The JSON in rows, configuration changes and `.snap` files is byte-for-byte identical to the
//! output of Go's `encoding/json` (see [`mainstay_types::gojson`]).
//!
//! This crate must not depend on storage, the network or a clock. Callers write the rows, and pass
//! in what they know about other members.
//!
//! # Examples
//!
//! ```
//! use mainstay_membership::{Member, Membership, MembershipChange};
//! use mainstay_types::MemberId;
//!
//! let voter = Member { id: MemberId(1), ..Member::default() };
//! let learner = Member { id: MemberId(2), is_learner: true, ..Member::default() };
//! let mut membership = Membership::new([voter, learner]);
//!
//! let change = MembershipChange::Promote(MemberId(2));
//! let max_learners = 1;
//! assert_eq!(membership.validate(&change, max_learners), Ok(()));
//!
//! membership.apply(change);
//! assert_eq!(membership.voters(), [MemberId(1), MemberId(2)]);
//! ```

mod id;
mod member;
mod membership;
pub mod reconfigure;
mod v2;
pub mod versions;

pub use id::{cluster_id, member_id, parse_member_id};
pub use member::{ClusterDowngrade, Member, MembershipChange, MembershipDecodeError};
pub use membership::{
    Membership, MembershipChangeError, MembershipRowError, PublishedAttributes,
    UpdateAttributesError,
};
pub use v2::{V2Snapshot, V2StoreError};
