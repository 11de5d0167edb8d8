//! Mutates inputs: flips bits, and changes numbers, lengths and pieces.

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

/// Maximum length of an input.
pub const INPUT_BYTES_MAX: usize = 64 << 10;

/// Numbers at the limits of integer types and of common checks.
const EDGES: [u64; 16] = [
    0,
    1,
    2,
    0x7f,
    0x80,
    0xff,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    0x7fff_ffff_ffff_ffff,
    0x8000_0000_0000_0000,
    0xffff_ffff_ffff_ffff,
    0xffff_ffff_ffff_fffe,
    0x00ff_ffff_ffff_ffff,
    1000,
];

/// Changes `input` in one to eight ways; `other` is another input to copy pieces from.
pub fn mutate(input: &mut Vec<u8>, other: &[u8], rng: &mut SimRng) {
    let times = 1 + rng.below(3).pow(2) + rng.below(4);
    for _ in 0..times {
        once(input, other, rng);
    }
    input.truncate(INPUT_BYTES_MAX);
}

fn once(input: &mut Vec<u8>, other: &[u8], rng: &mut SimRng) {
    if input.is_empty() {
        input.extend_from_slice(other);
        input.push(rng.next_u64() as u8);
        return;
    }
    let at = random_position(input.len(), rng);
    match rng.below(14) {
        0 | 1 => input[at] ^= 1 << rng.below(8),
        2 => input[at] = rng.next_u64() as u8,
        3 => input[at] = input[at].wrapping_add([1, 0xff][rng.below(2) as usize]),
        4 => write_number(input, at, rng),
        5 => write_varint(input, at, rng),
        6 => nudge_number(input, at, rng),
        7 => input.truncate(at),
        8 => drop(input.drain(at..end(at, input.len(), rng))),
        9 => {
            let piece = input[at..end(at, input.len(), rng)].to_vec();
            let to = random_position(input.len(), rng);
            input.splice(to..to, piece);
        }
        10 => {
            let to = end(at, input.len(), rng);
            input[at..to].fill([0, 0xff][rng.below(2) as usize]);
        }
        11 => {
            let count = 1 + rng.below(16) as usize;
            input.splice(at..at, (0..count).map(|_| rng.next_u64() as u8));
        }
        _ => take_piece(input, at, other, rng),
    }
}

/// Returns a random position, in half of the cases near the front, where the headers are.
fn random_position(len: usize, rng: &mut SimRng) -> usize {
    let reach = if rng.one_in(2) { len } else { len.min(96) };
    rng.below(reach as u64) as usize
}

fn end(at: usize, len: usize, rng: &mut SimRng) -> usize {
    let most = if rng.one_in(3) { 4096 } else { 32 };
    (at + 1 + rng.below(most) as usize).min(len)
}

/// Overwrites 1, 2, 4 or 8 bytes with a number from [`EDGES`], little- or big-endian.
fn write_number(input: &mut [u8], at: usize, rng: &mut SimRng) {
    let number = EDGES[rng.below(EDGES.len() as u64) as usize];
    let width = (1_usize << rng.below(4)).min(input.len() - at);
    let bytes = number.to_le_bytes();
    let target = &mut input[at..at + width];
    target.copy_from_slice(&bytes[..width]);
    if rng.one_in(2) {
        target.reverse();
    }
}

/// Replaces one byte by a number from [`EDGES`] as a varint, which may be a wrong length.
fn write_varint(input: &mut Vec<u8>, at: usize, rng: &mut SimRng) {
    let mut number = EDGES[rng.below(EDGES.len() as u64) as usize];
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    input.splice(at..=at, bytes);
}

/// Adds a small number to an integer of 2, 4 or 8 bytes.
fn nudge_number(input: &mut [u8], at: usize, rng: &mut SimRng) {
    let width = 2 << rng.below(3);
    let Some(bytes) = input.get_mut(at..at + width) else { return };
    let mut wide = [0; 8];
    wide[..width].copy_from_slice(bytes);
    let by = rng.below(17).wrapping_sub(8);
    let number = u64::from_le_bytes(wide).wrapping_add(by);
    bytes.copy_from_slice(&number.to_le_bytes()[..width]);
}

/// Overwrites a part with a piece of the other input, or inserts the piece.
fn take_piece(input: &mut Vec<u8>, at: usize, other: &[u8], rng: &mut SimRng) {
    if other.is_empty() {
        return;
    }
    let from = random_position(other.len(), rng);
    let piece = &other[from..end(from, other.len(), rng)];
    if rng.one_in(2) {
        let to = (at + piece.len()).min(input.len());
        input.splice(at..to, piece.iter().copied());
    } else {
        input.splice(at..at, piece.iter().copied());
    }
}
