//! Parser for lists of revoked certificates.

use der::Decode as _;

use crate::asn1::{SignedEnvelope, TbsRevocationList};
use crate::time::ValidityPeriod;

/// The content of a revocation list. As in etcd, its signature is not verified.
#[derive(Clone, Debug)]
pub struct RevokedSerials {
    /// Serial numbers, big-endian.
    pub serials: Vec<Vec<u8>>,
    /// The period from when the list was issued until the next list is due, if it says so.
    pub validity: Option<ValidityPeriod>,
}

impl RevokedSerials {
    /// Parses a DER-encoded revocation list.
    ///
    /// # Errors
    /// Fails if the list is malformed or followed by trailing data.
    pub fn from_der(der: &[u8]) -> Result<RevokedSerials, der::Error> {
        let list: TbsRevocationList<'_> = SignedEnvelope::from_der(der)?.content.decode_as()?;
        let entries = list.revoked.unwrap_or_default();
        Ok(RevokedSerials {
            serials: entries.iter().map(|entry| entry.serial.as_bytes().to_vec()).collect(),
            validity: list.next_update.map(|next_update| ValidityPeriod {
                not_before: list.this_update.0,
                not_after: next_update.0,
            }),
        })
    }
}
