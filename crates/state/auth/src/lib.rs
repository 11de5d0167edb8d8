//! Users, roles and permissions on key ranges, as replicated state.
//!
//! Start with [`AuthStore`], which holds the users, the roles, the auth revision, and whether
//! authentication is enabled. Log entries change this state, and each change adds rows to the
//! entry's batch. The rows are byte-for-byte identical to what etcd 3.7.1 writes.
//!
//! Permission checks decide the effect of an entry on every member, so they must give the same
//! results as etcd's checks at apply time, even for invalid ranges. Mainstay's own stricter rules
//! are enforced elsewhere, before a request is proposed.
//!
//! This crate must stay deterministic: it uses no I/O, clock or randomness. It also knows nothing
//! about tokens, which are not replicated state and are handled by the server.
//!
//! # Examples
//!
//! ```
//! use mainstay_auth::{AuthError, AuthInfo, AuthStore};
//! use mainstay_backend::Batch;
//! use mainstay_proto::etcdserverpb::AuthUserAddRequest;
//! use mainstay_types::{Index, Term};
//!
//! let mut auth = AuthStore::default();
//! let mut batch = Batch::new((Index(1), Term(1)));
//!
//! let request = AuthUserAddRequest { name: "root".into(), ..Default::default() };
//! auth.add_user(&request, &mut batch)?;
//! auth.grant_role("root", "root", &mut batch)?;
//! auth.enable(&mut batch)?;
//!
//! let root = AuthInfo { user: "root".into(), revision: auth.revision() };
//! assert_eq!(auth.check_admin(&root), Ok(()));
//! assert_eq!(auth.check_admin(&AuthInfo::default()), Err(AuthError::UserEmpty));
//! # Ok::<(), AuthError>(())
//! ```

mod auth;
mod auth_info;
mod error;
mod gosort;
mod intervals;
mod password;
mod row;

pub use auth::{AuthStore, StoredPassword};
pub use auth_info::AuthInfo;
pub use error::{AuthError, AuthRowError};
pub use intervals::PermissionRanges;
pub use row::AuthRows;
