//! Parser for lists of revoked certificates.

use der::Decode as _;

use crate::asn1::{Signed, TbsRevocationList};

/// The content of a revocation list. As in etcd, its signature is not verified.
#[derive(Clone, Debug)]
pub struct RevokedSerials {
    /// Serial numbers, big-endian.
    pub serials: Vec<Vec<u8>>,
    /// When the list was made and when the next one is due, in seconds since 1970.
    pub validity: Option<(i64, i64)>,
}

impl RevokedSerials {
    /// Parses a list in DER.
    ///
    /// # Errors
    /// The bytes are not exactly one list.
    pub fn read(der: &[u8]) -> Result<RevokedSerials, der::Error> {
        let list: TbsRevocationList<'_> = Signed::from_der(der)?.content.decode_as()?;
        let revoked = list.revoked.unwrap_or_default();
        Ok(RevokedSerials {
            serials: revoked.iter().map(|one| one.serial.as_bytes().to_vec()).collect(),
            validity: list.next_update.map(|next| (list.this_update.0, next.0)),
        })
    }
}
