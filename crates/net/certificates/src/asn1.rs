//! The ASN.1 structures of RFC 5280, declared so that the `der` crate can decode them.
//!
//! The types in `x509-cert` would reject files that etcd accepts
//! (docs/development/dependencies.md). A field is left as an [`AnyRef`] if its raw bytes are signed
//! or compared, or if Go does not parse it.

use std::fmt;

use der::asn1::{AnyRef, BitStringRef, IntRef, OctetStringRef, UintRef};
use der::oid::ObjectIdentifierRef;
use der::{Decode, DecodeValue, FixedTag, Header, Reader, SliceReader, Tag, TagNumber};

use crate::time::CertificateTime;

/// Declares structures that are encoded as a `SEQUENCE`.
macro_rules! sequences {
    ($($(#[$doc:meta])* struct $name:ident$(<$lifetime:lifetime>)? {
        $($(#[$attribute:meta])* $field:ident: $kind:ty,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(DecodeValue)]
        pub(crate) struct $name$(<$lifetime>)? {
            $($(#[$attribute])* pub(crate) $field: $kind,)*
        }

        impl$(<$lifetime>)? FixedTag for $name$(<$lifetime>)? {
            const TAG: Tag = Tag::Sequence;
        }
    )*};
}

sequences! {
    /// A certificate (RFC 5280, 4.1) or a revocation list (RFC 5280, 5.1) with its signature.
    struct SignedEnvelope<'a> {
        content: AnyRef<'a>,
        algorithm: AnyRef<'a>,
        signature: BitStringRef<'a>,
    }

    /// The signed part of a certificate (RFC 5280, 4.1).
    struct TbsCertificate<'a> {
        #[asn1(context_specific = "0", optional = "true")]
        version: Option<u8>,
        serial: IntRef<'a>,
        algorithm: AnyRef<'a>,
        issuer: AnyRef<'a>,
        validity: Validity,
        subject: AnyRef<'a>,
        key_info: AnyRef<'a>,
        #[asn1(context_specific = "1", tag_mode = "IMPLICIT", optional = "true")]
        _issuer_id: Option<BitStringRef<'a>>,
        #[asn1(context_specific = "2", tag_mode = "IMPLICIT", optional = "true")]
        _subject_id: Option<BitStringRef<'a>>,
        #[asn1(context_specific = "3", optional = "true")]
        extensions: Option<AnyRef<'a>>,
    }

    /// The validity period of a certificate (RFC 5280, 4.1.2.5).
    struct Validity {
        not_before: CertificateTime,
        not_after: CertificateTime,
    }

    /// `AlgorithmIdentifier` (RFC 5280, 4.1.1.2).
    struct Algorithm<'a> {
        id: Oid<'a>,
        parameters: Option<AnyRef<'a>>,
    }

    /// `SubjectPublicKeyInfo` (RFC 5280, 4.1.2.7).
    struct KeyInfo<'a> {
        algorithm: Algorithm<'a>,
        key: BitStringRef<'a>,
    }

    /// `RSAPublicKey` (RFC 8017, A.1.1).
    struct RsaKey<'a> {
        modulus: UintRef<'a>,
        exponent: UintRef<'a>,
    }

    /// `RSASSA-PSS-params` (RFC 8017, A.2.3). The defaults would select SHA-1, which is not
    /// accepted, so only the last field is optional.
    struct PssParameters<'a> {
        #[asn1(context_specific = "0")]
        hash: Algorithm<'a>,
        #[asn1(context_specific = "1")]
        mask: Algorithm<'a>,
        #[asn1(context_specific = "2")]
        salt_bytes: u8,
        #[asn1(context_specific = "3", optional = "true")]
        trailer: Option<u8>,
    }

    /// One attribute of a distinguished name (RFC 5280, 4.1.2.4).
    struct Attribute<'a> {
        id: Oid<'a>,
        value: AnyRef<'a>,
    }

    /// A certificate extension whose value is still encoded (RFC 5280, 4.1.2.9).
    struct Extension<'a> {
        id: Oid<'a>,
        is_critical: Option<bool>,
        value: &'a OctetStringRef,
    }

    /// Identifies the key that signed a certificate (RFC 5280, 4.2.1.1).
    struct AuthorityKeyId<'a> {
        #[asn1(context_specific = "0", tag_mode = "IMPLICIT", optional = "true")]
        key_id: Option<&'a OctetStringRef>,
        _issuer: Option<AnyRef<'a>>,
        _serial: Option<AnyRef<'a>>,
    }

    /// One entry of the certificate policies extension (RFC 5280, 4.2.1.4).
    struct PolicyInformation<'a> {
        policy: AnyRef<'a>,
        _qualifiers: Option<AnyRef<'a>>,
    }

    /// Declares an issuer policy equivalent to a subject policy (RFC 5280, 4.2.1.5).
    struct PolicyMapping<'a> {
        issuer_policy: AnyRef<'a>,
        subject_policy: AnyRef<'a>,
    }

    /// The extension that marks a certificate as a CA (RFC 5280, 4.2.1.9).
    struct BasicConstraints {
        is_ca: Option<bool>,
        path_length: Option<i64>,
    }

    /// The names for which a CA may and may not issue certificates (RFC 5280, 4.2.1.10).
    struct NameConstraints<'a> {
        #[asn1(context_specific = "0", tag_mode = "IMPLICIT", optional = "true")]
        permitted: Option<Vec<Subtree<'a>>>,
        #[asn1(context_specific = "1", tag_mode = "IMPLICIT", optional = "true")]
        excluded: Option<Vec<Subtree<'a>>>,
    }

    /// One name constraint.
    struct Subtree<'a> {
        base: AnyRef<'a>,
        _minimum: Option<AnyRef<'a>>,
        _maximum: Option<AnyRef<'a>>,
    }

    /// Restricts the policies of the certificates below a CA (RFC 5280, 4.2.1.11).
    struct PolicyConstraints {
        #[asn1(context_specific = "0", tag_mode = "IMPLICIT", optional = "true")]
        require_explicit: Option<i64>,
        #[asn1(context_specific = "1", tag_mode = "IMPLICIT", optional = "true")]
        inhibit_mapping: Option<i64>,
    }

    /// A location where a revocation list is published (RFC 5280, 4.2.1.13).
    struct DistributionPoint<'a> {
        #[asn1(context_specific = "0", optional = "true")]
        name: Option<AnyRef<'a>>,
        _reasons: Option<AnyRef<'a>>,
        _issuer: Option<AnyRef<'a>>,
    }

    /// One entry of the authority information access extension (RFC 5280, 4.2.2.1).
    struct AccessDescription<'a> {
        _method: Oid<'a>,
        _location: AnyRef<'a>,
    }

    /// The signed part of a revocation list (RFC 5280, 5.1). Version 1 omits the version field.
    struct TbsRevocationList<'a> {
        _version: Option<u8>,
        _algorithm: Algorithm<'a>,
        _issuer: AnyRef<'a>,
        this_update: CertificateTime,
        next_update: Option<CertificateTime>,
        revoked: Option<Vec<RevokedCertificate<'a>>>,
        #[asn1(context_specific = "0", optional = "true")]
        _extensions: Option<AnyRef<'a>>,
    }

    /// One entry of a revocation list.
    struct RevokedCertificate<'a> {
        serial: IntRef<'a>,
        _date: CertificateTime,
        _extensions: Option<AnyRef<'a>>,
    }
}

/// Tags of the `GeneralName` variants that Go supports (RFC 5280, 4.2.1.6).
pub(crate) mod general_name {
    use super::{Tag, TagNumber};

    pub(crate) const EMAIL: Tag = primitive_tag(1);
    pub(crate) const DNS: Tag = primitive_tag(2);
    pub(crate) const URI: Tag = primitive_tag(6);
    pub(crate) const ADDRESS: Tag = primitive_tag(7);

    const fn primitive_tag(number: u32) -> Tag {
        Tag::ContextSpecific { constructed: false, number: TagNumber(number) }
    }
}

/// An encoded object identifier of any length. As in Go, each component is limited to 31 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Oid<'a>(pub(crate) &'a [u8]);

impl FixedTag for Oid<'_> {
    const TAG: Tag = Tag::ObjectIdentifier;
}

impl<'a> DecodeValue<'a> for Oid<'a> {
    type Error = der::Error;

    fn decode_value<R: Reader<'a>>(reader: &mut R, header: Header) -> der::Result<Self> {
        let bytes = reader.read_slice(header.length())?;
        let fits_in_31_bits =
            |component: &[u8]| component.len() < 5 || (component.len() == 5 && component[0] < 0x88);
        if is_valid_oid(bytes) && split_oid_components(bytes).all(fits_in_31_bits) {
            return Ok(Oid(bytes));
        }
        Err(reader.error(Self::TAG.value_error()))
    }
}

/// Formats the identifier in dotted decimal notation.
impl fmt::Display for Oid<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match ObjectIdentifierRef::from_bytes(self.0) {
            Ok(id) => id.fmt(f),
            Err(_) => write!(f, "#{}", hex::encode(self.0)),
        }
    }
}

/// Returns whether `bytes` is a minimally encoded object identifier, with components of any size.
/// If other encodings were accepted, an extension could use one to evade validation.
pub(crate) fn is_valid_oid(bytes: &[u8]) -> bool {
    let is_complete = bytes.last().is_some_and(|last_byte| last_byte & 0x80 == 0);
    is_complete && split_oid_components(bytes).all(|component| component[0] != 0x80)
}

fn split_oid_components(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| byte & 0x80 == 0)
}

/// Decodes the first value in `bytes`, ignoring trailing data as Go does for most extensions.
pub(crate) fn decode_first_value<'a, T: Decode<'a, Error = der::Error>>(
    bytes: &'a [u8],
) -> Option<T> {
    T::decode(&mut SliceReader::new(bytes).ok()?).ok()
}

/// Decodes the values in `container` in encoded order. The `SET OF` types in `der` would sort them.
pub(crate) fn decode_items<'a, T: Decode<'a, Error = der::Error>>(
    container: AnyRef<'a>,
) -> Option<Vec<T>> {
    let mut reader = SliceReader::new(container.value()).ok()?;
    let mut values = Vec::new();
    while !reader.is_finished() {
        values.push(T::decode(&mut reader).ok()?);
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oid_decoding_rejects_non_minimal_and_oversized_components() {
        let decode_oid = |der| Oid::from_der(der).ok().map(|id| id.to_string());
        assert_eq!(decode_oid(&[6, 3, 0x55, 0x1d, 0x0f]).as_deref(), Some("2.5.29.15"));
        assert!(decode_oid(&[6, 6, 0x55, 0x87, 0xff, 0xff, 0xff, 0x7f]).is_some());
        assert_eq!(decode_oid(&[6, 6, 0x55, 0x88, 0x80, 0x80, 0x80, 0]), None);
        assert_eq!(decode_oid(&[6, 2, 0x55, 0x80]), None);
        assert_eq!(decode_oid(&[6, 3, 0x55, 0x80, 1]), None);
        assert_eq!(decode_oid(&[6, 0]), None);
    }
}
