//! Base64 (RFC 4648). Each decoder accepts the texts that etcd accepts in one place.

const STANDARD: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Appends `bytes` in the standard alphabet, with padding.
pub fn encode_into(bytes: &[u8], out: &mut Vec<u8>) {
    out.reserve(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let piece = |at: usize| u32::from(chunk.get(at).copied().unwrap_or(0));
        let word = piece(0) << 16 | piece(1) << 8 | piece(2);
        for digit in 0..4 {
            let value = (word >> (18 - 6 * digit)) & 63;
            // One byte needs two digits, and two bytes need three.
            let here = digit <= chunk.len();
            out.push(if here { STANDARD[value as usize] } else { b'=' });
        }
    }
}

/// Returns `bytes` in the standard alphabet, with padding.
pub fn encode(bytes: &[u8]) -> String {
    let mut text = Vec::new();
    encode_into(bytes, &mut text);
    String::from_utf8(text).expect("the alphabet is ASCII")
}

/// Returns `bytes` in the URL alphabet without padding, as in a JWT (RFC 7515).
pub fn encode_url(bytes: &[u8]) -> String {
    encode(bytes).trim_end_matches('=').replace('+', "-").replace('/', "_")
}

/// Decodes standard base64 like Go. Line ends are skipped, padding is required, and the unused bits
/// of the last character may have any value.
pub fn decode(text: &[u8]) -> Option<Vec<u8>> {
    let sextet = |digit| value(digit, false);
    let mut characters = text.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n'));
    let mut out = Vec::with_capacity(text.len() / 4 * 3);
    loop {
        let Some(first) = characters.next() else { return Some(out) };
        let first = sextet(first)?;
        let second = sextet(characters.next()?)?;
        let third = characters.next()?;
        let fourth = characters.next()?;
        out.push(first << 2 | second >> 4);
        if third == b'=' {
            // Both must be padding, and no character may follow.
            return (fourth == b'=' && characters.next().is_none()).then_some(out);
        }
        let third = sextet(third)?;
        out.push(second << 4 | third >> 2);
        if fourth == b'=' {
            return characters.next().is_none().then_some(out);
        }
        out.push(third << 6 | sextet(fourth)?);
    }
}

/// Decodes the URL alphabet without padding. Returns `None` if the text is not canonical.
pub fn decode_url(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3 + 2);
    for chunk in text.as_bytes().chunks(4) {
        if chunk.len() == 1 {
            return None;
        }
        let mut bits = 0u32;
        for (n, letter) in chunk.iter().enumerate() {
            bits |= u32::from(value(*letter, true)?) << (18 - 6 * n);
        }
        let [_, all @ ..] = bits.to_be_bytes();
        let (decoded, beyond) = all.split_at(chunk.len() - 1);
        if beyond.iter().any(|byte| *byte != 0) {
            return None;
        }
        bytes.extend_from_slice(decoded);
    }
    Some(bytes)
}

/// Decodes as leniently as Go's protojson.
///
/// Decodes `text` and appends the bytes to `out`. Accepts the standard and the URL alphabet.
/// Padding is required if the length is a multiple of four, and not allowed otherwise. Ignores line
/// breaks and left-over bits. Returns `None` if the text is invalid. In that case, some bytes may
/// have been appended.
pub fn decode_lenient(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let padded = text.len().is_multiple_of(4);
    let url = text.contains(['-', '_']);
    let mut digits = text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')).peekable();
    out.reserve(text.len() / 4 * 3 + 2);
    loop {
        let (mut word, mut count) = (0, 0);
        while count < 4 {
            match digits.peek() {
                Some(b'=') | None => break,
                Some(digit) => word |= u32::from(value(*digit, url)?) << (18 - 6 * count),
            }
            digits.next();
            count += 1;
        }
        let bytes = match count {
            0 if digits.peek().is_none() => return Some(()),
            4 => 3,
            2 | 3 => count - 1,
            _ => return None,
        };
        out.extend((0..bytes).map(|at| (word >> (16 - 8 * at)) as u8));
        if count < 4 {
            let pads = digits.by_ref().take_while(|digit| *digit == b'=').count();
            let wanted = if padded { 4 - count } else { 0 };
            return (pads == wanted && digits.next().is_none()).then_some(());
        }
    }
}

fn value(digit: u8, url: bool) -> Option<u8> {
    Some(match digit {
        b'A'..=b'Z' => digit - b'A',
        b'a'..=b'z' => digit - b'a' + 26,
        b'0'..=b'9' => digit - b'0' + 52,
        b'+' if !url => 62,
        b'/' if !url => 63,
        b'-' if url => 62,
        b'_' if url => 63,
        _ => return None,
    })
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
