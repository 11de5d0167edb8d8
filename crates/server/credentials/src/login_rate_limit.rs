//! Rate limit for password guesses.
//!
//! The limit applies to each user from each [`ClientOrigin`]. There is no limit for a user from all
//! origins together, because an attacker could then lock the user out. A password counts once,
//! however often it is tried. So a client with an old password locks out none of its neighbours.
//! Correct passwords do not count.

use std::collections::hash_map::RandomState;
use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use mainstay_protection::Limit;
use mainstay_types::limits::{GUESSES_INTERVAL, GUESSES_REMEMBERED_MAX};

use crate::login_cache::LoginHash;
use crate::origin::ClientOrigin;

/// An origin, and a hash of a user's name, which may be long.
pub(crate) type Guesser = (ClientOrigin, u64);

/// Recent guesses. The current time is an argument.
#[derive(Default)]
pub(crate) struct LoginRateLimit {
    names: RandomState,
    /// Each guess moves the time of its guesser into the future. A guesser that is too far ahead
    /// is refused.
    next_free_at: HashMap<Guesser, Duration>,
    /// Logins that were counted and are not known to be correct.
    counted: HashSet<LoginHash>,
}

impl LoginRateLimit {
    pub(crate) fn guesser(&self, from: ClientOrigin, user: &str) -> Guesser {
        (from, self.names.hash_one(user))
    }

    /// Returns whether `guesser` may try `login`.
    pub(crate) fn allows(&self, guesser: Guesser, login: &LoginHash, now: Duration) -> bool {
        let paid_at = self.next_free_at.get(&guesser).copied().unwrap_or_default();
        let burst = u32::try_from(Limit::PasswordGuesses.get()).unwrap_or(u32::MAX);
        self.counted.contains(login)
            || paid_at.saturating_sub(now) + GUESSES_INTERVAL <= GUESSES_INTERVAL * burst
    }

    /// Counts a login before its password is checked, unless it was counted before.
    pub(crate) fn record(&mut self, guesser: Guesser, login: LoginHash, now: Duration) {
        if self.counted.len() >= GUESSES_REMEMBERED_MAX {
            self.counted.clear();
        }
        if !self.counted.insert(login) {
            return;
        }
        if self.next_free_at.len() >= GUESSES_REMEMBERED_MAX {
            self.evict(now);
        }
        let paid_at = self.next_free_at.entry(guesser).or_insert(now);
        *paid_at = (*paid_at).max(now) + GUESSES_INTERVAL;
    }

    /// Takes a login back, because its password was correct.
    pub(crate) fn refund(&mut self, guesser: Guesser, login: &LoginHash, now: Duration) {
        self.counted.remove(login);
        if let Some(paid_at) = self.next_free_at.get_mut(&guesser) {
            *paid_at = paid_at.saturating_sub(GUESSES_INTERVAL);
            if *paid_at <= now {
                self.next_free_at.remove(&guesser);
            }
        }
    }

    /// Removes all guessers whose time has passed. If that is not enough, removes the half whose
    /// time passes first.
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

#[cfg(test)]
mod tests {
    use mainstay_types::limits::GUESSES_BURST;

    use super::*;

    const HERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 1]);
    const THERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 2]);
    const NOW: Duration = Duration::from_secs(5);

    fn login(number: u32) -> LoginHash {
        std::array::from_fn(|at| number.to_be_bytes()[at % 4])
    }

    /// Returns a limit at which alice's guesses from here are used up.
    fn used_up() -> (LoginRateLimit, Guesser) {
        let mut guesses = LoginRateLimit::default();
        let alice = guesses.guesser(HERE, "alice");
        for n in 0..GUESSES_BURST {
            assert!(guesses.allows(alice, &login(n), NOW), "{n}");
            guesses.record(alice, login(n), NOW);
        }
        (guesses, alice)
    }

    #[test]
    fn wrong_passwords_do_not_lock_out_other_origins_or_users() {
        let ((mut guesses, alice), new) = (used_up(), login(100));
        assert!(!guesses.allows(alice, &new, NOW));
        assert!(guesses.allows(guesses.guesser(THERE, "alice"), &new, NOW));
        assert!(guesses.allows(guesses.guesser(HERE, "bob"), &new, NOW));
        let later = NOW + GUESSES_INTERVAL;
        assert!(guesses.allows(alice, &new, later), "one more as time goes by");
        guesses.record(alice, new, later);
        assert!(!guesses.allows(alice, &login(101), later), "and no other");
    }

    #[test]
    fn correct_passwords_do_not_count() {
        let mut guesses = LoginRateLimit::default();
        let alice = guesses.guesser(HERE, "alice");
        guesses.record(alice, login(1), NOW);
        guesses.refund(alice, &login(1), NOW);
        assert!(guesses.next_free_at.is_empty() && guesses.counted.is_empty());
    }

    #[test]
    fn there_is_a_bound_and_the_worst_are_remembered() {
        let (mut guesses, alice) = used_up();
        for n in 0..2 * GUESSES_REMEMBERED_MAX as u32 {
            guesses.record((ClientOrigin::V4(n.to_be_bytes()), 0), login(100 + n), NOW);
        }
        assert!(guesses.next_free_at.len().max(guesses.counted.len()) <= GUESSES_REMEMBERED_MAX);
        assert!(!guesses.allows(alice, &login(99), NOW));
    }
}
