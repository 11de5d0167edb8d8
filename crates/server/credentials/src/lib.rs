//! Credentials of clients: passwords and tokens.
//!
//! [`SimpleTokens`] are created by log entries, and every member that has applied them knows them.
//! [`Jwt`]s are signed, and valid on every member that has the key. [`PasswordHasher`] compares and
//! hashes passwords on its own threads, because one password costs as much as thousands of
//! requests. Users and their permissions are not part of this crate.

mod jwt;
mod login_cache;
mod options;
mod origin;
mod passwords;
mod queue;
mod random;
mod simple;

pub use jwt::{Jwt, JwtClaims, JwtError, JwtSignError, Method, password_fingerprint, wall_clock};
pub use options::{JwtOptions, TokenKind, TokenOptionError};
pub use origin::ClientOrigin;
pub use passwords::{Attempt, PasswordError, PasswordHasher, cost_of};
pub use random::simple_token_letters;
pub use simple::{SimpleTokens, token_index};

/// Returns a short hash that identifies a token in a log, but cannot be used as a token. As in
/// etcd, it consists of the first bytes of the SHA-256.
pub fn fingerprint(token: &str) -> String {
    let sum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes());
    hex::encode(&sum.as_ref()[..6])
}
