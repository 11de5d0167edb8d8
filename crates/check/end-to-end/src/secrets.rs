//! Searches process output for leaked secrets in several common encodings.

use std::path::Path;

/// Prefix of every password that the tests use, which makes leaks easy to search for.
const PASSWORD_PREFIX: &str = "canary-of-";

/// Asserts that a log contains no password. Called for every Mainstay member when it is dropped.
///
/// # Panics
/// Panics if a password is found, unless the thread is already panicking.
pub(crate) fn assert_no_password_logged(log_path: &Path) {
    let mut outputs = CapturedOutputs::default();
    outputs.add(log_path.display().to_string(), std::fs::read(log_path).unwrap_or_default());
    let leaks = outputs.find(PASSWORD_PREFIX);
    assert!(leaks.is_empty() || std::thread::panicking(), "a password was logged in {leaks:?}");
}

/// Captured outputs, each labeled with its source. Invalid UTF-8 is replaced, which is safe because
/// it cannot be part of a secret.
#[derive(Debug, Default)]
pub struct CapturedOutputs(Vec<(String, String)>);

impl CapturedOutputs {
    /// Adds `bytes` under the label `source`.
    pub fn add(&mut self, source: impl Into<String>, bytes: impl AsRef<[u8]>) {
        self.0.push((source.into(), String::from_utf8_lossy(bytes.as_ref()).into_owned()));
    }

    /// Returns the sources that contain `secret` in any supported encoding. The secret must consist
    /// of characters that no encoder escapes: letters, digits, `-`, `_` and `.`.
    ///
    /// # Panics
    /// Panics if the search misses the secret in a sample of any encoding. Without this self-test,
    /// an empty result would prove nothing.
    pub fn find(&self, secret: &str) -> Vec<String> {
        let patterns = search_patterns(secret);
        let contains_secret = |text: &str| patterns.iter().any(|pattern| text.contains(pattern));
        for (encoding, encode) in SAMPLE_ENCODERS {
            assert!(contains_secret(&encode(secret)), "{secret} as {encoding} would not be found");
        }

        let leaks = self.0.iter().filter(|(_, text)| contains_secret(text));
        leaks.map(|(source, _)| source.clone()).collect()
    }
}

/// The name of an encoding, and a function that embeds a secret in a sample of that encoding.
type SampleEncoder = (&'static str, fn(&str) -> String);

/// Encodings in which the search must be able to find a secret.
const SAMPLE_ENCODERS: [SampleEncoder; 9] = [
    ("text", |secret| format!("user:{secret}@host")),
    ("JSON", |secret| serde_json::json!({"\u{e9}": format!("\"{secret}\n\\")}).to_string()),
    ("a part of a URL", |secret| url_encode(&format!("{{\u{e9}: {secret}&/"))),
    ("base64", |secret| base64(format!("{secret}--").as_bytes())),
    ("base64 from its second byte on", |secret| base64(format!("a{secret}--").as_bytes())),
    ("base64 from its third byte on", |secret| base64(format!("ab{secret}--").as_bytes())),
    ("hexadecimal", |secret| secret.bytes().map(|byte| format!("{byte:02x}")).collect()),
    ("hexadecimal in capitals", |secret| secret.bytes().map(|b| format!("{b:02X}")).collect()),
    ("a list of numbers", |secret| format!("Bytes({:?})", secret.as_bytes())),
];

/// Returns the encoded forms of `secret`. Base64 needs one pattern per alignment, each limited to
/// the three-byte groups that do not depend on the surrounding bytes.
fn search_patterns(secret: &str) -> Vec<String> {
    let bytes = secret.as_bytes();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let decimal_bytes: Vec<String> = bytes.iter().map(u8::to_string).collect();
    let base64_patterns = (0..3).map(|shift| {
        let aligned_len = (bytes.len() - shift) / 3 * 3;
        base64(&bytes[shift..shift + aligned_len])
    });
    let other_patterns = [secret.to_owned(), hex.to_uppercase(), hex, decimal_bytes.join(", ")];
    base64_patterns.chain(other_patterns).collect()
}

/// Encodes bytes in base64 with padding.
pub fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

    let mut output = String::new();
    for chunk in bytes.chunks(3) {
        let byte_at = |index: usize| u32::from(chunk.get(index).copied().unwrap_or(0));
        let bits = byte_at(0) << 16 | byte_at(1) << 8 | byte_at(2);
        for index in 0..4 {
            let symbol = char::from(ALPHABET[(bits >> (18 - 6 * index) & 63) as usize]);
            output.push(if index <= chunk.len() { symbol } else { '=' });
        }
    }
    output
}

fn url_encode(text: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode_byte).collect()
}
