//! Tests for the cost of correct and wrong passwords, and for the order of waiting logins.

use super::*;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime starts");
    runtime.block_on(future)
}

const DEFAULT_ORIGIN: ClientOrigin = ClientOrigin::V4([10, 0, 0, 1]);
const OTHER_ORIGIN: ClientOrigin = ClientOrigin::V4([10, 0, 0, 2]);

fn login_attempt<'a>(
    user: &'a str,
    password: &'a str,
    stored_hash: Option<&'a [u8]>,
) -> LoginAttempt<'a> {
    let now = Duration::from_secs(1);
    LoginAttempt { user, password, stored_hash, max_bcrypt_cost: 4, origin: DEFAULT_ORIGIN, now }
}

#[test]
fn password_check_accepts_only_matching_password() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "format matches Go's bcrypt");
        let other_hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        assert_ne!(hash, other_hash, "each hash has its own salt");

        let empty_password_hash = hasher.hash(String::new()).await.expect("hashing succeeds");
        let corrupt_hash = format!("{}!", &hash[..59]);
        let cases = [
            ("secret", Some(&*hash), true),
            ("Secret", Some(&*hash), false),
            ("", Some(&*hash), false),
            ("", Some(""), false),
            ("x", Some("$2a$99$nonsense"), false),
            ("secret", Some(&*corrupt_hash), false),
            ("secret", None, false),
            ("", Some(&*empty_password_hash), true),
        ];
        for (index, (password, stored_hash, is_correct)) in cases.into_iter().enumerate() {
            let user = format!("user{index}");
            // Check twice, so that the login cache is exercised too.
            for _ in 0..2 {
                let stored_hash = stored_hash.map(str::as_bytes);
                let result = hasher.check(login_attempt(&user, password, stored_hash)).await;
                assert_eq!(result, Ok(is_correct), "{password:?} {stored_hash:?}");
            }
        }
    });
}

#[test]
fn password_hashing_rejects_password_over_72_bytes() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let long_password = "x".repeat(PASSWORD_BYTES_MAX + 1);
        assert_eq!(hasher.hash(long_password).await, Err(PasswordError::TooLong));
    });
}

/// The duration of a failed login must not reveal whether the user exists.
#[test]
fn failed_login_takes_same_bcrypt_rounds_for_every_user() {
    block_on(async {
        let hash_with_cost = async |cost| {
            PasswordHasher::new(cost, ClientLimits::for_tests())
                .hash("secret".into())
                .await
                .expect("hashing succeeds")
        };
        let low_cost_hash = hash_with_cost(4).await;
        let high_cost_hash = hash_with_cost(8).await;
        let hasher = PasswordHasher::new(6, ClientLimits::for_tests());

        for (user, stored_hash) in [
            ("known", Some(&*high_cost_hash)),
            ("known with a cheaper password", Some(&*low_cost_hash)),
            ("unknown", None),
            ("without a password", None),
            ("with an empty one", Some("")),
            ("damaged", Some("$2a$04$")),
            (
                "damaged inside",
                Some("$2a$04$!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!"),
            ),
        ] {
            let rounds_before = hasher.bcrypt_rounds();
            let stored_hash = stored_hash.map(str::as_bytes);
            let wrong_login =
                LoginAttempt { max_bcrypt_cost: 8, ..login_attempt(user, "wrong", stored_hash) };
            assert_eq!(hasher.check(wrong_login).await, Ok(false), "{user}");
            assert_eq!(hasher.bcrypt_rounds() - rounds_before, 1 << 8, "{user}");
        }
    });
}

#[test]
fn successful_login_is_cached_until_password_changes() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        let correct_login = login_attempt("alice", "secret", Some(hash.as_bytes()));
        assert_eq!(hasher.check(correct_login).await, Ok(true));

        let rounds_before = hasher.bcrypt_rounds();
        for _ in 0..1000 {
            assert_eq!(hasher.check(correct_login).await, Ok(true));
            assert_eq!(
                hasher.check(LoginAttempt { origin: OTHER_ORIGIN, ..correct_login }).await,
                Ok(true)
            );
        }
        assert_eq!(hasher.bcrypt_rounds(), rounds_before, "cached logins skip bcrypt");

        // Hashing the same password again uses a new salt, so the cached login no longer matches.
        let new_hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        let login_after_rehash =
            LoginAttempt { stored_hash: Some(new_hash.as_bytes()), ..correct_login };
        assert_eq!(hasher.check(login_after_rehash).await, Ok(true));
        assert_eq!(hasher.bcrypt_rounds() - rounds_before, 1 << 4, "bcrypt ran once");

        let other_hash = hasher.hash("other".into()).await.expect("hashing succeeds");
        let outdated_login =
            LoginAttempt { stored_hash: Some(other_hash.as_bytes()), ..correct_login };
        assert_eq!(hasher.check(outdated_login).await, Ok(false), "old password is rejected");
        assert_eq!(
            hasher.check(LoginAttempt { stored_hash: None, ..correct_login }).await,
            Ok(false)
        );
    });
}

#[test]
fn concurrent_identical_logins_run_bcrypt_at_most_once_per_thread() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        let rounds_before = hasher.bcrypt_rounds();

        let worker_gate = block_workers(&hasher);
        let mut pending_logins: Vec<_> = (0..10_000)
            .map(|_| {
                Box::pin(hasher.check(login_attempt("alice", "secret", Some(hash.as_bytes()))))
            })
            .collect();
        for login in &mut pending_logins {
            assert!(poll_once(login).await.is_none(), "login is queued, not rejected");
        }

        drop(worker_gate);
        for login in pending_logins {
            assert_eq!(login.await, Ok(true));
        }
        assert!(hasher.bcrypt_rounds() - rounds_before <= (worker_thread_count() as u64) << 4);
    });
}

#[test]
fn many_logins_from_one_address_are_queued_not_rejected() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");

        let worker_gate = block_workers(&hasher);
        let names: Vec<String> = (0..400).map(|n| format!("node{n}")).collect();
        let start_login = |name| hasher.check(login_attempt(name, "secret", Some(hash.as_bytes())));
        let mut pending_logins: Vec<_> =
            names.iter().map(|name| Box::pin(start_login(name))).collect();
        for login in &mut pending_logins {
            assert!(poll_once(login).await.is_none(), "login is queued, not rejected");
        }

        drop(worker_gate);
        for login in pending_logins {
            assert_eq!(login.await, Ok(true));
        }
    });
}

#[test]
fn wrong_passwords_do_not_lock_out_user() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        let correct_login = login_attempt("alice", "secret", Some(hash.as_bytes()));

        for guess in (0..100).map(|n| format!("guess {n}")) {
            assert_eq!(
                hasher.check(LoginAttempt { password: &guess, ..correct_login }).await,
                Ok(false)
            );
        }
        assert_eq!(hasher.check(correct_login).await, Ok(true));
    });
}

/// Blocks all worker threads until the returned sender is dropped.
fn block_workers(hasher: &PasswordHasher) -> std::sync::mpsc::Sender<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    hasher.ensure_workers_started().expect("worker threads start");

    let receiver = Arc::new(Mutex::new(receiver));
    for _ in 0..worker_thread_count() {
        let receiver = Arc::clone(&receiver);
        hasher.worker_state.queue.push_priority(Box::new(move |_| {
            let _ = receiver.lock().recv();
        }));
    }
    sender
}

async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    std::future::poll_fn(|cx| {
        std::task::Poll::Ready(match std::pin::Pin::new(&mut *future).poll(cx) {
            std::task::Poll::Ready(result) => Some(result),
            std::task::Poll::Pending => None,
        })
    })
    .await
}

/// If cache hits bypassed the queue, an attacker could recognize a wrong guess without waiting for
/// the response.
#[test]
fn cached_login_does_not_bypass_queue() {
    let hasher = PasswordHasher::new(4, ClientLimits::for_tests());
    block_on(async {
        let hash = hasher.hash("secret".into()).await.expect("hashing succeeds");
        let correct_login = login_attempt("alice", "secret", Some(hash.as_bytes()));
        assert_eq!(hasher.check(correct_login).await, Ok(true));

        let worker_gate = block_workers(&hasher);
        let mut cached_login = Box::pin(hasher.check(correct_login));
        assert!(poll_once(&mut cached_login).await.is_none());

        drop(worker_gate);
        assert_eq!(cached_login.await, Ok(true));
    });
}
