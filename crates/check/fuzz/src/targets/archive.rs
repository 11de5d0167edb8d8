//! Fuzzes the decoder for an archive's log objects.
//!
//! If the first byte is 0, the rest is the object as stored. Otherwise the rest is compressed
//! first, so that mutations get past decompression.

use mainstay_archive::{NoEncryption, decode_log_object};

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "archive", seed_inputs, run_input };

const OBJECT_NAME: &str = "n";
const OBJECT_BYTES_MAX: u64 = 1 << 20;

fn compress(bytes: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(bytes, 1).expect("zstd compresses any bytes")
}

fn seed_inputs() -> Vec<Vec<u8>> {
    // Fields: format version, name, start position (index 0), end position (index 1), and one entry
    // at term 1, index 1 (crates/state/archive/archive.md).
    let object = b"\x08\x01\x12\x01n\x42\x00\x4a\x02\x08\x01\x62\x04\x10\x01\x18\x01";
    assert!(
        decode_log_object(&NoEncryption, OBJECT_NAME, &compress(object), OBJECT_BYTES_MAX).is_ok()
    );
    vec![[&[0], &compress(object)[..]].concat(), [&[1], &object[..]].concat()]
}

fn run_input(input: &[u8]) -> u64 {
    let mut outcome = OutcomeHasher::default();
    let Some((mode, rest)) = input.split_first() else { return 0 };
    let stored_bytes = if *mode == 0 { rest.to_vec() } else { compress(rest) };
    if let Err(error) =
        decode_log_object(&NoEncryption, OBJECT_NAME, &stored_bytes, OBJECT_BYTES_MAX)
    {
        assert!(error.is_permanent() && error.to_string().starts_with(OBJECT_NAME), "{error}");
        outcome.add_text(&error.to_string());
    }
    outcome.finish()
}
