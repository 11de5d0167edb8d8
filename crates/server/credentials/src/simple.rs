//! Simple tokens: 16 random letters, a dot, and the log index at which the token was issued.
//!
//! Every member stores a token when it applies the entry, and removes it once it has gone unused on
//! that member for `--auth-token-ttl`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_limits::{ClientLimits, Limit};
use parking_lot::RwLock;

/// The simple tokens that are valid on this member. Callers pass the current time from the member's
/// clock, whose epoch is arbitrary.
#[derive(Debug)]
pub struct SimpleTokens {
    ttl: Duration,
    limits: Arc<ClientLimits>,
    table: RwLock<TokenTable>,
}

#[derive(Default)]
struct TokenTable {
    tokens: HashMap<Box<str>, TokenEntry>,
    /// Number of tokens per user, which avoids a scan when revoking a user who has none.
    counts_by_user: BTreeMap<Arc<str>, usize>,
}

/// Omits the tokens, which are secret.
impl std::fmt::Debug for TokenTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenTable").field("tokens", &self.tokens.len()).finish()
    }
}

struct TokenEntry {
    user: Arc<str>,
    /// Time until which the token is valid, in milliseconds of the member's clock.
    expires_at_ms: AtomicU64,
}

fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl SimpleTokens {
    /// Creates an empty set. A `ttl` of zero selects etcd's default of 300 seconds.
    pub fn new(ttl: Duration, limits: Arc<ClientLimits>) -> SimpleTokens {
        let ttl = if ttl.is_zero() { Duration::from_secs(300) } else { ttl };
        SimpleTokens { ttl, limits, table: RwLock::default() }
    }

    /// Stores a token that a log entry has created for a user.
    pub fn issue(&self, user: &str, token: &str, now: Duration) {
        let expires_at_ms = AtomicU64::new(saturating_millis(now.saturating_add(self.ttl)));
        let mut table = self.table.write();
        if table.tokens.len() >= self.limits.get_usize(Limit::SimpleTokens) {
            table.evict(saturating_millis(now), &self.limits);
        }

        // All tokens of a user share one allocation for the name.
        let user = match table.counts_by_user.get_key_value(user) {
            Some((interned_name, _)) => Arc::clone(interned_name),
            None => user.into(),
        };
        let entry = TokenEntry { user: Arc::clone(&user), expires_at_ms };
        let replaced_entry = table.tokens.insert(token.into(), entry);
        if replaced_entry.is_none() {
            *table.counts_by_user.entry(user).or_default() += 1;
        }
    }

    /// Returns the user that a token belongs to, and extends the token's lifetime. Returns `None`
    /// if the token is unknown or has expired.
    pub fn authenticate(&self, token: &str, now: Duration) -> Option<Arc<str>> {
        let table = self.table.read();
        let entry = table.tokens.get(token)?;
        let now_ms = saturating_millis(now);
        if entry.expires_at_ms.load(Ordering::Relaxed) < now_ms {
            return None;
        }

        entry
            .expires_at_ms
            .store(saturating_millis(now.saturating_add(self.ttl)), Ordering::Relaxed);
        Some(Arc::clone(&entry.user))
    }

    /// Revokes all of a user's tokens, after a password change or the user's deletion.
    pub fn revoke_user(&self, user: &str) {
        let mut table = self.table.write();
        if table.counts_by_user.remove(user).is_some() {
            table.tokens.retain(|_, entry| *entry.user != *user);
        }
    }

    /// Revokes every token. Called when authentication is disabled.
    pub fn revoke_all(&self) {
        *self.table.write() = TokenTable::default();
    }

    /// Removes the tokens that have gone unused for longer than the TTL.
    pub fn remove_expired(&self, now: Duration) {
        let now_ms = saturating_millis(now);
        let is_expired = |entry: &TokenEntry| entry.expires_at_ms.load(Ordering::Relaxed) < now_ms;

        // Check under the read lock first, because there is usually nothing to remove.
        if self.table.read().tokens.values().any(is_expired) {
            self.table.write().retain(|entry| !is_expired(entry));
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
    fn retain(&mut self, should_keep: impl Fn(&TokenEntry) -> bool) {
        let counts_by_user = &mut self.counts_by_user;
        self.tokens.retain(|_, entry| {
            let is_retained = should_keep(entry);
            if !is_retained && let Some(count) = counts_by_user.get_mut(&*entry.user) {
                *count -= 1;
                if *count == 0 {
                    counts_by_user.remove(&*entry.user);
                }
            }
            is_retained
        });
    }

    /// Frees space in a full table.
    ///
    /// - Removes expired tokens first.
    /// - If that is not enough, and a user has at least an eighth of all tokens, removes the least
    ///   recently used half of that user's tokens. This keeps one user's repeated logins from
    ///   evicting the tokens of others.
    /// - Otherwise removes the least recently used eighth of all tokens.
    fn evict(&mut self, now_ms: u64, limits: &ClientLimits) {
        self.retain(|entry| entry.expires_at_ms.load(Ordering::Relaxed) >= now_ms);
        if self.tokens.len() < limits.get_usize(Limit::SimpleTokens) {
            return;
        }
        limits.record_refusal(Limit::SimpleTokens, "");

        let user_with_most_tokens = self
            .counts_by_user
            .iter()
            .max_by_key(|(_, count)| **count)
            .filter(|(_, count)| **count >= limits.get_usize(Limit::SimpleTokens) / 8)
            .map(|(user, _)| Arc::clone(user));
        let is_evictable = |entry: &TokenEntry| {
            user_with_most_tokens.as_ref().is_none_or(|user| entry.user == *user)
        };

        let mut expiry_times: Vec<u64> = self
            .tokens
            .values()
            .filter(|entry| is_evictable(entry))
            .map(|entry| entry.expires_at_ms.load(Ordering::Relaxed))
            .collect();
        let divisor = if user_with_most_tokens.is_some() { 2 } else { 8 };
        let cutoff_index = expiry_times.len() / divisor;
        let (_, &mut cutoff_ms, _) = expiry_times.select_nth_unstable(cutoff_index);

        self.retain(|entry| {
            !is_evictable(entry) || entry.expires_at_ms.load(Ordering::Relaxed) > cutoff_ms
        });
    }
}

/// Returns the log index that a member must have applied to recognize `token`, or `None` if it is
/// not a simple token.
pub fn parse_token_log_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    // Go's parser accepts only digits, without a sign.
    let is_numeric = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if is_numeric { index.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::SIMPLE_TOKENS_MAX;

    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn simple_token_expires_only_after_ttl_without_use() {
        let tokens = SimpleTokens::new(secs(10), ClientLimits::for_tests());
        tokens.issue("alice", "a.1", secs(0));
        assert_eq!(tokens.authenticate("a.1", secs(10)).as_deref(), Some("alice"));
        assert_eq!(
            tokens.authenticate("a.1", secs(20)).as_deref(),
            Some("alice"),
            "use renews the TTL"
        );
        assert_eq!(tokens.authenticate("a.1", secs(31)), None);
        assert_eq!(tokens.authenticate("a.2", secs(0)), None);

        tokens.remove_expired(secs(31));
        assert!(tokens.is_empty() && tokens.users().is_empty());
    }

    #[test]
    fn revoking_tokens_of_one_user_keeps_those_of_other_users() {
        let tokens = SimpleTokens::new(Duration::ZERO, ClientLimits::for_tests());
        for n in 0..10 {
            tokens.issue(if n % 2 == 0 { "even" } else { "odd" }, &format!("t.{n}"), secs(0));
        }

        tokens.revoke_user("even");
        tokens.revoke_user("nobody");
        assert_eq!(tokens.len(), 5);
        assert_eq!(tokens.authenticate("t.2", secs(1)), None);
        assert_eq!(tokens.authenticate("t.3", secs(1)).as_deref(), Some("odd"));

        tokens.issue("even", "t.20", secs(1));
        assert_eq!(tokens.users().len(), 2);
        tokens.revoke_all();
        assert!(tokens.is_empty());
    }

    #[test]
    fn simple_token_limit_evicts_oldest_tokens() {
        let tokens = SimpleTokens::new(secs(1000), ClientLimits::for_tests());
        for n in 0..=SIMPLE_TOKENS_MAX as u64 {
            tokens.issue("u", &format!("t.{n}"), Duration::from_millis(n));
        }

        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
        assert_eq!(tokens.authenticate("t.0", secs(1)), None, "oldest token is evicted");
        assert!(tokens.authenticate(&format!("t.{SIMPLE_TOKENS_MAX}"), secs(1)).is_some());

        tokens.revoke_user("u");
        assert!(tokens.is_empty());
    }

    #[test]
    fn repeated_logins_do_not_evict_tokens_of_other_users() {
        let tokens = SimpleTokens::new(secs(1000), ClientLimits::for_tests());
        tokens.issue("quiet", "q.1", secs(0));
        for n in 0..3 * SIMPLE_TOKENS_MAX as u64 {
            tokens.issue("busy", &format!("t.{n}"), secs(1) + Duration::from_micros(n));
        }

        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
        assert_eq!(tokens.authenticate("q.1", secs(2)).as_deref(), Some("quiet"));
        let last_token = format!("t.{}", 3 * SIMPLE_TOKENS_MAX - 1);
        assert_eq!(tokens.authenticate(&last_token, secs(2)).as_deref(), Some("busy"));

        // The limit also holds when the tokens are spread evenly across users.
        for n in 0..2 * SIMPLE_TOKENS_MAX as u64 {
            tokens.issue(
                &format!("u{}", n % 1000),
                &format!("v.{n}"),
                secs(3) + Duration::from_micros(n),
            );
        }
        assert!(tokens.len() <= SIMPLE_TOKENS_MAX);
    }

    #[test]
    fn log_index_is_parsed_only_from_valid_simple_tokens() {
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
            assert_eq!(parse_token_log_index(token), index, "{token:?}");
        }
    }
}
