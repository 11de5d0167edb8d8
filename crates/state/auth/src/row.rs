//! The rows of the three auth buckets (disk.md 5).

use bytes::Bytes;
use mainstay_proto::{authpb, lenient};

use crate::RowError;

/// The key of the row that stores whether authentication is enabled, in one byte (1 or 0).
pub(crate) const ENABLED: &[u8] = b"authEnabled";
/// The key of the row with the auth revision, a big-endian u64.
pub(crate) const REVISION: &[u8] = b"authRevision";

/// All rows of the three buckets, as stored.
#[derive(Default)]
pub struct Rows {
    /// Bucket `auth`.
    pub auth: Vec<(Bytes, Bytes)>,
    /// Bucket `authUsers`.
    pub users: Vec<(Bytes, Bytes)>,
    /// Bucket `authRoles`.
    pub roles: Vec<(Bytes, Bytes)>,
}

/// Reads bucket `auth` and returns whether authentication is enabled, and the auth revision.
/// Without a row the revision is 0. Any value other than a single byte 1 means disabled, as in
/// etcd.
pub(crate) fn read_flags(rows: &[(Bytes, Bytes)]) -> Result<(bool, u64), RowError> {
    let mut enabled = false;
    let mut revision = 0;
    for (key, value) in rows {
        match key.as_ref() {
            ENABLED => enabled = value.as_ref() == [1],
            REVISION => {
                let bytes = value.as_ref().try_into().map_err(|_| {
                    row_error(
                        "auth",
                        key,
                        format!("the value has {} bytes instead of 8", value.len()),
                    )
                })?;
                revision = u64::from_be_bytes(bytes);
            }
            _ => {}
        }
    }
    Ok((enabled, revision))
}

pub(crate) fn read_user(key: &Bytes, value: Bytes) -> Result<authpb::User, RowError> {
    // The value is a slice of a page, and would keep the page in memory without the copy.
    let value = Bytes::copy_from_slice(&value);
    lenient::decode(value).map_err(|error| row_error("authUsers", key, error.to_string()))
}

pub(crate) fn read_role(key: &Bytes, value: Bytes) -> Result<authpb::Role, RowError> {
    let value = Bytes::copy_from_slice(&value);
    lenient::decode(value).map_err(|error| row_error("authRoles", key, error.to_string()))
}

fn row_error(bucket: &'static str, key: &Bytes, why: String) -> RowError {
    RowError { bucket, key: String::from_utf8_lossy(key).into_owned(), why }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_fields_that_go_has_not_understood() {
        // The name `u`, and options whose only field has the wrong wire type.
        let row = Bytes::from_static(b"\x0a\x01u\x22\x03\x0a\x01x");
        assert_eq!(read_user(&"u".into(), row).unwrap().name, "u");
    }
}
