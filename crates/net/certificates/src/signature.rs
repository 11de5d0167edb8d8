//! Public keys, and the verification of signatures.

use aws_lc_rs::signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm};
use der::asn1::{AnyRef, UintRef};

use crate::asn1::{Algorithm, KeyInfo, Oid, PssParameters, RsaKey, decode_first_value};
use crate::errors::{PublicKeyError, SignatureError};

/// Shortest RSA key with which aws-lc signs, and for which it verifies all schemes.
const RSA_BITS_FULL_SUPPORT_MIN: u64 = 2048;
/// Shortest RSA key that is accepted (Go, `crypto/rsa`).
const RSA_BITS_MIN: u64 = 1024;
/// Longest RSA key that is accepted (Go, `crypto/tls`). Signatures of longer keys take too long to
/// verify.
pub(crate) const RSA_BITS_MAX: u64 = 8192;

/// A hash function that signatures may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashAlgorithm {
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

/// The public key of a certificate.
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
    /// A DSA key. As in Go, it is parsed but never used.
    Dsa,
    /// An unknown algorithm, which Go ignores.
    Unknown,
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignatureAlgorithm {
    RsaPkcs1(HashAlgorithm),
    RsaPss(HashAlgorithm),
    Ecdsa(HashAlgorithm),
    Ed25519,
    /// A cryptographically broken algorithm, which is always rejected.
    Insecure(&'static str),
    Unknown,
}

impl PublicKey {
    /// Parses a `SubjectPublicKeyInfo`.
    ///
    /// # Errors
    /// Fails if the key is malformed or uses an unsupported curve.
    pub(crate) fn parse(info: AnyRef<'_>) -> Result<PublicKey, PublicKeyError> {
        let malformed_error = PublicKeyError::Malformed("public key");
        let KeyInfo { algorithm, key } = info.decode_as().map_err(|_| malformed_error)?;
        let parameters = algorithm.parameters;
        let key = key.as_bytes().ok_or(malformed_error)?;

        match algorithm.id.0 {
            // 1.2.840.113549.1.1.1: RSA
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1] => {
                parse_rsa_key(parameters, key).map_err(PublicKeyError::Rsa)
            }
            // 1.2.840.10045.2.1: ECDSA
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1] => parse_ecdsa_key(parameters, key),
            // 1.3.101.112: Ed25519
            [0x2b, 0x65, 0x70] if key.len() == 32 && parameters.is_none() => {
                Ok(PublicKey::Ed25519(key.to_vec()))
            }
            [0x2b, 0x65, 0x70] => Err(PublicKeyError::Malformed("Ed25519 key")),
            // 1.2.840.10040.4.1: DSA
            [0x2a, 0x86, 0x48, 0xce, 0x38, 4, 1] => {
                Ok(parse_dsa_key(parameters, key).ok_or(PublicKeyError::Malformed("DSA key"))?)
            }
            _ => Ok(PublicKey::Unknown),
        }
    }

    /// Returns the number of bits if the key is an RSA key of less than 2048 bits.
    pub(crate) fn weak_rsa_bits(&self) -> Option<u64> {
        match self {
            PublicKey::Rsa { bits, .. } if *bits < RSA_BITS_FULL_SUPPORT_MIN => Some(*bits),
            _ => None,
        }
    }

    /// Returns whether this type of key can sign a TLS handshake.
    pub(crate) fn can_sign_handshakes(&self) -> bool {
        !matches!(self, PublicKey::Dsa | PublicKey::Unknown)
    }

    /// Verifies that `signature` was made over `message` with the matching private key.
    ///
    /// # Errors
    /// Fails if the signature does not match, or if the scheme or key is insecure or unsupported.
    pub(crate) fn verify(
        &self,
        scheme: SignatureAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), SignatureError> {
        let is_valid = match (self, scheme) {
            (_, SignatureAlgorithm::Insecure(name)) => {
                return Err(SignatureError::InsecureAlgorithm(name));
            }
            (_, SignatureAlgorithm::Unknown) | (PublicKey::Dsa | PublicKey::Unknown, _) => {
                return Err(SignatureError::UnknownAlgorithm);
            }
            (
                PublicKey::Rsa { modulus, exponent, bits },
                SignatureAlgorithm::RsaPkcs1(_) | SignatureAlgorithm::RsaPss(_),
            ) => {
                if *bits < RSA_BITS_MIN {
                    return Err(SignatureError::InsecureKey(*bits));
                }
                let parameters =
                    rsa_algorithm(*bits, scheme).ok_or(SignatureError::ShortKey(*bits))?;
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                is_valid_rsa_key(modulus, exponent)
                    && key.verify(parameters, message, signature).is_ok()
            }
            (PublicKey::Ecdsa(curve, point), SignatureAlgorithm::Ecdsa(hash)) => {
                ecdsa_algorithm(*curve, hash).verify_sig(point, message, signature).is_ok()
            }
            (PublicKey::Ed25519(key), SignatureAlgorithm::Ed25519) => {
                signature::ED25519.verify_sig(key, message, signature).is_ok()
            }
            _ => return Err(SignatureError::AlgorithmMismatch),
        };
        if is_valid { Ok(()) } else { Err(SignatureError::Mismatch) }
    }
}

fn parse_rsa_key(parameters: Option<AnyRef<'_>>, key: &[u8]) -> Result<PublicKey, &'static str> {
    if !parameters.is_some_and(AnyRef::is_null) {
        return Err("RSA key without NULL parameters");
    }

    let malformed_error = "malformed RSA key";
    let RsaKey { modulus, exponent } = decode_first_value(key).ok_or(malformed_error)?;
    // Go stores the exponent in a signed 64-bit integer.
    if bit_length(modulus) == 0 || !(1..64).contains(&bit_length(exponent)) {
        return Err(malformed_error);
    }

    Ok(PublicKey::Rsa {
        modulus: modulus.as_bytes().to_vec(),
        exponent: exponent.as_bytes().to_vec(),
        bits: bit_length(modulus),
    })
}

/// Returns the number of significant bits in `number`.
fn bit_length(number: UintRef<'_>) -> u64 {
    let bytes = number.as_bytes();
    8 * bytes.len() as u64 - bytes.first().map_or(0, |byte| u64::from(byte.leading_zeros()))
}

fn parse_ecdsa_key(
    parameters: Option<AnyRef<'_>>,
    point: &[u8],
) -> Result<PublicKey, PublicKeyError> {
    let Oid(curve_oid) = parameters
        .and_then(|curve| curve.decode_as::<Oid<'_>>().ok())
        .ok_or(PublicKeyError::Malformed("ECDSA parameters"))?;
    let (curve, coordinate_len) = match curve_oid {
        // 1.2.840.10045.3.1.7: prime256v1
        [0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7] => (Curve::P256, 32),
        // 1.3.132.0.34: secp384r1
        [0x2b, 0x81, 4, 0, 34] => (Curve::P384, 48),
        // 1.3.132.0.35: secp521r1
        [0x2b, 0x81, 4, 0, 35] => (Curve::P521, 66),
        // 1.3.132.0.33: secp224r1
        [0x2b, 0x81, 4, 0, 33] => return Err(PublicKeyError::P224),
        _ => return Err(PublicKeyError::UnknownCurve),
    };

    // An uncompressed point is the byte 4 followed by the two coordinates.
    if point.len() != 1 + 2 * coordinate_len || point[0] != 4 {
        return Err(PublicKeyError::NotOnCurve);
    }
    ParsedPublicKey::new(ecdsa_algorithm(curve, HashAlgorithm::Sha256), point)
        .map_err(|_| PublicKeyError::NotOnCurve)?;
    Ok(PublicKey::Ecdsa(curve, point.to_vec()))
}

/// Validates a DSA key like Go. The key is never used.
fn parse_dsa_key(parameters: Option<AnyRef<'_>>, key: &[u8]) -> Option<PublicKey> {
    let [p, q, g] = parameters?.decode_as::<Vec<UintRef<'_>>>().ok()?.try_into().ok()?;
    [decode_first_value(key)?, p, q, g]
        .into_iter()
        .all(|number| bit_length(number) > 0)
        .then_some(PublicKey::Dsa)
}

fn ecdsa_algorithm(curve: Curve, hash: HashAlgorithm) -> &'static dyn VerificationAlgorithm {
    match (curve, hash) {
        (Curve::P256, HashAlgorithm::Sha256) => &signature::ECDSA_P256_SHA256_ASN1,
        (Curve::P256, HashAlgorithm::Sha384) => &signature::ECDSA_P256_SHA384_ASN1,
        (Curve::P256, HashAlgorithm::Sha512) => &signature::ECDSA_P256_SHA512_ASN1,
        (Curve::P384, HashAlgorithm::Sha256) => &signature::ECDSA_P384_SHA256_ASN1,
        (Curve::P384, HashAlgorithm::Sha384) => &signature::ECDSA_P384_SHA384_ASN1,
        (Curve::P384, HashAlgorithm::Sha512) => &signature::ECDSA_P384_SHA512_ASN1,
        (Curve::P521, HashAlgorithm::Sha256) => &signature::ECDSA_P521_SHA256_ASN1,
        (Curve::P521, HashAlgorithm::Sha384) => &signature::ECDSA_P521_SHA384_ASN1,
        (Curve::P521, HashAlgorithm::Sha512) => &signature::ECDSA_P521_SHA512_ASN1,
    }
}

/// Returns whether Go would use the key: both numbers are odd, and the exponent has 2 to 31 bits.
fn is_valid_rsa_key(modulus: &[u8], exponent: &[u8]) -> bool {
    let is_odd = |number: &[u8]| number.last().is_some_and(|byte| byte & 1 == 1);
    let fits_in_31_bits = exponent.len() < 4 || (exponent.len() == 4 && exponent[0] & 0x80 == 0);
    is_odd(modulus) && is_odd(exponent) && exponent != [1] && fits_in_31_bits
}

/// Returns the aws-lc algorithm for a scheme and key length, if aws-lc supports the combination.
fn rsa_algorithm(
    bits: u64,
    scheme: SignatureAlgorithm,
) -> Option<&'static signature::RsaParameters> {
    Some(match scheme {
        SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha256) => {
            &signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY
        }
        SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha512) => {
            &signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY
        }
        _ if bits < RSA_BITS_FULL_SUPPORT_MIN => return None,
        SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha384) => {
            &signature::RSA_PKCS1_2048_8192_SHA384
        }
        SignatureAlgorithm::RsaPss(HashAlgorithm::Sha256) => &signature::RSA_PSS_2048_8192_SHA256,
        SignatureAlgorithm::RsaPss(HashAlgorithm::Sha384) => &signature::RSA_PSS_2048_8192_SHA384,
        SignatureAlgorithm::RsaPss(HashAlgorithm::Sha512) => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

impl SignatureAlgorithm {
    /// Parses the `AlgorithmIdentifier` of a certificate's signature.
    pub(crate) fn parse(identifier: AnyRef<'_>) -> Option<SignatureAlgorithm> {
        let Algorithm { id: Oid(oid), parameters } = identifier.decode_as().ok()?;
        Some(match oid {
            // 1.2.840.113549.1.1: RSA
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, last_component] => match last_component {
                4 => SignatureAlgorithm::Insecure("MD5-RSA"),
                5 => SignatureAlgorithm::Insecure("SHA1-RSA"),
                10 => parse_pss_hash(parameters)
                    .map_or(SignatureAlgorithm::Unknown, SignatureAlgorithm::RsaPss),
                11 => SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha256),
                12 => SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha384),
                13 => SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha512),
                _ => SignatureAlgorithm::Unknown,
            },
            // 1.3.14.3.2.29: an old identifier of SHA1-RSA
            [0x2b, 0x0e, 3, 2, 0x1d] => SignatureAlgorithm::Insecure("SHA1-RSA"),
            // 1.2.840.10045.4: ECDSA
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1] => SignatureAlgorithm::Insecure("ECDSA-SHA1"),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2] => {
                SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha256)
            }
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 3] => {
                SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha384)
            }
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 4] => {
                SignatureAlgorithm::Ecdsa(HashAlgorithm::Sha512)
            }
            [0x2b, 0x65, 0x70] if parameters.is_none() => SignatureAlgorithm::Ed25519,
            _ => SignatureAlgorithm::Unknown,
        })
    }
}

/// Returns the hash function from RSASSA-PSS parameters. Like Go, requires the message and the mask
/// to use the same function, and the salt to be as long as its digest.
fn parse_pss_hash(parameters: Option<AnyRef<'_>>) -> Option<HashAlgorithm> {
    let PssParameters { hash, mask, salt_bytes, trailer } = parameters?.decode_as().ok()?;
    let hash = parse_hash_algorithm(&hash)?;
    // 1.2.840.113549.1.1.8: MGF1
    let is_mgf1 = mask.id.0 == [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
    let mask_hash = parse_hash_algorithm(&mask.parameters?.decode_as().ok()?)?;
    // The trailer field has only one valid value, which is the default.
    let has_valid_trailer = trailer.unwrap_or(1) == 1;
    (is_mgf1 && mask_hash == hash && salt_bytes == hash.digest_len() && has_valid_trailer)
        .then_some(hash)
}

fn parse_hash_algorithm(algorithm: &Algorithm<'_>) -> Option<HashAlgorithm> {
    if !algorithm.parameters.is_none_or(AnyRef::is_null) {
        return None;
    }
    // 2.16.840.1.101.3.4.2: NIST hash algorithms
    match algorithm.id.0.strip_prefix(&[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2])? {
        [1] => Some(HashAlgorithm::Sha256),
        [2] => Some(HashAlgorithm::Sha384),
        [3] => Some(HashAlgorithm::Sha512),
        _ => None,
    }
}

impl HashAlgorithm {
    /// Returns the length of a digest in bytes.
    fn digest_len(self) -> u8 {
        match self {
            HashAlgorithm::Sha256 => 32,
            HashAlgorithm::Sha384 => 48,
            HashAlgorithm::Sha512 => 64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Modulus of a 1024-bit RSA key.
    const MODULUS: &str = "\
        bd4ce67c42e8c45ff156fe2d5af38d65238d7f49a32dedd33664dffa403aa305bb4d919af00886ae4350a0bb\
        757f9fe1a5b34c90e37baa1645e356bb757741979d390835b26a125c7b6f5ec142e7e59502c9c99105fb4e5c\
        205067ed42c2be6ddc181d168c06eeee1160d6d4ddb727aea270daa8f83177e599a1243ce53abb31";
    /// The key's signature of the message `etcd`, using PKCS #1 with SHA-256.
    const SIGNATURE: &str = "\
        5d481e50e4119e672346adf848c89220ada065a1de64c6d447749a210e7976c8df32a2cfc8571fbb902adf82\
        e354a4b327febfe6f421b16f36861280f4c7e81deddec818d7c76b99295e174f6248384a2ca85d2a9fcda7df\
        fa555e32cbc353afa5d3a74de573c8af69d45d0767c6fe24620a4d71c94843853636a0b8e582a27b";

    #[test]
    fn rsa_1024_key_verifies_pkcs1_but_rejects_pss() {
        let modulus = hex::decode(MODULUS).unwrap();
        let signature = hex::decode(SIGNATURE).unwrap();
        let key = PublicKey::Rsa { modulus, exponent: vec![1, 0, 1], bits: 1024 };
        let pkcs1_scheme = SignatureAlgorithm::RsaPkcs1(HashAlgorithm::Sha256);
        assert_eq!(key.verify(pkcs1_scheme, b"etcd", &signature), Ok(()));
        assert!(key.verify(pkcs1_scheme, b"etce", &signature).is_err());
        let result =
            key.verify(SignatureAlgorithm::RsaPss(HashAlgorithm::Sha256), b"etcd", &signature);
        let message = result.unwrap_err().to_string();
        assert!(message.contains("1024 bits") && message.contains("openssl genrsa"), "{message}");
    }
}
