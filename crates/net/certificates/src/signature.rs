//! Public keys, and the verification of signatures.

use aws_lc_rs::signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm};
use der::asn1::{AnyRef, UintRef};

use crate::asn1::{Algorithm, KeyInfo, Oid, PssParameters, RsaKey, first};
use crate::errors::{KeyError, SignatureError};

/// Shortest RSA key with which aws-lc signs, and for which it verifies all schemes.
const RSA_BITS_USUAL: u64 = 2048;
/// Shortest RSA key that is accepted (Go, `crypto/rsa`).
const RSA_BITS_MIN: u64 = 1024;
/// Longest RSA key that is accepted (Go, `crypto/tls`). Signatures of longer keys take too long to
/// verify.
pub(crate) const RSA_BITS_MAX: u64 = 8192;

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

impl PublicKey {
    /// Parses a `SubjectPublicKeyInfo`.
    ///
    /// # Errors
    /// A description of the first fault.
    pub(crate) fn read(info: AnyRef<'_>) -> Result<PublicKey, KeyError> {
        let malformed = KeyError::Malformed("public key");
        let KeyInfo { algorithm, key } = info.decode_as().map_err(|_| malformed)?;
        let parameters = algorithm.parameters;
        let key = key.as_bytes().ok_or(malformed)?;
        match algorithm.id.0 {
            // 1.2.840.113549.1.1.1
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1] => {
                rsa(parameters, key).map_err(KeyError::Rsa)
            }
            // 1.2.840.10045.2.1
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1] => ecdsa(parameters, key),
            // 1.3.101.112
            [0x2b, 0x65, 0x70] if key.len() == 32 && parameters.is_none() => {
                Ok(PublicKey::Ed25519(key.to_vec()))
            }
            [0x2b, 0x65, 0x70] => Err(KeyError::Malformed("Ed25519 key")),
            // 1.2.840.10040.4.1
            [0x2a, 0x86, 0x48, 0xce, 0x38, 4, 1] => {
                Ok(dsa(parameters, key).ok_or(KeyError::Malformed("DSA key"))?)
            }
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
    ) -> Result<(), SignatureError> {
        let verified = match (self, scheme) {
            (_, Scheme::Insecure(name)) => {
                return Err(SignatureError::InsecureAlgorithm(name));
            }
            (_, Scheme::Unknown) | (PublicKey::Dsa | PublicKey::Unknown, _) => {
                return Err(SignatureError::UnknownAlgorithm);
            }
            (
                PublicKey::Rsa { modulus, exponent, bits },
                Scheme::RsaPkcs1(_) | Scheme::RsaPss(_),
            ) => {
                if *bits < RSA_BITS_MIN {
                    return Err(SignatureError::InsecureKey(*bits));
                }
                let parameters =
                    rsa_algorithm(*bits, scheme).ok_or(SignatureError::ShortKey(*bits))?;
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                is_rsa_key(modulus, exponent) && key.verify(parameters, message, signature).is_ok()
            }
            (PublicKey::Ecdsa(curve, point), Scheme::Ecdsa(hash)) => {
                ecdsa_algorithm(*curve, hash).verify_sig(point, message, signature).is_ok()
            }
            (PublicKey::Ed25519(key), Scheme::Ed25519) => {
                signature::ED25519.verify_sig(key, message, signature).is_ok()
            }
            _ => return Err(SignatureError::OtherAlgorithm),
        };
        if verified { Ok(()) } else { Err(SignatureError::Mismatch) }
    }
}

fn rsa(parameters: Option<AnyRef<'_>>, key: &[u8]) -> Result<PublicKey, &'static str> {
    if !parameters.is_some_and(AnyRef::is_null) {
        return Err("RSA key without NULL parameters");
    }
    let malformed = "malformed RSA key";
    let RsaKey { modulus, exponent } = first(key).ok_or(malformed)?;
    // Go keeps the exponent in a signed number of 64 bits.
    if bits(modulus) == 0 || !(1..64).contains(&bits(exponent)) {
        return Err(malformed);
    }
    let bits = bits(modulus);
    let [modulus, exponent] = [modulus, exponent].map(|number| number.as_bytes().to_vec());
    Ok(PublicKey::Rsa { modulus, exponent, bits })
}

/// Returns the length of a number without its leading zeros.
fn bits(number: UintRef<'_>) -> u64 {
    let bytes = number.as_bytes();
    8 * bytes.len() as u64 - bytes.first().map_or(0, |byte| u64::from(byte.leading_zeros()))
}

fn ecdsa(parameters: Option<AnyRef<'_>>, point: &[u8]) -> Result<PublicKey, KeyError> {
    let curve = parameters.and_then(|curve| curve.decode_as::<Oid<'_>>().ok());
    let (curve, bytes) = match curve.ok_or(KeyError::Malformed("ECDSA parameters"))?.0 {
        // 1.2.840.10045.3.1.7
        [0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7] => (Curve::P256, 32),
        // 1.3.132.0.34
        [0x2b, 0x81, 4, 0, 34] => (Curve::P384, 48),
        // 1.3.132.0.35
        [0x2b, 0x81, 4, 0, 35] => (Curve::P521, 66),
        // 1.3.132.0.33
        [0x2b, 0x81, 4, 0, 33] => return Err(KeyError::P224),
        _ => return Err(KeyError::UnknownCurve),
    };
    let wrong = KeyError::NotOnCurve;
    if point.len() != 1 + 2 * bytes || point[0] != 4 {
        return Err(wrong);
    }
    ParsedPublicKey::new(ecdsa_algorithm(curve, Hash::Sha256), point).map_err(|_| wrong)?;
    Ok(PublicKey::Ecdsa(curve, point.to_vec()))
}

/// Validates a DSA key like Go. The key is never used.
fn dsa(parameters: Option<AnyRef<'_>>, key: &[u8]) -> Option<PublicKey> {
    let [p, q, g] = parameters?.decode_as::<Vec<UintRef<'_>>>().ok()?.try_into().ok()?;
    [first(key)?, p, q, g].into_iter().all(|number| bits(number) > 0).then_some(PublicKey::Dsa)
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

/// Returns whether Go would use the key: both numbers are odd, and the exponent has 2 to 31 bits.
fn is_rsa_key(modulus: &[u8], exponent: &[u8]) -> bool {
    let is_odd = |number: &[u8]| number.last().is_some_and(|byte| byte & 1 == 1);
    let fits = exponent.len() < 4 || (exponent.len() == 4 && exponent[0] & 0x80 == 0);
    is_odd(modulus) && is_odd(exponent) && exponent != [1] && fits
}

/// Returns the algorithm of aws-lc for a scheme and a key of this length, if there is one.
fn rsa_algorithm(bits: u64, scheme: Scheme) -> Option<&'static signature::RsaParameters> {
    Some(match scheme {
        Scheme::RsaPkcs1(Hash::Sha256) => {
            &signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY
        }
        Scheme::RsaPkcs1(Hash::Sha512) => {
            &signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY
        }
        _ if bits < RSA_BITS_USUAL => return None,
        Scheme::RsaPkcs1(Hash::Sha384) => &signature::RSA_PKCS1_2048_8192_SHA384,
        Scheme::RsaPss(Hash::Sha256) => &signature::RSA_PSS_2048_8192_SHA256,
        Scheme::RsaPss(Hash::Sha384) => &signature::RSA_PSS_2048_8192_SHA384,
        Scheme::RsaPss(Hash::Sha512) => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

impl Scheme {
    /// Parses the `AlgorithmIdentifier` of a certificate's signature.
    pub(crate) fn read(identifier: AnyRef<'_>) -> Option<Scheme> {
        let Algorithm { id: Oid(oid), parameters } = identifier.decode_as().ok()?;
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
            [0x2b, 0x65, 0x70] if parameters.is_none() => Scheme::Ed25519,
            _ => Scheme::Unknown,
        })
    }
}

/// Returns the hash function of RSASSA-PSS parameters. Like Go, requires one function for the
/// message and the mask, and a salt of the same length.
fn pss_hash(parameters: Option<AnyRef<'_>>) -> Option<Hash> {
    let PssParameters { hash, mask, salt_bytes, trailer } = parameters?.decode_as().ok()?;
    let hash = hash_of(&hash)?;
    // 1.2.840.113549.1.1.8: MGF1
    let is_mgf1 = mask.id.0 == [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
    let same = hash_of(&mask.parameters?.decode_as().ok()?)? == hash;
    // The trailer field has only one valid value, which is the default.
    (is_mgf1 && same && salt_bytes == hash.bytes() && trailer.unwrap_or(1) == 1).then_some(hash)
}

fn hash_of(algorithm: &Algorithm<'_>) -> Option<Hash> {
    if !algorithm.parameters.is_none_or(AnyRef::is_null) {
        return None;
    }
    // 2.16.840.1.101.3.4.2
    match algorithm.id.0.strip_prefix(&[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2])? {
        [1] => Some(Hash::Sha256),
        [2] => Some(Hash::Sha384),
        [3] => Some(Hash::Sha512),
        _ => None,
    }
}

impl Hash {
    /// Returns the length of a hash value.
    fn bytes(self) -> u8 {
        match self {
            Hash::Sha256 => 32,
            Hash::Sha384 => 48,
            Hash::Sha512 => 64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Modulus of a key of 1024 bits.
    const MODULUS: &str = "\
        bd4ce67c42e8c45ff156fe2d5af38d65238d7f49a32dedd33664dffa403aa305bb4d919af00886ae4350a0bb\
        757f9fe1a5b34c90e37baa1645e356bb757741979d390835b26a125c7b6f5ec142e7e59502c9c99105fb4e5c\
        205067ed42c2be6ddc181d168c06eeee1160d6d4ddb727aea270daa8f83177e599a1243ce53abb31";
    /// Its signature of `etcd`, by PKCS #1 with SHA-256.
    const SIGNATURE: &str = "\
        5d481e50e4119e672346adf848c89220ada065a1de64c6d447749a210e7976c8df32a2cfc8571fbb902adf82\
        e354a4b327febfe6f421b16f36861280f4c7e81deddec818d7c76b99295e174f6248384a2ca85d2a9fcda7df\
        fa555e32cbc353afa5d3a74de573c8af69d45d0767c6fe24620a4d71c94843853636a0b8e582a27b";

    #[test]
    fn a_short_key_of_a_ca_works_with_the_schemes_that_the_library_has() {
        let modulus = hex::decode(MODULUS).unwrap();
        let signature = hex::decode(SIGNATURE).unwrap();
        let key = PublicKey::Rsa { modulus, exponent: vec![1, 0, 1], bits: 1024 };
        let usual = Scheme::RsaPkcs1(Hash::Sha256);
        assert_eq!(key.verify(usual, b"etcd", &signature), Ok(()));
        assert!(key.verify(usual, b"etce", &signature).is_err());
        let refused = key.verify(Scheme::RsaPss(Hash::Sha256), b"etcd", &signature);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("1024 bits") && refused.contains("openssl genrsa"), "{refused}");
    }
}
