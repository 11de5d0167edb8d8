//! Parser for certificates, with the rules of Go.

use std::fmt;
use std::net::IpAddr;

use rustls_pki_types::CertificateDer;

use crate::der::{Reader, tag};
use crate::extensions::Extensions;
use crate::signature::{PublicKey, Scheme};
use crate::{name, time};

/// A parsed certificate, which is not verified.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub(crate) der: CertificateDer<'static>,
    /// 1, 2 or 3.
    pub(crate) version: u8,
    pub(crate) serial: Vec<u8>,
    /// The part that is signed.
    pub(crate) signed: Vec<u8>,
    pub(crate) scheme: Scheme,
    pub(crate) signature: Vec<u8>,
    pub(crate) issuer: Vec<u8>,
    pub(crate) subject: Vec<u8>,
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// The `SubjectPublicKeyInfo`.
    pub(crate) key_info: Vec<u8>,
    pub(crate) key: PublicKey,
    pub(crate) extensions: Extensions,
}

impl Certificate {
    /// Parses a certificate in DER.
    ///
    /// # Errors
    /// A description of the first fault.
    pub fn read(der: &CertificateDer<'_>) -> Result<Certificate, String> {
        let mut all = Reader(der.as_ref());
        let mut outer = all.enter(tag::SEQUENCE).ok_or("malformed certificate")?;
        if !all.is_empty() {
            return Err("trailing data".to_owned());
        }
        let signed = outer.whole(tag::SEQUENCE).ok_or("malformed tbs certificate")?;
        let outer_scheme = outer.read(tag::SEQUENCE).ok_or("malformed signature algorithm")?;
        let signature = outer.octets_of_bits().ok_or("malformed signature")?;
        let mut inner = Reader(signed).enter(tag::SEQUENCE).ok_or("malformed tbs certificate")?;
        let version = version(&mut inner).ok_or("malformed version")?;
        let serial = inner.integer(tag::INTEGER).ok_or("malformed serial number")?;
        if serial[0] & 0x80 != 0 {
            return Err("negative serial number".to_owned());
        }
        let inner_scheme = inner.read(tag::SEQUENCE).ok_or("malformed signature algorithm")?;
        if inner_scheme != outer_scheme {
            return Err("inner and outer signature algorithms do not match".to_owned());
        }
        let scheme = Scheme::read(inner_scheme).ok_or("malformed signature algorithm")?;
        let issuer = inner.whole(tag::SEQUENCE).ok_or("malformed issuer")?;
        name::attributes(issuer).ok_or("malformed issuer")?;
        let mut validity = inner.enter(tag::SEQUENCE).ok_or("malformed validity")?;
        let mut date = || time::read(&mut validity).ok_or("malformed date");
        let (not_before, not_after) = (date()?, date()?);
        let subject = inner.whole(tag::SEQUENCE).ok_or("malformed subject")?;
        name::attributes(subject).ok_or("malformed subject")?;
        let key_info = inner.whole(tag::SEQUENCE).ok_or("malformed public key")?;
        let key = PublicKey::read(key_info)?;
        Ok(Certificate {
            der: der.clone().into_owned(),
            version,
            serial: serial.strip_prefix(&[0]).unwrap_or(serial).to_vec(),
            signed: signed.to_vec(),
            scheme,
            signature: signature.to_vec(),
            issuer: issuer.to_vec(),
            subject: subject.to_vec(),
            not_before,
            not_after,
            key_info: key_info.to_vec(),
            key,
            extensions: extensions(inner, version)?,
        })
    }

    /// Returns the common name of the subject. If there are several, returns the last.
    pub fn common_name(&self) -> Option<String> {
        name::common_name(&self.subject)
    }

    /// Returns the serial number, big-endian and without leading zeros.
    pub fn serial(&self) -> &[u8] {
        &self.serial
    }

    /// Returns the start and the end of the validity, in seconds since 1970.
    pub fn validity(&self) -> (i64, i64) {
        (self.not_before, self.not_after)
    }

    /// Returns the DNS names of the certificate.
    pub fn dns_names(&self) -> &[String] {
        &self.extensions.names.dns
    }

    /// Returns the IP addresses of the certificate.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.extensions.names.addresses.iter().map(|address| address.to_ip()).collect()
    }

    /// Returns whether the certificate is valid for a host, which is an IP address or a name.
    pub fn is_for(&self, host: &str) -> bool {
        self.extensions.names.include(host)
    }

    /// Returns whether a server may use the certificate. That is the case if its purposes include
    /// servers, or if it has none.
    pub fn may_serve(&self) -> bool {
        self.extensions.purposes.as_ref().is_none_or(|purposes| purposes.allow_servers())
    }

    /// Returns the subject, or the serial number if the subject is empty.
    pub(crate) fn description(&self) -> String {
        let subject = name::format_name(&self.subject);
        if !subject.is_empty() {
            return subject;
        }
        let hex: String = self.serial.iter().take(20).map(|byte| format!("{byte:02x}")).collect();
        format!("serial number {hex}")
    }
}

/// Writes the subject or serial number in quotes, for error messages.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.description())
    }
}

fn version(from: &mut Reader<'_>) -> Option<u8> {
    let Some(mut version) = from.optional(tag::constructed(0))? else { return Some(1) };
    let number = version.number(tag::INTEGER)?;
    let number = u8::try_from(number).ok().filter(|number| *number < 3)?;
    version.is_empty().then_some(number + 1)
}

/// Parses the extensions. Only version 3 has them. Like Go, ignores this part in other versions.
fn extensions(mut from: Reader<'_>, version: u8) -> Result<Extensions, String> {
    if version > 1 {
        for number in [1, 2] {
            from.optional(tag::context(number)).ok_or("malformed unique identifier")?;
        }
    }
    if version < 3 {
        return Ok(Extensions::default());
    }
    match from.optional(tag::constructed(3)).ok_or("malformed extensions")? {
        None => Ok(Extensions::default()),
        Some(mut list) => {
            Extensions::read(list.enter(tag::SEQUENCE).ok_or("malformed extensions")?)
        }
    }
}
