//! Verifies and hashes passwords on dedicated threads, so that bcrypt never blocks requests or
//! Raft.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bcrypt::Version;
use mainstay_env_os::threads;
use mainstay_limits::ClientLimits;
use mainstay_types::limits::{BCRYPT_PADDED_COST_MAX, PASSWORD_BYTES_MAX, PASSWORD_THREADS_MAX};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::login_cache::{LoginCache, LoginHasher};
use crate::origin::ClientOrigin;
use crate::queue::{FairQueue, Job, JobOutcome};

/// Reasons why a password could not be verified or hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// Too many requests are waiting.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The password is longer than 72 bytes, the limit of bcrypt.
    #[error("bcrypt: password length exceeds 72 bytes")]
    TooLong,
    /// The operating system failed to start a thread or to provide random bytes.
    #[error("etcdserver: passwords cannot be checked now")]
    Unavailable,
}

/// A login attempt whose password is to be verified.
#[derive(Clone, Copy)]
pub struct LoginAttempt<'a> {
    /// Name of the user.
    pub user: &'a str,
    /// The password that the client supplied.
    pub password: &'a str,
    /// The stored bcrypt hash. `None` if the user does not exist or has no password.
    pub stored_hash: Option<&'a [u8]>,
    /// Highest bcrypt cost among all users' passwords. Every failed login takes as long as a bcrypt
    /// run at this cost, so that its timing does not reveal whether the user exists.
    pub max_bcrypt_cost: u32,
    /// Network address of the client.
    pub origin: ClientOrigin,
    /// Current time of a monotonic clock.
    pub now: Duration,
}

/// A thread pool for bcrypt. The threads start on first use, so a cluster without authentication
/// has none.
///
/// Logins wait in a queue in which client addresses take turns. A recently verified login still
/// waits for its turn, but is then served from a cache without running bcrypt.
pub struct PasswordHasher {
    bcrypt_cost: u32,
    worker_state: Arc<WorkerState>,
    are_workers_started: Mutex<bool>,
}

/// State shared with the worker threads.
struct WorkerState {
    queue: FairQueue,
    login_cache: Mutex<LoginCache>,
    /// Counter for [`PasswordHasher::bcrypt_rounds`].
    bcrypt_rounds: AtomicU64,
    login_hasher: Mutex<Option<Arc<LoginHasher>>>,
}

impl std::fmt::Debug for PasswordHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordHasher").field("cost", &self.bcrypt_cost).finish_non_exhaustive()
    }
}

impl Drop for PasswordHasher {
    fn drop(&mut self) {
        self.worker_state.queue.close();
    }
}

/// Returns one thread per core, up to a limit. etcd also verifies passwords on all cores.
fn worker_thread_count() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.min(PASSWORD_THREADS_MAX)
}

impl PasswordHasher {
    /// Creates a hasher that uses `bcrypt_cost` (`--bcrypt-cost`, 4 to 31) for new hashes.
    pub fn new(bcrypt_cost: u32, limits: Arc<ClientLimits>) -> PasswordHasher {
        let worker_state = WorkerState {
            queue: FairQueue::new(limits),
            login_cache: Mutex::default(),
            bcrypt_rounds: AtomicU64::new(0),
            login_hasher: Mutex::default(),
        };
        PasswordHasher {
            bcrypt_cost,
            worker_state: Arc::new(worker_state),
            are_workers_started: Mutex::new(false),
        }
    }

    /// Returns whether the password is correct. A wrong password always takes the same amount of
    /// work, whether or not the user exists.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if the queue is full, and `Unavailable` if the operating system
    /// cannot provide a thread or random bytes.
    pub async fn check(&self, attempt: LoginAttempt<'_>) -> Result<bool, PasswordError> {
        let LoginAttempt {
            user,
            password,
            stored_hash,
            max_bcrypt_cost: highest_cost,
            origin,
            now,
        } = attempt;
        self.ensure_workers_started()?;
        let login_hash = self.login_hasher()?.hash(user, stored_hash.unwrap_or_default(), password);

        // Do not queue client input of unbounded length. The name of an unknown user is not needed,
        // and bcrypt ignores everything after the first 72 bytes of a password.
        let user = if stored_hash.is_some() { user.to_owned() } else { String::new() };
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let stored_hash = stored_hash.map(<[u8]>::to_vec);

        let worker_state = Arc::clone(&self.worker_state);
        let (job, receiver) = job_with_reply(move || {
            // Consult the cache only when the job runs. If hits bypassed the queue, an attacker
            // could cancel every guess that does not succeed immediately, and avoid bcrypt's cost.
            if worker_state.login_cache.lock().contains(&user, &login_hash, now) {
                return true;
            }

            let is_correct =
                worker_state.verify_password(&password, stored_hash.as_deref(), highest_cost);
            if is_correct {
                worker_state.login_cache.lock().insert(&user, login_hash, now);
            }
            is_correct
        });

        self.worker_state.queue.push(origin, job);
        receiver.await.map_err(|_| PasswordError::Unavailable)?
    }

    /// Hashes a password with a random salt, and returns the bcrypt string to store.
    ///
    /// # Errors
    /// Returns `TooLong` if the password exceeds 72 bytes, `TooManyRequests` if the queue is full,
    /// and `Unavailable` if the operating system cannot provide a thread or random bytes.
    pub async fn hash(&self, password: String) -> Result<String, PasswordError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }

        let mut salt = [0; 16];
        aws_lc_rs::rand::fill(&mut salt).map_err(|_| PasswordError::Unavailable)?;

        let bcrypt_cost = self.bcrypt_cost;
        let hash_result =
            self.run(move || bcrypt::hash_with_salt(password, bcrypt_cost, salt)).await?;
        let hash_parts = hash_result.map_err(|_| PasswordError::Unavailable)?;
        Ok(hash_parts.format_for_version(Version::TwoA))
    }

    /// Runs `work` for an authenticated caller on the thread pool, ahead of all waiting logins.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if the queue is full, and `Unavailable` if no thread can be
    /// started.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        self.ensure_workers_started()?;
        let (job, receiver) = job_with_reply(work);
        self.worker_state.queue.push_priority(job);
        receiver.await.map_err(|_| PasswordError::Unavailable)?
    }

    /// Returns the total number of bcrypt rounds spent on logins. Each run adds 2^cost.
    pub fn bcrypt_rounds(&self) -> u64 {
        self.worker_state.bcrypt_rounds.load(Ordering::Relaxed)
    }

    fn login_hasher(&self) -> Result<Arc<LoginHasher>, PasswordError> {
        let mut hasher = self.worker_state.login_hasher.lock();
        if let Some(hasher) = &*hasher {
            return Ok(Arc::clone(hasher));
        }

        let mut key = [0; 32];
        aws_lc_rs::rand::fill(&mut key).map_err(|_| PasswordError::Unavailable)?;
        Ok(Arc::clone(hasher.insert(Arc::new(LoginHasher::new(&key)))))
    }

    /// Starts the threads that hash passwords, unless they are running. Their first use does so too.
    ///
    /// # Errors
    /// Returns `Unavailable` if no thread can be started.
    pub fn ensure_workers_started(&self) -> Result<(), PasswordError> {
        let mut are_workers_started = self.are_workers_started.lock();
        if *are_workers_started {
            return Ok(());
        }

        for running_threads in 0..worker_thread_count() {
            let worker_state = Arc::clone(&self.worker_state);
            // The threads are detached, and exit when the queue is closed.
            let spawn_result = threads::spawn("passwords", move || {
                worker_state.queue.run_jobs();
            });
            match spawn_result {
                Ok(_) => {}
                // The pool works as long as it has at least one thread.
                Err(_) if running_threads > 0 => break,
                Err(_) => return Err(PasswordError::Unavailable),
            }
        }

        *are_workers_started = true;
        Ok(())
    }
}

/// Wraps `work` in a job and returns the receiver for its result. If the receiver is dropped before
/// the job runs, the work is skipped.
fn job_with_reply<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, oneshot::Receiver<Result<T, PasswordError>>) {
    let (sender, receiver) = oneshot::channel();
    let job = move |outcome| {
        if !sender.is_closed() {
            let _ = sender.send(match outcome {
                JobOutcome::Run => Ok(work()),
                JobOutcome::Rejected => Err(PasswordError::TooManyRequests),
            });
        }
    };
    (Box::new(job), receiver)
}

impl WorkerState {
    /// Returns whether the password is correct. After a failure, extra hashing makes the total work
    /// equal to one bcrypt run at `max_bcrypt_cost`, capped at `BCRYPT_PADDED_COST_MAX`.
    fn verify_password(
        &self,
        password: &[u8],
        stored_hash: Option<&[u8]>,
        max_bcrypt_cost: u32,
    ) -> bool {
        let padded_cost = max_bcrypt_cost.clamp(4, BCRYPT_PADDED_COST_MAX);
        let hash_and_cost = stored_hash
            .and_then(|hash| std::str::from_utf8(hash).ok())
            .and_then(|hash| Some((hash, parse_bcrypt_cost(hash.as_bytes())?)));
        let Some((stored_hash, bcrypt_cost)) = hash_and_cost else {
            self.compute_dummy_hash(password, padded_cost);
            return false;
        };

        match bcrypt::verify(password, stored_hash) {
            Ok(true) => {
                self.count_bcrypt_rounds(bcrypt_cost);
                return true;
            }
            Ok(false) => {
                self.count_bcrypt_rounds(bcrypt_cost);
                // Together with the verification above, the rounds add up to
                // 2^cost + 2^cost + 2^(cost+1) + ... + 2^(padded_cost-1) = 2^padded_cost.
                for extra_cost in bcrypt_cost..padded_cost {
                    self.compute_dummy_hash(password, extra_cost);
                }
            }
            // The stored value looks like a bcrypt hash, but is invalid.
            Err(_) => self.compute_dummy_hash(password, padded_cost),
        }
        false
    }

    /// Hashes a password and discards the result, to equalize the timing of failed logins.
    fn compute_dummy_hash(&self, password: &[u8], bcrypt_cost: u32) {
        self.count_bcrypt_rounds(bcrypt_cost);
        let _ = std::hint::black_box(bcrypt::hash_with_salt(password, bcrypt_cost, [0; 16]));
    }

    fn count_bcrypt_rounds(&self, bcrypt_cost: u32) {
        self.bcrypt_rounds.fetch_add(1 << bcrypt_cost, Ordering::Relaxed);
    }
}

/// Returns the cost of a stored bcrypt hash, or `None` if the value is not a bcrypt hash.
pub fn parse_bcrypt_cost(stored_hash: &[u8]) -> Option<u32> {
    let fields = std::str::from_utf8(stored_hash).ok()?.strip_prefix("$2")?;
    let (minor_version, remaining_fields) = fields.split_once('$')?;
    let (bcrypt_cost, salt_and_digest) = remaining_fields.split_once('$')?;
    let bcrypt_cost: u32 = bcrypt_cost.parse().ok()?;

    let is_valid =
        minor_version.len() <= 1 && salt_and_digest.len() == 53 && (4..=31).contains(&bcrypt_cost);
    is_valid.then_some(bcrypt_cost)
}

#[cfg(test)]
mod tests;
