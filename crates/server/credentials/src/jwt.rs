//! Signed tokens (JWT) like those of etcd 3.7 (golang-jwt 5).
//!
//! The claims are `username`, `revision` and `exp`. Only the configured method is accepted. `exp`
//! and `nbf` are checked without leeway. `typ`, `kid` and other claims are ignored.
//!
//! Beyond etcd:
//! - Our tokens have one more claim, which identifies the user's password. After the password was
//!   changed, or the user was replaced by one with the same name, the token is refused. etcd
//!   ignores the claim. Tokens without it are treated like in etcd.
//! - The key files are reloaded when they change. Tokens of the previous key stay valid until they
//!   expire, for one `ttl` at most. After a restart, the previous key is unknown.
//! - Verified tokens are cached, so that each signature is checked only once.

mod keys;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use mainstay_env_os::ReloadedFiles;
use mainstay_types::base64;
use mainstay_types::limits::JWTS_CACHED_MAX;
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value, json};

use crate::options::{JwtOptions, TokenOptionError};
use keys::Key;

pub use keys::Method;

/// Name of the claim that only our tokens have.
const PASSWORD_CLAIM: &str = "mainstay_password";
/// Time between two checks of the key files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Reasons to refuse a token, with golang-jwt's texts. Never contains the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The token does not have three parts, or a part cannot be decoded.
    #[error("token is malformed")]
    Malformed,
    /// The token uses another method than `sign-method`.
    #[error("token is unverifiable: error while executing keyfunc: invalid signing method")]
    Method,
    /// The signature does not match the key or the text.
    #[error("token signature is invalid")]
    Signature,
    /// The time is after `exp`.
    #[error("token has invalid claims: token is expired")]
    Expired,
    /// The time is before `nbf`.
    #[error("token has invalid claims: token is not valid yet")]
    NotYet,
    /// A claim has the wrong type.
    #[error("token has invalid claims: invalid type for claim")]
    ClaimType,
    /// `username` is missing or not a text.
    #[error("failed to obtain user claims from jwt token")]
    NoUser,
    /// `revision` is missing or not a number.
    #[error("failed to obtain revision claims from jwt token")]
    NoRevision,
}

/// Reasons why a token could not be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtSignError {
    /// Only a public key is configured.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    /// The cryptography library returned an error.
    #[error("auth: token could not be signed")]
    Failed,
}

/// Claims of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtClaims {
    /// Name of the user.
    pub user: String,
    /// Auth revision at which the token was made.
    pub revision: u64,
    /// [`password_fingerprint`] of the user's password when the token was made. `None` in tokens
    /// that other programs have made.
    pub password: Option<String>,
}

/// Returns a text that identifies a stored password and reveals nothing about it, because stored
/// passwords contain 128 random bits.
pub fn password_fingerprint(hash: &[u8]) -> String {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    context.update(b"mainstay: the password of a token\0");
    context.update(hash);
    base64::encode_url(&context.finish().as_ref()[..12])
}

/// Returns the current time of the clock that tokens use.
pub fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Signs and verifies tokens. The current time is an argument: the time since 1970.
pub struct Jwt {
    options: JwtOptions,
    keys: ArcSwap<Keys>,
    key_files: Mutex<ReloadedFiles>,
    verified_tokens: RwLock<HashMap<Box<str>, Arc<VerifiedToken>>>,
}

/// Leaves out keys and tokens.
impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("method", &self.options.method).finish_non_exhaustive()
    }
}

struct Keys {
    current: Arc<Key>,
    /// The previous key, and the second from which its tokens are no longer valid.
    former: Option<(Arc<Key>, u64)>,
}

/// A token with a valid signature.
struct VerifiedToken {
    claims: JwtClaims,
    /// First second in which the token is valid.
    from: i64,
    /// First second in which the token is no longer valid. `None` if it does not expire.
    until: Option<i64>,
}

impl VerifiedToken {
    fn check_time(&self, now: u64) -> Result<(), JwtError> {
        let now = i64::try_from(now).unwrap_or(i64::MAX);
        if self.until.is_some_and(|until| now >= until) {
            return Err(JwtError::Expired);
        }
        if now < self.from { Err(JwtError::NotYet) } else { Ok(()) }
    }
}

impl Jwt {
    /// Loads the keys.
    ///
    /// # Errors
    /// A file cannot be read or contains no suitable key, no key is configured, or the keys do not
    /// match.
    pub fn load(options: JwtOptions) -> Result<Jwt, TokenOptionError> {
        let key_files =
            Mutex::new(ReloadedFiles::new(options.public.iter().chain(&options.private)));
        let current = Arc::new(Key::load(&options)?);
        let keys = ArcSwap::from_pointee(Keys { current, former: None });
        Ok(Jwt { options, keys, key_files, verified_tokens: RwLock::default() })
    }

    /// Returns whether there is a key for signing.
    pub fn signs(&self) -> bool {
        self.keys.load().current.signs()
    }

    /// Returns whether signing is too slow for a shard's thread.
    pub fn is_slow(&self) -> bool {
        self.keys.load().current.is_slow()
    }

    /// Makes a token for a user. `hash` is the user's stored password.
    ///
    /// # Errors
    /// There is no private key.
    pub fn sign(
        &self,
        user: &str,
        revision: u64,
        hash: &[u8],
        now: Duration,
    ) -> Result<String, JwtSignError> {
        let keys = self.keys.load();
        if !keys.current.signs() {
            return Err(JwtSignError::VerifyOnly);
        }
        let header = json!({ "alg": self.options.method.name(), "typ": "JWT" });
        let claims = json!({
            "username": user,
            "revision": revision,
            "exp": now.saturating_add(self.options.ttl).as_secs(),
            (PASSWORD_CLAIM): password_fingerprint(hash),
        });
        let part = |value: Value| base64::encode_url(value.to_string().as_bytes());
        let text = format!("{}.{}", part(header), part(claims));
        let signature = keys.current.sign(text.as_bytes()).ok_or(JwtSignError::Failed)?;
        Ok(format!("{text}.{}", base64::encode_url(&signature)))
    }

    /// Returns the claims of a token that is valid now.
    ///
    /// # Errors
    /// The reason why the token is invalid.
    pub fn verify(&self, token: &str, now: Duration) -> Result<JwtClaims, JwtError> {
        let now = now.as_secs();
        if let Some(known) = self.verified_tokens.read().get(token).map(Arc::clone) {
            return known.check_time(now).map(|()| known.claims.clone());
        }
        let keys = self.keys.load_full();
        let verified = self.verify_signature(token, &keys, now)?;
        verified.check_time(now)?;
        let verified = Arc::new(verified);
        let mut remembered = self.verified_tokens.write();
        if remembered.len() >= JWTS_CACHED_MAX {
            remembered.retain(|_, known| known.check_time(now).is_ok());
            if remembered.len() >= JWTS_CACHED_MAX {
                remembered.clear();
            }
        }
        // If the keys have changed in the meantime, the token must not be cached. The cache would
        // accept it even after the old key has expired.
        if Arc::ptr_eq(&keys, &self.keys.load()) {
            remembered.insert(token.into(), Arc::clone(&verified));
        }
        Ok(verified.claims.clone())
    }

    /// Verifies a token. The method is checked before the key is used, and the claims are decoded
    /// only after the signature was verified.
    fn verify_signature(
        &self,
        token: &str,
        keys: &Keys,
        now: u64,
    ) -> Result<VerifiedToken, JwtError> {
        let (text, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
        let (header, claims) = text.split_once('.').ok_or(JwtError::Malformed)?;
        let header = object(header)?;
        if header.get("alg").and_then(Value::as_str) != Some(self.options.method.name()) {
            return Err(JwtError::Method);
        }
        let signature = base64::decode_url(signature).ok_or(JwtError::Malformed)?;
        let verifies = |key: &Key| key.verifies(text.as_bytes(), &signature);
        let mut until = None;
        if !verifies(&keys.current) {
            let former = keys.former.as_ref().filter(|(key, end)| now < *end && verifies(key));
            let (_, end) = former.ok_or(JwtError::Signature)?;
            until = Some(*end);
        }
        let read = claims_of(&object(claims)?)?;
        // An attacker with the previous key could still sign tokens. So tokens of that key are
        // refused if they last longer than any token that was issued with it.
        let lasts = |end: u64| read.until.is_none_or(|until| until > end.cast_signed());
        if until.is_some_and(lasts) { Err(JwtError::Signature) } else { Ok(read) }
    }

    /// Starts the thread that reloads changed keys until `self` is dropped. On a shard, a file that
    /// hangs would stop all requests.
    ///
    /// # Errors
    /// The thread could not be started.
    pub fn start_reloading(self: &Arc<Jwt>) -> std::io::Result<()> {
        let jwt = Arc::downgrade(self);
        let reload = move || loop {
            std::thread::sleep(RELOAD_INTERVAL);
            let Some(jwt) = jwt.upgrade() else { return };
            jwt.reload_changed_keys(wall_clock);
        };
        std::thread::Builder::new().name("token-keys".to_owned()).spawn(reload).map(drop)
    }

    /// Reloads the keys if their files have changed. Calls `now` after the files were read.
    fn reload_changed_keys(&self, now: impl Fn() -> Duration) {
        let mut files = self.key_files.lock();
        match files.reload(|| Key::load(&self.options)) {
            Some(Ok(key)) => {
                let before = self.keys.load_full();
                if key.is_same(&before.current) {
                    return;
                }
                // No token of the previous key expires later than this.
                let end =
                    now().as_secs().saturating_add(self.options.ttl.as_secs()).saturating_add(1);
                let former = Some((Arc::clone(&before.current), end));
                let mut remembered = self.verified_tokens.write();
                self.keys.store(Arc::new(Keys { current: Arc::new(key), former }));
                remembered.clear();
                drop(remembered);
                tracing::info!("reloaded the token keys");
            }
            Some(Err(error)) => {
                let detail = error.detail().unwrap_or_default();
                tracing::warn!(%error, detail, "the token keys have changed and cannot be used; the previous keys are kept");
            }
            None => {}
        }
    }
}

/// Decodes a part of a token.
fn object(part: &str) -> Result<Map<String, Value>, JwtError> {
    let bytes = base64::decode_url(part).ok_or(JwtError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| JwtError::Malformed)
}

/// Returns the claims without checking the times.
fn claims_of(claims: &Map<String, Value>) -> Result<VerifiedToken, JwtError> {
    let until = seconds(claims, "exp")?;
    let from = seconds(claims, "nbf")?.unwrap_or(i64::MIN);
    let text = |name| claims.get(name).and_then(Value::as_str).map(str::to_owned);
    let user = text("username").ok_or(JwtError::NoUser)?;
    let revision = claims.get("revision").and_then(Value::as_f64);
    let revision = revision.ok_or(JwtError::NoRevision)?;
    // A claim that is not a text becomes an empty mark, which matches no password.
    let mark = |mark: &Value| mark.as_str().unwrap_or_default().to_owned();
    let password = claims.get(PASSWORD_CLAIM).map(mark);
    // The cast saturates, so a negative number becomes revision 0, which has no permissions.
    Ok(VerifiedToken {
        claims: JwtClaims { user, revision: revision as u64, password },
        from,
        until,
    })
}

/// Returns a time in whole seconds. As in golang-jwt, zero means that there is none.
fn seconds(claims: &Map<String, Value>, name: &str) -> Result<Option<i64>, JwtError> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or(JwtError::ClaimType)?;
    Ok(if seconds == 0.0 { None } else { Some(seconds.floor() as i64) })
}

#[cfg(test)]
mod tests;
