//! Parser for certificates, with the rules of Go.

use std::fmt;
use std::net::IpAddr;

use der::asn1::AnyRef;
use der::{Decode as _, Encode as _};
use rustls_pki_types::CertificateDer;

use crate::asn1::{Signed, TbsCertificate};
use crate::errors::ParseError;
use crate::extensions::Extensions;
use crate::name;
use crate::signature::{PublicKey, Scheme};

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
    pub fn read(der: &CertificateDer<'_>) -> Result<Certificate, ParseError> {
        let malformed = |error: der::Error| ParseError::Der("certificate", error);
        let bytes = |part: AnyRef<'_>| part.to_der().map_err(malformed);
        let outer = Signed::from_der(der).map_err(malformed)?;
        let inner: TbsCertificate<'_> = outer.content.decode_as().map_err(malformed)?;
        let version = Some(inner.version.unwrap_or(0)).filter(|number| *number < 3);
        let version = version.ok_or(ParseError::Malformed("version"))? + 1;
        let serial = match inner.serial.as_bytes() {
            [0x80..=0xff, ..] => return Err(ParseError::NegativeSerial),
            [0, serial @ ..] | serial => serial.to_vec(),
        };
        if inner.algorithm != outer.algorithm {
            return Err(ParseError::AlgorithmsDiffer);
        }
        let issuer = bytes(inner.issuer)?;
        let subject = bytes(inner.subject)?;
        name::attributes(&issuer).ok_or(ParseError::Malformed("issuer"))?;
        name::attributes(&subject).ok_or(ParseError::Malformed("subject"))?;
        let of_subject = |why| ParseError::Key(why, name::format_name(&subject));
        // Only version 3 has extensions. Go ignores this part in other versions.
        let extensions = inner.extensions.filter(|_| version == 3).map(Extensions::read);
        Ok(Certificate {
            der: der.clone().into_owned(),
            version,
            serial,
            signed: bytes(outer.content)?,
            scheme: Scheme::read(inner.algorithm)
                .ok_or(ParseError::Malformed("signature algorithm"))?,
            signature: outer
                .signature
                .as_bytes()
                .ok_or(ParseError::Malformed("signature"))?
                .to_vec(),
            not_before: inner.validity.not_before.0,
            not_after: inner.validity.not_after.0,
            key_info: bytes(inner.key_info)?,
            key: PublicKey::read(inner.key_info).map_err(of_subject)?,
            extensions: extensions.transpose()?.unwrap_or_default(),
            issuer,
            subject,
        })
    }

    /// Returns the `SubjectPublicKeyInfo` in DER.
    pub fn key_info(&self) -> &[u8] {
        &self.key_info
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
        format!("serial number {}", hex::encode(&self.serial[..self.serial.len().min(20)]))
    }
}

/// Writes the subject or serial number in quotes, for error messages.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.description())
    }
}
