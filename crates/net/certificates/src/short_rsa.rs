//! Verification of signatures by RSA keys with less than 2048 bits, and the padding of messages.
//!
//! Go verifies all such signatures. The cryptography library verifies only some, and none of
//! RSASSA-PSS, which TLS 1.3 requires. The computation uses only public numbers, so its duration
//! reveals no secrets.

use aws_lc_rs::digest::{self, Context};
use x509_parser::num_bigint::BigUint;

use crate::signature::{Hash, Scheme};

/// Verifies a signature of `message` (RFC 8017, 8.1.2 and 8.2.2).
pub(crate) fn verify(
    modulus: &[u8],
    exponent: &[u8],
    scheme: Scheme,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let number = BigUint::from_bytes_be;
    let (n, s) = (number(modulus), number(signature));
    if signature.len() != modulus.len() || s >= n {
        return false;
    }
    let plain = s.modpow(&number(exponent), &n).to_bytes_be();
    let mut encoded = vec![0; modulus.len() - plain.len()];
    encoded.extend(plain);
    match scheme {
        Scheme::RsaPkcs1(hash) => pkcs1(hash, message, encoded.len()) == Some(encoded),
        Scheme::RsaPss(hash) => is_pss(hash, message, &encoded, n.bits() - 1).unwrap_or(false),
        _ => false,
    }
}

/// Pads a message for a signature with a key of `bits`. Returns `None` if the key is too short.
pub(crate) fn encode(scheme: Scheme, message: &[u8], bits: u32) -> Option<Vec<u8>> {
    match scheme {
        Scheme::RsaPkcs1(hash) => pkcs1(hash, message, bits.div_ceil(8) as usize),
        Scheme::RsaPss(hash) => pss(hash, message, bits as usize - 1),
        _ => None,
    }
}

/// Encodes a message with EMSA-PKCS1-v1_5 (RFC 8017, 9.2). Returns `None` if `length` is too short.
fn pkcs1(hash: Hash, message: &[u8], length: usize) -> Option<Vec<u8>> {
    let (number, bytes) = match hash {
        Hash::Sha256 => (1, 32),
        Hash::Sha384 => (2, 48),
        Hash::Sha512 => (3, 64),
    };
    // The DigestInfo: an AlgorithmIdentifier and an octet string.
    let mut info = vec![0x30, 17 + bytes, 0x30, 13, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];
    info.extend([number, 5, 0, 4, bytes]);
    info.extend(digest::digest(hash.algorithm(), message).as_ref());
    let padding = length.checked_sub(info.len() + 3).filter(|padding| *padding >= 8)?;
    let mut encoded = vec![0, 1];
    encoded.resize(2 + padding, 0xff);
    encoded.push(0);
    encoded.extend(info);
    Some(encoded)
}

/// Encodes a message in `bits` with EMSA-PSS (RFC 8017, 9.1.1) and a salt as long as the hash.
fn pss(hash: Hash, message: &[u8], bits: usize) -> Option<Vec<u8>> {
    let length = bits.div_ceil(8);
    let mut salt = vec![0; hash.bytes()];
    aws_lc_rs::rand::fill(&mut salt).ok()?;
    let sum = salted_hash(hash, message, &salt);
    let block = [vec![0; length.checked_sub(2 * hash.bytes() + 2)?], vec![1], salt].concat();
    let mask = mgf1(hash, sum.as_ref(), block.len());
    let mut encoded: Vec<u8> = block.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect();
    encoded[0] &= 0xff >> (8 * length - bits);
    encoded.extend(sum.as_ref());
    encoded.push(0xbc);
    Some(encoded)
}

/// Checks an EMSA-PSS encoding (RFC 8017, 9.1.2) with a salt as long as the hash. Returns `None` if
/// the encoding is too short.
fn is_pss(hash: Hash, message: &[u8], encoded: &[u8], bits: u64) -> Option<bool> {
    let hash_bytes = hash.bytes();
    // If the modulus has 8n+1 bits, there is one extra byte.
    let length = usize::try_from(bits.div_ceil(8)).ok()?;
    let (surplus, encoded) = encoded.split_at_checked(encoded.len().checked_sub(length)?)?;
    let unused = u32::try_from(8 * length as u64 - bits).ok()?;
    let first_mask = 0xff_u8.checked_shr(unused)?;
    let (rest, last) = encoded.split_last().map(|(last, rest)| (rest, *last))?;
    let (masked, sum) = rest.split_at_checked(rest.len().checked_sub(hash_bytes)?)?;
    let padding = masked.len().checked_sub(hash_bytes + 1)?;
    if surplus.iter().any(|byte| *byte != 0) || last != 0xbc || masked[0] & !first_mask != 0 {
        return Some(false);
    }
    let mask = mgf1(hash, sum, masked.len());
    let mut block: Vec<u8> = masked.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect();
    block[0] &= first_mask;
    let (zeros, salted) = block.split_at(padding);
    let (one, salt) = salted.split_first()?;
    let is_padded = zeros.iter().all(|byte| *byte == 0) && *one == 1;
    Some(is_padded && salted_hash(hash, message, salt).as_ref() == sum)
}

fn salted_hash(hash: Hash, message: &[u8], salt: &[u8]) -> digest::Digest {
    let mut context = Context::new(hash.algorithm());
    context.update(&[0; 8]);
    context.update(digest::digest(hash.algorithm(), message).as_ref());
    context.update(salt);
    context.finish()
}

/// MGF1 (RFC 8017, B.2.1).
fn mgf1(hash: Hash, seed: &[u8], length: usize) -> Vec<u8> {
    let mut mask = Vec::with_capacity(length + hash.bytes());
    for counter in 0_u32.. {
        if mask.len() >= length {
            break;
        }
        let mut context = Context::new(hash.algorithm());
        context.update(seed);
        context.update(&counter.to_be_bytes());
        mask.extend(context.finish().as_ref());
    }
    mask.truncate(length);
    mask
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Modulus of a 1024-bit key that Go has made. The key signed `etcd` twice.
    const MODULUS: &str = "\
        f36110d7d458499b68b603d423645383519c19f554d3270c24659253644dfe3efa41ff7dd1c8b913a72d5dcf\
        128b51840d32a76ee431111ab55c69785e89ceb790662537769255528c05cf54a27ee18d514b135ad1de4299\
        84c71e5ae1dfbc7589da5214aa38f13fe1f40948a54201187e6c4cd2101bee61b9a79b841ca9fac7";
    /// RSASSA-PSS signature with SHA-256.
    const PSS: &str = "\
        f2c559765bc6c718a90e50a14d1c13e02fa5e0804e63966c4fe4096479451ce0279039a00d7cfc5aeb86364c\
        2df0517c3effdfc72f37fac11b032ab332c875d70b176a48af62d06226fa5bb9310c9cbcbfa1ba80a02fee2d\
        851651ee60dac7ef526cbfcaf9c5413911f221ced15a53c1544c11e1880ab990e91311589061c0ab";
    /// PKCS #1 signature with SHA-384.
    const PKCS1: &str = "\
        508f0b7a1270e362002761c5b4a60e9e3a04d6b5afbfc1b614e542fda71fcf138fd249835e15eddd5835e1cc\
        86e1272389e7dc3dde4582f1a546e388401601063e95cb2bbee5aabeecb07496ff7938c797fdce4aff6b8be8\
        5c6d04f1ca38b39e2bad1add24586ff9db29d34bea2b0d807d542a7840764b991395097eca7854fd";

    fn bytes(hex: &str) -> Vec<u8> {
        let digits = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(digits).collect()
    }

    #[test]
    fn signatures_of_go_with_short_keys_are_verified() {
        let verify = |scheme, message: &[u8], signature: &[u8]| {
            verify(&bytes(MODULUS), &[1, 0, 1], scheme, message, signature)
        };
        let pss = Scheme::RsaPss(Hash::Sha256);
        let pkcs1 = Scheme::RsaPkcs1(Hash::Sha384);
        for (scheme, other, hex) in [(pss, pkcs1, PSS), (pkcs1, pss, PKCS1)] {
            let mut signature = bytes(hex);
            assert!(verify(scheme, b"etcd", &signature));
            assert!(!verify(scheme, b"etce", &signature));
            assert!(!verify(other, b"etcd", &signature));
            assert!(!verify(scheme, b"etcd", &signature[1..]));
            signature[5] ^= 1;
            assert!(!verify(scheme, b"etcd", &signature));
        }
    }
}
