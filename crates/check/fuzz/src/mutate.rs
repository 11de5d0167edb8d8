//! Random input mutations: bit flips, boundary values, truncation and splicing.

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

/// Mutated inputs are truncated to this length.
pub const INPUT_BYTES_MAX: usize = 64 << 10;

/// Values at the limits of the integer types and of common range checks.
const BOUNDARY_VALUES: [u64; 16] = [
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

/// Applies one to eight random mutations to `input`, some of which copy from `other_input`.
pub fn mutate(input: &mut Vec<u8>, other_input: &[u8], rng: &mut SimRng) {
    let mutation_count = 1 + rng.below(3).pow(2) + rng.below(4);
    for _ in 0..mutation_count {
        mutate_once(input, other_input, rng);
    }
    input.truncate(INPUT_BYTES_MAX);
}

fn mutate_once(input: &mut Vec<u8>, other_input: &[u8], rng: &mut SimRng) {
    if input.is_empty() {
        input.extend_from_slice(other_input);
        input.push(rng.next_u64() as u8);
        return;
    }

    let offset = random_position(input.len(), rng);
    match rng.below(14) {
        0 | 1 => input[offset] ^= 1 << rng.below(8),
        2 => input[offset] = rng.next_u64() as u8,
        3 => input[offset] = input[offset].wrapping_add([1, 0xff][rng.below(2) as usize]),
        4 => write_boundary_integer(input, offset, rng),
        5 => write_boundary_varint(input, offset, rng),
        6 => add_small_delta(input, offset, rng),
        7 => input.truncate(offset),
        8 => {
            let end = random_range_end(offset, input.len(), rng);
            input.drain(offset..end);
        }
        9 => {
            let chunk = input[offset..random_range_end(offset, input.len(), rng)].to_vec();
            let destination = random_position(input.len(), rng);
            input.splice(destination..destination, chunk);
        }
        10 => {
            let end = random_range_end(offset, input.len(), rng);
            input[offset..end].fill([0, 0xff][rng.below(2) as usize]);
        }
        11 => {
            let count = 1 + rng.below(16) as usize;
            input.splice(offset..offset, (0..count).map(|_| rng.next_u64() as u8));
        }
        _ => splice_from_other(input, offset, other_input, rng),
    }
}

/// Returns a random offset. Half of the time it is near the front, where headers usually are.
fn random_position(len: usize, rng: &mut SimRng) -> usize {
    let limit = if rng.one_in(2) { len } else { len.min(96) };
    rng.below(limit as u64) as usize
}

fn random_range_end(offset: usize, len: usize, rng: &mut SimRng) -> usize {
    let max_len = if rng.one_in(3) { 4096 } else { 32 };
    (offset + 1 + rng.below(max_len) as usize).min(len)
}

/// Overwrites 1, 2, 4 or 8 bytes with a boundary value, in either byte order.
fn write_boundary_integer(input: &mut [u8], offset: usize, rng: &mut SimRng) {
    let number = BOUNDARY_VALUES[rng.below(BOUNDARY_VALUES.len() as u64) as usize];
    let width = (1_usize << rng.below(4)).min(input.len() - offset);
    let bytes = number.to_le_bytes();

    let target = &mut input[offset..offset + width];
    target.copy_from_slice(&bytes[..width]);
    if rng.one_in(2) {
        target.reverse();
    }
}

/// Replaces one byte with a varint-encoded boundary value, which may corrupt a length prefix.
fn write_boundary_varint(input: &mut Vec<u8>, offset: usize, rng: &mut SimRng) {
    let mut number = BOUNDARY_VALUES[rng.below(BOUNDARY_VALUES.len() as u64) as usize];
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);

    input.splice(offset..=offset, bytes);
}

/// Adds a value from -8 to 8 to a little-endian integer of 2, 4 or 8 bytes.
fn add_small_delta(input: &mut [u8], offset: usize, rng: &mut SimRng) {
    let width = 2 << rng.below(3);
    let Some(bytes) = input.get_mut(offset..offset + width) else { return };
    let mut padded_bytes = [0; 8];
    padded_bytes[..width].copy_from_slice(bytes);

    let delta = rng.below(17).wrapping_sub(8);
    let number = u64::from_le_bytes(padded_bytes).wrapping_add(delta);
    bytes.copy_from_slice(&number.to_le_bytes()[..width]);
}

/// Copies a random chunk of `other_input` to `offset`, either overwriting or inserting.
fn splice_from_other(input: &mut Vec<u8>, offset: usize, other_input: &[u8], rng: &mut SimRng) {
    if other_input.is_empty() {
        return;
    }

    let start = random_position(other_input.len(), rng);
    let chunk = &other_input[start..random_range_end(start, other_input.len(), rng)];
    if rng.one_in(2) {
        let end = (offset + chunk.len()).min(input.len());
        input.splice(offset..end, chunk.iter().copied());
    } else {
        input.splice(offset..offset, chunk.iter().copied());
    }
}
