//! The ASN.1 structures of RFC 5280, declared for the crate `der`, which decodes them.
//!
//! The types of `x509-cert` would refuse files that etcd accepts (docs/dependencies.md). A field
//! is an [`AnyRef`] where its bytes are signed or compared, or where Go does not look into it.

use std::fmt;

use der::asn1::{AnyRef, BitStringRef, IntRef, OctetStringRef, UintRef};
use der::oid::ObjectIdentifierRef;
use der::{Decode, DecodeValue, FixedTag, Header, Reader, SliceReader, Tag, TagNumber};

use crate::time::Date;

/// Declares structures that are encoded as a `SEQUENCE`.
macro_rules! sequences {
    ($($(#[$doc:meta])* struct $name:ident$(<$life:lifetime>)? {
        $($(#[$attribute:meta])* $field:ident: $kind:ty,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(DecodeValue)]
        pub(crate) struct $name$(<$life>)? {
            $($(#[$attribute])* pub(crate) $field: $kind,)*
        }

        impl$(<$life>)? FixedTag for $name$(<$life>)? {
            const TAG: Tag = Tag::Sequence;
        }
    )*};
}

sequences! {
    /// A certificate (4.1) or a revocation list (5.1).
    struct Signed<'a> {
        content: AnyRef<'a>,
        algorithm: AnyRef<'a>,
        signature: BitStringRef<'a>,
    }

    /// The signed part of a certificate (4.1).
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

    /// Section 4.1.2.5.
    struct Validity {
        not_before: Date,
        not_after: Date,
    }

    /// Section 4.1.1.2.
    struct Algorithm<'a> {
        id: Oid<'a>,
        parameters: Option<AnyRef<'a>>,
    }

    /// `SubjectPublicKeyInfo` (4.1.2.7).
    struct KeyInfo<'a> {
        algorithm: Algorithm<'a>,
        key: BitStringRef<'a>,
    }

    /// RFC 8017, A.1.1.
    struct RsaKey<'a> {
        modulus: UintRef<'a>,
        exponent: UintRef<'a>,
    }

    /// RFC 8017, A.2.3. The defaults would mean SHA-1, so only the last field is optional.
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

    /// One part of a distinguished name (4.1.2.4).
    struct Attribute<'a> {
        id: Oid<'a>,
        value: AnyRef<'a>,
    }

    /// Section 4.1.2.9.
    struct Extension<'a> {
        id: Oid<'a>,
        is_critical: Option<bool>,
        value: &'a OctetStringRef,
    }

    /// Section 4.2.1.1.
    struct AuthorityKeyId<'a> {
        #[asn1(context_specific = "0", tag_mode = "IMPLICIT", optional = "true")]
        key_id: Option<&'a OctetStringRef>,
        _issuer: Option<AnyRef<'a>>,
        _serial: Option<AnyRef<'a>>,
    }

    /// Section 4.2.1.4.
    struct PolicyInformation<'a> {
        policy: AnyRef<'a>,
        _qualifiers: Option<AnyRef<'a>>,
    }

    /// Section 4.2.1.5.
    struct PolicyMapping<'a> {
        of_issuer: AnyRef<'a>,
        of_subject: AnyRef<'a>,
    }

    /// Section 4.2.1.9.
    struct BasicConstraints {
        is_ca: Option<bool>,
        path_length: Option<i64>,
    }

    /// Section 4.2.1.10.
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

    /// Section 4.2.1.11.
    struct PolicyConstraints {
        #[asn1(context_specific = "0", tag_mode = "IMPLICIT", optional = "true")]
        require_explicit: Option<i64>,
        #[asn1(context_specific = "1", tag_mode = "IMPLICIT", optional = "true")]
        inhibit_mapping: Option<i64>,
    }

    /// Section 4.2.1.13.
    struct DistributionPoint<'a> {
        #[asn1(context_specific = "0", optional = "true")]
        name: Option<AnyRef<'a>>,
        _reasons: Option<AnyRef<'a>>,
        _issuer: Option<AnyRef<'a>>,
    }

    /// Section 4.2.2.1.
    struct AccessDescription<'a> {
        _method: Oid<'a>,
        _location: AnyRef<'a>,
    }

    /// The signed part of a revocation list (5.1). Version 1 has no number.
    struct TbsRevocationList<'a> {
        _version: Option<u8>,
        _algorithm: Algorithm<'a>,
        _issuer: AnyRef<'a>,
        this_update: Date,
        next_update: Option<Date>,
        revoked: Option<Vec<Revoked<'a>>>,
        #[asn1(context_specific = "0", optional = "true")]
        _extensions: Option<AnyRef<'a>>,
    }

    /// One entry of a revocation list.
    struct Revoked<'a> {
        serial: IntRef<'a>,
        _date: Date,
        _extensions: Option<AnyRef<'a>>,
    }
}

/// Tags of the kinds of `GeneralName` that Go knows (4.2.1.6).
pub(crate) mod general_name {
    use super::{Tag, TagNumber};

    pub(crate) const EMAIL: Tag = primitive(1);
    pub(crate) const DNS: Tag = primitive(2);
    pub(crate) const URI: Tag = primitive(6);
    pub(crate) const ADDRESS: Tag = primitive(7);

    const fn primitive(number: u32) -> Tag {
        Tag::ContextSpecific { constructed: false, number: TagNumber(number) }
    }
}

/// The content of an object identifier of any length. As in Go, a component has up to 31 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Oid<'a>(pub(crate) &'a [u8]);

impl FixedTag for Oid<'_> {
    const TAG: Tag = Tag::ObjectIdentifier;
}

impl<'a> DecodeValue<'a> for Oid<'a> {
    type Error = der::Error;

    fn decode_value<R: Reader<'a>>(reader: &mut R, header: Header) -> der::Result<Self> {
        let bytes = reader.read_slice(header.length())?;
        let is_small = |part: &[u8]| part.len() < 5 || (part.len() == 5 && part[0] < 0x88);
        if is_oid(bytes) && components(bytes).all(is_small) {
            return Ok(Oid(bytes));
        }
        Err(reader.error(Self::TAG.value_error()))
    }
}

/// Writes numbers with dots.
impl fmt::Display for Oid<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match ObjectIdentifierRef::from_bytes(self.0) {
            Ok(id) => id.fmt(f),
            Err(_) => write!(f, "#{}", hex::encode(self.0)),
        }
    }
}

/// Returns whether the bytes are an object identifier in its shortest form, with components of any
/// size. With a second form, an extension could hide from its check.
pub(crate) fn is_oid(bytes: &[u8]) -> bool {
    let is_complete = bytes.last().is_some_and(|last| last & 0x80 == 0);
    is_complete && components(bytes).all(|part| part[0] != 0x80)
}

fn components(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| byte & 0x80 == 0)
}

/// Decodes the first value of `bytes`. Go ignores what follows it in most extensions.
pub(crate) fn first<'a, T: Decode<'a, Error = der::Error>>(bytes: &'a [u8]) -> Option<T> {
    T::decode(&mut SliceReader::new(bytes).ok()?).ok()
}

/// Decodes the values inside `outer`, in their order. The types for `SET OF` would sort them.
pub(crate) fn items<'a, T: Decode<'a, Error = der::Error>>(outer: AnyRef<'a>) -> Option<Vec<T>> {
    let mut reader = SliceReader::new(outer.value()).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| T::decode(&mut reader).ok())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_identifiers_have_one_form_and_small_components() {
        let text = |der| Oid::from_der(der).ok().map(|id| id.to_string());
        assert_eq!(text(&[6, 3, 0x55, 0x1d, 0x0f]).as_deref(), Some("2.5.29.15"));
        assert!(text(&[6, 6, 0x55, 0x87, 0xff, 0xff, 0xff, 0x7f]).is_some());
        assert_eq!(text(&[6, 6, 0x55, 0x88, 0x80, 0x80, 0x80, 0]), None);
        assert_eq!(text(&[6, 2, 0x55, 0x80]), None);
        assert_eq!(text(&[6, 3, 0x55, 0x80, 1]), None);
        assert_eq!(text(&[6, 0]), None);
    }
}
