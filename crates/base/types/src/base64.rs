//! Base64 (RFC 4648). Each decoder accepts the texts that etcd accepts in one place.

use std::borrow::Cow;

use base64::engine::general_purpose::{NO_PAD, PAD, STANDARD, URL_SAFE_NO_PAD};
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};

/// Decoders of Go, which ignore the unused bits of the last character.
static GO_STANDARD: GeneralPurpose = go(&alphabet::STANDARD, PAD);
static GO_STANDARD_RAW: GeneralPurpose = go(&alphabet::STANDARD, NO_PAD);
static GO_URL: GeneralPurpose = go(&alphabet::URL_SAFE, PAD);
static GO_URL_RAW: GeneralPurpose = go(&alphabet::URL_SAFE, NO_PAD);

const fn go(alphabet: &alphabet::Alphabet, padding: GeneralPurposeConfig) -> GeneralPurpose {
    GeneralPurpose::new(alphabet, padding.with_decode_allow_trailing_bits(true))
}

/// Appends `bytes` in the standard alphabet, with padding.
pub fn encode_into(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    STANDARD.encode_slice(bytes, &mut out[start..]).expect("three bytes take four characters");
}

/// Returns `bytes` in the standard alphabet, with padding.
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Returns `bytes` in the URL alphabet without padding, as in a JWT (RFC 7515).
pub fn encode_url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes standard base64 like Go: line ends are skipped, and padding is required.
pub fn decode(text: &[u8]) -> Option<Vec<u8>> {
    GO_STANDARD.decode(without_line_ends(text)).ok()
}

/// Decodes the URL alphabet without padding. Returns `None` if the text is not canonical.
pub fn decode_url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

/// Decodes `text` like Go's protojson, and appends the bytes to `out`.
///
/// Both alphabets are accepted. Padding is required if the length is a multiple of four, and not
/// allowed otherwise. Returns `None` if the text is invalid; bytes may have been appended then.
pub fn decode_lenient(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let decoder = match (text.contains(['-', '_']), text.len().is_multiple_of(4)) {
        (false, true) => &GO_STANDARD,
        (false, false) => &GO_STANDARD_RAW,
        (true, true) => &GO_URL,
        (true, false) => &GO_URL_RAW,
    };
    decoder.decode_vec(without_line_ends(text.as_bytes()), out).ok()
}

fn without_line_ends(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\n') && !text.contains(&b'\r') {
        return Cow::Borrowed(text);
    }
    text.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_alphabet_round_trips() {
        for length in 0..70usize {
            let bytes: Vec<u8> = (0..length).map(|n| (n * 97 + length * 31) as u8).collect();
            assert_eq!(decode_url(&encode_url(&bytes)), Some(bytes));
        }
        assert_eq!(encode_url(b"\xfb\xff\xfe"), "-__-");
        assert_eq!(encode_url(b"Ma"), "TWE");
    }

    #[test]
    fn non_canonical_text_is_refused() {
        for text in ["A", "TWE=", "TW+_", "TW/_", "TWF", "TR", "T WE", "TW\nE", "TWFuA", "é"] {
            assert_eq!(decode_url(text), None, "{text:?}");
        }
    }

    #[test]
    fn base64_is_read_as_go_reads_it() {
        for (text, bytes) in [
            ("", Some(&b""[..])),
            ("Zg==", Some(b"f")),
            ("Zm8=", Some(b"fo")),
            ("Zm9v", Some(b"foo")),
            ("Zm9vYmE=", Some(b"fooba")),
            ("Zm\n9v\r\n", Some(b"foo")),
            ("Zg=\n=\r", Some(b"f")),
            // The unused bits of the last character are not zero.
            ("Zh==", Some(b"f")),
            ("Z", None),
            ("Zg", None),
            ("Zm8", None),
            ("Zg=", None),
            ("=g==", None),
            ("Z===", None),
            ("Zg==Zg==", None),
            ("Zm8=\n", Some(b"fo")),
            ("Zm8=x", None),
            ("Zm9-", None),
        ] {
            assert_eq!(decode(text.as_bytes()).as_deref(), bytes, "{text:?}");
        }
    }

    #[test]
    fn base64_pads() {
        let cases =
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg==")];
        for (text, encoded) in cases {
            assert_eq!(encode(text.as_bytes()), encoded);
        }
    }
}
