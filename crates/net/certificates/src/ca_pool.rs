//! Trusted CAs, and the search for certificate chains.
//!
//! The search is that of Go's `x509.Certificate.Verify`. Trusted certificates are tried first, and
//! then the certificates of the other side. Certificates with a matching key identifier come first.
//! At most [`CHAIN_SIGNATURES_MAX`] candidates are tried. So both programs find the same chains.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mainstay_types::limits::CHAIN_SIGNATURES_MAX;
use rustls_pki_types::CertificateDer;

use crate::certificate::Certificate;
use crate::errors::{FileError, SignatureError};
use crate::extensions::Purpose;
use crate::policies;
use crate::refusal::{Fault, Refusal};
use crate::signature::{PublicKey, RSA_BITS_MAX};
use crate::{name, time, weakness};

/// Certificates that may be issuers, indexed by their subjects.
#[derive(Clone, Debug, Default)]
struct Pool {
    certificates: Vec<Certificate>,
    by_subject: BTreeMap<Vec<u8>, Vec<usize>>,
}

/// Set of trusted certificates.
#[derive(Clone, Debug, Default)]
pub struct CaPool {
    pool: Pool,
    /// File of the certificates, for error messages.
    file: Option<PathBuf>,
}

impl Pool {
    fn add(&mut self, certificate: Certificate) {
        if self.has(&certificate) {
            return;
        }
        let same = self.by_subject.entry(certificate.subject.clone()).or_default();
        same.push(self.certificates.len());
        self.certificates.push(certificate);
    }

    fn named(&self, subject: &[u8]) -> impl Iterator<Item = &Certificate> {
        let positions = self.by_subject.get(subject).into_iter().flatten();
        positions.map(|position| &self.certificates[*position])
    }

    fn has(&self, certificate: &Certificate) -> bool {
        self.named(&certificate.subject).any(|known| known.der == certificate.der)
    }

    /// Returns the certificates that may have signed `child`. Certificates with a matching key
    /// identifier come first. Next are pairs in which one of the two has no identifier.
    fn issuer_candidates(&self, child: &Certificate) -> Vec<&Certificate> {
        let wanted = &child.extensions.authority_key;
        let mut parents: Vec<_> = self.named(&child.issuer).collect();
        parents.sort_by_key(|parent| {
            let own = &parent.extensions.subject_key;
            if own == wanted { 0 } else { 1 + u8::from(!own.is_empty() && !wanted.is_empty()) }
        });
        parents
    }
}

impl CaPool {
    /// Trusts all certificates in a file.
    ///
    /// # Errors
    /// A certificate cannot be parsed.
    pub fn new(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<CaPool, FileError> {
        let mut all = CaPool { pool: Pool::default(), file: Some(file.to_owned()) };
        for (position, der) in certificates.iter().enumerate() {
            let certificate =
                Certificate::read(der).map_err(|why| FileError::Certificate(position + 1, why))?;
            weakness::warn_if_file_weak(&certificate, file);
            all.pool.add(certificate);
        }
        Ok(all)
    }

    /// Adds a certificate. Ignores it if it cannot be parsed, because the system's trust store may
    /// contain unusual ones.
    pub(crate) fn add_readable(&mut self, der: &CertificateDer<'_>) {
        if let Ok(certificate) = Certificate::read(der) {
            self.pool.add(certificate);
        }
    }

    /// Returns the certificates.
    pub fn certificates(&self) -> &[Certificate] {
        &self.pool.certificates
    }

    /// Verifies that a chain leads to a trusted certificate at `now`, in seconds since 1970, and is
    /// valid for `purpose`. The leaf must come first. The certificate of a server must also be
    /// valid for `host`.
    ///
    /// # Errors
    /// The reason why the chain is refused.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: Purpose,
        host: Option<&str>,
        now: i64,
    ) -> Result<Certificate, Refusal> {
        let mut shown = Vec::with_capacity(chain.len());
        for (position, der) in chain.iter().enumerate() {
            shown.push(parse_presented(der).map_err(|refusal| {
                refusal.of(|| format!("{} of {} that were presented", position + 1, chain.len()))
            })?);
        }
        let mut shown = shown.into_iter();
        let malformed = || Refusal::new(Fault::Malformed, "no certificate was presented");
        let leaf = shown.next().ok_or_else(malformed)?;
        let mut others = Pool::default();
        shown.for_each(|certificate| others.add(certificate));
        let mut search = Search { trusted: self, purpose, now, tried: 0, first_refusal: None };
        let verified = search.verify(&leaf, &others, host);
        verified.map_err(|refusal| refusal.of(|| self.describe(&leaf)))?;
        weakness::warn_if_peer_weak(&leaf);
        Ok(leaf)
    }

    /// Returns the description of a certificate for error messages, with its file if it is trusted.
    fn describe(&self, certificate: &Certificate) -> String {
        match &self.file {
            Some(file) if self.pool.has(certificate) => {
                format!("{certificate} in {}", file.display())
            }
            _ => certificate.to_string(),
        }
    }
}

/// Parses a certificate of the other side. Like Go, refuses keys that are too long before any
/// verification.
fn parse_presented(der: &CertificateDer<'_>) -> Result<Certificate, Refusal> {
    let certificate = Certificate::read(der).map_err(|why| Refusal::new(Fault::Malformed, why))?;
    match certificate.key {
        PublicKey::Rsa { bits, .. } if bits > RSA_BITS_MAX => {
            let why = format!("RSA key of {bits} bits is longer than {RSA_BITS_MAX}");
            Err(Refusal::new(Fault::Invalid, why))
        }
        _ => Ok(certificate),
    }
}

/// One search for a chain.
struct Search<'a> {
    trusted: &'a CaPool,
    purpose: Purpose,
    now: i64,
    /// Number of candidates that were tried.
    tried: usize,
    /// Reason why the first complete chain was refused.
    first_refusal: Option<Refusal>,
}

/// Position of a certificate in a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainPosition {
    Leaf,
    Intermediate,
    Root,
}

impl<'a> Search<'a> {
    fn verify(
        &mut self,
        leaf: &'a Certificate,
        others: &'a Pool,
        host: Option<&str>,
    ) -> Result<(), Refusal> {
        self.check_certificate(leaf, ChainPosition::Leaf, 0)?;
        if let Some(host) = host {
            check_host(leaf, host)?;
        }
        if !leaf.key.signs_handshakes() {
            return Err(Refusal::new(Fault::Invalid, "unsupported type of public key"));
        }
        if self.trusted.pool.has(leaf) {
            return self.check_chain(&[leaf]);
        }
        let found = self.extend(others, &mut vec![leaf], leaf);
        found.map_err(|refusal| self.first_refusal.take().unwrap_or(refusal))
    }

    /// Searches for a complete chain that begins with `chain`, whose last certificate is `child`.
    fn extend(
        &mut self,
        others: &'a Pool,
        chain: &mut Vec<&'a Certificate>,
        child: &'a Certificate,
    ) -> Result<(), Refusal> {
        let mut hint = None;
        let mut last = None;
        let trusted = self.trusted;
        for (position, pool) in
            [(ChainPosition::Root, &trusted.pool), (ChainPosition::Intermediate, others)]
        {
            for candidate in pool.issuer_candidates(child) {
                self.tried += 1;
                if self.tried > CHAIN_SIGNATURES_MAX {
                    let why = "too many certificates to try";
                    return Err(Refusal::new(Fault::Invalid, why));
                }
                if chain_contains(chain, candidate) {
                    continue;
                }
                if let Err(why) = check_signature(child, candidate) {
                    hint.get_or_insert((why, candidate));
                    continue;
                }
                if let Err(refusal) = self.check_certificate(candidate, position, chain.len() - 1) {
                    last = Some(refusal.of(|| trusted.describe(candidate)));
                    continue;
                }
                chain.push(candidate);
                let found = match position {
                    ChainPosition::Root => self.check_chain(chain),
                    _ => self.extend(others, chain, candidate),
                };
                chain.pop();
                match found {
                    Ok(()) if position == ChainPosition::Root => return Ok(()),
                    Ok(()) => {
                        weakness::warn_if_peer_weak(candidate);
                        return Ok(());
                    }
                    Err(refusal) => last = Some(refusal),
                }
            }
        }
        Err(last.unwrap_or_else(|| unknown_authority(trusted, child, hint)))
    }

    /// Checks a certificate for its position in a chain. `between` is the number of certificates
    /// between it and the leaf.
    fn check_certificate(
        &self,
        certificate: &Certificate,
        position: ChainPosition,
        between: usize,
    ) -> Result<(), Refusal> {
        let extensions = &certificate.extensions;
        if let Some(oid) = &extensions.unhandled {
            let why = format!("unhandled critical extension {oid}");
            return Err(Refusal::new(Fault::Invalid, why));
        }
        let (from, until) = certificate.validity();
        if self.now < from || self.now > until {
            let (side, limit) = if self.now < from { ("before", from) } else { ("after", until) };
            let now = time::format_rfc3339(self.now);
            let limit = time::format_rfc3339(limit);
            let why = format!(
                "certificate has expired or is not yet valid: current time {now} is {side} {limit}"
            );
            return Err(Refusal::new(Fault::Expired, why));
        }
        if position == ChainPosition::Intermediate
            && !extensions.basic.is_some_and(|basic| basic.is_ca)
        {
            let why = "certificate is not authorized to sign other certificates";
            return Err(Refusal::new(Fault::Invalid, why));
        }
        let longest = extensions.basic.and_then(|basic| basic.path_length);
        if position != ChainPosition::Leaf
            && longest.is_some_and(|longest| between as u64 > longest)
        {
            let why = "too many intermediates for path length constraint";
            return Err(Refusal::new(Fault::Invalid, why));
        }
        Ok(())
    }

    /// Checks a complete chain: policies, purposes and name constraints.
    fn check_chain(&mut self, chain: &[&Certificate]) -> Result<(), Refusal> {
        let checked = self.evaluate_chain(chain);
        if let Err(refusal) = &checked {
            self.first_refusal.get_or_insert_with(|| refusal.clone());
        }
        checked
    }

    fn evaluate_chain(&self, chain: &[&Certificate]) -> Result<(), Refusal> {
        let refuse = |fault, why: String, certificate: &Certificate| {
            Err(Refusal::new(fault, why).of(|| self.trusted.describe(certificate)))
        };
        if !policies::are_satisfied(chain) {
            let why = "the chain lacks a policy that one of its authorities requires";
            return refuse(Fault::Invalid, why.to_owned(), chain[0]);
        }
        for certificate in chain.iter().rev() {
            let purposes = certificate.extensions.purposes;
            if purposes.is_some_and(|purposes| !purposes.allow(self.purpose)) {
                let why = match self.purpose {
                    Purpose::Client => "the certificate is not valid for clients",
                    Purpose::Server => "the certificate is not valid for servers",
                };
                let why = format!("certificate specifies an incompatible key usage: {why}");
                return refuse(Fault::Purpose, why, certificate);
            }
        }
        for (position, authority) in chain.iter().enumerate() {
            let Some(constraints) = &authority.extensions.constraints else { continue };
            for certificate in &chain[..position] {
                if certificate.extensions.names_der.is_none() {
                    continue;
                }
                if let Err(why) = constraints.check(&certificate.extensions.names) {
                    let why = format!(
                        "a root or intermediate certificate is not authorized to sign for this name: {why}"
                    );
                    return refuse(Fault::Invalid, why, authority);
                }
            }
        }
        Ok(())
    }
}

fn unknown_authority(
    trusted: &CaPool,
    child: &Certificate,
    hint: Option<(SignatureError, &Certificate)>,
) -> Refusal {
    let mut why = "certificate signed by unknown authority".to_owned();
    match hint {
        Some((reason, candidate)) => {
            let candidate = trusted.describe(candidate);
            why += &format!(" (possibly because of \"{reason}\" with the authority {candidate})");
        }
        None => why += &format!(" {:?}", name::format_name(&child.issuer)),
    }
    Refusal::new(Fault::UnknownAuthority, why).of(|| trusted.describe(child))
}

fn check_host(leaf: &Certificate, host: &str) -> Result<(), Refusal> {
    let names = &leaf.extensions.names;
    if names.include(host) {
        return Ok(());
    }
    let shown = names.format_names();
    let why = if !shown.is_empty() {
        format!("certificate is valid for {shown}, not {host}")
    } else if leaf.common_name().is_some_and(|name| name.eq_ignore_ascii_case(host)) {
        "certificate relies on legacy Common Name field, use SANs instead".to_owned()
    } else {
        format!("certificate is not valid for any names, but wanted to match {host}")
    };
    Err(Refusal::new(Fault::Name, why))
}

/// Checks that `parent` may sign certificates, and that it has signed `child`.
fn check_signature(child: &Certificate, parent: &Certificate) -> Result<(), SignatureError> {
    let extensions = &parent.extensions;
    // Certificates before version 3 cannot declare that they are CAs.
    let is_ca = extensions.basic.map_or(parent.version < 3, |basic| basic.is_ca);
    if !is_ca || extensions.may_sign == Some(false) {
        return Err(SignatureError::NoCa);
    }
    parent.key.verify(child.scheme, &child.signed, &child.signature)
}

/// Returns whether a chain already contains this key with this name. Otherwise, CAs that
/// sign each other would cause endless chains.
fn chain_contains(chain: &[&Certificate], candidate: &Certificate) -> bool {
    let same = |one: &&&Certificate| {
        one.subject == candidate.subject && one.key_info == candidate.key_info
    };
    for one in chain.iter().filter(same) {
        match (&one.extensions.names_der, &candidate.extensions.names_der) {
            (None, None) => return true,
            // Go also stops here.
            (None, Some(_)) | (Some(_), None) => return false,
            (Some(own), Some(other)) if own == other => return true,
            _ => {}
        }
    }
    false
}
