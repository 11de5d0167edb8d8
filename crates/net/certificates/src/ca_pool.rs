//! Trusted CAs, and the search for certificate chains.
//!
//! The search mirrors Go's `x509.Certificate.Verify`, so both implementations find the same chains.
//! It tries the trusted certificates before those that the peer presented, prefers certificates
//! with a matching key identifier, and gives up after [`CHAIN_SIGNATURES_MAX`] candidates.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mainstay_types::limits::CHAIN_SIGNATURES_MAX;
use rustls_pki_types::CertificateDer;

use crate::certificate::Certificate;
use crate::chain_error::{CertificateChainError, CertificateChainErrorKind};
use crate::errors::{PemFileError, SignatureError};
use crate::extensions::CertificatePurpose;
use crate::policies;
use crate::signature::{PublicKey, RSA_BITS_MAX};
use crate::time::ValidityPeriod;
use crate::{distinguished_name, time, weakness};

/// Certificates that may be issuers, indexed by their subjects.
#[derive(Clone, Debug, Default)]
struct CertificateIndex {
    certificates: Vec<Certificate>,
    by_subject: BTreeMap<Vec<u8>, Vec<usize>>,
}

/// Set of trusted certificates.
#[derive(Clone, Debug, Default)]
pub struct CaPool {
    pool: CertificateIndex,
    /// The file from which the certificates were loaded, for error messages.
    file: Option<PathBuf>,
}

impl CertificateIndex {
    fn add(&mut self, certificate: Certificate) {
        if self.contains(&certificate) {
            return;
        }

        let positions = self.by_subject.entry(certificate.subject.clone()).or_default();
        positions.push(self.certificates.len());
        self.certificates.push(certificate);
    }

    fn find_by_subject(&self, subject: &[u8]) -> impl Iterator<Item = &Certificate> {
        let positions = self.by_subject.get(subject).into_iter().flatten();
        positions.map(|position| &self.certificates[*position])
    }

    fn contains(&self, certificate: &Certificate) -> bool {
        self.find_by_subject(&certificate.subject).any(|existing| existing.der == certificate.der)
    }

    /// Returns the certificates that may have signed `child`, most likely first: those whose key
    /// identifier matches, then those where one side has no identifier, then the mismatches.
    fn issuer_candidates(&self, child: &Certificate) -> Vec<&Certificate> {
        let authority_key_id = &child.extensions.authority_key_id;
        let mut parents: Vec<_> = self.find_by_subject(&child.issuer).collect();
        parents.sort_by_key(|parent| {
            let subject_key_id = &parent.extensions.subject_key_id;
            if subject_key_id == authority_key_id {
                0
            } else if subject_key_id.is_empty() || authority_key_id.is_empty() {
                1
            } else {
                2
            }
        });
        parents
    }
}

impl CaPool {
    /// Creates a pool that trusts `certificates`, which were read from `file`.
    ///
    /// # Errors
    /// Fails if a certificate cannot be parsed.
    pub fn new(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<CaPool, PemFileError> {
        let mut ca_pool = CaPool { pool: CertificateIndex::default(), file: Some(file.to_owned()) };
        for (position, der) in certificates.iter().enumerate() {
            let certificate = Certificate::from_der(der)
                .map_err(|error| PemFileError::Certificate(position + 1, error))?;
            weakness::warn_if_loaded_cert_is_weak(&certificate, file);
            ca_pool.pool.add(certificate);
        }
        Ok(ca_pool)
    }

    /// Adds a certificate. Ignores it if it cannot be parsed, because the system's trust store may
    /// contain unusual ones.
    pub(crate) fn add_if_parsable(&mut self, der: &CertificateDer<'_>) {
        if let Ok(certificate) = Certificate::from_der(der) {
            self.pool.add(certificate);
        }
    }

    /// Returns the trusted certificates in the order they were added, without duplicates.
    pub fn certificates(&self) -> &[Certificate] {
        &self.pool.certificates
    }

    /// Verifies that `chain` leads to a trusted certificate and is valid for `purpose` at `now`, in
    /// Unix seconds. The leaf must come first, and must be valid for `host` if one is given.
    /// Returns the parsed leaf.
    ///
    /// # Errors
    /// Fails if a certificate is malformed or no valid chain exists.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: CertificatePurpose,
        host: Option<&str>,
        now: i64,
    ) -> Result<Certificate, CertificateChainError> {
        let mut peer_certificates = Vec::with_capacity(chain.len());
        for (position, der) in chain.iter().enumerate() {
            let describe_position =
                || format!("{} of {} that were presented", position + 1, chain.len());
            let certificate = parse_peer_certificate(der)
                .map_err(|error| error.with_certificate(describe_position))?;
            peer_certificates.push(certificate);
        }

        let mut peer_certificates = peer_certificates.into_iter();
        let Some(leaf) = peer_certificates.next() else {
            return Err(CertificateChainError::new(
                CertificateChainErrorKind::Malformed,
                "no certificate was presented",
            ));
        };
        let mut intermediates = CertificateIndex::default();
        for certificate in peer_certificates {
            intermediates.add(certificate);
        }

        let mut search =
            ChainSearch { roots: self, purpose, now, candidates_tried: 0, first_chain_error: None };
        search
            .verify(&leaf, &intermediates, host)
            .map_err(|error| error.with_certificate(|| self.describe_certificate(&leaf)))?;
        weakness::warn_if_peer_cert_is_weak(&leaf);
        Ok(leaf)
    }

    /// Returns the description of a certificate for error messages, with its file if it is trusted.
    fn describe_certificate(&self, certificate: &Certificate) -> String {
        match &self.file {
            Some(file) if self.pool.contains(certificate) => {
                format!("{certificate} in {}", file.display())
            }
            _ => certificate.to_string(),
        }
    }
}

/// Parses a certificate that the peer presented. Like Go, rejects oversized RSA keys before
/// verifying any signature.
fn parse_peer_certificate(der: &CertificateDer<'_>) -> Result<Certificate, CertificateChainError> {
    let certificate = Certificate::from_der(der).map_err(|reason| {
        CertificateChainError::new(CertificateChainErrorKind::Malformed, reason)
    })?;
    match certificate.key {
        PublicKey::Rsa { bits, .. } if bits > RSA_BITS_MAX => {
            let reason = format!("RSA key of {bits} bits is longer than {RSA_BITS_MAX}");
            Err(CertificateChainError::new(CertificateChainErrorKind::Invalid, reason))
        }
        _ => Ok(certificate),
    }
}

/// State of a depth-first search for a chain from a leaf to a trusted certificate.
struct ChainSearch<'a> {
    roots: &'a CaPool,
    purpose: CertificatePurpose,
    /// The time of the verification, in Unix seconds.
    now: i64,
    candidates_tried: usize,
    /// Why the first complete chain was rejected. Takes precedence over other errors.
    first_chain_error: Option<CertificateChainError>,
}

/// Position of a certificate in a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainPosition {
    Leaf,
    Intermediate,
    Root,
}

impl<'a> ChainSearch<'a> {
    fn verify(
        &mut self,
        leaf: &'a Certificate,
        intermediates: &'a CertificateIndex,
        host: Option<&str>,
    ) -> Result<(), CertificateChainError> {
        self.check_certificate(leaf, ChainPosition::Leaf, 0)?;
        if let Some(host) = host {
            check_host(leaf, host)?;
        }
        if !leaf.key.can_sign_handshakes() {
            return Err(CertificateChainError::new(
                CertificateChainErrorKind::Invalid,
                "unsupported type of public key",
            ));
        }

        if self.roots.pool.contains(leaf) {
            return self.check_chain_and_record_error(&[leaf]);
        }
        self.extend_chain(intermediates, &mut vec![leaf], leaf)
            .map_err(|error| self.first_chain_error.take().unwrap_or(error))
    }

    /// Searches for a complete chain that begins with `chain`, whose last certificate is `child`.
    fn extend_chain(
        &mut self,
        intermediates: &'a CertificateIndex,
        chain: &mut Vec<&'a Certificate>,
        child: &'a Certificate,
    ) -> Result<(), CertificateChainError> {
        let mut first_signature_error = None;
        let mut last_error = None;
        let roots = self.roots;

        for (position, pool) in
            [(ChainPosition::Root, &roots.pool), (ChainPosition::Intermediate, intermediates)]
        {
            for candidate in pool.issuer_candidates(child) {
                self.candidates_tried += 1;
                if self.candidates_tried > CHAIN_SIGNATURES_MAX {
                    let reason = "too many certificates to try";
                    return Err(CertificateChainError::new(
                        CertificateChainErrorKind::Invalid,
                        reason,
                    ));
                }
                if chain_contains(chain, candidate) {
                    continue;
                }
                if let Err(reason) = check_signature(child, candidate) {
                    first_signature_error.get_or_insert((reason, candidate));
                    continue;
                }

                if let Err(error) = self.check_certificate(candidate, position, chain.len() - 1) {
                    last_error =
                        Some(error.with_certificate(|| roots.describe_certificate(candidate)));
                    continue;
                }

                chain.push(candidate);
                let result = match position {
                    ChainPosition::Root => self.check_chain_and_record_error(chain),
                    _ => self.extend_chain(intermediates, chain, candidate),
                };
                chain.pop();

                match result {
                    Ok(()) if position == ChainPosition::Root => return Ok(()),
                    Ok(()) => {
                        weakness::warn_if_peer_cert_is_weak(candidate);
                        return Ok(());
                    }
                    Err(error) => last_error = Some(error),
                }
            }
        }

        Err(last_error
            .unwrap_or_else(|| unknown_authority_error(roots, child, first_signature_error)))
    }

    /// Checks that a certificate is valid at its position in a chain. `intermediate_count` is the
    /// number of certificates between it and the leaf.
    fn check_certificate(
        &self,
        certificate: &Certificate,
        position: ChainPosition,
        intermediate_count: usize,
    ) -> Result<(), CertificateChainError> {
        let extensions = &certificate.extensions;
        if let Some(oid) = &extensions.unhandled_critical_oid {
            let reason = format!("unhandled critical extension {oid}");
            return Err(CertificateChainError::new(CertificateChainErrorKind::Invalid, reason));
        }

        let ValidityPeriod { not_before, not_after } = certificate.validity();
        if self.now < not_before || self.now > not_after {
            let (relation, validity_bound) =
                if self.now < not_before { ("before", not_before) } else { ("after", not_after) };
            let now = time::format_rfc3339(self.now);
            let validity_bound = time::format_rfc3339(validity_bound);
            let reason = format!(
                "certificate has expired or is not yet valid: current time {now} is {relation} {validity_bound}"
            );
            return Err(CertificateChainError::new(CertificateChainErrorKind::Expired, reason));
        }

        if position == ChainPosition::Intermediate
            && !extensions.basic_constraints.is_some_and(|constraints| constraints.is_ca)
        {
            let reason = "certificate is not authorized to sign other certificates";
            return Err(CertificateChainError::new(CertificateChainErrorKind::Invalid, reason));
        }

        let max_path_length =
            extensions.basic_constraints.and_then(|constraints| constraints.path_length);
        if position != ChainPosition::Leaf
            && max_path_length
                .is_some_and(|max_path_length| intermediate_count as u64 > max_path_length)
        {
            let reason = "too many intermediates for path length constraint";
            return Err(CertificateChainError::new(CertificateChainErrorKind::Invalid, reason));
        }
        Ok(())
    }

    /// Checks a complete chain, and remembers the error if it is the first to be rejected.
    fn check_chain_and_record_error(
        &mut self,
        chain: &[&Certificate],
    ) -> Result<(), CertificateChainError> {
        let result = self.check_complete_chain(chain);
        if let Err(error) = &result {
            self.first_chain_error.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Checks the policies, extended key usages and name constraints of a chain.
    fn check_complete_chain(&self, chain: &[&Certificate]) -> Result<(), CertificateChainError> {
        let reject = |kind, reason: String, certificate: &Certificate| {
            Err(CertificateChainError::new(kind, reason)
                .with_certificate(|| self.roots.describe_certificate(certificate)))
        };

        if !policies::satisfies_policy_constraints(chain) {
            let reason = "the chain lacks a policy that one of its authorities requires";
            return reject(CertificateChainErrorKind::Invalid, reason.to_owned(), chain[0]);
        }

        for certificate in chain.iter().rev() {
            let purposes = certificate.extensions.purposes;
            if purposes.is_some_and(|purposes| !purposes.allows(self.purpose)) {
                let detail = match self.purpose {
                    CertificatePurpose::Client => "the certificate is not valid for clients",
                    CertificatePurpose::Server => "the certificate is not valid for servers",
                };
                let reason = format!("certificate specifies an incompatible key usage: {detail}");
                return reject(CertificateChainErrorKind::WrongPurpose, reason, certificate);
            }
        }

        for (position, authority) in chain.iter().enumerate() {
            let Some(constraints) = &authority.extensions.constraints else { continue };
            for certificate in &chain[..position] {
                if certificate.extensions.alt_names_der.is_none() {
                    continue;
                }
                if let Err(violation) = constraints.check(&certificate.extensions.names) {
                    let reason = format!(
                        "a root or intermediate certificate is not authorized to sign for this name: {violation}"
                    );
                    return reject(CertificateChainErrorKind::Invalid, reason, authority);
                }
            }
        }
        Ok(())
    }
}

fn unknown_authority_error(
    roots: &CaPool,
    child: &Certificate,
    signature_error: Option<(SignatureError, &Certificate)>,
) -> CertificateChainError {
    let mut message = "certificate signed by unknown authority".to_owned();
    match signature_error {
        Some((reason, candidate)) => {
            let candidate = roots.describe_certificate(candidate);
            message +=
                &format!(" (possibly because of \"{reason}\" with the authority {candidate})");
        }
        None => message += &format!(" {:?}", distinguished_name::format_name(&child.issuer)),
    }
    CertificateChainError::new(CertificateChainErrorKind::UnknownAuthority, message)
        .with_certificate(|| roots.describe_certificate(child))
}

fn check_host(leaf: &Certificate, host: &str) -> Result<(), CertificateChainError> {
    let names = &leaf.extensions.names;
    if names.matches_host(host) {
        return Ok(());
    }

    let valid_names = names.format_names();
    let reason = if !valid_names.is_empty() {
        format!("certificate is valid for {valid_names}, not {host}")
    } else if leaf.common_name().is_some_and(|name| name.eq_ignore_ascii_case(host)) {
        "certificate relies on legacy Common Name field, use SANs instead".to_owned()
    } else {
        format!("certificate is not valid for any names, but wanted to match {host}")
    };
    Err(CertificateChainError::new(CertificateChainErrorKind::HostMismatch, reason))
}

/// Checks that `parent` may sign certificates, and that it has signed `child`.
fn check_signature(child: &Certificate, parent: &Certificate) -> Result<(), SignatureError> {
    let extensions = &parent.extensions;
    // Certificates before version 3 cannot declare that they are CAs, so all count as CAs.
    let is_ca = extensions.basic_constraints.map_or(parent.version < 3, |basic| basic.is_ca);
    if !is_ca || extensions.may_sign_certificates == Some(false) {
        return Err(SignatureError::IssuerNotCa);
    }
    parent.key.verify(child.scheme, &child.signed_bytes, &child.signature)
}

/// Returns whether `chain` already has a certificate with the same subject, key and alternative
/// names. Without this check, cross-signed CAs would produce endless chains.
fn chain_contains(chain: &[&Certificate], candidate: &Certificate) -> bool {
    for certificate in chain {
        if certificate.subject != candidate.subject || certificate.key_info != candidate.key_info {
            continue;
        }
        match (&certificate.extensions.alt_names_der, &candidate.extensions.alt_names_der) {
            (None, None) => return true,
            // Like Go, stop searching if only one of the two certificates has alternative names.
            (None, Some(_)) | (Some(_), None) => return false,
            (Some(names), Some(candidate_names)) if names == candidate_names => return true,
            _ => {}
        }
    }
    false
}
