//! Generates the random prefix of simple tokens.

use aws_lc_rs::rand;

/// The characters that etcd uses in simple tokens.
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Number of letters before the dot in a simple token, as in etcd.
const PREFIX_LEN: usize = 16;

/// Returns the random prefix of a simple token: 16 uniformly distributed letters.
///
/// # Errors
/// Fails if the operating system cannot provide random bytes.
pub fn generate_simple_token_prefix() -> Result<String, aws_lc_rs::error::Unspecified> {
    // Discard bytes at or above this limit, which would bias the result toward the first letters.
    let unbiased_limit =
        u8::try_from(256 / ALPHABET.len() * ALPHABET.len()).expect("208 fits in a u8");

    let mut letters = String::with_capacity(PREFIX_LEN);
    while letters.len() < PREFIX_LEN {
        let mut bytes = [0u8; 32];
        rand::fill(&mut bytes)?;
        let new_letters = bytes
            .iter()
            .filter(|byte| **byte < unbiased_limit)
            .map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]));
        letters.extend(new_letters.take(PREFIX_LEN - letters.len()));
    }
    Ok(letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simple_token_prefix_has_16_uniformly_distributed_letters() {
        let mut counts = [0usize; 256];
        for _ in 0..2000 {
            let letters = generate_simple_token_prefix().expect("random bytes");
            assert_eq!(letters.len(), PREFIX_LEN);
            for letter in letters.bytes() {
                counts[usize::from(letter)] += 1;
            }
        }

        // Among 32,000 letters, each is expected 615 times, with a standard deviation of 25.
        for (byte, count) in counts.iter().enumerate() {
            let is_letter = ALPHABET.contains(&(byte as u8));
            assert_eq!(*count > 0, is_letter, "{byte}");
            assert!(!is_letter || (415..815).contains(count), "{byte} occurred {count} times");
        }
    }
}
