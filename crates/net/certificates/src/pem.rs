//! Reads certificates and private keys from PEM files, as leniently as Go's `encoding/pem`.

use std::path::Path;

use mainstay_env_os::read_file;
use mainstay_user_files::text;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::certificate::Certificate;
use crate::errors::PemFileError;

const BEGIN_MARKER: &str = "-----BEGIN ";

/// A complete PEM block.
struct PemBlock {
    /// The number of its first line.
    line: usize,
    label: String,
    is_encrypted: bool,
    der: Vec<u8>,
}

/// The blocks of a file.
struct PemFile {
    blocks: Vec<PemBlock>,
    /// Why each of the other blocks is not read.
    skipped: Vec<PemFileError>,
}

impl PemFile {
    /// Returns what `extract` finds, and warns of skipped blocks. If it finds nothing, the first of
    /// them is the error.
    fn extract<T>(
        self,
        path: &Path,
        extract: impl FnOnce(Vec<PemBlock>) -> Result<T, PemFileError>,
    ) -> Result<T, PemFileError> {
        match extract(self.blocks) {
            Err(error @ (PemFileError::NoCertificate | PemFileError::NoKey)) => {
                Err(self.skipped.into_iter().next().unwrap_or(error))
            }
            result => {
                for cause in self.skipped {
                    tracing::warn!(path = %path.display(), %cause, "skipped a PEM block");
                }
                result
            }
        }
    }
}

/// Reads the certificates of a file of trusted CAs. Like etcd, it skips a block behind a byte order
/// mark, so that a member trusts no more CAs than the etcd that it replaces. A skipped block causes
/// a warning.
///
/// # Errors
/// Fails if the file is unreadable or has no certificate. The message does not include the path.
pub fn read_trusted_certificates(
    file: &Path,
) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    parse_as_go_does(&read_file(file)?).extract(file, extract_certificates)
}

/// Reads a certificate and its chain. A damaged block is skipped with a warning.
///
/// # Errors
/// Fails if the file is unreadable or has no certificate. The message does not include the path.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    parse_file(&read_file(file)?).extract(file, extract_certificates)
}

/// Reads the first private key of a file.
///
/// # Errors
/// Fails if the file is unreadable or has no usable key. The message does not include the path.
pub fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, PemFileError> {
    parse_file(&read_file(file)?).extract(file, extract_private_key)
}

/// Returns the DER content of the first PEM block, skipping the `EC PARAMETERS` block that OpenSSL
/// writes before an elliptic curve key.
pub fn first_key_block(pem: &[u8]) -> Option<Vec<u8>> {
    let blocks = parse_file(pem).blocks;
    blocks.into_iter().find(|block| block.label != "EC PARAMETERS").map(|block| block.der)
}

fn parse_file(bytes: &[u8]) -> PemFile {
    parse_blocks(&text::decode_lossy(bytes))
}

/// Parses a file without decoding it, and notes the blocks that this hides.
fn parse_as_go_does(bytes: &[u8]) -> PemFile {
    let mut file = parse_blocks(&String::from_utf8_lossy(bytes));
    for block in parse_file(bytes).blocks {
        if !file.blocks.iter().any(|visible_block| visible_block.der == block.der) {
            file.skipped.push(PemFileError::HiddenBlock(block.line));
        }
    }
    file
}

fn extract_certificates(
    blocks: Vec<PemBlock>,
) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    let to_certificate = |PemBlock { label, der, .. }| {
        let der = CertificateDer::from(der);
        // OpenSSL also writes the labels `TRUSTED CERTIFICATE` and `X509 CERTIFICATE`.
        let has_openssl_label =
            label.ends_with(" CERTIFICATE") && Certificate::from_der(&der).is_ok();
        (label == "CERTIFICATE" || has_openssl_label).then_some(der)
    };

    let certificates: Vec<_> = blocks.into_iter().filter_map(to_certificate).collect();
    if certificates.is_empty() {
        return Err(PemFileError::NoCertificate);
    }
    Ok(certificates)
}

fn extract_private_key(blocks: Vec<PemBlock>) -> Result<PrivateKeyDer<'static>, PemFileError> {
    let block = blocks
        .into_iter()
        .find(|block| block.label.ends_with("PRIVATE KEY"))
        .ok_or(PemFileError::NoKey)?;
    if block.is_encrypted {
        return Err(PemFileError::Passphrase);
    }
    // Detect the format from the content. Go ignores the label, so mislabeled keys work upstream.
    PrivateKeyDer::try_from(block.der).map_err(|_| PemFileError::KeyFormat)
}

fn parse_blocks(text: &str) -> PemFile {
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    let mut file = PemFile { blocks: Vec::new(), skipped: Vec::new() };

    let mut line = 1;
    for section in lines.chunk_by(|_, next| !next.trim_start().starts_with(BEGIN_MARKER)) {
        let first_line = section[0];
        // `BEGIN` only counts at the start of a line, so a commented-out certificate is not loaded.
        if let Some(rest) = first_line.strip_prefix(BEGIN_MARKER) {
            let label = rest.strip_suffix("-----");
            match label.and_then(|label| decode_block(line, label, &section[1..])) {
                Some(block) => file.blocks.push(block),
                None => file.skipped.push(PemFileError::DamagedBlock(line)),
            }
        } else if first_line.trim_start().starts_with(BEGIN_MARKER) {
            file.skipped.push(PemFileError::IndentedBlock(line));
        }
        line += section.len();
    }
    file
}

/// Decodes the `lines` that follow the `BEGIN` marker in `line`.
fn decode_block(line: usize, label: &str, lines: &[&str]) -> Option<PemBlock> {
    let end_marker = format!("-----END {label}-----");
    let end_index = lines.iter().position(|line| *line == end_marker)?;
    let block_lines = &lines[..end_index];
    let header_count = block_lines.iter().position(|line| !line.contains(':'))?;
    let (headers, body) = block_lines.split_at(header_count);

    // rustls decodes base64 in constant time only in blocks labeled as private keys, so give
    // every block that label.
    let key_label = "PRIVATE KEY";
    let relabeled_pem =
        format!("-----BEGIN {key_label}-----\n{}\n-----END {key_label}-----\n", body.concat());
    let content = PrivatePkcs8KeyDer::from_pem_slice(relabeled_pem.as_bytes()).ok()?;
    Some(PemBlock {
        line,
        label: label.to_owned(),
        is_encrypted: label.starts_with("ENCRYPTED ")
            || headers.contains(&"Proc-Type: 4,ENCRYPTED"),
        der: content.secret_pkcs8_der().to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    /// Returns a block of three lines, whose content is three times `byte`.
    fn block(byte: u8) -> String {
        let body = mainstay_types::base64::encode(&[byte; 3]);
        format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
    }

    proptest! {
        #[test]
        fn every_block_is_read_or_reported_and_mark_never_adds_trust(
            prefixes in prop::collection::vec("|\u{feff}| ", 1..5),
            line_ending in "\r?\n",
        ) {
            let blocks = prefixes.iter().zip(0..).map(|(prefix, index)| format!("{prefix}{}", block(index)));
            let saved = blocks.collect::<String>().replace('\n', &line_ending);
            let lines_with = |allowed: &[&str]| -> Vec<usize> {
                let indexes = (0..prefixes.len()).filter(|index| allowed.contains(&&*prefixes[*index]));
                indexes.map(|index| 3 * index + 1).collect()
            };

            for (file, expected_lines) in [
                (parse_file(saved.as_bytes()), lines_with(&["", "\u{feff}"])),
                (parse_as_go_does(saved.as_bytes()), lines_with(&[""])),
            ] {
                prop_assert_eq!(file.blocks.len() + file.skipped.len(), prefixes.len());
                let lines = Vec::from_iter(file.blocks.iter().map(|block| block.line));
                prop_assert_eq!(lines, expected_lines);
            }
        }
    }

    #[test]
    fn file_without_usable_certificate_names_cause() {
        let find_error = |bytes: &[u8]| {
            parse_as_go_does(bytes).extract(Path::new("ca"), extract_certificates).unwrap_err()
        };
        let marked = format!("\u{feff}{}", block(0));
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));

        assert_matches!(find_error(marked.as_bytes()), PemFileError::HiddenBlock(1));
        assert_matches!(find_error(&utf16), PemFileError::HiddenBlock(1));
        assert_matches!(find_error(&block(0).as_bytes()[..40]), PemFileError::DamagedBlock(1));
        assert_matches!(find_error(b"text"), PemFileError::NoCertificate);
    }

    #[test]
    fn private_key_format_is_detected_from_content_not_label() {
        let key_pair = rcgen::KeyPair::generate().unwrap();
        let parse_with_label = |label| {
            extract_private_key(
                parse_blocks(&key_pair.serialize_pem().replace("PRIVATE", label)).blocks,
            )
        };
        for label in ["PRIVATE", "RSA PRIVATE", "EC PRIVATE", "ECDSA PRIVATE"] {
            assert_eq!(
                parse_with_label(label).unwrap(),
                PrivateKeyDer::Pkcs8(key_pair.serialize_der().into())
            );
        }
        assert_matches!(parse_with_label("ENCRYPTED PRIVATE"), Err(PemFileError::Passphrase));
        assert!(parse_with_label("PUBLIC").is_err());
    }

    #[test]
    fn pem_bundle_parsing_tolerates_headers_and_skips_damaged_blocks() {
        let cert = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert;
        let pem = cert.pem();
        for (text, expected_damaged_count) in [
            (pem.replace('\n', " \t\r\n"), 0),
            (pem.replacen('\n', "\nComment: old authority\n\n  ", 1), 0),
            (pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), 0),
            (format!("Bag Attributes\n#{pem}{pem}"), 0),
            (format!("{pem}{}", &pem[..100]), 1),
            (format!("{}{pem}", pem.replacen('\n', "\n<", 1)), 1),
        ] {
            let PemFile { blocks, skipped } = parse_blocks(&text);
            assert_eq!(extract_certificates(blocks).unwrap(), [cert.der().clone()], "{text}");
            assert_eq!(skipped.len(), expected_damaged_count, "{text}");
        }
    }
}
