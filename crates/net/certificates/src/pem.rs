//! Reads certificates and private keys from PEM files, with the tolerance of Go's `encoding/pem`.

use std::path::Path;

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::certificate::Certificate;
use crate::errors::FileError;

/// A complete PEM block.
struct Block {
    label: String,
    is_encrypted: bool,
    der: Vec<u8>,
}

/// Reads all certificates of a file. A damaged block is skipped with a warning.
///
/// # Errors
/// The file cannot be read, or has no certificate. The caller adds the path to the text.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    certificates(read_blocks(file)?)
}

/// Reads the first private key of a file.
///
/// # Errors
/// The file cannot be read, or has no usable key. The caller adds the path to the text.
pub fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    private_key(read_blocks(file)?)
}

/// Returns the content of the first block, except for the parameters that OpenSSL writes before a
/// key on an elliptic curve.
pub fn first_key_block(pem: &[u8]) -> Option<Vec<u8>> {
    let (blocks, _) = parse(&String::from_utf8_lossy(pem));
    blocks.into_iter().find(|block| block.label != "EC PARAMETERS").map(|block| block.der)
}

fn read_blocks(file: &Path) -> Result<Vec<Block>, FileError> {
    let bytes = mainstay_env_os::read_file(file)?;
    let (blocks, damaged) = parse(&String::from_utf8_lossy(&bytes));
    if damaged > 0 && !blocks.is_empty() {
        tracing::warn!(path = %file.display(), count = damaged, "skipped damaged PEM blocks");
    }
    Ok(blocks)
}

fn certificates(blocks: Vec<Block>) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let certificate = |Block { label, der, .. }| {
        let der = CertificateDer::from(der);
        // OpenSSL also writes the labels `TRUSTED CERTIFICATE` and `X509 CERTIFICATE`.
        let has_other_label = label.ends_with(" CERTIFICATE") && Certificate::read(&der).is_ok();
        (label == "CERTIFICATE" || has_other_label).then_some(der)
    };
    let all: Vec<_> = blocks.into_iter().filter_map(certificate).collect();
    if all.is_empty() {
        return Err(FileError::NoCertificate);
    }
    Ok(all)
}

fn private_key(blocks: Vec<Block>) -> Result<PrivateKeyDer<'static>, FileError> {
    let block = blocks.into_iter().find(|block| block.label.ends_with("PRIVATE KEY"));
    let block = block.ok_or(FileError::NoKey)?;
    if block.is_encrypted {
        return Err(FileError::Passphrase);
    }
    // Go ignores the label, so tools that write a wrong one go unnoticed beside etcd.
    PrivateKeyDer::try_from(block.der).map_err(|_| FileError::KeyFormat)
}

/// Returns the complete blocks of a text, and the number of damaged ones.
fn parse(text: &str) -> (Vec<Block>, usize) {
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    // A marker counts only at the start of a line, so a certificate behind `#` stays untrusted.
    let sections = lines.chunk_by(|_, next| !next.starts_with("-----BEGIN "));
    let mut blocks = Vec::new();
    let mut damaged = 0;
    for (first, rest) in sections.filter_map(<[_]>::split_first) {
        let Some(label) = first.strip_prefix("-----BEGIN ") else { continue };
        match label.strip_suffix("-----").and_then(|label| decode(label, rest)) {
            Some(block) => blocks.push(block),
            None => damaged += 1,
        }
    }
    (blocks, damaged)
}

/// Decodes the lines that follow the first marker of a block.
fn decode(label: &str, lines: &[&str]) -> Option<Block> {
    let end = format!("-----END {label}-----");
    let lines = &lines[..lines.iter().position(|line| *line == end)?];
    let (headers, body) = lines.split_at(lines.iter().position(|line| !line.contains(':'))?);
    // rustls decodes base64 in constant time, but only inside a block with the label of a key.
    let kind = "PRIVATE KEY";
    let plain = format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", body.concat());
    let decoded = PrivatePkcs8KeyDer::from_pem_slice(plain.as_bytes()).ok()?;
    Some(Block {
        label: label.to_owned(),
        is_encrypted: label.starts_with("ENCRYPTED ")
            || headers.contains(&"Proc-Type: 4,ENCRYPTED"),
        der: decoded.secret_pkcs8_der().to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_of_a_key_decides_its_format() {
        let pair = rcgen::KeyPair::generate().unwrap();
        let read = |label| private_key(parse(&pair.serialize_pem().replace("PRIVATE", label)).0);
        for label in ["PRIVATE", "RSA PRIVATE", "EC PRIVATE", "ECDSA PRIVATE"] {
            assert_eq!(read(label).unwrap(), PrivateKeyDer::Pkcs8(pair.serialize_der().into()));
        }
        assert!(matches!(read("ENCRYPTED PRIVATE"), Err(FileError::Passphrase)));
        assert!(read("PUBLIC").is_err());
    }

    #[test]
    fn bundles_are_read_as_go_reads_them() {
        let cert = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert;
        let pem = cert.pem();
        for (text, damaged) in [
            (pem.replace('\n', " \t\r\n"), 0),
            (pem.replacen('\n', "\nComment: old authority\n\n  ", 1), 0),
            (pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), 0),
            (format!("Bag Attributes\n#{pem}{pem}"), 0),
            (format!("{pem}{}", &pem[..100]), 1),
            (format!("{}{pem}", pem.replacen('\n', "\n<", 1)), 1),
        ] {
            let (blocks, skipped) = parse(&text);
            assert_eq!(certificates(blocks).unwrap(), [cert.der().clone()], "{text}");
            assert_eq!(skipped, damaged, "{text}");
        }
    }
}
