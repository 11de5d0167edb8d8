//! Keys that encrypt resources in etcd, and the file from which API servers read them.
//!
//! Keys are never transmitted. Each control plane host derives them from `pki/sa.key`, which all
//! hosts share, and a random salt in the status of `KubeAPIServer`. As a result, neither Kubernetes
//! objects nor etcd snapshots contain key material.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use aws_lc_rs::{digest, hkdf, hmac, rand};
use mainstay_operator_plan::{EncryptionProvider, Keyring, ProviderCipher};
use mainstay_types::base64;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::{cipher_name, encrypted_resources, parse_cipher};

// HKDF `info` strings. They keep the keys derived for different purposes independent.
const RESOURCE_KEY_PURPOSE: &[u8] = b"mainstay operator: encryption of resources";
const ARCHIVE_KEY_PURPOSE: &[u8] = b"mainstay operator: encryption of the archive";
const LEASE_KEY_PURPOSE: &[u8] = b"mainstay operator: signature of Leases";
const FINGERPRINT_PURPOSE: &[u8] = b"mainstay operator: check of sa.key";

/// A failure to derive a key or to build the encryption file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyDerivationError {
    #[error("status.encryption of kubeapiserver is damaged: {0}")]
    Status(serde_json::Error),
    #[error("the salt of key {0} is missing or damaged")]
    Salt(u32),
    #[error("{path}: {1}", path = .0.display())]
    SaKey(PathBuf, rustls_pki_types::pem::Error),
    #[error("{} differs from that of other hosts", .0.display())]
    SaKeyMismatch(PathBuf),
    #[error("no key can be derived")]
    Derivation(#[from] aws_lc_rs::error::Unspecified),
}

/// Field `status.encryption` of `KubeAPIServer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionStatus {
    pub(crate) keyring: Keyring,
    /// The salt of every key ever created, by key number.
    pub(crate) salts: BTreeMap<u32, KeySalt>,
}

/// The public values from which a host derives one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeySalt {
    /// Random bytes, hex-encoded.
    salt: String,
    /// A fingerprint with which a host verifies that it has the same `sa.key` as the key's creator.
    #[serde(rename = "check")]
    sa_key_fingerprint: String,
}

/// A rendered `EncryptionConfiguration`. It contains keys, so only tests may print it.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(crate) struct EncryptionFile {
    pub(crate) text: String,
    /// The hex-encoded SHA-256 of `text`, which API servers report once they have loaded the file.
    pub(crate) hash: String,
}

/// The key that encrypts the archive.
pub(crate) struct ArchiveKey {
    /// A name that contains a fingerprint of `sa.key`.
    pub(crate) name: String,
    /// The key material, in base64.
    pub(crate) secret: String,
}

impl EncryptionStatus {
    /// Parses `status.encryption`. A missing field yields an empty keyring.
    ///
    /// # Errors
    /// Fails if the field is malformed, in which case no encryption file may be written.
    pub(crate) fn from_status(
        field: Option<&Value>,
    ) -> Result<EncryptionStatus, KeyDerivationError> {
        field
            .map_or(Ok(EncryptionStatus::default()), EncryptionStatus::deserialize)
            .map_err(KeyDerivationError::Status)
    }

    /// Returns a copy with the given keyring, and generates a salt if the keyring has a new key.
    ///
    /// # Errors
    /// Fails if `sa.key` cannot be read.
    pub(crate) fn with_keyring(
        &self,
        keyring: Keyring,
        sa_key_path: &Path,
    ) -> Result<EncryptionStatus, KeyDerivationError> {
        let mut encryption = EncryptionStatus { keyring, salts: self.salts.clone() };
        if encryption.keyring.newest_key_number > self.keyring.newest_key_number {
            let mut salt = [0; 32];
            rand::fill(&mut salt)?;
            let fingerprint = hex::encode(
                &derive_key(&read_sa_key(sa_key_path)?, &salt, FINGERPRINT_PURPOSE)?[..8],
            );
            encryption.salts.insert(
                encryption.keyring.newest_key_number,
                KeySalt { salt: hex::encode(salt), sa_key_fingerprint: fingerprint },
            );
        }
        Ok(encryption)
    }

    /// Derives the keys in the keyring, and renders the API servers' encryption file.
    ///
    /// # Errors
    /// Fails if `sa.key` cannot be read, or is not the one from which the keys were first derived.
    pub(crate) fn render_file(
        &self,
        sa_key_path: &Path,
    ) -> Result<EncryptionFile, KeyDerivationError> {
        let mut text = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
                        resources:\n- resources:\n"
            .to_owned();
        for resource in encrypted_resources() {
            text += &format!("  - {resource}\n");
        }

        text += "  providers:\n";
        for provider in &self.keyring.providers {
            let EncryptionProvider::Key(number, cipher) = provider else {
                text += "  - identity: {}\n";
                continue;
            };

            let salt = self.salts.get(number).ok_or(KeyDerivationError::Salt(*number))?;
            let sa_key = read_sa_key(sa_key_path)?;
            let salt_bytes =
                hex::decode(&salt.salt).map_err(|_| KeyDerivationError::Salt(*number))?;
            if hex::encode(&derive_key(&sa_key, &salt_bytes, FINGERPRINT_PURPOSE)?[..8])
                != salt.sa_key_fingerprint
            {
                return Err(KeyDerivationError::SaKeyMismatch(sa_key_path.to_owned()));
            }

            let key = base64::encode(&derive_key(&sa_key, &salt_bytes, RESOURCE_KEY_PURPOSE)?);
            let cipher = cipher_name(*cipher);
            text += &format!(
                "  - {cipher}:\n      keys:\n      - name: \"{number}\"\n        secret: {key}\n"
            );
        }

        let hash = hex::encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
        Ok(EncryptionFile { text, hash })
    }
}

/// Derives the archive's encryption key from `sa.key`.
///
/// # Errors
/// Fails if `sa.key` cannot be read.
pub(crate) fn derive_archive_key(sa_key_path: &Path) -> Result<ArchiveKey, KeyDerivationError> {
    // No salt is used, because a restore must derive the key from the `pki` directory alone.
    let sa_key = read_sa_key(sa_key_path)?;
    let name =
        format!("sa-key-{}", hex::encode(&derive_key(&sa_key, &[], FINGERPRINT_PURPOSE)?[..4]));
    let secret = base64::encode(&derive_key(&sa_key, &[], ARCHIVE_KEY_PURPOSE)?);
    Ok(ArchiveKey { name, secret })
}

/// Returns the key with which the operators sign their Leases.
///
/// # Errors
/// Fails if `sa.key` cannot be read.
pub(crate) fn derive_lease_key(sa_key_path: &Path) -> Result<hmac::Key, KeyDerivationError> {
    Ok(hmac::Key::new(
        hmac::HMAC_SHA256,
        &derive_key(&read_sa_key(sa_key_path)?, &[], LEASE_KEY_PURPOSE)?,
    ))
}

/// Returns the provider that wrote a stored value, based on its `k8s:enc:CIPHER:v1:NAME:` prefix.
/// A key whose name is not a number was not created by the operator, and is given number 0.
pub(crate) fn detect_provider(value: &[u8]) -> EncryptionProvider {
    let Some(envelope) = value.strip_prefix(b"k8s:enc:") else {
        return EncryptionProvider::Identity;
    };
    let header = String::from_utf8_lossy(&envelope[..envelope.len().min(64)]).into_owned();
    let mut parts = header.split(':');
    let cipher = parts.next().and_then(parse_cipher).unwrap_or(ProviderCipher::AesCbc);
    let number = parts.nth(1).and_then(|number| number.parse().ok()).unwrap_or(0);
    EncryptionProvider::Key(number, cipher)
}

fn read_sa_key(sa_key_path: &Path) -> Result<PrivateKeyDer<'static>, KeyDerivationError> {
    PrivateKeyDer::from_pem_file(sa_key_path)
        .map_err(|error| KeyDerivationError::SaKey(sa_key_path.to_owned(), error))
}

fn derive_key(
    sa_key: &PrivateKeyDer<'_>,
    salt: &[u8],
    purpose: &[u8],
) -> Result<[u8; 32], KeyDerivationError> {
    let pseudorandom_key = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(sa_key.secret_der());
    let mut key = [0; 32];
    pseudorandom_key.expand(&[purpose], hkdf::HKDF_SHA256)?.fill(&mut key)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_sa_key(directory: &Path) -> PathBuf {
        let path = directory.join("sa.key");
        // The derivation accepts arbitrary bytes, so this need not be a valid private key.
        let pem = "-----BEGIN PRIVATE KEY-----\nAAECAwQFBgc=\n-----END PRIVATE KEY-----\n";
        std::fs::write(&path, pem).unwrap();
        path
    }

    #[test]
    fn encryption_keys_are_derived_from_service_account_key_and_not_stored_in_status() {
        let directory = tempfile::tempdir().unwrap();
        let sa_key = write_sa_key(directory.path());
        let key = EncryptionProvider::Key(1, ProviderCipher::AesCbc);
        let providers = vec![key, EncryptionProvider::Identity];
        let keyring = Keyring { providers, newest_key_number: 1, ..Keyring::default() };
        let encryption = EncryptionStatus::default().with_keyring(keyring, &sa_key).unwrap();

        let encryption_file = encryption.render_file(&sa_key).unwrap();
        assert_eq!(encryption.render_file(&sa_key).unwrap(), encryption_file);
        let secret = encryption_file
            .text
            .lines()
            .find_map(|line| line.trim().strip_prefix("secret: "))
            .unwrap();
        assert_eq!(secret.len(), 44);

        let status_json = serde_json::json!(encryption);
        assert!(!status_json.to_string().contains(secret));
        assert_eq!(EncryptionStatus::from_status(Some(&status_json)).unwrap(), encryption);

        let pem = "-----BEGIN PRIVATE KEY-----\nAAECAwQFBgg=\n-----END PRIVATE KEY-----\n";
        std::fs::write(&sa_key, pem).unwrap();
        assert!(encryption.render_file(&sa_key).unwrap_err().to_string().contains("differs"));
    }

    #[test]
    fn cipher_and_key_number_are_detected_from_stored_value_prefix() {
        assert_eq!(
            detect_provider(b"k8s:enc:aescbc:v1:12:\x00\xff"),
            EncryptionProvider::Key(12, ProviderCipher::AesCbc)
        );
        assert_eq!(detect_provider(b"k8s\x00..."), EncryptionProvider::Identity);
        assert_eq!(
            detect_provider(b"k8s:enc:kms:v2:x:"),
            EncryptionProvider::Key(0, ProviderCipher::AesCbc)
        );
    }
}
