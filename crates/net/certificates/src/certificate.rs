//! X.509 certificate parser that follows Go's rules.

use std::fmt;
use std::net::IpAddr;

use der::asn1::AnyRef;
use der::{Decode as _, Encode as _};
use rustls_pki_types::CertificateDer;

use crate::asn1::{SignedEnvelope, TbsCertificate};
use crate::distinguished_name;
use crate::errors::CertificateParseError;
use crate::extensions::Extensions;
use crate::signature::{PublicKey, SignatureAlgorithm};
use crate::time::ValidityPeriod;

/// A parsed certificate that has not necessarily been verified.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub(crate) der: CertificateDer<'static>,
    /// The X.509 version: 1, 2 or 3.
    pub(crate) version: u8,
    pub(crate) serial: Vec<u8>,
    /// The `TBSCertificate` in DER, which is what the signature covers.
    pub(crate) signed_bytes: Vec<u8>,
    pub(crate) scheme: SignatureAlgorithm,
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
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// Fails at the first part of the certificate that is malformed or unsupported.
    pub fn from_der(der: &CertificateDer<'_>) -> Result<Certificate, CertificateParseError> {
        let to_parse_error = |error: der::Error| CertificateParseError::Der("certificate", error);
        let encode_der = |field: AnyRef<'_>| field.to_der().map_err(to_parse_error);
        let envelope = SignedEnvelope::from_der(der).map_err(to_parse_error)?;
        let tbs_certificate: TbsCertificate<'_> =
            envelope.content.decode_as().map_err(to_parse_error)?;
        // The version is encoded zero-based.
        let encoded_version = tbs_certificate.version.unwrap_or(0);
        if encoded_version >= 3 {
            return Err(CertificateParseError::Malformed("version"));
        }
        let version = encoded_version + 1;
        let serial = match tbs_certificate.serial.as_bytes() {
            [0x80..=0xff, ..] => return Err(CertificateParseError::NegativeSerial),
            [0, serial @ ..] | serial => serial.to_vec(),
        };
        if tbs_certificate.algorithm != envelope.algorithm {
            return Err(CertificateParseError::AlgorithmsDiffer);
        }

        let issuer = encode_der(tbs_certificate.issuer)?;
        let subject = encode_der(tbs_certificate.subject)?;
        distinguished_name::parse_attributes(&issuer)
            .ok_or(CertificateParseError::Malformed("issuer"))?;
        distinguished_name::parse_attributes(&subject)
            .ok_or(CertificateParseError::Malformed("subject"))?;

        let to_key_error =
            |error| CertificateParseError::Key(error, distinguished_name::format_name(&subject));
        // Only version 3 has extensions. Go ignores the extensions field in other versions.
        let extensions = tbs_certificate.extensions.filter(|_| version == 3).map(Extensions::parse);
        Ok(Certificate {
            der: der.clone().into_owned(),
            version,
            serial,
            signed_bytes: encode_der(envelope.content)?,
            scheme: SignatureAlgorithm::parse(tbs_certificate.algorithm)
                .ok_or(CertificateParseError::Malformed("signature algorithm"))?,
            signature: envelope
                .signature
                .as_bytes()
                .ok_or(CertificateParseError::Malformed("signature"))?
                .to_vec(),
            not_before: tbs_certificate.validity.not_before.0,
            not_after: tbs_certificate.validity.not_after.0,
            key_info: encode_der(tbs_certificate.key_info)?,
            key: PublicKey::parse(tbs_certificate.key_info).map_err(to_key_error)?,
            extensions: extensions.transpose()?.unwrap_or_default(),
            issuer,
            subject,
        })
    }

    /// Returns the `SubjectPublicKeyInfo` in DER.
    pub fn key_info(&self) -> &[u8] {
        &self.key_info
    }

    /// Returns the subject's distinguished name in DER.
    pub fn subject(&self) -> &[u8] {
        &self.subject
    }

    /// Returns the subject key identifier, which is empty if the certificate has none.
    pub fn subject_key_id(&self) -> &[u8] {
        &self.extensions.subject_key_id
    }

    /// Returns the common name of the subject. If there are several, returns the last.
    pub fn common_name(&self) -> Option<String> {
        distinguished_name::common_name(&self.subject)
    }

    /// Returns the serial number, big-endian and without leading zeros.
    pub fn serial(&self) -> &[u8] {
        &self.serial
    }

    /// Returns the period during which the certificate is valid.
    pub fn validity(&self) -> ValidityPeriod {
        ValidityPeriod { not_before: self.not_before, not_after: self.not_after }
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
    pub fn is_valid_for_host(&self, host: &str) -> bool {
        self.extensions.names.matches_host(host)
    }

    /// Returns whether a server may use the certificate, which is the case if its extended key
    /// usage includes server authentication or is absent.
    pub fn allows_server_auth(&self) -> bool {
        self.extensions.purposes.as_ref().is_none_or(|purposes| purposes.allows_servers())
    }

    /// Returns the subject, or the serial number if the subject is empty.
    pub(crate) fn description(&self) -> String {
        let subject = distinguished_name::format_name(&self.subject);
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
