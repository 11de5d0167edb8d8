//! Converts the password in a log entry to the bytes in a row.

use mainstay_types::limits::{BCRYPT_COST_DEFAULT, PASSWORD_BYTES_MAX};
use mainstay_types::{Index, Term, base64};
use sha2::{Digest, Sha256};

use crate::AuthError;

/// Returns the bytes to store for a password. Members since etcd 3.5 propose `hashed`, which is
/// decoded. Entries of older members contain `plain`, which is hashed with bcrypt.
///
/// In the second case every upstream member uses its own random salt. Here the salt is derived from
/// the log position and the user, so that at least our members have equal rows. A salt must be
/// unique, but need not be secret.
pub(crate) fn stored(
    plain: &str,
    hashed: &str,
    entry: (Index, Term),
    user: &str,
) -> Result<Vec<u8>, AuthError> {
    if plain.is_empty() || !hashed.is_empty() {
        return base64::decode(hashed.as_bytes()).ok_or(AuthError::Password);
    }
    if plain.len() > PASSWORD_BYTES_MAX {
        return Err(AuthError::Password);
    }
    let parts = bcrypt::hash_with_salt(plain.as_bytes(), BCRYPT_COST_DEFAULT, salt(entry, user))
        .map_err(|_| AuthError::Password)?;
    Ok(parts.format_for_version(bcrypt::Version::TwoA).into_bytes())
}

fn salt((index, term): (Index, Term), user: &str) -> [u8; 16] {
    let mut sum = Sha256::new();
    sum.update(b"mainstay salt of a legacy password");
    sum.update(index.0.to_be_bytes());
    sum.update(term.0.to_be_bytes());
    sum.update(user.as_bytes());
    let sum = sum.finalize();
    std::array::from_fn(|at| sum[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_password_of_an_old_member_is_hashed_alike_everywhere() {
        let entry = (Index(7), Term(2));
        let row = stored("secret", "", entry, "alice").unwrap();
        assert_eq!(row, stored("secret", "", entry, "alice").unwrap());
        assert_ne!(row, stored("secret", "", (Index(8), Term(2)), "alice").unwrap());
        assert_ne!(row, stored("secret", "", entry, "bob").unwrap());
        let text = String::from_utf8(row).unwrap();
        assert!(text.starts_with("$2a$10$"), "Go writes this version");
        assert!(bcrypt::verify("secret", &text).unwrap());
        assert!(!bcrypt::verify("Secret", &text).unwrap());
    }

    #[test]
    fn a_hash_wins_and_nothing_stays_nothing() {
        let entry = (Index(1), Term(1));
        assert_eq!(stored("secret", "Zm9v", entry, "u").unwrap(), b"foo");
        assert_eq!(stored("", "", entry, "u").unwrap(), b"");
        assert_eq!(stored("", "?", entry, "u"), Err(AuthError::Password));
        let long = "x".repeat(PASSWORD_BYTES_MAX + 1);
        assert_eq!(stored(&long, "", entry, "u"), Err(AuthError::Password));
        assert!(stored(&long[1..], "", entry, "u").is_ok());
    }
}
