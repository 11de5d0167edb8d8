//! Signatures with RSA keys that Go uses and the cryptography library refuses: keys of less than
//! 2048 bits, and keys with more than two primes.
//!
//! A signature is one constant-time exponentiation of `crypto-bigint`, modulo the public modulus.
//! The primes are only checked, and never used. Nothing is decrypted, so no padding is secret.

use std::fmt;

use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, Gcd as _};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::PrivateKeyDer;

use crate::der::{Reader, tag};
use crate::short_rsa;
use crate::signature::{Hash, PublicKey, RSA_BITS_MAX, RSA_BITS_MIN, RSA_OID, Scheme};

/// Error text for a key and a certificate that are no pair.
pub(crate) const OTHER_KEY: &str = "the private key does not belong to the certificate";

/// Signature schemes in order of preference.
const SCHEMES: [(SignatureScheme, Scheme); 6] = [
    (SignatureScheme::RSA_PSS_SHA256, Scheme::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Scheme::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Scheme::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Scheme::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Scheme::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Scheme::RsaPkcs1(Hash::Sha512)),
];

/// Leading bits that two primes may have in common (FIPS 186-5, A.1.3).
const COMMON_PRIME_BITS_MAX: u32 = 100;

/// A private RSA key.
#[derive(Clone)]
pub(crate) struct LegacyRsaKey {
    public: PublicKey,
    bits: u32,
    modulus: BoxedMontyParams,
    /// Has the precision of the modulus, so that no duration depends on its length.
    private_exponent: BoxedUint,
}

impl LegacyRsaKey {
    /// Parses the private key that belongs to `public`.
    ///
    /// # Errors
    /// The key is too short or too long, is damaged, or belongs to another public key.
    pub(crate) fn read(der: &PrivateKeyDer<'_>, public: &PublicKey) -> Result<Self, String> {
        let PublicKey::Rsa { modulus, exponent, bits } = public else {
            return Err(OTHER_KEY.to_owned());
        };
        if !(RSA_BITS_MIN..=RSA_BITS_MAX).contains(bits) {
            return Err(format!(
                "the RSA key has {bits} bits, not {RSA_BITS_MIN} to {RSA_BITS_MAX}; make a new key"
            ));
        }
        let (bits, invalid) = (*bits as u32, "the private key is not a valid RSA key");
        let mut fields = fields(der).ok_or(invalid)?;
        if fields.positive() != Some(modulus) || fields.positive() != Some(exponent) {
            return Err(OTHER_KEY.to_owned());
        }
        let modulus = number(modulus, bits).ok_or(invalid)?;
        let private_exponent = read_private_exponent(fields, &modulus).ok_or(invalid)?;
        let modulus = BoxedMontyParams::new(modulus.to_odd().into_option().ok_or(invalid)?);
        let key = LegacyRsaKey { public: public.clone(), bits, modulus, private_exponent };
        // A wrong exponent must fail now, and not in each handshake.
        key.sign(Scheme::RsaPss(Hash::Sha256), &[]).ok_or(invalid)?;
        Ok(key)
    }

    /// Signs a message (RFC 8017, 8.1.1 and 8.2.1).
    fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        let encoded = number(&short_rsa::encode(scheme, message, self.bits)?, self.bits)?;
        let power = BoxedMontyForm::new(encoded, &self.modulus).pow(&self.private_exponent);
        let padded = power.retrieve().to_be_bytes();
        let signature = &padded[padded.len() - self.bits.div_ceil(8) as usize..];
        // A signature that was computed wrongly can reveal bits of the key.
        self.public.verify(scheme, message, signature).ok()?;
        Some(signature.to_vec())
    }
}

/// Returns the fields of an `RSAPrivateKey` after its version (RFC 8017, A.1.2).
fn fields<'a>(der: &'a PrivateKeyDer<'_>) -> Option<Reader<'a>> {
    let mut outer = Reader(der.secret_der());
    if matches!(der, PrivateKeyDer::Pkcs8(_)) {
        let mut info = outer.enter(tag::SEQUENCE)?;
        info.number(tag::INTEGER)?;
        info.enter(tag::SEQUENCE)?.oid().filter(|oid| *oid == RSA_OID)?;
        outer = info.enter(tag::OCTET_STRING)?;
    }
    let mut fields = outer.enter(tag::SEQUENCE)?;
    (matches!(fields.number(tag::INTEGER)?, 0 | 1) && outer.is_empty()).then_some(fields)
}

/// Parses the secret fields of a key. Like Go, refuses numbers that do not fit together, primes
/// that are close to each other, and a small exponent.
fn read_private_exponent(mut fields: Reader<'_>, modulus: &BoxedUint) -> Option<BoxedUint> {
    let bits = modulus.bit_width();
    let mut next = || number(fields.positive()?, bits);
    let (d, p, q, d_p, d_q, q_inverse) = (next()?, next()?, next()?, next()?, next()?, next()?);
    let nonzero = |number: &BoxedUint| number.to_nz().into_option();
    let one = BoxedUint::one_with_precision(bits);
    let mut product = p.checked_mul(&q).into_option()?;
    let mut others = fields.optional(tag::SEQUENCE)?.unwrap_or(Reader(&[]));
    while !others.is_empty() {
        let mut other = others.enter(tag::SEQUENCE)?;
        let (prime, _, _) = (other.positive()?, other.positive()?, other.positive()?);
        let prime =
            number(prime, bits).filter(|prime| *prime > one && prime.gcd(&product) == one)?;
        product = product.checked_mul(&prime).into_option()?;
    }
    let distance = if p > q { p.wrapping_sub(&q) } else { q.wrapping_sub(&p) };
    let is_valid = product == *modulus
        && d < *modulus
        && d.bit_width() > bits / 2
        && distance.bit_width() + COMMON_PRIME_BITS_MAX > (p.bit_width() + q.bit_width()) / 2
        && d.rem(&nonzero(&p.wrapping_sub(&one))?) == d_p
        && d.rem(&nonzero(&q.wrapping_sub(&one))?) == d_q
        && q_inverse < p
        && q.mul_mod(&q_inverse, &nonzero(&p)?) == one;
    is_valid.then_some(d)
}

/// Parses a big-endian number with the precision of a modulus of `bits`.
fn number(bytes: &[u8], bits: u32) -> Option<BoxedUint> {
    // The library silently drops the bits of a first byte that exceed the precision.
    BoxedUint::from_be_slice(bytes, bits.next_multiple_of(8)).ok()
}

impl fmt::Debug for LegacyRsaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LegacyRsaKey").field("bits", &self.bits).finish_non_exhaustive()
    }
}

impl SigningKey for LegacyRsaKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // A key of 1024 bits is too short for RSASSA-PSS with SHA-512.
        let (name, scheme) = SCHEMES.into_iter().find(|(name, scheme)| {
            offered.contains(name) && short_rsa::encode(*scheme, &[], self.bits).is_some()
        })?;
        Some(Box::new(LegacyRsaSigner { key: self.clone(), name, scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

/// A key with the scheme of one handshake.
#[derive(Debug)]
struct LegacyRsaSigner {
    key: LegacyRsaKey,
    name: SignatureScheme,
    scheme: Scheme,
}

impl Signer for LegacyRsaSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let failed = || rustls::Error::General("signing with the RSA key failed".to_owned());
        self.key.sign(self.scheme, message).ok_or_else(failed)
    }

    fn scheme(&self) -> SignatureScheme {
        self.name
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_RSA_SHA256, PublicKeyData as _};

    use super::*;

    #[test]
    fn the_library_verifies_signatures_of_every_scheme() {
        let pair = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
        let public = PublicKey::read(&pair.subject_public_key_info()).unwrap();
        let read = |der: Vec<u8>| LegacyRsaKey::read(&PrivateKeyDer::Pkcs8(der.into()), &public);
        let key = read(pair.serialize_der()).unwrap();
        for (name, scheme) in SCHEMES {
            let signature = key.choose_scheme(&[name]).unwrap().sign(b"etcd").unwrap();
            assert_eq!(public.verify(scheme, b"etcd", &signature), Ok(()));
        }
        // Each secret number is longer than a step, and is damaged at least once.
        for at in (100..pair.serialized_der().len()).step_by(100) {
            let mut damaged = pair.serialize_der();
            damaged[at] ^= 1;
            assert!(read(damaged).is_err(), "byte {at}");
        }
    }
}
