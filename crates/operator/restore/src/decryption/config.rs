//! Finds the API server's `EncryptionConfiguration`, and tries its keys as the API server would.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use mainstay_invocation::Pod;
use mainstay_user_files::{text, yaml};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::ciphers::Cipher;
use super::stored::{Envelope, Resource};

const API_SERVER: &str = "kube-apiserver";
/// Where kubeadm and the installers that build on it keep the API server's manifest.
const MANIFEST_PATH: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
const DEFAULT_ETCD_PREFIX: &str = "/registry";

/// The keys with which the API server will read the restored data.
pub struct ApiServerKeys {
    /// The file that has them, on this host.
    pub(super) path: Option<PathBuf>,
    etcd_prefix: String,
    rules: Vec<ResourceRule>,
}

#[derive(Deserialize)]
struct EncryptionConfiguration {
    resources: Vec<ResourceRule>,
}

#[derive(Deserialize)]
struct ResourceRule {
    /// Names such as `secrets` and `deployments.apps`, or the wildcards `*.GROUP` and `*.*`.
    resources: Vec<String>,
    providers: Vec<Provider>,
}

#[derive(Deserialize)]
struct Provider {
    aescbc: Option<KeyList>,
    aesgcm: Option<KeyList>,
    secretbox: Option<KeyList>,
    kms: Option<KmsPlugin>,
    identity: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct KeyList {
    keys: Vec<NamedKey>,
}

#[derive(Deserialize)]
struct NamedKey {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KmsPlugin {
    api_version: Option<String>,
    name: String,
}

/// Whether the API server can read a value. If several providers match, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readability {
    MissingKey,
    OtherSecret,
    /// The value is that of a KMS plugin which the API server has.
    NeedsPlugin,
    /// The value is encrypted, but not by this API server, or in an unknown way.
    Unknown,
    Readable,
}

impl ApiServerKeys {
    /// Reads the keys of the API server on this host, if it is a static pod.
    pub fn find_on_host() -> Result<ApiServerKeys> {
        let yaml = match text::read(MANIFEST_PATH) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("this host has no {MANIFEST_PATH}")
            }
            result => result.context(MANIFEST_PATH)?,
        };
        ApiServerKeys::from_manifest(&yaml, Path::new("/"), |path| fs::read(path))
    }

    /// Reads the file that a manifest on the host at `root` names. `read_file` gets its path on the
    /// host. An error says why the keys are unknown.
    pub fn from_manifest(
        yaml: &str,
        root: &Path,
        read_file: impl FnOnce(&Path) -> std::io::Result<Vec<u8>>,
    ) -> Result<ApiServerKeys> {
        let pod = Pod::parse(yaml).context("the API server's manifest is invalid")?;
        let container = pod.find_container(API_SERVER, root)?;
        let find_flag = |name| -> Result<Option<String>> {
            // OpenShift starts it through a script, with the flags in another file.
            let value = container.flag(name);
            let value = value.context("the API server's manifest does not show its flags")?;
            Ok(value.filter(|value| !value.is_empty()))
        };

        let etcd_prefix = find_flag("etcd-prefix")?.unwrap_or(DEFAULT_ETCD_PREFIX.to_owned());
        let etcd_prefix = format!("/{}/", etcd_prefix.trim_matches('/'));
        let Some(flag_value) = find_flag("encryption-provider-config")? else {
            return Ok(ApiServerKeys { path: None, etcd_prefix, rules: Vec::new() });
        };

        let path = container.resolve(Path::new(&flag_value))?;
        let rules = match read_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            result => {
                let name = path.display();
                let bytes = result.with_context(|| format!("{name} cannot be read"))?;
                let config: yaml::Document<EncryptionConfiguration> =
                    yaml::parse_leniently(&text::decode_lossy(&bytes)).map_err(|error| {
                        anyhow!("{name} is not a valid EncryptionConfiguration: {error}")
                    })?;
                config.value.resources
            }
        };
        Ok(ApiServerKeys { path: Some(path), etcd_prefix, rules })
    }

    /// Tries to read the value of `key`, which is encrypted if it has an `envelope`.
    pub(super) fn try_value(&self, key: &[u8], envelope: Option<&Envelope<'_>>) -> Readability {
        let resource = key.strip_prefix(self.etcd_prefix.as_bytes()).and_then(Resource::from_path);
        let Some(resource) = resource else {
            return if envelope.is_some() { Readability::Unknown } else { Readability::Readable };
        };

        let providers = self.select_providers(&resource);
        let Some(envelope) = envelope else {
            let has_identity = providers.iter().any(|provider| provider.identity.is_some());
            // Without the group, it is unknown whether a wildcard applies.
            let is_covered = resource.group.is_some() || self.names(&resource);
            let is_refused = is_covered && !providers.is_empty() && !has_identity;
            return if is_refused { Readability::MissingKey } else { Readability::Readable };
        };
        let results = providers.iter().map(|provider| provider.try_value(key, envelope));
        results.max().unwrap_or(Readability::MissingKey)
    }

    fn names(&self, resource: &Resource<'_>) -> bool {
        !self.find_providers(|name, group| resource.is(name, group)).is_empty()
    }

    /// Returns the providers of the rules that name the resource, or else its group, or else all.
    fn select_providers(&self, resource: &Resource<'_>) -> Vec<&Provider> {
        let mut providers = self.find_providers(|name, group| resource.is(name, group));
        if !providers.is_empty() {
            return providers;
        }
        providers = self.find_providers(|name, group| name == "*" && resource.may_be_in(group));
        if providers.is_empty() || resource.group.is_none() {
            providers.extend(self.find_providers(|name, group| (name, group) == ("*", "*")));
        }
        providers
    }

    fn find_providers(&self, is_match: impl Fn(&str, &str) -> bool) -> Vec<&Provider> {
        let matches_pattern = |pattern: &String| {
            let (name, group) = pattern.split_once('.').unwrap_or((pattern, ""));
            is_match(name, group)
        };
        let rules = self.rules.iter().filter(|rule| rule.resources.iter().any(matches_pattern));
        rules.flat_map(|rule| &rule.providers).collect()
    }
}

impl Provider {
    fn try_value(&self, key: &[u8], envelope: &Envelope<'_>) -> Readability {
        let (cipher, list) = match (envelope.provider, envelope.version) {
            ("aescbc", "v1") => (Cipher::AesCbc, &self.aescbc),
            ("aesgcm", "v1") => (Cipher::AesGcm, &self.aesgcm),
            ("secretbox", "v1") => (Cipher::Secretbox, &self.secretbox),
            ("kms", _) if self.kms.as_ref().is_some_and(|plugin| plugin.has_written(envelope)) => {
                return Readability::NeedsPlugin;
            }
            ("kms", _) => return Readability::MissingKey,
            _ => return Readability::Unknown,
        };

        let try_key = |named_key: &NamedKey| {
            let ciphertext = envelope.strip_name(&named_key.name)?;
            let secret = mainstay_types::base64::decode(named_key.secret.as_bytes());
            let fits = secret.is_some_and(|secret| cipher.decrypts(&secret, key, ciphertext));
            Some(if fits { Readability::Readable } else { Readability::OtherSecret })
        };
        let results = list.iter().flat_map(|list| &list.keys).filter_map(try_key);
        results.max().unwrap_or(Readability::MissingKey)
    }
}

impl KmsPlugin {
    fn has_written(&self, envelope: &Envelope<'_>) -> bool {
        self.api_version.as_deref().unwrap_or("v1") == envelope.version
            && envelope.strip_name(&self.name).is_some()
    }
}
