//! The key file, which uses the `providers` format of Kubernetes' `EncryptionConfiguration`.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_types::base64;
use serde::Deserialize;

use crate::kms::KmsPlugin;
use crate::stanzas::WrappingKey;

/// Reason why no key is available.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionKeyError {
    /// The key file cannot be read.
    #[error("the key file {path} cannot be read: {1}", path = .0.display())]
    Read(PathBuf, io::Error),
    /// The key file is malformed. The parser's message is omitted because it could quote a key.
    #[error(
        "the key file {} is invalid: it needs `providers`, a list of `aesgcm` with `keys`, `kms` \
         with `apiVersion: v2`, `name` and a `unix://` `endpoint`, and `identity`",
        .0.display()
    )]
    Malformed(PathBuf),
    /// A secret is not 32 bytes of base64-encoded data.
    #[error(
        "the secret of key {1:?} in {path} must be 32 bytes in base64: head -c 32 /dev/urandom | base64",
        path = .0.display()
    )]
    InvalidSecret(PathBuf, String),
    /// A KMS plugin did not respond, or returned an error.
    #[error("the KMS plugin {name:?} at {endpoint} failed: {cause}")]
    Plugin {
        /// The plugin's name in the key file.
        name: String,
        /// The URL of the plugin's socket.
        endpoint: String,
        /// The error from the plugin or the connection.
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The file was encrypted with other keys, which have these names.
    #[error("no key in the key file can decrypt it; it needs {}", .0.join(" or "))]
    NoMatchingKey(Vec<String>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    providers: Vec<ProviderConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderConfig {
    aesgcm: Option<AesGcmConfig>,
    kms: Option<KmsConfig>,
    identity: Option<IdentityConfig>,
}

#[derive(Deserialize)]
struct IdentityConfig {}

#[derive(Deserialize)]
struct AesGcmConfig {
    keys: Vec<NamedSecret>,
}

#[derive(Deserialize)]
struct NamedSecret {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KmsConfig {
    api_version: String,
    name: String,
    endpoint: String,
}

/// The content of a key file.
#[derive(Default)]
pub(crate) struct KeyProviders {
    pub(crate) keys: Vec<(String, WrappingKey)>,
    pub(crate) plugins: Vec<KmsPlugin>,
    /// Whether unencrypted data is accepted, because `identity` is listed.
    pub(crate) reads_plaintext: bool,
    /// Whether data is written unencrypted, because `identity` is the first provider.
    pub(crate) writes_plaintext: bool,
}

impl KeyProviders {
    pub(crate) fn identity_only() -> KeyProviders {
        KeyProviders { reads_plaintext: true, writes_plaintext: true, ..KeyProviders::default() }
    }

    pub(crate) fn read(path: &Path) -> Result<KeyProviders, EncryptionKeyError> {
        let bytes = mainstay_env_os::read_file(path)
            .map_err(|error| EncryptionKeyError::Read(path.into(), error))?;
        let malformed_error = || EncryptionKeyError::Malformed(path.into());
        let file: KeyFile = serde_saphyr::from_str(&String::from_utf8_lossy(&bytes))
            .map_err(|_| malformed_error())?;

        let writes_plaintext =
            file.providers.first().ok_or_else(malformed_error)?.identity.is_some();
        let mut providers = KeyProviders { writes_plaintext, ..KeyProviders::default() };
        for provider in file.providers {
            match (provider.aesgcm, provider.kms, provider.identity) {
                (Some(aes), None, None) if !aes.keys.is_empty() => {
                    for NamedSecret { name, secret } in aes.keys {
                        let key = base64::decode(secret.as_bytes())
                            .and_then(|bytes| WrappingKey::new(&bytes))
                            .ok_or_else(|| {
                                EncryptionKeyError::InvalidSecret(path.into(), name.clone())
                            })?;
                        providers.keys.push((name, key));
                    }
                }
                (None, Some(kms), None)
                    if kms.api_version == "v2" && kms.endpoint.starts_with("unix://") =>
                {
                    providers.plugins.push(KmsPlugin::new(kms.name, kms.endpoint));
                }
                (None, None, Some(_)) => providers.reads_plaintext = true,
                _ => return Err(malformed_error()),
            }
        }
        Ok(providers)
    }
}
