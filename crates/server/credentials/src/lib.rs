//! Client credentials: passwords and tokens.
//!
//! Start with one of the three main types:
//! - [`SimpleTokens`] holds random tokens. Each is created by a log entry, and is valid on every
//!   member that has applied that entry.
//! - [`JwtProvider`] signs and verifies JSON Web Tokens, which are valid on every member that has
//!   the key.
//! - [`PasswordHasher`] verifies and hashes passwords on dedicated threads, because one bcrypt run
//!   costs as much as thousands of requests.
//!
//! This crate must not depend on the replicated state. Users, roles and permissions belong to
//! `mainstay-auth`, and callers pass in the password hashes stored there.

mod jwt;
mod login_cache;
mod options;
mod origin;
mod passwords;
mod queue;
mod random;
mod simple;

pub use jwt::{
    JwtClaims, JwtError, JwtProvider, JwtSignError, JwtSigningMethod, password_fingerprint,
    wall_clock,
};
pub use options::{JwtOptions, TokenKind, TokenOptionError};
pub use origin::ClientOrigin;
pub use passwords::{LoginAttempt, PasswordError, PasswordHasher, parse_bcrypt_cost};
pub use random::generate_simple_token_prefix;
pub use simple::{SimpleTokens, parse_token_log_index};

/// Returns a short hash that identifies a token in the log without revealing it. As in etcd, this
/// is a prefix of the token's SHA-256 digest.
pub fn token_fingerprint(token: &str) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes());
    hex::encode(&digest.as_ref()[..6])
}
