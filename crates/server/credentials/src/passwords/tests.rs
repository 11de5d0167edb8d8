//! Tests for the cost of correct and wrong passwords, and for the order of waiting logins.

use super::*;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(future)
}

const HERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 1]);
const THERE: ClientOrigin = ClientOrigin::V4([10, 0, 0, 2]);

fn attempt<'a>(user: &'a str, password: &'a str, stored: Option<&'a [u8]>) -> Attempt<'a> {
    let now = Duration::from_secs(1);
    Attempt { user, password, stored, highest_cost: 4, from: HERE, now }
}

#[test]
fn a_password_is_right_or_not() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        assert!(hash.starts_with("$2a$04$") && hash.len() == 60, "as Go writes it");
        let other = passwords.hash("secret".into()).await.expect("hashed");
        assert_ne!(hash, other, "each has a salt of its own");
        let empty = passwords.hash(String::new()).await.expect("hashed");
        let broken = format!("{}!", &hash[..59]);
        for (n, (password, stored, right)) in [
            ("secret", Some(&*hash), true),
            ("Secret", Some(&*hash), false),
            ("", Some(&*hash), false),
            ("", Some(""), false),
            ("x", Some("$2a$99$nonsense"), false),
            ("secret", Some(&*broken), false),
            ("secret", None, false),
            ("", Some(&*empty), true),
        ]
        .into_iter()
        .enumerate()
        {
            let user = format!("user{n}");
            for _ in 0..2 {
                let stored = stored.map(str::as_bytes);
                let answer = passwords.check(attempt(&user, password, stored)).await;
                assert_eq!(answer, Ok(right), "{password:?} {stored:?}");
            }
        }
        let long = "x".repeat(PASSWORD_BYTES_MAX + 1);
        assert_eq!(passwords.hash(long).await, Err(PasswordError::TooLong));
    });
}

/// The time of a failed login must not reveal whether the user exists. So the number of bcrypt
/// rounds is always the same.
#[test]
fn to_be_wrong_is_the_same_work_for_everybody() {
    block_on(async {
        let of_cost =
            async |cost| PasswordHasher::new(cost).hash("secret".into()).await.expect("hash");
        let cheap = of_cost(4).await;
        let dear = of_cost(8).await;
        let passwords = PasswordHasher::new(6);
        for (user, stored) in [
            ("known", Some(&*dear)),
            ("known with a cheaper password", Some(&*cheap)),
            ("unknown", None),
            ("without a password", None),
            ("with an empty one", Some("")),
            ("damaged", Some("$2a$04$")),
            (
                "damaged inside",
                Some("$2a$04$!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!"),
            ),
        ] {
            let before = passwords.bcrypt_rounds();
            let stored = stored.map(str::as_bytes);
            let wrong = Attempt { highest_cost: 8, ..attempt(user, "wrong", stored) };
            assert_eq!(passwords.check(wrong).await, Ok(false), "{user}");
            assert_eq!(passwords.bcrypt_rounds() - before, 1 << 8, "{user}");
        }
    });
}

#[test]
fn correct_logins_are_cached_until_the_password_changes() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        let right = attempt("alice", "secret", Some(hash.as_bytes()));
        assert_eq!(passwords.check(right).await, Ok(true));
        let before = passwords.bcrypt_rounds();
        for _ in 0..1000 {
            assert_eq!(passwords.check(right).await, Ok(true));
            assert_eq!(passwords.check(Attempt { from: THERE, ..right }).await, Ok(true));
        }
        assert_eq!(passwords.bcrypt_rounds(), before, "no run of bcrypt");
        // The same password has a new hash, so the cached entry does not match.
        let changed = passwords.hash("secret".into()).await.expect("hashed");
        let again = Attempt { stored: Some(changed.as_bytes()), ..right };
        assert_eq!(passwords.check(again).await, Ok(true));
        assert_eq!(passwords.bcrypt_rounds() - before, 1 << 4, "it was looked at");
        let other = passwords.hash("other".into()).await.expect("hashed");
        let old = Attempt { stored: Some(other.as_bytes()), ..right };
        assert_eq!(passwords.check(old).await, Ok(false), "and another is wrong");
        assert_eq!(passwords.check(Attempt { stored: None, ..right }).await, Ok(false));
    });
}

#[test]
fn logins_that_come_together_take_one_bcrypt_on_each_thread() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        let before = passwords.bcrypt_rounds();
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let _blocked = Blocked::new(&passwords, stopped);
        let mut all: Vec<_> = (0..10_000)
            .map(|_| Box::pin(passwords.check(attempt("alice", "secret", Some(hash.as_bytes())))))
            .collect();
        for one in &mut all {
            assert!(poll(one).await.is_none(), "none is refused");
        }
        drop(stop);
        for one in all {
            assert_eq!(one.await, Ok(true));
        }
        assert!(passwords.bcrypt_rounds() - before <= (threads() as u64) << 4);
    });
}

#[test]
fn a_fleet_of_users_behind_one_address_waits() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let _blocked = Blocked::new(&passwords, stopped);
        let names: Vec<String> = (0..400).map(|n| format!("node{n}")).collect();
        let login = |name| passwords.check(attempt(name, "secret", Some(hash.as_bytes())));
        let mut all: Vec<_> = names.iter().map(|name| Box::pin(login(name))).collect();
        for one in &mut all {
            assert!(poll(one).await.is_none(), "none is refused");
        }
        drop(stop);
        for one in all {
            assert_eq!(one.await, Ok(true));
        }
    });
}

#[test]
fn wrong_passwords_lock_nobody_out() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        let right = attempt("alice", "secret", Some(hash.as_bytes()));
        for guess in (0..100).map(|n| format!("guess {n}")) {
            assert_eq!(passwords.check(Attempt { password: &guess, ..right }).await, Ok(false));
        }
        assert_eq!(passwords.check(right).await, Ok(true));
    });
}

/// Blocks all password threads until the sender is dropped.
struct Blocked;

impl Blocked {
    fn new(passwords: &PasswordHasher, until: std::sync::mpsc::Receiver<()>) -> Blocked {
        passwords.start().expect("threads");
        let until = Arc::new(Mutex::new(until));
        for _ in 0..threads() {
            let until = Arc::clone(&until);
            passwords.inner.queue.add_priority(Box::new(move |_| {
                let _ = until.lock().recv();
            }));
        }
        Blocked
    }
}

async fn poll<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    std::future::poll_fn(|cx| {
        std::task::Poll::Ready(match std::pin::Pin::new(&mut *future).poll(cx) {
            std::task::Poll::Ready(answer) => Some(answer),
            std::task::Poll::Pending => None,
        })
    })
    .await
}

/// A guesser would otherwise need no response to a wrong password.
#[test]
fn a_cached_login_waits_for_its_turn_like_a_wrong_one() {
    let passwords = PasswordHasher::new(4);
    block_on(async {
        let hash = passwords.hash("secret".into()).await.expect("hashed");
        let right = attempt("alice", "secret", Some(hash.as_bytes()));
        assert_eq!(passwords.check(right).await, Ok(true));
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let _blocked = Blocked::new(&passwords, stopped);
        let mut cached = Box::pin(passwords.check(right));
        assert!(poll(&mut cached).await.is_none());
        drop(stop);
        assert_eq!(cached.await, Ok(true));
    });
}
