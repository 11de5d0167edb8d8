//! Leases: the replicated table, and the leader's expiry timer.
//!
//! [`LeaseTable`] is replicated state: the leases, their TTLs, and the attached keys. The table
//! uses no clock, so every member that applies the same log has the same table. Only the leader has
//! a [`LeaseTimer`], which tracks when each lease expires. Start reading at [`LeaseTable`].
//!
//! A new leader restarts the countdown of every lease. To keep leader changes from extending a
//! lease indefinitely, the leader can record the remaining TTL in the Raft log. That record is a
//! lease *checkpoint*, and the next leader counts down from it.
//!
//! The crate does not depend on Raft, storage or a clock. The caller passes in the current time,
//! as the duration since a fixed point of its choice.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use mainstay_lease::{LeaseTable, LeaseTimer, LeaseTimerOptions};
//! use mainstay_types::LeaseId;
//!
//! let id = LeaseId(7);
//! let mut table = LeaseTable::new(2);
//! table.grant(id, 10)?;
//! table.attach(id, b"lock");
//!
//! // The leader detects the expiry, and every member then applies the revocation.
//! let retry_interval = Duration::from_secs(7);
//! let options = LeaseTimerOptions { retry_interval, checkpoint_interval: None };
//! let now = Duration::ZERO;
//! let mut timer = LeaseTimer::for_new_leader(options, now, Duration::ZERO, table.leases());
//! assert_eq!(timer.poll_expired(Duration::from_secs(10), 100), [id]);
//! assert_eq!(table.revoke(id), Some(vec!["lock".into()]));
//! # Ok::<(), mainstay_lease::GrantError>(())
//! ```

mod attachments;
mod lease_table;
mod timer;

pub use lease_table::{GrantError, Lease, LeaseTable};
pub use timer::{LeaseRenewal, LeaseTimer, LeaseTimerOptions, LeaseTtl, TtlCheckpoint};
