//! Leases: the replicated table, and the leader's expiry timer.
//!
//! [`LeaseTable`] is replicated state: the leases, their TTLs, and the attached keys. The table
//! uses no clock, so every member that applies the same log has the same table. Only the leader has
//! a [`LeaseTimer`], which tracks when each lease expires. Start reading at [`LeaseTable`].
//!
//! The crate does not depend on Raft, storage or a clock. The caller passes in the current time,
//! as the duration since a fixed point of its choice.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use mainstay_lease::{LeaseTable, Timer, TimerOptions};
//! use mainstay_types::LeaseId;
//!
//! let id = LeaseId(7);
//! let mut table = LeaseTable::new(2);
//! table.grant(id, 10)?;
//! table.attach(id, b"lock");
//!
//! // The leader detects the expiry, and every member then applies the revocation.
//! let options = TimerOptions { retry: Duration::from_secs(7), checkpoint_every: None };
//! let mut timer = Timer::promote(options, Duration::ZERO, Duration::ZERO, table.leases());
//! assert_eq!(timer.expired(Duration::from_secs(10), 100), [id]);
//! assert_eq!(table.revoke(id), Some(vec!["lock".into()]));
//! # Ok::<(), mainstay_lease::GrantError>(())
//! ```

mod lease_table;
mod timer;

pub use lease_table::{GrantError, Lease, LeaseTable};
pub use timer::{LeaseRenewal, LeaseTimer, LeaseTimerOptions, TtlCheckpoint};
