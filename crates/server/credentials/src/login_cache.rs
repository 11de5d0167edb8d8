//! Cache of successful logins, which avoids most bcrypt runs.
//!
//! An entry is a keyed hash of the user name, the stored password hash and the supplied password.
//! The key is random for each process. Changing a password changes the stored hash, so old entries
//! no longer match.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::{constant_time, hmac};
use mainstay_types::limits::{LOGIN_CACHE_TTL, LOGIN_IDLE_MAX, LOGINS_CACHED_MAX};

/// Keyed hash of a user name, the stored password hash and the supplied password.
pub(crate) type LoginHash = [u8; 32];

/// Computes login hashes with a secret HMAC key.
pub(crate) struct LoginHasher(hmac::Key);

impl LoginHasher {
    pub(crate) fn new(key: &[u8; 32]) -> LoginHasher {
        LoginHasher(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    pub(crate) fn hash(&self, user: &str, stored_hash: &[u8], password: &str) -> LoginHash {
        let mut context = hmac::Context::with_key(&self.0);
        // Length prefixes keep the boundaries between the parts unambiguous.
        for part in [user.as_bytes(), stored_hash, password.as_bytes()] {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }

        let mut login_hash = [0; 32];
        login_hash.copy_from_slice(context.sign().as_ref());
        login_hash
    }
}

/// The last successful login of each user. Callers pass in the current time.
#[derive(Default)]
pub(crate) struct LoginCache {
    logins: HashMap<Box<str>, CachedLogin>,
}

struct CachedLogin {
    login_hash: LoginHash,
    /// When bcrypt verified the password.
    verified_at: Duration,
    last_used_at: Duration,
}

impl CachedLogin {
    fn is_fresh(&self, now: Duration) -> bool {
        now.saturating_sub(self.verified_at) < LOGIN_CACHE_TTL
            && now.saturating_sub(self.last_used_at) < LOGIN_IDLE_MAX
    }
}

impl LoginCache {
    /// Stores a login that bcrypt has verified.
    pub(crate) fn insert(&mut self, user: &str, login_hash: LoginHash, now: Duration) {
        if self.logins.len() >= LOGINS_CACHED_MAX && !self.logins.contains_key(user) {
            self.remove_expired(now);
            if self.logins.len() >= LOGINS_CACHED_MAX {
                // Evict the least recently used eighth of the entries.
                let mut use_times: Vec<Duration> =
                    self.logins.values().map(|login| login.last_used_at).collect();
                let cutoff_index = use_times.len() / 8;
                let (_, &mut cutoff, _) = use_times.select_nth_unstable(cutoff_index);
                self.logins.retain(|_, login| login.last_used_at > cutoff);
            }
        }

        self.logins
            .insert(user.into(), CachedLogin { login_hash, verified_at: now, last_used_at: now });
    }

    /// Returns whether the login was verified recently. A hit resets the entry's idle time.
    pub(crate) fn contains(&mut self, user: &str, login_hash: &LoginHash, now: Duration) -> bool {
        let Some(login) = self.logins.get_mut(user).filter(|login| login.is_fresh(now)) else {
            return false;
        };

        let is_match =
            constant_time::verify_slices_are_equal(&login.login_hash, login_hash).is_ok();
        if is_match {
            login.last_used_at = now;
        }
        is_match
    }

    pub(crate) fn remove_expired(&mut self, now: Duration) {
        self.logins.retain(|_, login| login.is_fresh(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_cache_hit_requires_same_user_hash_and_password() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut cache = LoginCache::default();
        let secs = Duration::from_secs;
        cache.insert("alice", hasher.hash("alice", b"hash", "secret"), secs(1));

        assert!(cache.contains("alice", &hasher.hash("alice", b"hash", "secret"), secs(2)));

        for (user, stored_hash, password) in [
            ("alice", "hash", "Secret"),
            ("alice", "other", "secret"),
            ("alice", "hashs", "ecret"),
            ("bob", "hash", "secret"),
        ] {
            let login_hash = hasher.hash(user, stored_hash.as_bytes(), password);
            assert!(!cache.contains(user, &login_hash, secs(2)), "{user} {stored_hash} {password}");
            assert!(
                !cache.contains("alice", &login_hash, secs(2)),
                "{user} {stored_hash} {password}"
            );
        }

        assert_ne!(LoginHasher::new(&[8; 32]).hash("a", b"h", "s"), hasher.hash("a", b"h", "s"));
    }

    #[test]
    fn cached_logins_expire() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut cache = LoginCache::default();
        let login_hash = hasher.hash("alice", b"hash", "secret");
        let mut now = Duration::from_secs(1);
        cache.insert("alice", login_hash, now);
        assert!(!cache.contains("alice", &login_hash, now + LOGIN_IDLE_MAX), "idle entry expires");

        // An entry that is used regularly also expires eventually.
        let mut hit_count = 0;
        while cache.contains("alice", &login_hash, now) {
            now += LOGIN_IDLE_MAX / 2;
            hit_count += 1;
        }
        assert!(hit_count > 1 && now >= LOGIN_CACHE_TTL, "{hit_count} hits until {now:?}");
    }

    #[test]
    fn login_cache_size_is_bounded() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut cache = LoginCache::default();
        let login_hash = hasher.hash("x", b"h", "s");
        for n in 0..2 * LOGINS_CACHED_MAX as u64 {
            cache.insert(&format!("user{n}"), login_hash, Duration::from_micros(n));
        }

        assert!(cache.logins.len() <= LOGINS_CACHED_MAX);
        let last_user = format!("user{}", 2 * LOGINS_CACHED_MAX - 1);
        assert!(cache.contains(&last_user, &login_hash, Duration::from_secs(1)));
    }
}
