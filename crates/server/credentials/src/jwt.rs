//! JSON Web Tokens (JWT), compatible with etcd 3.7 (golang-jwt 5).
//!
//! The claims are `username`, `revision` and `exp`. Only the configured method is accepted. `exp`
//! and `nbf` are checked without leeway. `typ`, `kid` and other claims are ignored.
//!
//! Differences from etcd:
//! - Mainstay's tokens have an extra claim that identifies the user's password. A token is rejected
//!   once the password has changed, or the user has been deleted and recreated. etcd ignores this
//!   claim, and Mainstay treats tokens without it just as etcd does.
//! - The key files are reloaded when they change. Tokens signed with the previous key stay valid
//!   until they expire, for at most one `ttl`. The previous key does not survive a restart.
//! - Verified tokens are cached, so that each signature is checked only once.

mod keys;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use mainstay_env_os::{FileReloader, threads};
use mainstay_types::base64;
use mainstay_types::limits::JWTS_CACHED_MAX;
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value, json};

use crate::options::{JwtOptions, TokenOptionError};
use keys::JwtKey;

pub use keys::JwtSigningMethod;

/// Name of the Mainstay-specific claim that holds the password fingerprint.
const PASSWORD_CLAIM: &str = "mainstay_password";
/// How often the key files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Reasons to reject a token. The messages match golang-jwt and never contain the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The token does not have three segments, or a segment cannot be decoded.
    #[error("token is malformed")]
    Malformed,
    /// The token's `alg` header differs from the configured `sign-method`.
    #[error("token is unverifiable: error while executing keyfunc: invalid signing method")]
    WrongSigningMethod,
    /// The signature does not match the key or the signed content.
    #[error("token signature is invalid")]
    InvalidSignature,
    /// The current time is at or after `exp`.
    #[error("token has invalid claims: token is expired")]
    Expired,
    /// The current time is before `nbf`.
    #[error("token has invalid claims: token is not valid yet")]
    NotYetValid,
    /// A claim has the wrong type.
    #[error("token has invalid claims: invalid type for claim")]
    InvalidClaimType,
    /// `username` is missing or not a string.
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

/// The claims of a verified token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtClaims {
    /// Name of the user.
    pub user: String,
    /// Auth revision at which the token was issued.
    pub revision: u64,
    /// [`password_fingerprint`] of the user's password hash when the token was issued. `None` if
    /// the token was not issued by Mainstay.
    pub password_fingerprint: Option<String>,
}

/// Returns a short string that identifies a stored password hash. It reveals nothing about the
/// password, because the hash contains a random 128-bit salt.
pub fn password_fingerprint(password_hash: &[u8]) -> String {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    context.update(b"mainstay: the password of a token\0");
    context.update(password_hash);
    base64::encode_url(&context.finish().as_ref()[..12])
}

/// Returns the time since the Unix epoch, against which token lifetimes are measured.
pub fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Signs and verifies JWTs. Callers pass the current time as a duration since the Unix epoch.
pub struct JwtProvider {
    options: JwtOptions,
    keys: ArcSwap<KeyRing>,
    key_files: Mutex<FileReloader>,
    verified_tokens: RwLock<HashMap<Box<str>, Arc<VerifiedToken>>>,
}

/// Omits keys and tokens, which are secret.
impl std::fmt::Debug for JwtProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("method", &self.options.method).finish_non_exhaustive()
    }
}

struct KeyRing {
    current: Arc<JwtKey>,
    previous: Option<PreviousKey>,
}

/// The key that was in use before the last reload.
struct PreviousKey {
    key: Arc<JwtKey>,
    /// Unix time from which tokens signed with this key are rejected.
    expires_at_secs: u64,
}

/// A token with a valid signature.
struct VerifiedToken {
    claims: JwtClaims,
    /// Unix time from which the token is valid.
    not_before_secs: i64,
    /// Unix time from which the token is no longer valid. `None` if it never expires.
    expires_at_secs: Option<i64>,
}

impl VerifiedToken {
    fn check_validity_period(&self, now_secs: u64) -> Result<(), JwtError> {
        let now_secs = i64::try_from(now_secs).unwrap_or(i64::MAX);
        if self.expires_at_secs.is_some_and(|expiry| now_secs >= expiry) {
            return Err(JwtError::Expired);
        }
        if now_secs < self.not_before_secs { Err(JwtError::NotYetValid) } else { Ok(()) }
    }
}

impl JwtProvider {
    /// Loads the keys from the files named in `options`.
    ///
    /// # Errors
    /// Fails if no key is configured, if a file is unreadable or contains no suitable key, or if
    /// the public and private keys do not match.
    pub fn load(options: JwtOptions) -> Result<JwtProvider, TokenOptionError> {
        let key_paths = options.public_key_path.iter().chain(&options.private_key_path);
        let key_files = Mutex::new(FileReloader::new(key_paths));
        let current = Arc::new(JwtKey::load(&options)?);
        let keys = ArcSwap::from_pointee(KeyRing { current, previous: None });
        Ok(JwtProvider { options, keys, key_files, verified_tokens: RwLock::default() })
    }

    /// Returns whether a private key or HMAC secret is available for signing.
    pub fn can_sign(&self) -> bool {
        self.keys.load().current.can_sign()
    }

    /// Returns whether signing is too slow to run on a request thread, as with RSA and ECDSA.
    pub fn is_signing_slow(&self) -> bool {
        self.keys.load().current.is_signing_slow()
    }

    /// Issues a token for `user` at auth revision `revision`, tied to the user's stored
    /// `password_hash`.
    ///
    /// # Errors
    /// Returns `VerifyOnly` if there is no private key, and `Failed` if the cryptography library
    /// reports an error.
    pub fn sign(
        &self,
        user: &str,
        revision: u64,
        password_hash: &[u8],
        now: Duration,
    ) -> Result<String, JwtSignError> {
        let keys = self.keys.load();
        if !keys.current.can_sign() {
            return Err(JwtSignError::VerifyOnly);
        }

        let header = json!({ "alg": self.options.method.name(), "typ": "JWT" });
        let claims = json!({
            "username": user,
            "revision": revision,
            "exp": now.saturating_add(self.options.ttl).as_secs(),
            (PASSWORD_CLAIM): password_fingerprint(password_hash),
        });

        let encode_segment = |value: Value| base64::encode_url(value.to_string().as_bytes());
        let signing_input = format!("{}.{}", encode_segment(header), encode_segment(claims));
        let signature = keys.current.sign(signing_input.as_bytes()).ok_or(JwtSignError::Failed)?;
        Ok(format!("{signing_input}.{}", base64::encode_url(&signature)))
    }

    /// Verifies a token and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is malformed, is not correctly signed, lacks a required claim, or is not
    /// valid at time `now`.
    pub fn verify(&self, token: &str, now: Duration) -> Result<JwtClaims, JwtError> {
        let now_secs = now.as_secs();
        if let Some(cached_token) = self.verified_tokens.read().get(token).map(Arc::clone) {
            cached_token.check_validity_period(now_secs)?;
            return Ok(cached_token.claims.clone());
        }

        let keys = self.keys.load_full();
        let verified_token = self.verify_signature(token, &keys, now_secs)?;
        verified_token.check_validity_period(now_secs)?;
        let verified_token = Arc::new(verified_token);

        let mut cache = self.verified_tokens.write();
        if cache.len() >= JWTS_CACHED_MAX {
            cache.retain(|_, entry| entry.check_validity_period(now_secs).is_ok());
            if cache.len() >= JWTS_CACHED_MAX {
                cache.clear();
            }
        }

        // If the keys have changed in the meantime, the token must not be cached. The cache would
        // accept it even after the old key has expired.
        if Arc::ptr_eq(&keys, &self.keys.load()) {
            cache.insert(token.into(), Arc::clone(&verified_token));
        }
        Ok(verified_token.claims.clone())
    }

    /// Verifies a token's signature and decodes its claims. The method is checked before the key is
    /// used, and the claims are decoded only once the signature has been verified.
    fn verify_signature(
        &self,
        token: &str,
        keys: &KeyRing,
        now_secs: u64,
    ) -> Result<VerifiedToken, JwtError> {
        let (signing_input, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
        let (header, claims) = signing_input.split_once('.').ok_or(JwtError::Malformed)?;
        let header = decode_json_segment(header)?;
        if header.get("alg").and_then(Value::as_str) != Some(self.options.method.name()) {
            return Err(JwtError::WrongSigningMethod);
        }

        let signature = base64::decode_url(signature).ok_or(JwtError::Malformed)?;
        let is_signed_by = |key: &JwtKey| key.verify(signing_input.as_bytes(), &signature);
        if is_signed_by(&keys.current) {
            return parse_claims(&decode_json_segment(claims)?);
        }

        let previous_key = keys.previous.as_ref().ok_or(JwtError::InvalidSignature)?;
        if now_secs >= previous_key.expires_at_secs || !is_signed_by(&previous_key.key) {
            return Err(JwtError::InvalidSignature);
        }
        let verified_token = parse_claims(&decode_json_segment(claims)?)?;

        // An attacker who has the previous key can still sign with it, so reject tokens that expire
        // later than any token that was legitimately issued with that key.
        let key_expiry = previous_key.expires_at_secs.cast_signed();
        let outlives_key = verified_token.expires_at_secs.is_none_or(|expiry| expiry > key_expiry);
        if outlives_key { Err(JwtError::InvalidSignature) } else { Ok(verified_token) }
    }

    /// Starts a thread that reloads changed keys until `self` is dropped. A dedicated thread is
    /// used because a hanging file read on a request thread would block all of that thread's
    /// requests.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start_reloading(self: &Arc<JwtProvider>) -> std::io::Result<()> {
        let weak_provider = Arc::downgrade(self);
        let reload_periodically = move || {
            while threads::sleep(RELOAD_INTERVAL).is_ok() {
                let Some(provider) = weak_provider.upgrade() else { return };
                provider.reload_changed_keys(wall_clock);
            }
        };

        threads::spawn("token-keys", reload_periodically)?;
        Ok(())
    }

    /// Reloads the keys if their files have changed. Calls `now` only after reading the files.
    fn reload_changed_keys(&self, now: impl Fn() -> Duration) {
        let mut key_files = self.key_files.lock();
        match key_files.reload(|| JwtKey::load(&self.options)) {
            Some(Ok(key)) => {
                let old_keys = self.keys.load_full();
                if key.is_same_key(&old_keys.current) {
                    return;
                }

                // No token issued with the previous key expires later than this.
                let expires_at_secs =
                    now().as_secs().saturating_add(self.options.ttl.as_secs()).saturating_add(1);
                let previous_key =
                    PreviousKey { key: Arc::clone(&old_keys.current), expires_at_secs };
                let new_keys = KeyRing { current: Arc::new(key), previous: Some(previous_key) };

                let mut cache = self.verified_tokens.write();
                self.keys.store(Arc::new(new_keys));
                cache.clear();
                drop(cache);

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

/// Decodes the header or claims segment of a token, which is a base64url-encoded JSON object.
fn decode_json_segment(segment: &str) -> Result<Map<String, Value>, JwtError> {
    let bytes = base64::decode_url(segment).ok_or(JwtError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| JwtError::Malformed)
}

/// Extracts the claims without checking the validity period.
fn parse_claims(claims: &Map<String, Value>) -> Result<VerifiedToken, JwtError> {
    let expires_at_secs = parse_time_claim(claims, "exp")?;
    let not_before_secs = parse_time_claim(claims, "nbf")?.unwrap_or(i64::MIN);
    let user = claims.get("username").and_then(Value::as_str).ok_or(JwtError::NoUser)?.to_owned();
    let revision = claims.get("revision").and_then(Value::as_f64).ok_or(JwtError::NoRevision)?;

    // A claim that is not a string becomes an empty fingerprint, which matches no password.
    let fingerprint =
        claims.get(PASSWORD_CLAIM).map(|claim| claim.as_str().unwrap_or_default().to_owned());

    // The cast saturates, so a negative number becomes revision 0, which has no permissions.
    Ok(VerifiedToken {
        claims: JwtClaims { user, revision: revision as u64, password_fingerprint: fingerprint },
        not_before_secs,
        expires_at_secs,
    })
}

/// Returns a claim as a Unix time in whole seconds. As in golang-jwt, zero counts as absent.
fn parse_time_claim(claims: &Map<String, Value>, name: &str) -> Result<Option<i64>, JwtError> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or(JwtError::InvalidClaimType)?;
    Ok(if seconds == 0.0 { None } else { Some(seconds.floor() as i64) })
}

#[cfg(test)]
mod tests;
