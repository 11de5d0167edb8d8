//! Parser for certificate extensions, with support for those that Go supports.

use std::collections::BTreeSet;

use crate::constraints::Constraints;
use crate::der::{Reader, tag};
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

/// Whether the certificate is an authority's, and the maximum number of intermediate certificates
/// below it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BasicConstraints {
    pub(crate) is_authority: bool,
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
        let mut list = Reader(value).enter(tag::SEQUENCE)?;
        let restricts = !list.is_empty();
        while !list.is_empty() {
            match list.oid()? {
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
    pub(crate) fn read(mut list: Reader<'_>) -> Result<Extensions, String> {
        let mut found = Extensions::default();
        let mut seen = BTreeSet::new();
        while !list.is_empty() {
            let malformed = "malformed extension";
            let mut extension = list.enter(tag::SEQUENCE).ok_or(malformed)?;
            let oid = extension.oid().ok_or(malformed)?;
            let is_critical = if extension.is_next(tag::BOOLEAN) {
                extension.boolean().ok_or(malformed)?
            } else {
                false
            };
            let value = extension.read(tag::OCTET_STRING).ok_or(malformed)?;
            if !seen.insert(oid) {
                return Err(format!("duplicate extension {}", format_oid(oid)));
            }
            let is_handled = found.take(oid, is_critical, value)?;
            if is_critical && !is_handled && found.unhandled.is_none() {
                found.unhandled = Some(format_oid(oid));
            }
        }
        Ok(found)
    }

    /// Stores one extension. Returns whether it is fully supported.
    fn take(&mut self, oid: &[u8], is_critical: bool, value: &[u8]) -> Result<bool, String> {
        // 1.3.6.1.5.5.7.1.1: addresses for information about the issuer.
        if oid == [0x2b, 6, 1, 5, 5, 7, 1, 1] {
            if is_critical {
                return Err("authority information access marked critical".to_owned());
            }
            return information_access(value)
                .ok_or("malformed authority information access".into());
        }
        // 2.5.29
        let Some(&[number]) = oid.strip_prefix(&[0x55, 0x1d]) else { return Ok(false) };
        let whole = |read: Option<()>, what: &str| match read {
            Some(()) => Ok(true),
            None => Err(format!("malformed {what}")),
        };
        match number {
            14 | 35 if is_critical => Err("key identifier marked critical".to_owned()),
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
                self.purposes = Purposes::read(value).ok_or("malformed extended key usage")?;
                Ok(true)
            }
            54 => whole(self.policies.take_inhibit_any(value), "inhibit any policy"),
            _ => Ok(false),
        }
    }

    fn take_key_usage(&mut self, value: &[u8]) -> Option<()> {
        const SIGNS_CERTIFICATES: usize = 5;
        const BITS: usize = 9;
        let bits = Reader(value).bits()?;
        // A key usage without any bit restricts nothing.
        let restricts = (0..BITS).any(|bit| bits.has(bit));
        self.may_sign = restricts.then(|| bits.has(SIGNS_CERTIFICATES));
        Some(())
    }

    fn take_basic(&mut self, value: &[u8]) -> Option<()> {
        let mut reader = Reader(value).enter(tag::SEQUENCE)?;
        let is_authority = reader.is_next(tag::BOOLEAN) && reader.boolean()?;
        let path_length = if reader.is_next(tag::INTEGER) {
            Some(u64::try_from(reader.number(tag::INTEGER)?).ok()?)
        } else {
            None
        };
        self.basic = Some(BasicConstraints { is_authority, path_length });
        Some(())
    }

    fn take_subject_key(&mut self, value: &[u8]) -> Option<()> {
        self.subject_key = Reader(value).read(tag::OCTET_STRING)?.to_vec();
        Some(())
    }

    fn take_authority_key(&mut self, value: &[u8]) -> Option<()> {
        let mut reader = Reader(value).enter(tag::SEQUENCE)?;
        if reader.is_next(tag::context(0)) {
            self.authority_key = reader.read(tag::context(0))?.to_vec();
        }
        Some(())
    }
}

/// Formats an object identifier as numbers with dots.
fn format_oid(oid: &[u8]) -> String {
    let mut numbers = Vec::new();
    let mut number: u64 = 0;
    for byte in oid {
        number = number << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            if numbers.is_empty() {
                let first = (number / 40).min(2);
                numbers.extend([first, number - 40 * first]);
            } else {
                numbers.push(number);
            }
            number = 0;
        }
    }
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(".")
}

/// Validates the extension like Go. The addresses in it are not used.
fn distribution_points(value: &[u8]) -> Option<()> {
    let mut points = Reader(value).enter(tag::SEQUENCE)?;
    while !points.is_empty() {
        let mut point = points.enter(tag::SEQUENCE)?;
        let Some(mut name) = point.optional(tag::constructed(0))? else { continue };
        let mut full = name.enter(tag::constructed(0))?;
        while full.is_next(tag::context(6)) {
            full.read(tag::context(6))?;
        }
    }
    Some(())
}

/// Validates the addresses of issuers like Go.
fn information_access(value: &[u8]) -> Option<bool> {
    let mut all = Reader(value).enter(tag::SEQUENCE)?;
    while !all.is_empty() {
        let mut one = all.enter(tag::SEQUENCE)?;
        one.oid()?;
        if one.is_next(tag::context(6)) {
            one.read(tag::context(6))?;
        }
    }
    Some(true)
}
