//! Encryption of resources in etcd: which keys API servers read and write with.
//!
//! A key passes four stages, each proved before the next one: every API server can read it; every
//! API server writes with it; every stored value has its prefix; older keys leave the file.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Cipher of a key, in the words of `EncryptionConfiguration`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cipher {
    /// AES-CBC with PKCS#7 padding.
    AesCbc,
    /// AES-GCM with a random nonce.
    AesGcm,
    /// XSalsa20 and Poly1305.
    SecretBox,
}

/// Entry of the API servers' encryption file. The first entry of a file writes, all entries read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Provider {
    /// Values as they are.
    Identity,
    /// Number and cipher of a key.
    Key(u32, Cipher),
}

/// State of encryption, stored in the status of `KubeAPIServer`. The keys are not part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// Entries of the encryption file. Empty until encryption is asked for.
    pub file: Vec<Provider>,
    /// Number of the newest key that was ever made.
    pub newest: u32,
    /// Whether a read of etcd has found every value in the form of the first entry.
    pub proved: bool,
    /// Whether a read of etcd has found no plain value since keys write.
    pub encrypted: bool,
    /// Time of the last proof, in seconds since the Unix epoch.
    pub proved_at: u64,
    /// Reason of the last rotation that was asked for.
    pub reason: String,
}

/// Facts that a decision needs.
#[derive(Clone, Debug)]
pub struct Facts {
    /// Seconds since the Unix epoch.
    pub now: u64,
    /// Cipher that the human wants. `None`: values are stored as they are.
    pub wanted: Option<Cipher>,
    /// Reason that the human gave for a rotation.
    pub reason: String,
    /// Whether each API server of the cluster shows exactly the file of the keyring.
    pub is_loaded: bool,
    /// Forms of all stored values by a read of etcd in this round. `None`: not read.
    pub stored: Option<BTreeSet<Provider>>,
}

/// Next step of the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncryptionStep {
    /// Nothing has to be done.
    Done,
    /// API servers have not loaded the file yet.
    Wait,
    /// Stores a new keyring, from which each agent writes its host's file.
    Store(Keyring),
    /// Reads the forms of all values, and decides again.
    Read,
    /// Writes each value anew that is not in the form of the first entry.
    Rewrite,
    /// Stored values have keys that the keyring lacks. A new file would make them unreadable.
    Refuse,
}

impl Keyring {
    /// Returns the next step.
    pub fn next_step(&self, facts: &Facts, rotation: u64) -> EncryptionStep {
        let Some(writer) = self.file.first().copied() else {
            return self.first_step(facts);
        };
        if !facts.is_loaded {
            return EncryptionStep::Wait;
        }
        let newest = facts.wanted.map(|cipher| self.newest_of(cipher));
        let next = match newest {
            None => Provider::Identity,
            Some(Some(key)) if !self.is_due(key, facts, rotation) => key,
            // All API servers learn to read a new key before one writes with it.
            Some(_) => return EncryptionStep::Store(self.with_new_key(facts)),
        };
        if writer != next {
            return EncryptionStep::Store(self.written_by(next));
        }
        if self.proved {
            return EncryptionStep::Done;
        }
        match &facts.stored {
            None => EncryptionStep::Read,
            Some(stored) if stored.iter().all(|form| *form == writer) => {
                EncryptionStep::Store(self.with_proof(facts.now))
            }
            Some(_) => EncryptionStep::Rewrite,
        }
    }

    fn first_step(&self, facts: &Facts) -> EncryptionStep {
        match (facts.wanted, &facts.stored) {
            (None, _) => EncryptionStep::Done,
            (_, None) => EncryptionStep::Read,
            (_, Some(stored)) if stored.iter().all(|form| *form == Provider::Identity) => {
                let plain = Keyring { file: vec![Provider::Identity], ..self.clone() };
                EncryptionStep::Store(plain.with_new_key(facts))
            }
            _ => EncryptionStep::Refuse,
        }
    }

    fn newest_of(&self, wanted: Cipher) -> Option<Provider> {
        let keys = self.file.iter().filter(|p| matches!(p, Provider::Key(_, c) if *c == wanted));
        keys.max().copied()
    }

    /// Returns whether a new key has to replace `key`.
    fn is_due(&self, key: Provider, facts: &Facts, rotation: u64) -> bool {
        self.proved
            && self.file.first() == Some(&key)
            && (facts.now >= self.proved_at.saturating_add(rotation) || facts.reason != self.reason)
    }

    fn with_new_key(&self, facts: &Facts) -> Keyring {
        let mut next = self.clone();
        next.newest += 1;
        let cipher = facts.wanted.unwrap_or(Cipher::AesCbc);
        next.file.insert(1, Provider::Key(next.newest, cipher));
        next.reason.clone_from(&facts.reason);
        next
    }

    fn written_by(&self, writer: Provider) -> Keyring {
        let mut next = self.clone();
        next.file.retain(|provider| *provider != writer);
        next.file.insert(0, writer);
        next.proved = false;
        next.encrypted &= writer != Provider::Identity;
        next
    }

    /// Every value has the form of the first entry, so older keys leave the file. The newest other
    /// key stays for writes that are on their way.
    fn with_proof(&self, now: u64) -> Keyring {
        let mut next = self.clone();
        let writer = self.file.first().copied();
        let is_key = |p: &&Provider| matches!(p, Provider::Key(..)) && Some(**p) != writer;
        let kept = self.file.iter().filter(is_key).max().copied();
        next.file.retain(|p| *p == Provider::Identity || Some(*p) == writer || Some(*p) == kept);
        next.proved = true;
        next.encrypted = writer != Some(Provider::Identity);
        next.proved_at = now;
        next
    }

    /// Returns status, reason and message of the condition `Encrypted`, in the words of OpenShift.
    pub fn condition(
        &self,
        wanted: Option<Cipher>,
        resources: &str,
    ) -> (bool, &'static str, String) {
        match wanted {
            Some(_) if self.encrypted => {
                let message = format!("All resources encrypted: {resources}");
                (true, "EncryptionCompleted", message)
            }
            Some(_) => (false, "EncryptionInProgress", "Encryption is ongoing".to_owned()),
            None if self.file.is_empty() => {
                (false, "EncryptionDisabled", "Encryption is not enabled".to_owned())
            }
            None if self.proved && self.file.first() == Some(&Provider::Identity) => {
                let message = "Encryption mode set to identity and everything is decrypted";
                (false, "DecryptionCompleted", message.to_owned())
            }
            None => {
                let message = "Encryption mode set to identity and decryption is not finished";
                (false, "DecryptionInProgress", message.to_owned())
            }
        }
    }
}
