//! Members, learners and the cluster version.
//!
//! [`Membership`] is replicated state. The state is loaded from rows, and only applied entries
//! change it. The JSON of rows, configuration changes and `.snap` files is byte for byte that of
//! Go's `encoding/json` ([`mainstay_types::gojson`]).

mod id;
mod member;
mod membership;
pub mod reconfigure;
mod v2;
pub mod versions;

pub use id::{cluster_id, member_id, parse_member_id};
pub use member::{Change, ChangeError, Downgrade, Member};
pub use membership::{Attributes, Membership, RowError, UpdateAttributesError, ValidateError};
pub use v2::{V2Error, V2Snapshot};
