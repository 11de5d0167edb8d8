//! Simple tokens: 16 random letters, a dot, and the log index at which the token was made.
//!
//! Every member stores a token when it applies the entry. Tokens that were not used on this member
//! for the time of `--auth-token-ttl` are removed.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_limits::Limit;
use parking_lot::RwLock;

/// The simple tokens that a member knows. The current time is an argument: the member's clock, from
/// any starting point.
#[derive(Debug)]
pub struct SimpleTokens {
    ttl: Duration,
    table: RwLock<TokenTable>,
}

#[derive(Default)]
struct TokenTable {
    tokens: HashMap<Box<str>, Entry>,
    /// Number of tokens of each user. Voiding a user without tokens is then cheap.
    counts_by_user: BTreeMap<Arc<str>, usize>,
}

/// Leaves out the tokens.
impl std::fmt::Debug for TokenTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenTable").field("tokens", &self.tokens.len()).finish()
    }
}

struct Entry {
    user: Arc<str>,
    /// Time until which the token is valid, in milliseconds of the member's clock.
    until: AtomicU64,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl SimpleTokens {
    /// Makes an empty set. A `ttl` of zero means etcd's default of 300 s.
    pub fn new(ttl: Duration) -> SimpleTokens {
        let ttl = if ttl.is_zero() { Duration::from_secs(300) } else { ttl };
        SimpleTokens { ttl, table: RwLock::default() }
    }

    /// Stores a token that a log entry has created for a user.
    pub fn issue(&self, user: &str, token: &str, now: Duration) {
        let until = AtomicU64::new(millis(now.saturating_add(self.ttl)));
        let mut known = self.table.write();
        if known.tokens.len() >= Limit::SimpleTokens.size() {
            known.evict(millis(now));
        }
        let held = known.counts_by_user.get_key_value(user).map(|(user, _)| Arc::clone(user));
        let user = held.unwrap_or_else(|| user.into());
        if known.tokens.insert(token.into(), Entry { user: Arc::clone(&user), until }).is_none() {
            *known.counts_by_user.entry(user).or_default() += 1;
        }
    }

    /// Returns the user of a token, and extends the token's lifetime. Returns `None` if the token
    /// is unknown or expired.
    pub fn user_of(&self, token: &str, now: Duration) -> Option<Arc<str>> {
        let known = self.table.read();
        let entry = known.tokens.get(token)?;
        let now_ms = millis(now);
        if entry.until.load(Ordering::Relaxed) < now_ms {
            return None;
        }
        entry.until.store(millis(now.saturating_add(self.ttl)), Ordering::Relaxed);
        Some(Arc::clone(&entry.user))
    }

    /// Removes all tokens of a user, whose password was changed or who was deleted.
    pub fn revoke_user(&self, user: &str) {
        let mut known = self.table.write();
        if known.counts_by_user.remove(user).is_some() {
            known.tokens.retain(|_, entry| *entry.user != *user);
        }
    }

    /// Removes all tokens, because authentication was turned off.
    pub fn revoke_all(&self) {
        *self.table.write() = TokenTable::default();
    }

    /// Removes expired tokens.
    pub fn remove_expired(&self, now: Duration) {
        let now = millis(now);
        // Checks with the read lock first, because there is usually nothing to remove.
        let is_old = |entry: &Entry| entry.until.load(Ordering::Relaxed) < now;
        if self.table.read().tokens.values().any(is_old) {
            self.table.write().retain(|entry| !is_old(entry));
        }
    }

    /// Returns the users that have tokens.
    pub fn users(&self) -> Vec<Arc<str>> {
        self.table.read().counts_by_user.keys().cloned().collect()
    }

    /// Returns the number of tokens.
    pub fn len(&self) -> usize {
        self.table.read().tokens.len()
    }

    /// Returns whether there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl TokenTable {
    fn retain(&mut self, good: impl Fn(&Entry) -> bool) {
        let of_user = &mut self.counts_by_user;
        self.tokens.retain(|_, entry| {
            let keep = good(entry);
            if !keep && let Some(count) = of_user.get_mut(&*entry.user) {
                *count -= 1;
                if *count == 0 {
                    of_user.remove(&*entry.user);
                }
            }
            keep
        });
    }

    /// Removes tokens when the maximum is reached.
    ///
    /// - Removes expired tokens first.
    /// - If that is not enough, and a user has at least an eighth of all tokens, removes the least
    ///   recently used half of that user's tokens. So repeated logins of one user do not cost
    ///   others their tokens.
    /// - Otherwise removes the least recently used eighth of all tokens.
    fn evict(&mut self, now: u64) {
        self.retain(|entry| entry.until.load(Ordering::Relaxed) >= now);
        if self.tokens.len() < Limit::SimpleTokens.size() {
            return;
        }
        Limit::SimpleTokens.refuse("");
        let most = self.counts_by_user.iter().max_by_key(|(_, count)| **count);
        let most = most.filter(|(_, count)| **count >= Limit::SimpleTokens.size() / 8);
        let most = most.map(|(user, _)| Arc::clone(user));
        let counts = |entry: &Entry| most.as_ref().is_none_or(|user| entry.user == *user);
        let counted = self.tokens.values().filter(|entry| counts(entry));
        let mut times: Vec<u64> =
            counted.map(|entry| entry.until.load(Ordering::Relaxed)).collect();
        let gone = times.len() / if most.is_some() { 2 } else { 8 };
        let (_, cut, _) = times.select_nth_unstable(gone);
        let cut = *cut;
        self.retain(|entry| !counts(entry) || entry.until.load(Ordering::Relaxed) > cut);
    }
}

/// Returns the log index that a member must have applied to know the token. Returns `None` if the
/// text is not a simple token.
pub fn token_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    // Go's parser accepts only digits, without a sign.
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if digits { index.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::SIMPLE_TOKENS_MAX;

    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_token_is_good_for_as_long_as_it_is_shown() {
        let tokens = SimpleTokens::new(at(10));
        tokens.issue("alice", "a.1", at(0));
        assert_eq!(tokens.user_of("a.1", at(10)).as_deref(), Some("alice"));
        assert_eq!(tokens.user_of("a.1", at(20)).as_deref(), Some("alice"), "it slid");
        assert_eq!(tokens.user_of("a.1", at(31)), None);
        assert_eq!(tokens.user_of("a.2", at(0)), None);
        tokens.remove_expired(at(31));
        assert!(tokens.is_empty() && tokens.users().is_empty());
    }

    #[test]
    fn voiding_a_user_removes_only_its_tokens() {
        let tokens = SimpleTokens::new(Duration::ZERO);
        for n in 0..10 {
            tokens.issue(if n % 2 == 0 { "even" } else { "odd" }, &format!("t.{n}"), at(0));
        }
        tokens.revoke_user("even");
        tokens.revoke_user("nobody");
        assert_eq!(tokens.len(), 5);
        assert_eq!(tokens.user_of("t.2", at(1)), None);
        assert_eq!(tokens.user_of("t.3", at(1)).as_deref(), Some("odd"));
        tokens.issue("even", "t.20", at(1));
        assert_eq!(tokens.users().len(), 2);
        tokens.revoke_all();
        assert!(tokens.is_empty());
    }

    #[test]
    fn there_is_a_bound() {
        let tokens = SimpleTokens::new(at(1000));
        for n in 0..=SIMPLE_TOKENS_MAX as u64 {
            tokens.issue("u", &format!("t.{n}"), Duration::from_millis(n));
        }
        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
        assert_eq!(tokens.user_of("t.0", at(1)), None, "the oldest went");
        assert!(tokens.user_of(&format!("t.{SIMPLE_TOKENS_MAX}"), at(1)).is_some());
        tokens.revoke_user("u");
        assert!(tokens.is_empty());
    }

    #[test]
    fn repeated_logins_keep_the_tokens_of_other_users() {
        let tokens = SimpleTokens::new(at(1000));
        tokens.issue("quiet", "q.1", at(0));
        for n in 0..3 * SIMPLE_TOKENS_MAX as u64 {
            tokens.issue("busy", &format!("t.{n}"), at(1) + Duration::from_micros(n));
        }
        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
        assert_eq!(tokens.user_of("q.1", at(2)).as_deref(), Some("quiet"));
        let last = format!("t.{}", 3 * SIMPLE_TOKENS_MAX - 1);
        assert_eq!(tokens.user_of(&last, at(2)).as_deref(), Some("busy"));
        // The maximum holds even if no user has many more tokens than others.
        for n in 0..2 * SIMPLE_TOKENS_MAX as u64 {
            tokens.issue(
                &format!("u{}", n % 1000),
                &format!("v.{n}"),
                at(3) + Duration::from_micros(n),
            );
        }
        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
    }

    #[test]
    fn index_is_read_only_from_simple_tokens() {
        for (token, index) in [
            ("abc.7", Some(7)),
            (".7", Some(7)),
            ("abc.18446744073709551615", Some(u64::MAX)),
            ("abc.18446744073709551616", None),
            ("abc", None),
            ("abc.", None),
            ("abc.+7", None),
            ("a.b.7", None),
            ("eyJ.eyJ.sig", None),
            ("", None),
        ] {
            assert_eq!(token_index(token), index, "{token:?}");
        }
    }
}
