//! Target for the log objects of an archive.
//!
//! If the first byte is 0, the rest is the stored object. Otherwise the rest is compressed first.

use mainstay_archive::{Plain, decode_log_object};

use crate::Target;
use crate::pieces::Kind;

pub(crate) const TARGET: Target = Target { name: "archive", seeds, run };

const NAME: &str = "n";
const BYTES_MAX: u64 = 1 << 20;

fn compress(plain: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(plain, 1).expect("zstd compresses any bytes")
}

fn seeds() -> Vec<Vec<u8>> {
    // Format, name, the marks 0 and 1, and entry 1 of term 1 (docs/formats/archive.md).
    let object = b"\x08\x01\x12\x01n\x42\x00\x4a\x02\x08\x01\x62\x04\x10\x01\x18\x01";
    assert!(decode_log_object(&Plain, NAME, &compress(object), BYTES_MAX).is_ok());
    vec![[&[0], &compress(object)[..]].concat(), [&[1], &object[..]].concat()]
}

fn run(input: &[u8]) -> u64 {
    let mut kind = Kind::default();
    let Some((how, rest)) = input.split_first() else { return 0 };
    let stored = if *how == 0 { rest.to_vec() } else { compress(rest) };
    if let Err(error) = decode_log_object(&Plain, NAME, &stored, BYTES_MAX) {
        assert!(error.is_lasting() && error.to_string().starts_with(NAME), "{error}");
        kind.add_text(&error.to_string());
    }
    kind.end()
}
