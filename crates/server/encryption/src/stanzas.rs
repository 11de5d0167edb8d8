//! The stanzas of an age header. Each holds the file key, wrapped with one configured key.
//!
//! | Tag | Hex-encoded arguments | Wrapping key |
//! | --- | --- | --- |
//! | `mainstay-aesgcm` | key name | the named key |
//! | `mainstay-kms` | plugin name, `DecryptRequest` for a data key | the data key |
//!
//! The body of a stanza is a nonce, followed by the file key encrypted with AES-256-GCM.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, EncryptError};
use age_core::format::{FileKey, Stanza};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use prost::Message as _;

use crate::key_file::{EncryptionKeyError, KeyProviders};
use crate::kms::DecryptRequest;

const AES_GCM_TAG: &str = "mainstay-aesgcm";
const KMS_TAG: &str = "mainstay-kms";
/// Maximum number of stanzas tried per header. Each may cost a call to a KMS plugin.
const STANZAS_MAX: usize = 32;

/// An AES-256-GCM key that wraps file keys.
#[derive(Clone)]
pub(crate) struct WrappingKey(Arc<RandomizedNonceKey>);

impl WrappingKey {
    pub(crate) fn new(bytes: &[u8]) -> Option<WrappingKey> {
        RandomizedNonceKey::new(&AES_256_GCM, bytes).ok().map(|key| WrappingKey(Arc::new(key)))
    }

    fn wrap_file_key(&self, file_key: &FileKey) -> Vec<u8> {
        let mut buffer = file_key.expose_secret().to_vec();
        let nonce = self
            .0
            .seal_in_place_append_tag(Aad::empty(), &mut buffer)
            .expect("a 16-byte key is within the AES-GCM size limit");
        [&nonce.as_ref()[..], &buffer].concat()
    }

    fn unwrap_file_key(&self, body: &[u8]) -> Option<FileKey> {
        let (nonce, ciphertext) = body.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut ciphertext = ciphertext.to_vec();
        let plaintext = self.0.open_in_place(nonce, Aad::empty(), &mut ciphertext).ok()?;
        Some(FileKey::new(Box::new(<[u8; 16]>::try_from(&*plaintext).ok()?)))
    }
}

/// Encodes a stanza argument in hex, prefixed with `x` because age forbids empty arguments.
fn encode_stanza_argument(bytes: impl AsRef<[u8]>) -> String {
    format!("x{}", hex::encode(bytes))
}

fn decode_stanza_argument(stanza: &Stanza, index: usize) -> Option<Vec<u8>> {
    hex::decode(stanza.args.get(index)?.strip_prefix('x')?).ok()
}

/// Returns a human-readable name for a stanza's key, or `None` if Mainstay did not write the
/// stanza.
fn key_name(tag: &str, arguments: &[impl AsRef<str>]) -> Option<String> {
    let argument_bytes =
        |index: usize| hex::decode(arguments.get(index)?.as_ref().strip_prefix('x')?).ok();
    let name = String::from_utf8_lossy(&argument_bytes(0)?).into_owned();
    match tag {
        AES_GCM_TAG => Some(format!("aesgcm {name:?}")),
        KMS_TAG => {
            let request = DecryptRequest::decode(&argument_bytes(1)?[..]).ok()?;
            Some(format!("kms {name:?} with key {:?}", request.key_id))
        }
        _ => None,
    }
}

/// Returns the names of the keys in a file's header, given the first bytes of the file.
pub(crate) fn key_names_in(prefix: &[u8]) -> Vec<String> {
    let lines = prefix.split(|byte| *byte == b'\n').map_while(|line| str::from_utf8(line).ok());
    let parse_key_name = |line: &str| {
        let words: Vec<&str> = line.strip_prefix("-> ")?.split(' ').collect();
        key_name(words[0], &words[1..])
    };
    lines
        .take_while(|line| !line.starts_with("---"))
        .filter_map(parse_key_name)
        .take(STANZAS_MAX)
        .collect()
}

/// A wrapping key, with the tag and arguments that identify it in a stanza.
struct StanzaTemplate {
    tag: &'static str,
    args: Vec<String>,
    key: WrappingKey,
}

/// An age recipient that writes one stanza for each configured key.
pub(crate) struct FileKeyWrapper {
    templates: Vec<StanzaTemplate>,
}

impl FileKeyWrapper {
    pub(crate) fn new(providers: &KeyProviders) -> Result<FileKeyWrapper, EncryptionKeyError> {
        let mut templates = Vec::new();
        for (name, key) in &providers.keys {
            let args = vec![encode_stanza_argument(name)];
            templates.push(StanzaTemplate { tag: AES_GCM_TAG, args, key: key.clone() });
        }
        for plugin in &providers.plugins {
            let (request, key) = plugin.data_key()?;
            let args = vec![encode_stanza_argument(&plugin.name), encode_stanza_argument(request)];
            templates.push(StanzaTemplate { tag: KMS_TAG, args, key });
        }
        Ok(FileKeyWrapper { templates })
    }

    pub(crate) fn key_names(&self) -> Vec<String> {
        self.templates
            .iter()
            .filter_map(|template| key_name(template.tag, &template.args))
            .collect()
    }
}

impl age::Recipient for FileKeyWrapper {
    fn wrap_file_key(
        &self,
        file_key: &FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let to_stanza = |template: &StanzaTemplate| Stanza {
            tag: template.tag.to_owned(),
            args: template.args.clone(),
            body: template.key.wrap_file_key(file_key),
        };
        Ok((self.templates.iter().map(to_stanza).collect(), HashSet::new()))
    }
}

/// An age identity that looks for a stanza that one of the configured keys can unwrap.
pub(crate) struct FileKeyUnwrapper<'a> {
    providers: &'a KeyProviders,
    failure: RefCell<Option<EncryptionKeyError>>,
}

impl FileKeyUnwrapper<'_> {
    pub(crate) fn new(providers: &KeyProviders) -> FileKeyUnwrapper<'_> {
        FileKeyUnwrapper { providers, failure: RefCell::default() }
    }

    /// Returns the reason why no stanza could be unwrapped.
    pub(crate) fn into_failure(self) -> Option<EncryptionKeyError> {
        self.failure.into_inner()
    }
}

impl age::Identity for FileKeyUnwrapper<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        if stanza.tag == AES_GCM_TAG {
            return self
                .providers
                .keys
                .iter()
                .find_map(|(_, key)| key.unwrap_file_key(&stanza.body))
                .map(Ok);
        }

        let name = decode_stanza_argument(stanza, 0)?;
        let request = decode_stanza_argument(stanza, 1)?;
        let plugin = self.providers.plugins.iter().find(|plugin| plugin.name.as_bytes() == name)?;
        match plugin.decrypt(&request) {
            Ok(data_key) => data_key?.unwrap_file_key(&stanza.body).map(Ok),
            Err(error) => {
                // Another stanza may still succeed, so only record the error.
                self.failure.replace(Some(error));
                None
            }
        }
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let supported_stanzas = stanzas
            .iter()
            .filter(|stanza| stanza.tag == AES_GCM_TAG || stanza.tag == KMS_TAG)
            .take(STANZAS_MAX);
        for stanza in supported_stanzas.clone() {
            if let Some(result) = self.unwrap_stanza(stanza) {
                return Some(result);
            }
        }

        let names = supported_stanzas.filter_map(|stanza| key_name(&stanza.tag, &stanza.args));
        self.failure.borrow_mut().get_or_insert(EncryptionKeyError::NoMatchingKey(names.collect()));
        None
    }
}
