//! Cache of correct logins, which avoids most runs of bcrypt.
//!
//! An entry is a keyed hash of the user, its stored password and the given password. The key is
//! random for each process. After a password was changed, the stored password is different, so old
//! entries no longer match.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::{constant_time, hmac};
use mainstay_types::limits::{LOGIN_CACHED_FOR, LOGIN_IDLE_MAX, LOGINS_CACHED_MAX};

/// Keyed hash of a user, its stored password and a given password.
pub(crate) type LoginHash = [u8; 32];

/// Secret key for the hashes.
pub(crate) struct LoginHasher(hmac::Key);

impl LoginHasher {
    pub(crate) fn new(key: &[u8; 32]) -> LoginHasher {
        LoginHasher(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    pub(crate) fn of(&self, user: &str, stored: &[u8], shown: &str) -> LoginHash {
        let mut context = hmac::Context::with_key(&self.0);
        for part in [user.as_bytes(), stored, shown.as_bytes()] {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        let mut sum = [0; 32];
        sum.copy_from_slice(context.sign().as_ref());
        sum
    }
}

/// The last correct login of each user. The current time is an argument.
#[derive(Default)]
pub(crate) struct LoginCache(HashMap<Box<str>, CachedLogin>);

struct CachedLogin {
    sum: LoginHash,
    /// When bcrypt verified the password.
    since: Duration,
    /// When the entry was last used.
    used: Duration,
}

impl CachedLogin {
    fn is_good(&self, now: Duration) -> bool {
        now.saturating_sub(self.since) < LOGIN_CACHED_FOR
            && now.saturating_sub(self.used) < LOGIN_IDLE_MAX
    }
}

impl LoginCache {
    /// Stores a login that bcrypt has verified.
    pub(crate) fn add(&mut self, user: &str, sum: LoginHash, now: Duration) {
        if self.0.len() >= LOGINS_CACHED_MAX && !self.0.contains_key(user) {
            self.remove_expired(now);
            if self.0.len() >= LOGINS_CACHED_MAX {
                let mut times: Vec<Duration> = self.0.values().map(|right| right.used).collect();
                let eighth = times.len() / 8;
                let (_, cut, _) = times.select_nth_unstable(eighth);
                let cut = *cut;
                self.0.retain(|_, right| right.used > cut);
            }
        }
        self.0.insert(user.into(), CachedLogin { sum, since: now, used: now });
    }

    /// Returns whether the login was verified recently.
    pub(crate) fn contains(&mut self, user: &str, sum: &LoginHash, now: Duration) -> bool {
        let Some(right) = self.0.get_mut(user).filter(|right| right.is_good(now)) else {
            return false;
        };
        let same = constant_time::verify_slices_are_equal(&right.sum, sum).is_ok();
        if same {
            right.used = now;
        }
        same
    }

    /// Removes expired entries.
    pub(crate) fn remove_expired(&mut self, now: Duration) {
        self.0.retain(|_, right| right.is_good(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_in_everything_is_right() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut known = LoginCache::default();
        let at = Duration::from_secs;
        known.add("alice", hasher.of("alice", b"hash", "secret"), at(1));
        assert!(known.contains("alice", &hasher.of("alice", b"hash", "secret"), at(2)));
        for (user, stored, shown) in [
            ("alice", "hash", "Secret"),
            ("alice", "other", "secret"),
            ("alice", "hashs", "ecret"),
            ("bob", "hash", "secret"),
        ] {
            let sum = hasher.of(user, stored.as_bytes(), shown);
            assert!(!known.contains(user, &sum, at(2)), "{user} {stored} {shown}");
            assert!(!known.contains("alice", &sum, at(2)), "{user} {stored} {shown}");
        }
        assert_ne!(LoginHasher::new(&[8; 32]).of("a", b"h", "s"), hasher.of("a", b"h", "s"));
    }

    #[test]
    fn cached_logins_expire() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut known = LoginCache::default();
        let sum = hasher.of("alice", b"hash", "secret");
        let mut now = Duration::from_secs(1);
        known.add("alice", sum, now);
        assert!(!known.contains("alice", &sum, now + LOGIN_IDLE_MAX), "not used for long");
        let mut asked = 0;
        while known.contains("alice", &sum, now) {
            now += LOGIN_IDLE_MAX / 2;
            asked += 1;
        }
        assert!(asked > 1 && now >= LOGIN_CACHED_FOR, "{asked} times until {now:?}");
    }

    #[test]
    fn there_is_a_bound() {
        let hasher = LoginHasher::new(&[7; 32]);
        let mut known = LoginCache::default();
        let sum = hasher.of("x", b"h", "s");
        for n in 0..2 * LOGINS_CACHED_MAX as u64 {
            known.add(&format!("user{n}"), sum, Duration::from_micros(n));
        }
        assert!(known.0.len() <= LOGINS_CACHED_MAX);
        let last = format!("user{}", 2 * LOGINS_CACHED_MAX - 1);
        assert!(known.contains(&last, &sum, Duration::from_secs(1)));
    }
}
