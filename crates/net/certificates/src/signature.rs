//! Public keys, and the verification of signatures.

use aws_lc_rs::digest;
use aws_lc_rs::signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm};
use x509_parser::num_bigint::BigUint;

use crate::der::{Reader, tag};
use crate::{p224, short_rsa};

/// Minimum length of RSA keys that are considered strong today.
const RSA_BITS_USUAL: u64 = 2048;
/// Shortest RSA key that is accepted (Go, `crypto/rsa`).
pub(crate) const RSA_BITS_MIN: u64 = 1024;
/// Longest RSA key that is accepted (Go, `crypto/tls`). Signatures of longer keys take too long to
/// verify.
pub(crate) const RSA_BITS_MAX: u64 = 8192;

/// Algorithm of RSA keys: 1.2.840.113549.1.1.1.
pub(crate) const RSA_OID: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];

/// Parameters of an algorithm without parameters (RFC 8017, A.1).
const NULL: &[u8] = &[5, 0];

/// A hash function that signatures may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

/// A named curve of ECDSA keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Curve {
    P256,
    P384,
    P521,
}

/// The key of a certificate.
#[derive(Clone, Debug)]
pub(crate) enum PublicKey {
    /// Modulus and exponent as big-endian numbers without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
        bits: u64,
    },
    /// An uncompressed point on the curve.
    Ecdsa(Curve, Vec<u8>),
    Ed25519(Vec<u8>),
    /// A key on the curve P-224, which the cryptography library lacks.
    P224(Box<p224::Point>),
    /// A DSA key, which Go parses but does not use either.
    Dsa,
    /// An unknown algorithm, which Go ignores.
    Unknown,
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    RsaPkcs1(Hash),
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
    /// A broken algorithm, which is refused.
    Insecure(&'static str),
    Unknown,
}

/// Parses an `AlgorithmIdentifier` without its tag. Returns the algorithm and its encoded
/// parameters.
fn algorithm(identifier: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut reader = Reader(identifier);
    let oid = reader.oid()?;
    let parameters = if reader.is_empty() { &[][..] } else { reader.any()?.whole };
    Some((oid, parameters))
}

impl PublicKey {
    /// Parses a `SubjectPublicKeyInfo`.
    ///
    /// # Errors
    /// A description of the first fault.
    pub(crate) fn read(info: &[u8]) -> Result<PublicKey, &'static str> {
        let malformed = "malformed public key";
        let mut info = Reader(info).enter(tag::SEQUENCE).ok_or(malformed)?;
        let identifier = info.read(tag::SEQUENCE).ok_or(malformed)?;
        let (oid, parameters) = algorithm(identifier).ok_or(malformed)?;
        let bits = info.bits().ok_or(malformed)?;
        let whole_bytes = || if bits.unused == 0 { Ok(bits.bytes) } else { Err(malformed) };
        match oid {
            RSA_OID => rsa(parameters, whole_bytes()?),
            // 1.2.840.10045.2.1
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1] => ecdsa(parameters, whole_bytes()?),
            // 1.3.101.112
            [0x2b, 0x65, 0x70] => match whole_bytes()? {
                key if key.len() == 32 && parameters.is_empty() => {
                    Ok(PublicKey::Ed25519(key.to_vec()))
                }
                _ => Err("malformed Ed25519 key"),
            },
            // 1.2.840.10040.4.1
            [0x2a, 0x86, 0x48, 0xce, 0x38, 4, 1] => dsa(parameters, whole_bytes()?),
            _ => Ok(PublicKey::Unknown),
        }
    }

    /// Returns the number of bits if the key is an RSA key of less than 2048 bits.
    pub(crate) fn short_bits(&self) -> Option<u64> {
        match self {
            PublicKey::Rsa { bits, .. } if *bits < RSA_BITS_USUAL => Some(*bits),
            _ => None,
        }
    }

    /// Returns whether such a key can sign a TLS handshake.
    pub(crate) fn signs_handshakes(&self) -> bool {
        !matches!(self, PublicKey::Dsa | PublicKey::Unknown)
    }

    /// Verifies a signature.
    ///
    /// # Errors
    /// The reason why the signature is refused.
    pub(crate) fn verify(
        &self,
        scheme: Scheme,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), String> {
        let verified = match (self, scheme) {
            (_, Scheme::Insecure(name)) => {
                return Err(format!("cannot verify signature: insecure algorithm {name}"));
            }
            (_, Scheme::Unknown) | (PublicKey::Dsa | PublicKey::Unknown, _) => {
                return Err("cannot verify signature: algorithm unimplemented".to_owned());
            }
            (
                PublicKey::Rsa { modulus, exponent, bits },
                Scheme::RsaPkcs1(_) | Scheme::RsaPss(_),
            ) => {
                if *bits < RSA_BITS_MIN {
                    return Err(format!("an RSA key of {bits} bits is insecure"));
                }
                verify_rsa(modulus, exponent, *bits, scheme, message, signature)
            }
            (PublicKey::Ecdsa(curve, point), Scheme::Ecdsa(hash)) => {
                ecdsa_algorithm(*curve, hash).verify_sig(point, message, signature).is_ok()
            }
            (PublicKey::P224(point), Scheme::Ecdsa(hash)) => {
                point.verify(digest::digest(hash.algorithm(), message).as_ref(), signature)
            }
            (PublicKey::Ed25519(key), Scheme::Ed25519) => {
                signature::ED25519.verify_sig(key, message, signature).is_ok()
            }
            _ => return Err("signature algorithm does not belong to the signer's key".to_owned()),
        };
        if verified { Ok(()) } else { Err("signature does not match".to_owned()) }
    }
}

fn rsa(parameters: &[u8], key: &[u8]) -> Result<PublicKey, &'static str> {
    if parameters != NULL {
        return Err("RSA key without NULL parameters");
    }
    let malformed = "malformed RSA key";
    let mut key = Reader(key).enter(tag::SEQUENCE).ok_or(malformed)?;
    let modulus = key.integer(tag::INTEGER).ok_or(malformed)?;
    let exponent = key.number(tag::INTEGER).ok_or(malformed)?;
    if modulus[0] & 0x80 != 0 || modulus == [0] || exponent <= 0 {
        return Err(malformed);
    }
    let modulus = modulus.strip_prefix(&[0]).unwrap_or(modulus);
    let bits = BigUint::from_bytes_be(modulus).bits();
    let exponent = exponent.to_be_bytes();
    let first = exponent.iter().position(|byte| *byte != 0).unwrap_or(exponent.len());
    Ok(PublicKey::Rsa { modulus: modulus.to_vec(), exponent: exponent[first..].to_vec(), bits })
}

fn ecdsa(parameters: &[u8], point: &[u8]) -> Result<PublicKey, &'static str> {
    let (curve, bytes) = match Reader(parameters).oid().ok_or("malformed ECDSA parameters")? {
        // 1.2.840.10045.3.1.7
        [0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7] => (Some(Curve::P256), 32),
        // 1.3.132.0.34
        [0x2b, 0x81, 4, 0, 34] => (Some(Curve::P384), 48),
        // 1.3.132.0.35
        [0x2b, 0x81, 4, 0, 35] => (Some(Curve::P521), 66),
        // 1.3.132.0.33
        [0x2b, 0x81, 4, 0, 33] => (None, p224::BYTES),
        _ => return Err("unsupported elliptic curve"),
    };
    let wrong = "ECDSA key that is no point of its curve";
    if point.len() != 1 + 2 * bytes || point[0] != 4 {
        return Err(wrong);
    }
    let Some(curve) = curve else {
        return Ok(PublicKey::P224(Box::new(p224::Point::read(point).ok_or(wrong)?)));
    };
    ParsedPublicKey::new(ecdsa_algorithm(curve, Hash::Sha256), point).map_err(|_| wrong)?;
    Ok(PublicKey::Ecdsa(curve, point.to_vec()))
}

/// Validates a DSA key like Go. The key is never used.
fn dsa(parameters: &[u8], key: &[u8]) -> Result<PublicKey, &'static str> {
    let read = || {
        Reader(key).positive()?;
        let mut numbers = Reader(parameters).enter(tag::SEQUENCE)?;
        (0..3).try_for_each(|_| numbers.positive().map(drop))
    };
    read().map(|()| PublicKey::Dsa).ok_or("malformed DSA key")
}

fn ecdsa_algorithm(curve: Curve, hash: Hash) -> &'static dyn VerificationAlgorithm {
    match (curve, hash) {
        (Curve::P256, Hash::Sha256) => &signature::ECDSA_P256_SHA256_ASN1,
        (Curve::P256, Hash::Sha384) => &signature::ECDSA_P256_SHA384_ASN1,
        (Curve::P256, Hash::Sha512) => &signature::ECDSA_P256_SHA512_ASN1,
        (Curve::P384, Hash::Sha256) => &signature::ECDSA_P384_SHA256_ASN1,
        (Curve::P384, Hash::Sha384) => &signature::ECDSA_P384_SHA384_ASN1,
        (Curve::P384, Hash::Sha512) => &signature::ECDSA_P384_SHA512_ASN1,
        (Curve::P521, Hash::Sha256) => &signature::ECDSA_P521_SHA256_ASN1,
        (Curve::P521, Hash::Sha384) => &signature::ECDSA_P521_SHA384_ASN1,
        (Curve::P521, Hash::Sha512) => &signature::ECDSA_P521_SHA512_ASN1,
    }
}

fn verify_rsa(
    modulus: &[u8],
    exponent: &[u8],
    bits: u64,
    scheme: Scheme,
    message: &[u8],
    signature: &[u8],
) -> bool {
    // Even numbers are not valid. Like Go, requires that the exponent fits into 31 bits.
    let is_odd = |number: &[u8]| number.last().is_some_and(|byte| byte & 1 == 1);
    let is_one = exponent == [1];
    let fits = exponent.len() < 4 || (exponent.len() == 4 && exponent[0] & 0x80 == 0);
    if !is_odd(modulus) || !is_odd(exponent) || is_one || !fits {
        return false;
    }
    if bits < RSA_BITS_USUAL {
        return short_rsa::verify(modulus, exponent, scheme, message, signature);
    }
    let parameters = match scheme {
        Scheme::RsaPkcs1(Hash::Sha256) => &signature::RSA_PKCS1_2048_8192_SHA256,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_2048_8192_SHA384,
        Scheme::RsaPkcs1(Hash::Sha512) => &signature::RSA_PKCS1_2048_8192_SHA512,
        Scheme::RsaPss(Hash::Sha256) => &signature::RSA_PSS_2048_8192_SHA256,
        Scheme::RsaPss(Hash::Sha384) => &signature::RSA_PSS_2048_8192_SHA384,
        Scheme::RsaPss(Hash::Sha512) => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return false,
    };
    let key = RsaPublicKeyComponents { n: modulus, e: exponent };
    key.verify(parameters, message, signature).is_ok()
}

impl Scheme {
    /// Parses the `AlgorithmIdentifier` of a certificate's signature, without its tag.
    pub(crate) fn read(identifier: &[u8]) -> Option<Scheme> {
        let (oid, parameters) = algorithm(identifier)?;
        Some(match oid {
            // 1.2.840.113549.1.1: RSA
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, last] => match last {
                4 => Scheme::Insecure("MD5-RSA"),
                5 => Scheme::Insecure("SHA1-RSA"),
                10 => pss_hash(parameters).map_or(Scheme::Unknown, Scheme::RsaPss),
                11 => Scheme::RsaPkcs1(Hash::Sha256),
                12 => Scheme::RsaPkcs1(Hash::Sha384),
                13 => Scheme::RsaPkcs1(Hash::Sha512),
                _ => Scheme::Unknown,
            },
            // 1.3.14.3.2.29: an old identifier of SHA1-RSA
            [0x2b, 0x0e, 3, 2, 0x1d] => Scheme::Insecure("SHA1-RSA"),
            // 1.2.840.10045.4: ECDSA
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1] => Scheme::Insecure("ECDSA-SHA1"),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2] => Scheme::Ecdsa(Hash::Sha256),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 3] => Scheme::Ecdsa(Hash::Sha384),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 4] => Scheme::Ecdsa(Hash::Sha512),
            [0x2b, 0x65, 0x70] if parameters.is_empty() => Scheme::Ed25519,
            _ => Scheme::Unknown,
        })
    }
}

/// Returns the hash function of RSASSA-PSS parameters. Like Go, requires one function for the
/// message and the mask, and a salt of the same length.
fn pss_hash(parameters: &[u8]) -> Option<Hash> {
    let mut parameters = Reader(parameters).enter(tag::SEQUENCE)?;
    let hash = hash_identifier(parameters.enter(tag::constructed(0))?.read(tag::SEQUENCE)?)?;
    let mask = parameters.enter(tag::constructed(1))?.read(tag::SEQUENCE)?;
    let (mask_algorithm, mask_hash) = algorithm(mask)?;
    // 1.2.840.113549.1.1.8: MGF1
    let is_mgf1 = mask_algorithm == [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
    let same = hash_identifier(Reader(mask_hash).read(tag::SEQUENCE)?)? == hash;
    let salt = parameters.enter(tag::constructed(2))?.number(tag::INTEGER)?;
    let salt_fits = usize::try_from(salt) == Ok(hash.bytes());
    // The trailer field has only one valid value, which is the default.
    let trailer_fits = match parameters.optional(tag::constructed(3))? {
        None => true,
        Some(mut trailer) => trailer.number(tag::INTEGER)? == 1,
    };
    (is_mgf1 && same && salt_fits && trailer_fits && parameters.is_empty()).then_some(hash)
}

fn hash_identifier(identifier: &[u8]) -> Option<Hash> {
    let (oid, parameters) = algorithm(identifier)?;
    if !parameters.is_empty() && parameters != NULL {
        return None;
    }
    // 2.16.840.1.101.3.4.2
    match oid.strip_prefix(&[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2])? {
        [1] => Some(Hash::Sha256),
        [2] => Some(Hash::Sha384),
        [3] => Some(Hash::Sha512),
        _ => None,
    }
}

impl Hash {
    /// Returns the implementation of the function.
    pub(crate) fn algorithm(self) -> &'static digest::Algorithm {
        match self {
            Hash::Sha256 => &digest::SHA256,
            Hash::Sha384 => &digest::SHA384,
            Hash::Sha512 => &digest::SHA512,
        }
    }

    /// Returns the length of a hash value.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Hash::Sha256 => 32,
            Hash::Sha384 => 48,
            Hash::Sha512 => 64,
        }
    }
}
