//! Verification of ECDSA signatures on the curve P-224, which the cryptography library lacks.
//!
//! The duration depends on the numbers, which are all public. So this code must never sign.
//! The parameters of the curve are from NIST SP 800-186, 3.2.1.2.

use crypto_bigint::modular::{ConstMontyForm, ConstMontyParams};
use crypto_bigint::{U256, const_monty_params};

use crate::der::{Reader, tag};

/// Length of a coordinate or a scalar.
pub(crate) const BYTES: usize = 28;

const_monty_params!(
    Prime,
    U256,
    "00000000ffffffffffffffffffffffffffffffff000000000000000000000001"
);
const_monty_params!(
    Order,
    U256,
    "00000000ffffffffffffffffffffffffffff16a2e0b8f03e13dd29455c5c2a3d"
);

type Residue<M> = ConstMontyForm<M, { U256::LIMBS }>;
type Coordinate = Residue<Prime>;
type Scalar = Residue<Order>;

/// The constant of the curve y² = x³ - 3x + b.
const B: Coordinate = constant("00000000b4050a850c04b3abf54132565044b0b7d7bfd8ba270b39432355ffb4");
const GENERATOR: Point = Point {
    x: constant("00000000b70e0cbd6bb4bf7f321390b94a03c1d356c21122343280d6115c1d21"),
    y: constant("00000000bd376388b5f723fb4c22dfe6cd4375a05a07476444d5819985007e34"),
    z: Coordinate::ONE,
};
const INFINITY: Point = Point { x: Coordinate::ZERO, y: Coordinate::ONE, z: Coordinate::ZERO };

/// A point of the curve in projective coordinates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    x: Coordinate,
    y: Coordinate,
    z: Coordinate,
}

impl Point {
    /// Parses an uncompressed point (SEC 1, 2.3.4). Returns `None` unless it lies on the curve.
    pub(crate) fn read(bytes: &[u8]) -> Option<Point> {
        let both = bytes.strip_prefix(&[4]).filter(|both| both.len() == 2 * BYTES)?;
        let (x, y) = (reduced::<Prime>(&both[..BYTES])?, reduced::<Prime>(&both[BYTES..])?);
        (y * y == x * x * x - triple(x) + B).then_some(Point { x, y, z: Coordinate::ONE })
    }

    /// Verifies a signature of a hash value with this point as the key (FIPS 186-5, 6.4.2).
    pub(crate) fn verify(&self, digest: &[u8], signature: &[u8]) -> bool {
        read_signature(signature).is_some_and(|(r, s)| self.expected_r(digest, r, s) == Some(r))
    }

    fn expected_r(&self, digest: &[u8], r: Scalar, s: Scalar) -> Option<Scalar> {
        let digest = Scalar::new(&number(digest.get(..BYTES)?)?);
        let inverse = s.invert().into_option()?;
        let terms = [((digest * inverse).retrieve(), &GENERATOR), ((r * inverse).retrieve(), self)];
        let mut sum = INFINITY;
        for bit in (0..8 * BYTES as u32).rev() {
            sum = sum.plus(&sum);
            for (factor, point) in &terms {
                if factor.bit_vartime(bit) {
                    sum = sum.plus(point);
                }
            }
        }
        // The point at infinity is refused here, because its z has no inverse.
        let x = sum.x * sum.z.invert().into_option()?;
        Some(Scalar::new(&x.retrieve()))
    }

    /// Adds any two points, also equal or opposite ones (Renes, Costello and Batina, "Complete
    /// addition formulas for prime order elliptic curves", section 3, with a = -3).
    fn plus(&self, other: &Point) -> Point {
        let (xx, yy, zz) = (self.x * other.x, self.y * other.y, self.z * other.z);
        let xy = self.x * other.y + other.x * self.y;
        let xz = self.x * other.z + other.x * self.z;
        let yz = self.y * other.z + other.y * self.z;
        let offset = triple(B * zz - xz);
        let (above, below) = (yy + offset, yy - offset);
        let (u, v) = (triple(B * xz - xx - triple(zz)), triple(xx - zz));
        Point { x: xy * below - yz * u, y: v * u + above * below, z: yz * above + xy * v }
    }
}

/// Parses r and s, which must be positive and less than the order.
fn read_signature(signature: &[u8]) -> Option<(Scalar, Scalar)> {
    let mut outer = Reader(signature);
    let mut inner = outer.enter(tag::SEQUENCE)?;
    let (r, s) = (reduced(inner.positive()?)?, reduced(inner.positive()?)?);
    (inner.is_empty() && outer.is_empty()).then_some((r, s))
}

/// Parses a big-endian number that must be less than the modulus.
fn reduced<M: ConstMontyParams<{ U256::LIMBS }>>(bytes: &[u8]) -> Option<Residue<M>> {
    let number = number(bytes)?;
    Some(Residue::new(&number)).filter(|residue| residue.retrieve() == number)
}

fn number(bytes: &[u8]) -> Option<U256> {
    let mut padded = [0; U256::BYTES];
    padded[U256::BYTES.checked_sub(bytes.len())?..].copy_from_slice(bytes);
    Some(U256::from_be_slice(&padded))
}

const fn constant(hex: &str) -> Coordinate {
    Coordinate::new(&U256::from_be_hex(hex))
}

fn triple(value: Coordinate) -> Coordinate {
    value + value + value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(number: U256) -> Vec<u8> {
        number.to_be_bytes()[U256::BYTES - BYTES..].to_vec()
    }

    #[test]
    fn points_beside_the_curve_are_refused() {
        let mut point = [vec![4], bytes(GENERATOR.x.retrieve()), bytes(GENERATOR.y.retrieve())];
        assert!(Point::read(&point.concat()).is_some());
        point[2][0] ^= 1;
        assert!(Point::read(&point.concat()).is_none());
    }

    /// With 1 as private key and as nonce, r is the generator's x, and s is the digest plus r.
    #[test]
    fn only_the_exact_signature_is_accepted() {
        let r = Scalar::new(&GENERATOR.x.retrieve());
        let signature = |s: &[u8]| {
            let length = s.len() as u8;
            [&[0x30, 33 + length, 2, 29, 0][..], &bytes(r.retrieve()), &[2, length], s].concat()
        };
        let digest = bytes((Scalar::ONE - r).retrieve());
        assert!(GENERATOR.verify(&digest, &signature(&[1])));
        let order_plus_one = (-Scalar::ONE).retrieve().wrapping_add(&U256::from_u8(2));
        for s in [vec![0], vec![2], vec![0xff], [vec![0], bytes(order_plus_one)].concat()] {
            assert!(!GENERATOR.verify(&digest, &signature(&s)), "{s:?}");
        }
        assert!(!GENERATOR.verify(&digest, &[signature(&[1]), vec![0]].concat()));
        assert!(!GENERATOR.verify(&bytes((-r).retrieve()), &signature(&[1])), "infinity");
    }
}
