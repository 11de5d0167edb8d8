//! Compares and hashes passwords on separate threads, so that shards and raft are not blocked.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bcrypt::Version;
use mainstay_types::limits::{BCRYPT_PADDED_COST_MAX, PASSWORD_BYTES_MAX, PASSWORD_THREADS_MAX};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::login_cache::{LoginCache, LoginHasher};
use crate::origin::ClientOrigin;
use crate::queue::{Job, JobOutcome, Queue};

/// Reasons why a password was not compared or hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// Too many requests are waiting.
    #[error("etcdserver: too many requests")]
    TooMany,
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
/// Logins wait in a fair queue ([`crate::queue`]). A correct login needs no bcrypt at its turn if
/// it is cached ([`crate::login_cache`]).
pub struct PasswordHasher {
    cost: u32,
    inner: Arc<Inner>,
    started: Mutex<bool>,
}

#[derive(Default)]
struct Inner {
    queue: Queue,
    login_cache: Mutex<LoginCache>,
    /// Counter for [`PasswordHasher::bcrypt_rounds`].
    bcrypt_rounds: AtomicU64,
    login_hasher: Mutex<Option<Arc<LoginHasher>>>,
}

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

/// Returns the number of threads. etcd also compares passwords on every processor.
fn threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.min(PASSWORD_THREADS_MAX)
}

impl PasswordHasher {
    /// Uses this `--bcrypt-cost` (4 to 31) for new hashes.
    pub fn new(cost: u32) -> PasswordHasher {
        PasswordHasher { cost, inner: Arc::default(), started: Mutex::new(false) }
    }

    /// Checks a password. A wrong one always takes the same amount of work, whether the user exists
    /// or not.
    ///
    /// # Errors
    /// Too many logins are waiting, or the system refuses a thread.
    pub async fn check(&self, attempt: Attempt<'_>) -> Result<bool, PasswordError> {
        let Attempt { user, password, stored, highest_cost, from, now } = attempt;
        self.start()?;
        let sum = self.login_hasher()?.of(user, stored.unwrap_or_default(), password);
        // The queue keeps no long text of a client. bcrypt ignores the rest of a password.
        let user = stored.map_or("", |_| user).to_owned();
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let stored = stored.map(<[u8]>::to_vec);
        let inner = Arc::clone(&self.inner);
        let (job, answer) = with_reply(move || {
            // The cache is read only at the login's turn, which a wrong password spends in bcrypt.
            // An earlier look would let a guesser abandon every guess that is not answered at once.
            if inner.login_cache.lock().contains(&user, &sum, now) {
                return true;
            }
            let is_right = inner.compare(&password, stored.as_deref(), highest_cost);
            if is_right {
                inner.login_cache.lock().add(&user, sum, now);
            }
            is_right
        });
        self.inner.queue.add(from, job);
        answer.await.map_err(|_| PasswordError::Unavailable)?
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
        let (job, answer) = with_reply(work);
        self.inner.queue.add_priority(job);
        answer.await.map_err(|_| PasswordError::Unavailable)?
    }

    /// Returns the number of bcrypt rounds that logins have taken: two to the power of the cost for
    /// each run.
    pub fn bcrypt_rounds(&self) -> u64 {
        self.inner.bcrypt_rounds.load(Ordering::Relaxed)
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

/// Returns a job for `work`, and the receiver of its result. Without a receiver the work is skipped.
fn with_reply<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, oneshot::Receiver<Result<T, PasswordError>>) {
    let (slot, answer) = oneshot::channel();
    let job = move |outcome| {
        if !slot.is_closed() {
            let _ = slot.send(match outcome {
                JobOutcome::Run => Ok(work()),
                JobOutcome::Refused => Err(PasswordError::TooMany),
            });
        }
    };
    (Box::new(job), answer)
}

impl Inner {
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
