//! Keys that encrypt resources in etcd, and the file from which API servers read them.
//!
//! A key never travels. Each control plane host derives it from `pki/sa.key`, which all of them
//! share, and from a random salt in the status of `KubeAPIServer`. So neither objects nor snapshots
//! of etcd have key material.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use aws_lc_rs::{digest, hkdf, hmac, rand};
use mainstay_operator_plan::{Cipher, Keyring, Provider};
use mainstay_types::base64;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::{cipher_name, cipher_named, encrypted_resources};

/// Purpose of the derived bytes, so that other uses of `sa.key` never meet them.
const PURPOSE: &[u8] = b"mainstay operator: encryption of resources";
const ARCHIVE: &[u8] = b"mainstay operator: encryption of the archive";
const LEASES: &[u8] = b"mainstay operator: signature of Leases";
const CHECK: &[u8] = b"mainstay operator: check of sa.key";

/// Reason why this host has no encryption file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("status.encryption of kubeapiserver is damaged: {0}")]
    Status(serde_json::Error),
    #[error("the salt of key {0} is missing or damaged")]
    Salt(u32),
    #[error("{path}: {1}", path = .0.display())]
    SaKey(PathBuf, rustls_pki_types::pem::Error),
    #[error("{} differs from that of other hosts", .0.display())]
    OtherSaKey(PathBuf),
    #[error("no key can be derived")]
    Derivation(#[from] aws_lc_rs::error::Unspecified),
}

/// Field `status.encryption` of `KubeAPIServer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Encryption {
    pub(crate) keyring: Keyring,
    /// Salts of all keys that were ever made, by the number of the key.
    pub(crate) salts: BTreeMap<u32, Salt>,
}

/// Salt of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Salt {
    /// Random bytes in hexadecimal digits.
    salt: String,
    /// Value that shows whether a host has the same `sa.key`.
    check: String,
}

impl Encryption {
    /// Reads the field, if the object has one.
    ///
    /// # Errors
    /// The field has another form. Then no file may be written.
    pub(crate) fn read(field: Option<&Value>) -> Result<Encryption, KeyError> {
        field.map_or(Ok(Encryption::default()), Encryption::deserialize).map_err(KeyError::Status)
    }

    /// Returns the field with another keyring. A new key gets its salt.
    ///
    /// # Errors
    /// `sa.key` cannot be read.
    pub(crate) fn with(&self, keyring: Keyring, sa_key: &Path) -> Result<Encryption, KeyError> {
        let mut next = Encryption { keyring, salts: self.salts.clone() };
        if next.keyring.newest > self.keyring.newest {
            let mut salt = [0; 32];
            rand::fill(&mut salt)?;
            let check = hex::encode(&derive(&secret(sa_key)?, &salt, CHECK)?[..8]);
            next.salts.insert(next.keyring.newest, Salt { salt: hex::encode(salt), check });
        }
        Ok(next)
    }

    /// Returns the encryption file of this host's API server, and its hash as API servers show it.
    ///
    /// # Errors
    /// `sa.key` cannot be read, or differs from that of the host that made a key.
    pub(crate) fn file(&self, sa_key: &Path) -> Result<(String, String), KeyError> {
        let mut text = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
                        resources:\n- resources:\n"
            .to_owned();
        encrypted_resources().for_each(|resource| text += &format!("  - {resource}\n"));
        text += "  providers:\n";
        for provider in &self.keyring.file {
            let Provider::Key(number, cipher) = provider else {
                text += "  - identity: {}\n";
                continue;
            };
            let salt = self.salts.get(number).ok_or(KeyError::Salt(*number))?;
            let secret = secret(sa_key)?;
            let bytes = hex::decode(&salt.salt).map_err(|_| KeyError::Salt(*number))?;
            if hex::encode(&derive(&secret, &bytes, CHECK)?[..8]) != salt.check {
                return Err(KeyError::OtherSaKey(sa_key.to_owned()));
            }
            let key = base64::encode(&derive(&secret, &bytes, PURPOSE)?);
            let cipher = cipher_name(*cipher);
            text += &format!(
                "  - {cipher}:\n      keys:\n      - name: \"{number}\"\n        secret: {key}\n"
            );
        }
        let hash = hex::encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
        Ok((text, hash))
    }
}

/// Returns the name of the archive's key, and its secret in base64. The name depends on `sa.key`.
///
/// # Errors
/// `sa.key` cannot be read.
pub(crate) fn of_archive(sa_key: &Path) -> Result<(String, String), KeyError> {
    // Without a salt, because a restore has nothing but `pki`.
    let secret = secret(sa_key)?;
    let name = format!("sa-key-{}", hex::encode(&derive(&secret, &[], CHECK)?[..4]));
    Ok((name, base64::encode(&derive(&secret, &[], ARCHIVE)?)))
}

/// Returns the key with which the operators sign their Leases.
///
/// # Errors
/// `sa.key` cannot be read.
pub(crate) fn of_leases(sa_key: &Path) -> Result<hmac::Key, KeyError> {
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &derive(&secret(sa_key)?, &[], LEASES)?))
}

/// Returns the form of a stored value. Keys that the operator did not make have number 0.
pub(crate) fn form(value: &[u8]) -> Provider {
    let Some(rest) = value.strip_prefix(b"k8s:enc:") else { return Provider::Identity };
    let head = String::from_utf8_lossy(&rest[..rest.len().min(64)]).into_owned();
    let mut parts = head.split(':');
    let cipher = parts.next().and_then(cipher_named).unwrap_or(Cipher::AesCbc);
    let number = parts.nth(1).and_then(|number| number.parse().ok()).unwrap_or(0);
    Provider::Key(number, cipher)
}

fn secret(sa_key: &Path) -> Result<PrivateKeyDer<'static>, KeyError> {
    PrivateKeyDer::from_pem_file(sa_key).map_err(|error| KeyError::SaKey(sa_key.to_owned(), error))
}

fn derive(secret: &PrivateKeyDer<'_>, salt: &[u8], purpose: &[u8]) -> Result<[u8; 32], KeyError> {
    let mut key = [0; 32];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret.secret_der());
    let purpose = [purpose];
    let expanded = extracted.expand(&purpose, hkdf::HKDF_SHA256);
    expanded.and_then(|bytes| bytes.fill(&mut key))?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sa_key(directory: &Path) -> std::path::PathBuf {
        let path = directory.join("sa.key");
        // Any bytes are good for the derivation.
        let pem = "-----BEGIN PRIVATE KEY-----\nAAECAwQFBgc=\n-----END PRIVATE KEY-----\n";
        std::fs::write(&path, pem).unwrap();
        path
    }

    #[test]
    fn hosts_derive_the_same_file_and_objects_have_no_key() {
        let directory = tempfile::tempdir().unwrap();
        let sa_key = sa_key(directory.path());
        let key = Provider::Key(1, Cipher::AesCbc);
        let file = vec![key, Provider::Identity];
        let keyring = Keyring { file, newest: 1, ..Keyring::default() };
        let encryption = Encryption::default().with(keyring, &sa_key).unwrap();
        let (text, hash) = encryption.file(&sa_key).unwrap();
        assert_eq!(encryption.file(&sa_key).unwrap(), (text.clone(), hash));
        let secret = text.lines().find_map(|line| line.trim().strip_prefix("secret: ")).unwrap();
        assert_eq!(secret.len(), 44);
        let object = serde_json::json!(encryption);
        assert!(!object.to_string().contains(secret));
        assert_eq!(Encryption::read(Some(&object)).unwrap(), encryption);

        let pem = "-----BEGIN PRIVATE KEY-----\nAAECAwQFBgg=\n-----END PRIVATE KEY-----\n";
        std::fs::write(&sa_key, pem).unwrap();
        assert!(encryption.file(&sa_key).unwrap_err().to_string().contains("differs"));
    }

    #[test]
    fn values_name_their_key() {
        assert_eq!(form(b"k8s:enc:aescbc:v1:12:\x00\xff"), Provider::Key(12, Cipher::AesCbc));
        assert_eq!(form(b"k8s\x00..."), Provider::Identity);
        assert_eq!(form(b"k8s:enc:kms:v2:x:"), Provider::Key(0, Cipher::AesCbc));
    }
}
