//! Encryption of Kubernetes resources in etcd: decides which keys the API servers use.
//!
//! A key goes through four stages, each of which is verified before the next one starts:
//!
//! 1. Every API server can read with it.
//! 2. Every API server writes with it.
//! 3. Every stored value is encrypted with it.
//! 4. Older keys are removed from the encryption file.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::StatusCondition;

/// Cipher of a key, named as in Kubernetes' `EncryptionConfiguration`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProviderCipher {
    /// AES-CBC with PKCS#7 padding.
    AesCbc,
    /// AES-GCM with a random nonce.
    AesGcm,
    /// XSalsa20 and Poly1305.
    SecretBox,
}

/// An entry in the API servers' encryption file. The first entry is used for writing, and all
/// entries are used for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EncryptionProvider {
    /// Stores values unencrypted.
    Identity,
    /// Encrypts values with the key that has this number and cipher.
    Key(u32, ProviderCipher),
}

/// Encryption state, stored in the status of `KubeAPIServer`. It contains no key material.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// Entries of the encryption file. Empty until encryption is first enabled.
    #[serde(rename = "file")]
    pub providers: Vec<EncryptionProvider>,
    /// Number of the most recently created key.
    #[serde(rename = "newest")]
    pub newest_key_number: u32,
    /// Whether a scan of etcd has verified that every value uses the first provider.
    #[serde(rename = "proved")]
    pub is_verified: bool,
    /// Whether a scan of etcd has found no plaintext value since encrypted writes were enabled.
    #[serde(rename = "encrypted")]
    pub is_fully_encrypted: bool,
    /// Time of the last successful verification, in seconds since the Unix epoch.
    #[serde(rename = "proved_at")]
    pub verified_at: u64,
    /// The reason given for the last requested rotation.
    pub reason: String,
}

/// The desired and observed state from which the next [`EncryptionStep`] is chosen.
#[derive(Clone, Debug)]
pub struct EncryptionInputs {
    /// The current time, in seconds since the Unix epoch.
    pub now: u64,
    /// The cipher that the administrator has configured, or `None` for no encryption.
    pub desired_cipher: Option<ProviderCipher>,
    /// The administrator's rotation reason. Changing it triggers a rotation.
    pub reason: String,
    /// Whether every API server has loaded exactly the file that the keyring describes.
    pub is_file_loaded: bool,
    /// The providers used by the stored values, or `None` if etcd has not been scanned yet.
    pub stored_providers: Option<BTreeSet<EncryptionProvider>>,
}

/// The controller's next action towards the desired encryption state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncryptionStep {
    /// The desired state has been reached.
    Done,
    /// API servers have not loaded the file yet.
    Wait,
    /// Stores a new keyring, from which each agent writes its host's file.
    StoreKeyring(Keyring),
    /// Scans etcd to find out which providers are in use, and then decides again.
    ScanValues,
    /// Rewrites every value that does not use the first provider.
    Rewrite,
    /// Does nothing, because stored values use keys that the keyring lacks. A new encryption file
    /// would make those values unreadable.
    Refuse,
}

impl Keyring {
    /// Returns the controller's next step. `rotation_secs` is the interval between key rotations.
    pub fn next_step(&self, inputs: &EncryptionInputs, rotation_secs: u64) -> EncryptionStep {
        let Some(write_provider) = self.providers.first().copied() else {
            return self.plan_first_key(inputs);
        };
        if !inputs.is_file_loaded {
            return EncryptionStep::Wait;
        }

        let newest_key = inputs.desired_cipher.map(|cipher| self.newest_key_with_cipher(cipher));
        let desired_provider = match newest_key {
            None => EncryptionProvider::Identity,
            Some(Some(key)) if !self.is_rotation_due(key, inputs, rotation_secs) => key,
            // Every API server must be able to read a new key before any of them writes with it.
            Some(_) => return EncryptionStep::StoreKeyring(self.with_new_key(inputs)),
        };
        if write_provider != desired_provider {
            return EncryptionStep::StoreKeyring(self.with_write_provider(desired_provider));
        }

        if self.is_verified {
            return EncryptionStep::Done;
        }
        match &inputs.stored_providers {
            None => EncryptionStep::ScanValues,
            Some(providers) if providers.iter().all(|provider| *provider == write_provider) => {
                EncryptionStep::StoreKeyring(self.mark_verified(inputs.now))
            }
            Some(_) => EncryptionStep::Rewrite,
        }
    }

    fn plan_first_key(&self, inputs: &EncryptionInputs) -> EncryptionStep {
        match (inputs.desired_cipher, &inputs.stored_providers) {
            (None, _) => EncryptionStep::Done,
            (_, None) => EncryptionStep::ScanValues,
            (_, Some(providers))
                if providers.iter().all(|provider| *provider == EncryptionProvider::Identity) =>
            {
                let plaintext_keyring =
                    Keyring { providers: vec![EncryptionProvider::Identity], ..self.clone() };
                EncryptionStep::StoreKeyring(plaintext_keyring.with_new_key(inputs))
            }
            _ => EncryptionStep::Refuse,
        }
    }

    fn newest_key_with_cipher(&self, desired_cipher: ProviderCipher) -> Option<EncryptionProvider> {
        let keys = self.providers.iter().filter(
            |provider| matches!(provider, EncryptionProvider::Key(_, cipher) if *cipher == desired_cipher),
        );
        keys.max().copied()
    }

    /// Returns whether a new key has to replace `key`.
    fn is_rotation_due(
        &self,
        key: EncryptionProvider,
        inputs: &EncryptionInputs,
        rotation_secs: u64,
    ) -> bool {
        self.is_verified
            && self.providers.first() == Some(&key)
            && (inputs.now >= self.verified_at.saturating_add(rotation_secs)
                || inputs.reason != self.reason)
    }

    /// Adds a key in second position, where it is used only for reading.
    fn with_new_key(&self, inputs: &EncryptionInputs) -> Keyring {
        let mut keyring = self.clone();
        keyring.newest_key_number += 1;
        let cipher = inputs.desired_cipher.unwrap_or(ProviderCipher::AesCbc);
        keyring.providers.insert(1, EncryptionProvider::Key(keyring.newest_key_number, cipher));
        keyring.reason.clone_from(&inputs.reason);
        keyring
    }

    fn with_write_provider(&self, write_provider: EncryptionProvider) -> Keyring {
        let mut keyring = self.clone();
        keyring.providers.retain(|provider| *provider != write_provider);
        keyring.providers.insert(0, write_provider);
        keyring.is_verified = false;
        keyring.is_fully_encrypted &= write_provider != EncryptionProvider::Identity;
        keyring
    }

    /// Records that every value uses the first provider, and drops the older keys. The newest
    /// read-only key is retained for writes that are still in flight.
    fn mark_verified(&self, now: u64) -> Keyring {
        let mut keyring = self.clone();
        let write_provider = self.providers.first().copied();
        let is_read_only_key = |provider: &&EncryptionProvider| {
            matches!(provider, EncryptionProvider::Key(..)) && Some(**provider) != write_provider
        };
        let retained_key = self.providers.iter().filter(is_read_only_key).max().copied();
        keyring.providers.retain(|provider| {
            *provider == EncryptionProvider::Identity
                || Some(*provider) == write_provider
                || Some(*provider) == retained_key
        });

        keyring.is_verified = true;
        keyring.is_fully_encrypted = write_provider != Some(EncryptionProvider::Identity);
        keyring.verified_at = now;
        keyring
    }

    /// Returns the `Encrypted` condition, worded as in OpenShift.
    pub fn encrypted_condition(
        &self,
        desired_cipher: Option<ProviderCipher>,
        resources: &str,
    ) -> StatusCondition {
        match desired_cipher {
            Some(_) if self.is_fully_encrypted => {
                let message = format!("All resources encrypted: {resources}");
                StatusCondition::new(true, "EncryptionCompleted", message)
            }
            Some(_) => StatusCondition::new(false, "EncryptionInProgress", "Encryption is ongoing"),
            None if self.providers.is_empty() => {
                StatusCondition::new(false, "EncryptionDisabled", "Encryption is not enabled")
            }
            None if self.is_verified
                && self.providers.first() == Some(&EncryptionProvider::Identity) =>
            {
                let message = "Encryption mode set to identity and everything is decrypted";
                StatusCondition::new(false, "DecryptionCompleted", message)
            }
            None => {
                let message = "Encryption mode set to identity and decryption is not finished";
                StatusCondition::new(false, "DecryptionInProgress", message)
            }
        }
    }
}
