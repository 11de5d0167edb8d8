//! Keeps this member's simple tokens consistent with the replicated auth state.

use mainstay_apply::TokenChange;

use super::Applier;

impl Applier {
    pub(super) fn apply_token_change(&self, change: &TokenChange) {
        let Some(tokens) = &self.shared.tokens else { return };
        match change {
            TokenChange::Issued { user, token } => {
                tokens.issue(user, &token.0, self.shared.clock.now());
            }
            TokenChange::InvalidatedForUser(user) => tokens.revoke_user(user),
            TokenChange::InvalidatedAll => tokens.revoke_all(),
        }
    }

    /// Revokes the tokens of users that an installed snapshot has deleted or given a new password,
    /// because it skips the entries that would have done so. Must be called before the snapshot is
    /// published.
    pub(super) fn revoke_stale_tokens(&self) {
        let Some(tokens) = &self.shared.tokens else { return };
        let old_auth = self.shared.published.auth();
        let new_auth = self.state_machine.auth();
        for user in tokens.users() {
            if old_auth.stored_password(&user) != new_auth.stored_password(&user) {
                tokens.revoke_user(&user);
            }
        }

        if !new_auth.is_enabled() {
            tokens.revoke_all();
        }
    }
}
