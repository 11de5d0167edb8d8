//! The stanzas of a header, each with the file's key under one of our keys.
//!
//! | tag | arguments, in hex | body |
//! | --- | --- | --- |
//! | `mainstay-aesgcm` | name of the key | nonce, and the file's key under AES-256-GCM |
//! | `mainstay-kms` | name of the plugin, its `DecryptRequest` for a data key | the same, under the data key |

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, EncryptError};
use age_core::format::{FileKey, Stanza};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use prost::Message as _;

use crate::key_file::{KeyError, Providers};
use crate::kms::DecryptRequest;

const AES: &str = "mainstay-aesgcm";
const KMS: &str = "mainstay-kms";
/// Stanzas of a header that are tried. Each may cost a call of a plugin.
const STANZAS_MAX: usize = 32;

/// A key of 32 bytes.
#[derive(Clone)]
pub(crate) struct Key(Arc<RandomizedNonceKey>);

impl Key {
    pub(crate) fn new(bytes: &[u8]) -> Option<Key> {
        RandomizedNonceKey::new(&AES_256_GCM, bytes).ok().map(|key| Key(Arc::new(key)))
    }

    fn wrap(&self, file_key: &FileKey) -> Vec<u8> {
        let mut sealed = file_key.expose_secret().to_vec();
        let nonce = self.0.seal_in_place_append_tag(Aad::empty(), &mut sealed);
        [&nonce.expect("16 bytes are not too long").as_ref()[..], &sealed].concat()
    }

    fn unwrap(&self, body: &[u8]) -> Option<FileKey> {
        let (nonce, sealed) = body.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut sealed = sealed.to_vec();
        let plain = self.0.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
        Some(FileKey::new(Box::new(<[u8; 16]>::try_from(&*plain).ok()?)))
    }
}

/// An argument may not be empty.
fn argument(bytes: impl AsRef<[u8]>) -> String {
    format!("x{}", hex::encode(bytes))
}

fn bytes_of(stanza: &Stanza, argument: usize) -> Option<Vec<u8>> {
    hex::decode(stanza.args.get(argument)?.strip_prefix('x')?).ok()
}

/// Returns the name of a stanza's key for people, or `None` for a stanza of another program.
fn key_name(tag: &str, arguments: &[impl AsRef<str>]) -> Option<String> {
    let bytes = |at: usize| hex::decode(arguments.get(at)?.as_ref().strip_prefix('x')?).ok();
    let name = String::from_utf8_lossy(&bytes(0)?).into_owned();
    match tag {
        AES => Some(format!("aesgcm {name:?}")),
        KMS => {
            let request = DecryptRequest::decode(&bytes(1)?[..]).ok()?;
            Some(format!("kms {name:?} with key {:?}", request.key_id))
        }
        _ => None,
    }
}

/// Returns the names of the keys in the header at the start of these bytes.
pub(crate) fn key_names_in(start: &[u8]) -> Vec<String> {
    let lines = start.split(|byte| *byte == b'\n').map_while(|line| str::from_utf8(line).ok());
    let name = |line: &str| {
        let words: Vec<&str> = line.strip_prefix("-> ")?.split(' ').collect();
        key_name(words[0], &words[1..])
    };
    lines.take_while(|line| !line.starts_with("---")).filter_map(name).take(STANZAS_MAX).collect()
}

/// Writes a stanza for each key.
pub(crate) struct Wrapper(Vec<(&'static str, Vec<String>, Key)>);

impl Wrapper {
    pub(crate) fn new(providers: &Providers) -> Result<Wrapper, KeyError> {
        let keys =
            providers.keys.iter().map(|(name, key)| (AES, vec![argument(name)], key.clone()));
        let mut all: Vec<_> = keys.collect();
        for plugin in &providers.plugins {
            let (request, key) = plugin.data_key()?;
            all.push((KMS, vec![argument(&plugin.name), argument(request)], key));
        }
        Ok(Wrapper(all))
    }

    pub(crate) fn key_names(&self) -> Vec<String> {
        self.0.iter().filter_map(|(tag, arguments, _)| key_name(tag, arguments)).collect()
    }
}

impl age::Recipient for Wrapper {
    fn wrap_file_key(&self, key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let stanza = |(tag, args, ours): &(&str, Vec<String>, Key)| Stanza {
            tag: (*tag).to_owned(),
            args: args.clone(),
            body: ours.wrap(key),
        };
        Ok((self.0.iter().map(stanza).collect(), HashSet::new()))
    }
}

/// Finds a stanza that one of the keys opens.
pub(crate) struct Unwrapper<'a> {
    providers: &'a Providers,
    failure: RefCell<Option<KeyError>>,
}

impl Unwrapper<'_> {
    pub(crate) fn new(providers: &Providers) -> Unwrapper<'_> {
        Unwrapper { providers, failure: RefCell::default() }
    }

    /// Returns why no stanza was opened.
    pub(crate) fn into_failure(self) -> Option<KeyError> {
        self.failure.into_inner()
    }
}

impl age::Identity for Unwrapper<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        if stanza.tag == AES {
            return self
                .providers
                .keys
                .iter()
                .find_map(|(_, key)| key.unwrap(&stanza.body))
                .map(Ok);
        }
        let name = bytes_of(stanza, 0)?;
        let request = bytes_of(stanza, 1)?;
        let plugin = self.providers.plugins.iter().find(|plugin| plugin.name.as_bytes() == name)?;
        let key = plugin.decrypt(&request).map_err(|error| self.failure.replace(Some(error)));
        key.ok()??.unwrap(&stanza.body).map(Ok)
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let ours = stanzas.iter().filter(|it| it.tag == AES || it.tag == KMS).take(STANZAS_MAX);
        ours.clone().find_map(|stanza| self.unwrap_stanza(stanza)).or_else(|| {
            let names = ours.filter_map(|stanza| key_name(&stanza.tag, &stanza.args));
            self.failure.borrow_mut().get_or_insert(KeyError::NoKey(names.collect()));
            None
        })
    }
}
