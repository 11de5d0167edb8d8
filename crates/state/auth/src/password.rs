//! Converts the password in a log entry to the hash that is stored in the user's row.

use mainstay_types::limits::{BCRYPT_COST_DEFAULT, PASSWORD_BYTES_MAX};
use mainstay_types::{Index, Term, base64};
use sha2::{Digest, Sha256};

use crate::AuthError;

/// Returns the hash to store for a password. Since etcd 3.5, members propose `encoded_hash`, which
/// only needs base64 decoding. Older members propose `plaintext`, which is hashed with bcrypt here.
///
/// In the latter case, every upstream member picks its own random salt. Mainstay derives the salt
/// from the log position and the user, so that at least Mainstay members store identical rows. This
/// is safe because a salt must be unique, but need not be secret.
pub(crate) fn to_stored_hash(
    plaintext: &str,
    encoded_hash: &str,
    log_position: (Index, Term),
    user: &str,
) -> Result<Vec<u8>, AuthError> {
    if plaintext.is_empty() || !encoded_hash.is_empty() {
        return base64::decode(encoded_hash.as_bytes()).ok_or(AuthError::Password);
    }
    if plaintext.len() > PASSWORD_BYTES_MAX {
        return Err(AuthError::Password);
    }

    let hash_parts = bcrypt::hash_with_salt(
        plaintext.as_bytes(),
        BCRYPT_COST_DEFAULT,
        derive_salt(log_position, user),
    )
    .map_err(|_| AuthError::Password)?;
    Ok(hash_parts.format_for_version(bcrypt::Version::TwoA).into_bytes())
}

fn derive_salt((index, term): (Index, Term), user: &str) -> [u8; 16] {
    let mut hasher = Sha256::new();
    hasher.update(b"mainstay salt of a legacy password");
    hasher.update(index.0.to_be_bytes());
    hasher.update(term.0.to_be_bytes());
    hasher.update(user.as_bytes());

    let digest = hasher.finalize();
    std::array::from_fn(|i| digest[i])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_plaintext_password_is_hashed_deterministically() {
        let log_position = (Index(7), Term(2));
        let stored_hash = to_stored_hash("secret", "", log_position, "alice").unwrap();
        assert_eq!(stored_hash, to_stored_hash("secret", "", log_position, "alice").unwrap());
        assert_ne!(
            stored_hash,
            to_stored_hash("secret", "", (Index(8), Term(2)), "alice").unwrap()
        );
        assert_ne!(stored_hash, to_stored_hash("secret", "", log_position, "bob").unwrap());

        let hash_text = String::from_utf8(stored_hash).unwrap();
        assert!(hash_text.starts_with("$2a$10$"), "Go writes this version");
        assert!(bcrypt::verify("secret", &hash_text).unwrap());
        assert!(!bcrypt::verify("Secret", &hash_text).unwrap());
    }

    /// Also checks that invalid base64 and overlong passwords are rejected.
    #[test]
    fn hashed_password_takes_precedence_over_plaintext() {
        let log_position = (Index(1), Term(1));
        assert_eq!(to_stored_hash("secret", "Zm9v", log_position, "u").unwrap(), b"foo");
        assert_eq!(to_stored_hash("", "", log_position, "u").unwrap(), b"");

        assert_eq!(to_stored_hash("", "?", log_position, "u"), Err(AuthError::Password));
        let long_password = "x".repeat(PASSWORD_BYTES_MAX + 1);
        assert_eq!(to_stored_hash(&long_password, "", log_position, "u"), Err(AuthError::Password));
        assert!(to_stored_hash(&long_password[1..], "", log_position, "u").is_ok());
    }
}
