//! Parser for the certificate extensions that Go supports.

use std::collections::BTreeSet;

use der::asn1::{AnyRef, BitStringRef, OctetStringRef};
use der::{Tag, TagNumber, Tagged as _};

use crate::alt_names::AltNames;
use crate::asn1::{
    self, AccessDescription, DistributionPoint, Extension, Oid, decode_first_value, decode_items,
};
use crate::constraints::Constraints;
use crate::errors::CertificateParseError;
use crate::policies::PolicyExtensions;

/// The contents of a certificate's extensions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions {
    /// OID of the first critical extension that is not supported.
    pub(crate) unhandled_critical_oid: Option<String>,
    /// Whether the key may sign certificates. `None` if there is no restriction.
    pub(crate) may_sign_certificates: Option<bool>,
    pub(crate) basic_constraints: Option<BasicConstraints>,
    pub(crate) names: AltNames,
    /// The subject's alternative names in DER.
    pub(crate) alt_names_der: Option<Vec<u8>>,
    pub(crate) constraints: Option<Constraints>,
    pub(crate) purposes: Option<ExtendedKeyUsage>,
    pub(crate) subject_key_id: Vec<u8>,
    pub(crate) authority_key_id: Vec<u8>,
    pub(crate) policies: PolicyExtensions,
}

/// Whether the certificate belongs to a CA, and how many intermediates may follow it in a chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BasicConstraints {
    pub(crate) is_ca: bool,
    pub(crate) path_length: Option<u64>,
}

/// The extended key usages that matter for TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExtendedKeyUsage {
    has_any_usage: bool,
    has_server_auth: bool,
    has_client_auth: bool,
}

/// Role of a certificate in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificatePurpose {
    /// Authenticates a TLS client (`clientAuth`).
    Client,
    /// Authenticates a TLS server (`serverAuth`).
    Server,
}

impl ExtendedKeyUsage {
    pub(crate) fn allows(self, purpose: CertificatePurpose) -> bool {
        let is_listed = match purpose {
            CertificatePurpose::Client => self.has_client_auth,
            CertificatePurpose::Server => self.has_server_auth,
        };
        self.has_any_usage || is_listed
    }

    pub(crate) fn allows_servers(&self) -> bool {
        self.allows(CertificatePurpose::Server)
    }

    /// Parses the extended key usage extension. Returns `None` if it is malformed, and `Some(None)`
    /// if the list is empty, which imposes no restriction.
    fn parse(value: &[u8]) -> Option<Option<ExtendedKeyUsage>> {
        let mut purposes = ExtendedKeyUsage::default();
        let oids: Vec<Oid<'_>> = decode_first_value(value)?;
        let is_restricted = !oids.is_empty();
        for Oid(purpose) in oids {
            match purpose {
                // 2.5.29.37.0: anyExtendedKeyUsage
                [0x55, 0x1d, 37, 0] => purposes.has_any_usage = true,
                // 1.3.6.1.5.5.7.3: serverAuth (1) and clientAuth (2)
                [0x2b, 6, 1, 5, 5, 7, 3, 1] => purposes.has_server_auth = true,
                [0x2b, 6, 1, 5, 5, 7, 3, 2] => purposes.has_client_auth = true,
                _ => {}
            }
        }
        Some(is_restricted.then_some(purposes))
    }
}

impl Extensions {
    /// Parses the list of extensions.
    pub(crate) fn parse(list: AnyRef<'_>) -> Result<Extensions, CertificateParseError> {
        let raw_extensions: Vec<Extension<'_>> =
            list.decode_as().map_err(|error| CertificateParseError::Der("extensions", error))?;

        let mut extensions = Extensions::default();
        let mut seen_oids = BTreeSet::new();
        for Extension { id, is_critical, value } in raw_extensions {
            if !seen_oids.insert(id) {
                return Err(CertificateParseError::DuplicateExtension(id.to_string()));
            }
            let is_critical = is_critical == Some(true);
            let is_handled = extensions.parse_extension(id.0, is_critical, value.as_bytes())?;
            if is_critical && !is_handled && extensions.unhandled_critical_oid.is_none() {
                extensions.unhandled_critical_oid = Some(id.to_string());
            }
        }
        Ok(extensions)
    }

    /// Parses one extension into `self`. Returns whether it is fully supported.
    fn parse_extension(
        &mut self,
        oid: &[u8],
        is_critical: bool,
        value: &[u8],
    ) -> Result<bool, CertificateParseError> {
        // 1.3.6.1.5.5.7.1.1: authorityInfoAccess, which is validated but not used.
        if oid == [0x2b, 6, 1, 5, 5, 7, 1, 1] {
            if is_critical {
                return Err(CertificateParseError::MarkedCritical("authority information access"));
            }
            decode_first_value::<Vec<AccessDescription<'_>>>(value)
                .ok_or(CertificateParseError::Malformed("authority information access"))?;
            return Ok(true);
        }

        // All other supported extensions have an OID below 2.5.29 (id-ce).
        let Some(&[extension_number]) = oid.strip_prefix(&[0x55, 0x1d]) else { return Ok(false) };
        let require_valid = |result: Option<()>, extension_name: &'static str| match result {
            Some(()) => Ok(true),
            None => Err(CertificateParseError::Malformed(extension_name)),
        };
        match extension_number {
            14 | 35 if is_critical => Err(CertificateParseError::MarkedCritical("key identifier")),
            14 => require_valid(self.parse_subject_key_id(value), "subject key identifier"),
            15 => require_valid(self.parse_key_usage(value), "key usage"),
            17 => {
                self.names = AltNames::parse(value)?;
                self.alt_names_der = Some(value.to_vec());
                Ok(!self.names.is_empty())
            }
            19 => require_valid(self.parse_basic_constraints(value), "basic constraints"),
            30 => {
                let (constraints, is_fully_supported) = Constraints::parse(value)?;
                self.constraints = Some(constraints);
                Ok(is_fully_supported)
            }
            31 => require_valid(validate_distribution_points(value), "CRL distribution points"),
            32 => require_valid(self.policies.parse_policies(value), "certificate policies"),
            33 => require_valid(self.policies.parse_mappings(value), "policy mappings"),
            35 => require_valid(self.parse_authority_key_id(value), "authority key identifier"),
            36 => require_valid(self.policies.parse_constraints(value), "policy constraints"),
            37 => {
                self.purposes = ExtendedKeyUsage::parse(value)
                    .ok_or(CertificateParseError::Malformed("extended key usage"))?;
                Ok(true)
            }
            54 => require_valid(self.policies.parse_inhibit_any(value), "inhibit any policy"),
            _ => Ok(false),
        }
    }

    fn parse_key_usage(&mut self, value: &[u8]) -> Option<()> {
        const KEY_CERT_SIGN_BIT: usize = 5;
        const KEY_USAGE_BIT_COUNT: usize = 9;
        let bits: BitStringRef<'_> = decode_first_value(value)?;
        // DER requires the padding bits to be zero.
        let trailing_zeros = bits.raw_bytes().last().map_or(u32::MAX, |byte| byte.trailing_zeros());
        if trailing_zeros < u32::from(bits.unused_bits()) {
            return None;
        }

        let is_bit_set = |bit| bits.get(bit) == Some(true);
        // A key usage with no bits set imposes no restriction.
        self.may_sign_certificates =
            (0..KEY_USAGE_BIT_COUNT).any(is_bit_set).then(|| is_bit_set(KEY_CERT_SIGN_BIT));
        Some(())
    }

    fn parse_basic_constraints(&mut self, value: &[u8]) -> Option<()> {
        let asn1::BasicConstraints { is_ca, path_length } = decode_first_value(value)?;
        let path_length = path_length.map(u64::try_from).transpose().ok()?;
        self.basic_constraints = Some(BasicConstraints { is_ca: is_ca == Some(true), path_length });
        Some(())
    }

    fn parse_subject_key_id(&mut self, value: &[u8]) -> Option<()> {
        self.subject_key_id = decode_first_value::<&OctetStringRef>(value)?.as_bytes().to_vec();
        Some(())
    }

    fn parse_authority_key_id(&mut self, value: &[u8]) -> Option<()> {
        let asn1::AuthorityKeyId { key_id, .. } = decode_first_value(value)?;
        self.authority_key_id = key_id.map(|id| id.as_bytes().to_vec()).unwrap_or_default();
        Some(())
    }
}

/// Validates the CRL distribution points like Go, which only supports the `fullName` form. The
/// locations are never used.
fn validate_distribution_points(value: &[u8]) -> Option<()> {
    const FULL_NAME: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
    for name in decode_first_value::<Vec<DistributionPoint<'_>>>(value)?
        .iter()
        .filter_map(|point| point.name)
    {
        name.tag().assert_eq(FULL_NAME).ok()?;
        decode_items::<AnyRef<'_>>(name)?;
    }
    Some(())
}
