//! Users, roles and tokens, as of the last applied entry.

use std::sync::Arc;

use mainstay_apply::AuthStore;
use tokio::sync::watch;

use super::MemberHandle;

impl MemberHandle {
    /// Returns whether clients are required to authenticate.
    pub fn auth_enabled(&self) -> bool {
        self.shared.published.is_auth_enabled()
    }

    /// Returns the users, roles and authentication status as of the last applied entry.
    pub fn auth(&self) -> Arc<AuthStore> {
        self.shared.published.auth()
    }

    /// Returns a counter that changes whenever [`MemberHandle::auth`] does. After a change,
    /// [`MemberHandle::auth`] returns the new state.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.shared.published.subscribe_to_auth_changes()
    }

    /// Returns the user that a simple token belongs to, and resets the token's TTL. Returns `None`
    /// if the token is unknown or simple tokens are not in use.
    pub fn authenticate_simple_token(&self, token: &str) -> Option<Arc<str>> {
        let shared = &self.shared;
        shared.tokens.as_ref()?.authenticate(token, shared.clock.now())
    }

    /// Returns whether clients use simple tokens, which are issued through the Raft log.
    pub fn has_simple_tokens(&self) -> bool {
        self.shared.tokens.is_some()
    }
}
