//! Rate limits for wrong passwords.
//!
//! There are two limits: for each user from each [`ClientOrigin`], and for each origin. There is no
//! limit for a user from all origins together, because an attacker could then lock the user out.
//! Correct passwords do not count. A login that is in the cache of correct logins needs only the
//! first limit. Without that limit, an attacker could test passwords against the cache.

use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hash};
use std::time::Duration;

use mainstay_types::limits::{
    GUESSES_BURST, GUESSES_INTERVAL, GUESSES_OF_ORIGIN_BURST, GUESSES_OF_ORIGIN_INTERVAL,
    GUESSES_REMEMBERED_MAX,
};

use crate::origin::ClientOrigin;

/// Recent wrong passwords. The current time is an argument.
#[derive(Default)]
pub(crate) struct LoginRateLimit {
    names: RandomState,
    /// Limit by origin and a hash of the user's name, which may be long.
    of_user: RateLimiter<(ClientOrigin, u64)>,
    of_origin: RateLimiter<ClientOrigin>,
}

/// Rate limiter. Each guess moves the time of its key into the future. A key that is too far ahead
/// has to wait.
struct RateLimiter<K> {
    next_free_at: HashMap<K, Duration>,
}

impl<K> Default for RateLimiter<K> {
    fn default() -> Self {
        RateLimiter { next_free_at: HashMap::new() }
    }
}

impl<K: Hash + Eq> RateLimiter<K> {
    fn allows(&self, key: &K, (burst, interval): (u32, Duration), now: Duration) -> bool {
        let paid_at = self.next_free_at.get(key).copied().unwrap_or_default();
        paid_at.saturating_sub(now) + interval <= interval * burst
    }

    fn add(&mut self, key: K, interval: Duration, now: Duration) {
        if self.next_free_at.len() >= GUESSES_REMEMBERED_MAX
            && !self.next_free_at.contains_key(&key)
        {
            self.evict(now);
        }
        let paid_at = self.next_free_at.entry(key).or_insert(now);
        *paid_at = (*paid_at).max(now) + interval;
    }

    fn refund(&mut self, key: &K, interval: Duration, now: Duration) {
        if let Some(paid_at) = self.next_free_at.get_mut(key) {
            *paid_at = paid_at.saturating_sub(interval);
            if *paid_at <= now {
                self.next_free_at.remove(key);
            }
        }
    }

    /// Removes all keys whose time has passed. If that is not enough, removes the half whose time
    /// passes first.
    fn evict(&mut self, now: Duration) {
        self.next_free_at.retain(|_, paid_at| *paid_at > now);
        if self.next_free_at.len() < GUESSES_REMEMBERED_MAX {
            return;
        }
        let mut times: Vec<Duration> = self.next_free_at.values().copied().collect();
        let half = times.len() / 2;
        let (_, median, _) = times.select_nth_unstable(half);
        let median = *median;
        self.next_free_at.retain(|_, paid_at| *paid_at > median);
    }
}

const OF_USER: (u32, Duration) = (GUESSES_BURST, GUESSES_INTERVAL);
const OF_ORIGIN: (u32, Duration) = (GUESSES_OF_ORIGIN_BURST, GUESSES_OF_ORIGIN_INTERVAL);

impl LoginRateLimit {
    fn key(&self, from: ClientOrigin, user: &str) -> (ClientOrigin, u64) {
        (from, self.names.hash_one(user))
    }

    /// Returns whether this origin may try one more password of this user.
    pub(crate) fn allows(&self, from: ClientOrigin, user: &str, now: Duration) -> bool {
        self.of_user.allows(&self.key(from, user), OF_USER, now)
    }

    /// Counts an attempt before the password is checked. Returns `false` if a limit is reached.
    pub(crate) fn try_record(&mut self, from: ClientOrigin, user: &str, now: Duration) -> bool {
        let key = self.key(from, user);
        if !self.of_user.allows(&key, OF_USER, now) || !self.of_origin.allows(&from, OF_ORIGIN, now)
        {
            return false;
        }
        self.of_user.add(key, GUESSES_INTERVAL, now);
        self.of_origin.add(from, GUESSES_OF_ORIGIN_INTERVAL, now);
        true
    }

    /// Takes an attempt back, because the password was correct or was not checked.
    pub(crate) fn refund(&mut self, from: ClientOrigin, user: &str, now: Duration) {
        let key = self.key(from, user);
        self.of_user.refund(&key, GUESSES_INTERVAL, now);
        self.of_origin.refund(&from, GUESSES_OF_ORIGIN_INTERVAL, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 1]);
    const THERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 2]);

    #[test]
    fn wrong_passwords_do_not_lock_out_other_origins_or_users() {
        let (mut guesses, now) = (LoginRateLimit::default(), Duration::from_secs(5));
        for n in 0..GUESSES_BURST {
            assert!(guesses.try_record(HERE, "alice", now), "{n}");
        }
        assert!(!guesses.try_record(HERE, "alice", now));
        assert!(!guesses.allows(HERE, "alice", now));
        assert!(guesses.allows(THERE, "alice", now) && guesses.try_record(THERE, "alice", now));
        assert!(guesses.allows(HERE, "bob", now) && guesses.try_record(HERE, "bob", now));
        let later = now + GUESSES_INTERVAL;
        assert!(guesses.try_record(HERE, "alice", later), "one more as time goes by");
        assert!(!guesses.try_record(HERE, "alice", later), "and no other");
    }

    #[test]
    fn many_names_from_one_place_are_bounded_too() {
        let (mut guesses, now) = (LoginRateLimit::default(), Duration::from_secs(5));
        let counted = (0..10 * GUESSES_OF_ORIGIN_BURST)
            .filter(|n| guesses.try_record(HERE, &format!("user{n}"), now));
        assert_eq!(counted.count(), GUESSES_OF_ORIGIN_BURST as usize);
        assert!(guesses.allows(HERE, "alice", now), "a password known to be right passes");
        assert!(!guesses.try_record(HERE, "alice", now));
        assert!(guesses.try_record(THERE, "alice", now));
    }

    #[test]
    fn correct_passwords_do_not_count() {
        let (mut guesses, now) = (LoginRateLimit::default(), Duration::from_secs(5));
        for _ in 0..10 * GUESSES_OF_ORIGIN_BURST {
            assert!(guesses.try_record(HERE, "alice", now));
            guesses.refund(HERE, "alice", now);
        }
        assert!(
            guesses.of_user.next_free_at.is_empty() && guesses.of_origin.next_free_at.is_empty()
        );
    }

    #[test]
    fn there_is_a_bound_and_the_worst_are_remembered() {
        let (mut guesses, now) = (LoginRateLimit::default(), Duration::from_secs(5));
        for _ in 0..GUESSES_BURST {
            assert!(guesses.try_record(HERE, "alice", now));
        }
        for n in 0..2 * GUESSES_REMEMBERED_MAX as u32 {
            assert!(guesses.try_record(ClientOrigin::V4(n.to_be_bytes()), "alice", now), "{n}");
        }
        assert!(guesses.of_user.next_free_at.len() <= GUESSES_REMEMBERED_MAX);
        assert!(guesses.of_origin.next_free_at.len() <= GUESSES_REMEMBERED_MAX);
        assert!(!guesses.try_record(HERE, "alice", now));
    }
}
