//! Reads certificates and private keys from PEM files, as leniently as Go's `encoding/pem`.

use std::path::Path;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::certificate::Certificate;
use crate::errors::PemFileError;

/// A complete PEM block.
struct PemBlock {
    label: String,
    is_encrypted: bool,
    der: Vec<u8>,
}

/// Reads all certificates of a file. A damaged block is skipped with a warning.
///
/// # Errors
/// Fails if the file is unreadable or has no certificate. The message does not include the path.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    extract_certificates(read_blocks(file)?)
}

/// Reads the first private key of a file.
///
/// # Errors
/// Fails if the file is unreadable or has no usable key. The message does not include the path.
pub fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, PemFileError> {
    extract_private_key(read_blocks(file)?)
}

/// Returns the DER content of the first PEM block, skipping the `EC PARAMETERS` block that OpenSSL
/// writes before an elliptic curve key.
pub fn first_key_block(pem: &[u8]) -> Option<Vec<u8>> {
    let (blocks, _) = parse_blocks(&String::from_utf8_lossy(pem));
    blocks.into_iter().find(|block| block.label != "EC PARAMETERS").map(|block| block.der)
}

fn read_blocks(file: &Path) -> Result<Vec<PemBlock>, PemFileError> {
    let bytes = mainstay_env_os::read_file(file)?;
    let (blocks, damaged_count) = parse_blocks(&String::from_utf8_lossy(&bytes));
    if damaged_count > 0 && !blocks.is_empty() {
        tracing::warn!(path = %file.display(), count = damaged_count, "skipped damaged PEM blocks");
    }
    Ok(blocks)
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

/// Returns the complete blocks in `text` and the number of damaged ones.
fn parse_blocks(text: &str) -> (Vec<PemBlock>, usize) {
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    // `BEGIN` only counts at the start of a line, so a commented-out certificate is not loaded.
    let sections = lines.chunk_by(|_, next| !next.starts_with("-----BEGIN "));

    let mut blocks = Vec::new();
    let mut damaged_count = 0;
    for (begin_line, following_lines) in sections.filter_map(<[_]>::split_first) {
        let Some(label) = begin_line.strip_prefix("-----BEGIN ") else { continue };
        match label.strip_suffix("-----").and_then(|label| decode_block(label, following_lines)) {
            Some(block) => blocks.push(block),
            None => damaged_count += 1,
        }
    }
    (blocks, damaged_count)
}

/// Decodes the lines that follow the `BEGIN` marker of a block.
fn decode_block(label: &str, lines: &[&str]) -> Option<PemBlock> {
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
        label: label.to_owned(),
        is_encrypted: label.starts_with("ENCRYPTED ")
            || headers.contains(&"Proc-Type: 4,ENCRYPTED"),
        der: content.secret_pkcs8_der().to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn private_key_format_is_detected_from_content_not_label() {
        let key_pair = rcgen::KeyPair::generate().unwrap();
        let parse_with_label = |label| {
            extract_private_key(parse_blocks(&key_pair.serialize_pem().replace("PRIVATE", label)).0)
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
            let (blocks, damaged_count) = parse_blocks(&text);
            assert_eq!(extract_certificates(blocks).unwrap(), [cert.der().clone()], "{text}");
            assert_eq!(damaged_count, expected_damaged_count, "{text}");
        }
    }
}
