//! Parser for certificate extensions, with support for those that Go supports.

use std::collections::BTreeSet;

use der::asn1::{AnyRef, BitStringRef, OctetStringRef};
use der::{Tag, TagNumber, Tagged as _};

use crate::asn1::{self, AccessDescription, DistributionPoint, Extension, Oid, first, items};
use crate::constraints::Constraints;
use crate::errors::ParseError;
use crate::names::Names;
use crate::policies::Policies;

/// The contents of a certificate's extensions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions {
    /// The first critical extension that is not supported.
    pub(crate) unhandled: Option<String>,
    /// Whether the key may sign certificates. `None` if there is no restriction.
    pub(crate) may_sign: Option<bool>,
    pub(crate) basic: Option<BasicConstraints>,
    pub(crate) names: Names,
    /// The subject's alternative names in DER.
    pub(crate) names_der: Option<Vec<u8>>,
    pub(crate) constraints: Option<Constraints>,
    pub(crate) purposes: Option<Purposes>,
    pub(crate) subject_key: Vec<u8>,
    pub(crate) authority_key: Vec<u8>,
    pub(crate) policies: Policies,
}

/// Whether the certificate is a CA's, and the maximum number of intermediate certificates
/// below it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BasicConstraints {
    pub(crate) is_ca: bool,
    pub(crate) path_length: Option<u64>,
}

/// Purposes of a certificate that matter for TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Purposes {
    any: bool,
    server: bool,
    client: bool,
}

/// Role of a certificate in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Client.
    Client,
    /// Server.
    Server,
}

impl Purposes {
    pub(crate) fn allow(self, purpose: Purpose) -> bool {
        let named = match purpose {
            Purpose::Client => self.client,
            Purpose::Server => self.server,
        };
        self.any || named
    }

    pub(crate) fn allow_servers(&self) -> bool {
        self.allow(Purpose::Server)
    }

    /// Parses the list of purposes. An empty list restricts nothing.
    fn read(value: &[u8]) -> Option<Option<Purposes>> {
        let mut purposes = Purposes::default();
        let list: Vec<Oid<'_>> = first(value)?;
        let restricts = !list.is_empty();
        for Oid(purpose) in list {
            match purpose {
                // 2.5.29.37.0
                [0x55, 0x1d, 37, 0] => purposes.any = true,
                // 1.3.6.1.5.5.7.3
                [0x2b, 6, 1, 5, 5, 7, 3, 1] => purposes.server = true,
                [0x2b, 6, 1, 5, 5, 7, 3, 2] => purposes.client = true,
                _ => {}
            }
        }
        Some(restricts.then_some(purposes))
    }
}

impl Extensions {
    /// Parses the list of extensions.
    pub(crate) fn read(list: AnyRef<'_>) -> Result<Extensions, ParseError> {
        let list: Vec<Extension<'_>> =
            list.decode_as().map_err(|error| ParseError::Der("extensions", error))?;
        let mut found = Extensions::default();
        let mut seen = BTreeSet::new();
        for Extension { id, is_critical, value } in list {
            if !seen.insert(id) {
                return Err(ParseError::DuplicateExtension(id.to_string()));
            }
            let is_critical = is_critical == Some(true);
            let is_handled = found.take(id.0, is_critical, value.as_bytes())?;
            if is_critical && !is_handled && found.unhandled.is_none() {
                found.unhandled = Some(id.to_string());
            }
        }
        Ok(found)
    }

    /// Stores one extension. Returns whether it is fully supported.
    fn take(&mut self, oid: &[u8], is_critical: bool, value: &[u8]) -> Result<bool, ParseError> {
        // 1.3.6.1.5.5.7.1.1: addresses for information about the issuer.
        if oid == [0x2b, 6, 1, 5, 5, 7, 1, 1] {
            if is_critical {
                return Err(ParseError::MarkedCritical("authority information access"));
            }
            let list = first::<Vec<AccessDescription<'_>>>(value);
            return list.map(|_| true).ok_or(ParseError::Malformed("authority information access"));
        }
        // 2.5.29
        let Some(&[number]) = oid.strip_prefix(&[0x55, 0x1d]) else { return Ok(false) };
        let whole = |read: Option<()>, what: &'static str| match read {
            Some(()) => Ok(true),
            None => Err(ParseError::Malformed(what)),
        };
        match number {
            14 | 35 if is_critical => Err(ParseError::MarkedCritical("key identifier")),
            14 => whole(self.take_subject_key(value), "subject key identifier"),
            15 => whole(self.take_key_usage(value), "key usage"),
            17 => {
                self.names = Names::read(value)?;
                self.names_der = Some(value.to_vec());
                Ok(!self.names.is_empty())
            }
            19 => whole(self.take_basic(value), "basic constraints"),
            30 => {
                let (constraints, is_complete) = Constraints::read(value)?;
                self.constraints = Some(constraints);
                Ok(is_complete)
            }
            31 => whole(distribution_points(value), "CRL distribution points"),
            32 => whole(self.policies.take_policies(value), "certificate policies"),
            33 => whole(self.policies.take_mappings(value), "policy mappings"),
            35 => whole(self.take_authority_key(value), "authority key identifier"),
            36 => whole(self.policies.take_constraints(value), "policy constraints"),
            37 => {
                self.purposes =
                    Purposes::read(value).ok_or(ParseError::Malformed("extended key usage"))?;
                Ok(true)
            }
            54 => whole(self.policies.take_inhibit_any(value), "inhibit any policy"),
            _ => Ok(false),
        }
    }

    fn take_key_usage(&mut self, value: &[u8]) -> Option<()> {
        const SIGNS_CERTIFICATES: usize = 5;
        const BITS: usize = 9;
        let bits: BitStringRef<'_> = first(value)?;
        let last = bits.raw_bytes().last().map_or(u32::MAX, |byte| byte.trailing_zeros());
        if last < u32::from(bits.unused_bits()) {
            return None;
        }
        let has = |bit| bits.get(bit) == Some(true);
        // A key usage without any bit restricts nothing.
        self.may_sign = (0..BITS).any(has).then(|| has(SIGNS_CERTIFICATES));
        Some(())
    }

    fn take_basic(&mut self, value: &[u8]) -> Option<()> {
        let asn1::BasicConstraints { is_ca, path_length } = first(value)?;
        let path_length = path_length.map(u64::try_from).transpose().ok()?;
        self.basic = Some(BasicConstraints { is_ca: is_ca == Some(true), path_length });
        Some(())
    }

    fn take_subject_key(&mut self, value: &[u8]) -> Option<()> {
        self.subject_key = first::<&OctetStringRef>(value)?.as_bytes().to_vec();
        Some(())
    }

    fn take_authority_key(&mut self, value: &[u8]) -> Option<()> {
        let asn1::AuthorityKeyId { key_id, .. } = first(value)?;
        self.authority_key = key_id.map(|id| id.as_bytes().to_vec()).unwrap_or_default();
        Some(())
    }
}

/// Validates the extension like Go, which knows only full names. The addresses are not used.
fn distribution_points(value: &[u8]) -> Option<()> {
    const FULL_NAME: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
    for name in first::<Vec<DistributionPoint<'_>>>(value)?.iter().filter_map(|point| point.name) {
        name.tag().assert_eq(FULL_NAME).ok()?;
        items::<AnyRef<'_>>(name)?;
    }
    Some(())
}
