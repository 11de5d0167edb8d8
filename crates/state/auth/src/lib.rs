//! Users, roles and permissions on key ranges, as replicated state.
//!
//! [`Auth`] is the whole state: users, roles, the auth revision, and whether authentication is
//! enabled. Log entries change the state, and each change adds rows to the entry's batch. The rows
//! are byte for byte those of etcd 3.7.1. Permission checks have the same results as etcd's checks
//! at apply, including those for invalid ranges. The results must be equal because they decide the
//! effect of an entry on every member. Stricter rules of our own are checked before a proposal.
//!
//! Tokens are not replicated state. The server handles the parts of an entry that concern tokens.

mod auth;
mod auth_info;
mod error;
mod gosort;
mod intervals;
mod password;
mod row;

pub use auth::{Auth, Password};
pub use auth_info::AuthInfo;
pub use error::{AuthError, RowError};
pub use intervals::Intervals;
pub use row::Rows;
