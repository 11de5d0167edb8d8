//! Compares and hashes passwords on separate threads, so that shards and raft are not blocked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bcrypt::Version;
use mainstay_protection::Limit;
use mainstay_types::limits::{BCRYPT_PADDED_COST_MAX, PASSWORD_BYTES_MAX, PASSWORD_THREADS_MAX};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::login_cache::{LoginCache, LoginHash, LoginHasher};
use crate::login_rate_limit::{Guesser, LoginRateLimit};
use crate::origin::ClientOrigin;
use crate::queue::{JobOutcome, Queue};

/// Reasons why a password was not compared or hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// Too many requests are waiting.
    #[error("etcdserver: too many requests")]
    TooMany,
    /// Too many recent logins from this address had a wrong password.
    #[error("etcdserver: too many failed logins from this address, try again later")]
    TooManyGuesses,
    /// The password is longer than 72 bytes, the limit of bcrypt.
    #[error("bcrypt: password length exceeds 72 bytes")]
    TooLong,
    /// The system could not start a thread or had no random bytes.
    #[error("etcdserver: passwords cannot be checked now")]
    Unavailable,
}

/// A login to check.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    /// Name of the user.
    pub user: &'a str,
    /// Given password.
    pub password: &'a str,
    /// Stored password. `None` if the user does not exist or has no password.
    pub stored: Option<&'a [u8]>,
    /// Highest bcrypt cost among all users' passwords. A wrong password takes this much work for
    /// every user name.
    pub highest_cost: u32,
    /// Network address of the client.
    pub from: ClientOrigin,
    /// Current time of a monotonic clock.
    pub now: Duration,
}

/// Threads for password hashing. They start with the first password, so a cluster without
/// authentication has none.
///
/// Correct logins are cached ([`crate::login_cache`]). Equal logins at the same time are checked
/// once. Wrong passwords are limited ([`crate::login_rate_limit`]), and logins wait in a fair queue
/// ([`crate::queue`]).
pub struct PasswordHasher {
    cost: u32,
    inner: Arc<Inner>,
    started: Mutex<bool>,
}

#[derive(Default)]
struct Inner {
    queue: Queue,
    rate_limit: Mutex<LoginRateLimit>,
    login_cache: Mutex<LoginCache>,
    /// Callers that wait for the result of a login in progress.
    waiting_callers: Mutex<HashMap<LoginHash, Vec<oneshot::Sender<CheckResult>>>>,
    /// Counter for [`PasswordHasher::bcrypt_rounds`].
    bcrypt_rounds: AtomicU64,
    login_hasher: Mutex<Option<Arc<LoginHasher>>>,
}

type CheckResult = Result<bool, PasswordError>;

impl std::fmt::Debug for PasswordHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordHasher").field("cost", &self.cost).finish_non_exhaustive()
    }
}

impl Drop for PasswordHasher {
    fn drop(&mut self) {
        self.inner.queue.close();
    }
}

/// Returns the number of threads: at most half of the cores, so that logins do not starve other
/// requests.
fn threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (cores / 2).clamp(1, PASSWORD_THREADS_MAX)
}

/// Niceness of the threads, which gives shards a higher priority.
const NICE: i32 = 5;

impl PasswordHasher {
    /// Uses this `--bcrypt-cost` (4 to 31) for new hashes.
    pub fn new(cost: u32) -> PasswordHasher {
        PasswordHasher { cost, inner: Arc::default(), started: Mutex::new(false) }
    }

    /// Checks a password. A wrong one always takes the same amount of work, whether the user exists
    /// or not.
    ///
    /// # Errors
    /// Too many logins are waiting, too many from this address were wrong, or the system refuses a
    /// thread.
    pub async fn check(&self, attempt: Attempt<'_>) -> CheckResult {
        let Attempt { user, from, now, .. } = attempt;
        self.start()?;
        let sum =
            self.login_hasher()?.of(user, attempt.stored.unwrap_or_default(), attempt.password);
        let inner = &self.inner;
        let (slot, answer) = oneshot::channel();
        {
            // One lock covers the look-up and the insertion, so that equal logins are checked only
            // once.
            let mut joined = inner.waiting_callers.lock();
            if let Some(others) = joined.get_mut(&sum) {
                // Callers that gave up are dropped before the list grows.
                if others.len() == others.capacity() {
                    others.retain(|slot| !slot.is_closed());
                    others.reserve(others.len());
                }
                others.push(slot);
            } else {
                let guesser = inner.rate_limit.lock().guesser(from, user);
                // The limit comes before the cache, or guesses against the cache would be free.
                if !inner.rate_limit.lock().allows(guesser, &sum, now) {
                    drop(joined);
                    Limit::PasswordGuesses.refuse(&from.to_string());
                    return Err(PasswordError::TooManyGuesses);
                }
                if attempt.stored.is_some() && inner.login_cache.lock().contains(user, &sum, now) {
                    return Ok(true);
                }
                inner.rate_limit.lock().record(guesser, sum, now);
                joined.insert(sum, vec![slot]);
                drop(joined);
                self.enqueue_check(attempt, guesser, sum);
            }
        }
        answer.await.map_err(|_| PasswordError::Unavailable)?
    }

    /// Checks the password, and sends the result to all callers that wait for it.
    fn enqueue_check(&self, attempt: Attempt<'_>, guesser: Guesser, sum: LoginHash) {
        let inner = Arc::clone(&self.inner);
        let Attempt { from, highest_cost, now, .. } = attempt;
        // The queue keeps no long text of a client. bcrypt ignores the rest of a password.
        let user = attempt.stored.map_or("", |_| attempt.user).to_owned();
        let password: Vec<u8> = attempt.password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let stored = attempt.stored.map(<[u8]>::to_vec);
        self.inner.queue.add(
            from,
            Box::new(move |outcome| {
                let answer = match outcome {
                    JobOutcome::Refused => Err(PasswordError::TooMany),
                    // If all callers have disconnected, the check is skipped.
                    JobOutcome::Run if inner.is_abandoned(&sum) => Err(PasswordError::TooMany),
                    JobOutcome::Run => {
                        Ok(inner.compare(&password, stored.as_deref(), highest_cost))
                    }
                };
                if answer == Ok(true) {
                    inner.login_cache.lock().add(&user, sum, now);
                    inner.rate_limit.lock().refund(guesser, &sum, now);
                }
                let joined = inner.waiting_callers.lock().remove(&sum);
                for slot in joined.into_iter().flatten() {
                    let _ = slot.send(answer);
                }
            }),
        );
    }

    /// Returns the bcrypt text to store for a password.
    ///
    /// # Errors
    /// The password is too long, too many requests are waiting, or the system refuses a thread or
    /// random bytes.
    pub async fn hash(&self, password: String) -> Result<String, PasswordError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }
        let mut salt = [0; 16];
        aws_lc_rs::rand::fill(&mut salt).map_err(|_| PasswordError::Unavailable)?;
        let cost = self.cost;
        let hashed = self.run(move || bcrypt::hash_with_salt(password, cost, salt)).await?;
        let parts = hashed.map_err(|_| PasswordError::Unavailable)?;
        Ok(parts.format_for_version(Version::TwoA))
    }

    /// Runs the work of an authenticated caller on the threads, before all logins.
    ///
    /// # Errors
    /// Too many requests are waiting, or the system refuses a thread.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        self.start()?;
        let (slot, answer) = oneshot::channel();
        self.inner.queue.add_priority(Box::new(move |outcome| {
            if !slot.is_closed() {
                let _ = slot.send(match outcome {
                    JobOutcome::Run => Ok(work()),
                    JobOutcome::Refused => Err(PasswordError::TooMany),
                });
            }
        }));
        answer.await.map_err(|_| PasswordError::Unavailable)?
    }

    /// Returns the number of bcrypt rounds that logins have taken: two to the power of the cost for
    /// each run.
    pub fn bcrypt_rounds(&self) -> u64 {
        self.inner.bcrypt_rounds.load(Ordering::Relaxed)
    }

    /// Removes expired entries from the cache of correct logins.
    pub fn remove_expired_logins(&self, now: Duration) {
        self.inner.login_cache.lock().remove_expired(now);
    }

    fn login_hasher(&self) -> Result<Arc<LoginHasher>, PasswordError> {
        let mut hasher = self.inner.login_hasher.lock();
        if let Some(hasher) = &*hasher {
            return Ok(Arc::clone(hasher));
        }
        let mut key = [0; 32];
        aws_lc_rs::rand::fill(&mut key).map_err(|_| PasswordError::Unavailable)?;
        Ok(Arc::clone(hasher.insert(Arc::new(LoginHasher::new(&key)))))
    }

    fn start(&self) -> Result<(), PasswordError> {
        let mut started = self.started.lock();
        if *started {
            return Ok(());
        }
        for n in 0..threads() {
            let inner = Arc::clone(&self.inner);
            // The threads end when the queue is closed, and are not joined.
            let spawned = std::thread::Builder::new().name("passwords".into()).spawn(move || {
                // On Linux, this applies to the current thread only. Errors are ignored.
                let _ = rustix::process::nice(NICE);
                inner.queue.run_jobs();
            });
            match spawned {
                Ok(_) => {}
                // One thread is enough.
                Err(_) if n > 0 => break,
                Err(_) => return Err(PasswordError::Unavailable),
            }
        }
        *started = true;
        Ok(())
    }
}

impl Inner {
    fn is_abandoned(&self, sum: &LoginHash) -> bool {
        let joined = self.waiting_callers.lock();
        joined.get(sum).is_none_or(|slots| slots.iter().all(oneshot::Sender::is_closed))
    }

    /// Compares a password. A wrong one takes as many rounds as the highest cost, up to a limit.
    fn compare(&self, password: &[u8], stored: Option<&[u8]>, highest_cost: u32) -> bool {
        let highest = highest_cost.clamp(4, BCRYPT_PADDED_COST_MAX);
        let stored = stored.and_then(|stored| std::str::from_utf8(stored).ok());
        let stored = stored.and_then(|stored| Some((stored, cost_of(stored.as_bytes())?)));
        let Some((stored, cost)) = stored else {
            self.hash_for_timing(password, highest);
            return false;
        };
        match bcrypt::verify(password, stored) {
            Ok(true) => {
                self.count(cost);
                return true;
            }
            Ok(false) => {
                self.count(cost);
                // 2^cost + 2^cost + 2^(cost+1) + ... + 2^(highest-1) = 2^highest.
                (cost..highest).for_each(|cost| self.hash_for_timing(password, cost));
            }
            // The stored text has the form of a bcrypt hash, but is invalid.
            Err(_) => self.hash_for_timing(password, highest),
        }
        false
    }

    /// Hashes a password only to spend the time.
    fn hash_for_timing(&self, password: &[u8], cost: u32) {
        self.count(cost);
        let _ = std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16]));
    }

    fn count(&self, cost: u32) {
        self.bcrypt_rounds.fetch_add(1 << cost, Ordering::Relaxed);
    }
}

/// Returns the bcrypt cost of a stored password, or `None` if the text is not a bcrypt hash.
pub fn cost_of(stored: &[u8]) -> Option<u32> {
    let rest = std::str::from_utf8(stored).ok()?.strip_prefix("$2")?;
    let (version, rest) = rest.split_once('$')?;
    let (cost, rest) = rest.split_once('$')?;
    let cost: u32 = cost.parse().ok()?;
    (version.len() <= 1 && rest.len() == 53 && (4..=31).contains(&cost)).then_some(cost)
}

#[cfg(test)]
mod tests;
