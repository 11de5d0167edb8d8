//! The key file, which has the form of the `providers` of Kubernetes' `EncryptionConfiguration`.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_types::base64;
use serde::Deserialize;

use crate::kms::Plugin;
use crate::stanzas::Key;

/// Reason why no key is available.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key file cannot be read.
    #[error("the key file {path} cannot be read: {1}", path = .0.display())]
    Read(PathBuf, io::Error),
    /// The key file has another form. The text of the parser could quote a key, so it is left out.
    #[error(
        "the key file {} is invalid: it needs `providers`, a list of `aesgcm` with `keys`, `kms` \
         with `apiVersion: v2`, `name` and a `unix://` `endpoint`, and `identity`",
        .0.display()
    )]
    Form(PathBuf),
    /// A secret has another length.
    #[error(
        "the secret of key {1:?} in {path} must be 32 bytes in base64: head -c 32 /dev/urandom | base64",
        path = .0.display()
    )]
    Secret(PathBuf, String),
    /// A KMS plugin does not answer, or refuses.
    #[error("the KMS plugin {name:?} at {endpoint} failed: {why}")]
    Plugin {
        /// Its name in the key file.
        name: String,
        /// Its socket.
        endpoint: String,
        /// Its own words, or those of the connection.
        why: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The file was encrypted with other keys, which have these names.
    #[error("no key in the key file can decrypt it; it needs {}", .0.join(" or "))]
    NoKey(Vec<String>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    providers: Vec<Provider>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Provider {
    aesgcm: Option<Aes>,
    kms: Option<Kms>,
    identity: Option<Identity>,
}

#[derive(Deserialize)]
struct Identity {}

#[derive(Deserialize)]
struct Aes {
    keys: Vec<Secret>,
}

#[derive(Deserialize)]
struct Secret {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Kms {
    api_version: String,
    name: String,
    endpoint: String,
}

/// The content of a key file.
#[derive(Default)]
pub(crate) struct Providers {
    pub(crate) keys: Vec<(String, Key)>,
    pub(crate) plugins: Vec<Plugin>,
    /// Whether `identity` is listed.
    pub(crate) reads_plain: bool,
    /// Whether `identity` comes first.
    pub(crate) writes_plain: bool,
}

impl Providers {
    pub(crate) fn plain() -> Providers {
        Providers { reads_plain: true, writes_plain: true, ..Providers::default() }
    }

    pub(crate) fn read(path: &Path) -> Result<Providers, KeyError> {
        let bytes =
            mainstay_env_os::read_file(path).map_err(|it| KeyError::Read(path.into(), it))?;
        let form = || KeyError::Form(path.into());
        let file: File =
            serde_saphyr::from_str(&String::from_utf8_lossy(&bytes)).map_err(|_| form())?;
        let writes_plain = file.providers.first().ok_or_else(form)?.identity.is_some();
        let mut all = Providers { writes_plain, ..Providers::default() };
        for provider in file.providers {
            match (provider.aesgcm, provider.kms, provider.identity) {
                (Some(aes), None, None) if !aes.keys.is_empty() => {
                    for Secret { name, secret } in aes.keys {
                        let key = base64::decode(secret.as_bytes()).and_then(|it| Key::new(&it));
                        let key = key.ok_or_else(|| KeyError::Secret(path.into(), name.clone()))?;
                        all.keys.push((name, key));
                    }
                }
                (None, Some(kms), None)
                    if kms.api_version == "v2" && kms.endpoint.starts_with("unix://") =>
                {
                    all.plugins.push(Plugin::new(kms.name, kms.endpoint));
                }
                (None, None, Some(_)) => all.reads_plain = true,
                _ => return Err(form()),
            }
        }
        Ok(all)
    }
}
