//! The key file, which uses the `providers` format of Kubernetes' `EncryptionConfiguration`.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_types::base64;
use mainstay_user_files::text;
use mainstay_user_files::yaml::{self, Spanned, YamlError, null_as_empty, printable_name};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::kms::KmsPlugin;
use crate::stanzas::WrappingKey;

/// Reason why no key is available.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionKeyError {
    /// The key file cannot be read.
    #[error("the key file {path} cannot be read: {1}", path = .0.display())]
    Read(PathBuf, io::Error),
    /// The key file is malformed.
    #[error(
        "the key file {path} is invalid: {1}. It holds only the `providers` of an \
         EncryptionConfiguration",
        path = .0.display()
    )]
    Malformed(PathBuf, YamlError),
    /// A provider or a key is unusable.
    #[error("the key file {path} is invalid: {1}", path = .0.display())]
    InvalidProvider(PathBuf, YamlError),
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
    providers: Spanned<Option<Vec<Spanned<ProviderConfig>>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderConfig {
    aesgcm: Option<AesGcmConfig>,
    kms: Option<KmsConfig>,
    identity: Option<IdentityConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityConfig {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AesGcmConfig {
    #[serde(deserialize_with = "null_as_empty")]
    keys: Vec<NamedSecret>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedSecret {
    name: String,
    secret: Spanned<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct KmsConfig {
    api_version: String,
    name: String,
    endpoint: String,
    /// Accepted, so that a provider can be copied from the API server's file.
    #[serde(rename = "timeout")]
    _timeout: Option<IgnoredAny>,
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
        KeyProviders::parse(&text::decode_lossy(&bytes), path)
    }

    fn parse(text: &str, path: &Path) -> Result<KeyProviders, EncryptionKeyError> {
        let file: KeyFile =
            yaml::parse(text).map_err(|error| EncryptionKeyError::Malformed(path.into(), error))?;
        let invalid_provider = |error| EncryptionKeyError::InvalidProvider(path.into(), error);

        let configs = file.providers.value.as_deref().unwrap_or_default();
        let Some(first_config) = configs.first() else {
            return Err(invalid_provider(YamlError::at(&file.providers, "providers is empty")));
        };
        let writes_plaintext = first_config.value.identity.is_some();
        let mut providers = KeyProviders { writes_plaintext, ..KeyProviders::default() };
        for config in configs {
            providers.add(config).map_err(invalid_provider)?;
        }
        Ok(providers)
    }

    fn add(&mut self, config: &Spanned<ProviderConfig>) -> Result<(), YamlError> {
        let refuse = |cause| Err(YamlError::at(config, cause));
        let ProviderConfig { aesgcm, kms, identity } = &config.value;
        match (aesgcm, kms, identity) {
            (Some(aes), None, None) if aes.keys.is_empty() => return refuse("aesgcm has no keys"),
            (Some(aes), None, None) => {
                for key in &aes.keys {
                    self.keys.push((key.name.clone(), key.decode()?));
                }
            }
            (None, Some(kms), None) => {
                if kms.api_version != "v2" || !kms.endpoint.starts_with("unix://") {
                    return refuse("kms needs `apiVersion: v2` and a `unix://` endpoint");
                }
                self.plugins.push(KmsPlugin::new(kms.name.clone(), kms.endpoint.clone()));
            }
            (None, None, Some(_)) => self.reads_plaintext = true,
            _ => return refuse("a provider needs exactly one of aesgcm, kms and `identity: {}`"),
        }
        Ok(())
    }
}

impl NamedSecret {
    fn decode(&self) -> Result<WrappingKey, YamlError> {
        let bytes = base64::decode(self.secret.value.as_bytes());
        bytes.and_then(|bytes| WrappingKey::new(&bytes)).ok_or_else(|| {
            let cause = format!(
                "the secret of key {:?} must be 32 bytes in base64: head -c 32 /dev/urandom | base64",
                printable_name(&self.name)
            );
            YamlError::at(&self.secret, cause)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECRET: &str = "c2VjcmV0IGlzIHNlY3VyZSwgb3IgaXMgaXQ/Pz8/Pz8=";

    fn sample() -> String {
        format!(
            "providers:\n- aesgcm:\n    keys:\n    - name: a\n      secret: {SECRET}\n- identity: {{}}\n"
        )
    }

    fn find_error(text: &str) -> Option<String> {
        KeyProviders::parse(text, Path::new("keys")).err().map(|error| error.to_string())
    }

    #[test]
    fn key_file_error_names_line_and_cause() {
        assert_eq!(find_error(&format!("---\n{}---\n", sample())), None);
        for (old, new, expected) in [
            ("aesgcm", "aescbc", "line 2: unknown key aescbc"),
            ("identity: {}", "identity:", "line 6: a provider needs"),
            ("secret:", "Secret:", "line 5: unknown key Secret"),
            ("=", "", "line 5: the secret of key \"a\""),
            ("- identity", "providers:\n- identity", "line 6: the key providers is repeated"),
            ("providers", "kind: A\nproviders", "EncryptionConfiguration"),
        ] {
            let error = find_error(&sample().replace(old, new)).unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }

    proptest! {
        #[test]
        fn error_in_mistyped_key_file_does_not_quote_secret(
            edits in prop::collection::vec((any::<prop::sample::Index>(), "[-:{}\\[\\],&*!|'\"#\t\n ]{0,2}"), 1..4),
        ) {
            // The secret is a single character until the edits are done, so that it stays whole.
            let mut text = sample().replace(SECRET, "$");
            for (index, typed) in edits {
                let offset = index.index(text.len());
                text.replace_range(offset..=offset, &typed);
            }

            let error = find_error(&text.replace('$', SECRET)).unwrap_or_default();
            prop_assert!(!error.contains(&SECRET[..8]), "{}", error);
        }
    }
}
