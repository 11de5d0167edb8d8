//! Checks that Kubernetes' API server can decrypt what a restore brings back.
//!
//! One Secret that it cannot read makes every list of Secrets fail. If its keys are known, they are
//! tried on each value. Otherwise the keys that the current data uses are the only evidence.

mod ciphers;
mod config;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;

use anyhow::Result;
use mainstay_cli::progress::start_spinner;
use mainstay_env_os::OsDisk;
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_local_host::terminal::print_line;
use mainstay_snapshot_file::scan_changes;
use serde::{Deserialize, Serialize};

pub use config::ApiServerKeys;
use config::Readability;
use stored::{Envelope, find_resource_prefix, is_object};

use crate::{CurrentData, Risk};

/// What reads values that are not encrypted.
const IDENTITY: &str = "the provider identity";
/// With `*.*`, one key encrypts dozens of resources.
const SHOWN_RESOURCES_MAX: usize = 3;

/// Whether the API server can read a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DecryptionCheck {
    /// Which objects it cannot read, and why.
    problems: Vec<String>,
    /// What could not be checked.
    warnings: Vec<String>,
}

/// The number of objects under each resource's prefix.
type ObjectCounts = BTreeMap<String, usize>;

/// Objects that need the same key, with the same result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct KeyUse {
    key: String,
    readability: Readability,
}

impl DecryptionCheck {
    /// Checks the snapshot or database at `backup`. `keys` has the reason if they are unknown.
    pub fn run(
        backup: &Path,
        keys: &Result<ApiServerKeys>,
        current: Option<&CurrentData>,
    ) -> Result<DecryptionCheck> {
        let _spinner = start_spinner("Checking the keys of the Secrets");
        match keys {
            Ok(keys) => DecryptionCheck::try_keys(backup, keys),
            Err(reason) => DecryptionCheck::compare_with_current(backup, current, reason),
        }
    }

    fn try_keys(backup: &Path, keys: &ApiServerKeys) -> Result<DecryptionCheck> {
        let uses = count_key_uses(backup, |key, envelope| keys.try_value(key, envelope))?;
        let file = keys.path.as_ref().map(|path| path.display());
        let mut check = DecryptionCheck::default();
        for (KeyUse { key, readability }, counts) in uses {
            let need = describe_need(&key, &counts);
            match (readability, &file) {
                (Readability::MissingKey, None) => check.problems.push(format!(
                    "{need}, but the API server has no --encryption-provider-config"
                )),
                (Readability::MissingKey, Some(file)) => {
                    check.problems.push(format!("{need}, which {file} does not list for them"));
                }
                (Readability::OtherSecret, Some(file)) => {
                    check.problems.push(format!("{need}, but {file} has another secret for it"));
                }
                (Readability::NeedsPlugin, _) => check.warnings.push(format!(
                    "{need}. The API server has it, but it was not checked that the plugin still \
                     has the key"
                )),
                _ => check.warnings.push(format!("{need}, which was not checked")),
            }
        }
        Ok(check)
    }

    fn compare_with_current(
        backup: &Path,
        current: Option<&CurrentData>,
        reason: &anyhow::Error,
    ) -> Result<DecryptionCheck> {
        let uses = count_key_uses(backup, |key, envelope| {
            // Secrets are what gets encrypted first, so other plain objects would add nothing.
            let is_secret = find_resource_prefix(key).is_some_and(|dir| dir.ends_with("/secrets/"));
            if envelope.is_some() || is_secret {
                Readability::Unknown
            } else {
                Readability::Readable
            }
        })?;
        let prefixes = BTreeSet::from_iter(uses.values().flat_map(BTreeMap::keys).cloned());
        let current_keys = current.filter(|_| !prefixes.is_empty());
        let current_keys = current_keys.and_then(|data| list_keys_in_use(data, prefixes).ok());
        let current_keys = current_keys.unwrap_or_default();

        let mut check = DecryptionCheck::default();
        for (KeyUse { key, .. }, counts) in uses {
            let is_retired =
                |prefix: &String| current_keys.get(prefix).is_some_and(|keys| !keys.contains(&key));
            let need = describe_need(&key, &counts);
            if counts.keys().any(is_retired) {
                let problem = format!("{need}, which the current ones no longer use");
                check.problems.push(problem);
            } else if key == IDENTITY {
                continue;
            }
            check.warnings.push(format!(
                "{need}. It was not checked that the API server has it, because {reason:#}"
            ));
        }
        Ok(check)
    }

    /// Prints what was not checked. Fails if a key is missing, unless that is `accepted`.
    pub fn review(&self, accepted: &[Risk]) -> Result<()> {
        for warning in &self.warnings {
            print_line(format_args!("Warning: {warning}."));
        }
        if self.problems.is_empty() {
            return Ok(());
        }

        let problems = self.problems.join("\n  ");
        let explanation = format!(
            "the API server may be unable to read the restored data:\n  {problems}\nOne such object \
             makes every list of its kind fail. Add what is missing to the EncryptionConfiguration \
             of every API server, after the current key"
        );
        Risk::MissingKey.require(accepted, &explanation)?;
        print_line(format_args!("Warning: {explanation}."));
        Ok(())
    }
}

fn describe_key(envelope: Option<&Envelope<'_>>) -> String {
    envelope.map_or_else(|| IDENTITY.to_owned(), Envelope::describe_key)
}

/// Returns a text such as `the backup's secrets (12) need the aescbc key "key1"`.
fn describe_need(key: &str, counts: &ObjectCounts) -> String {
    let mut resources = Vec::from_iter(counts.iter().map(|(prefix, count)| {
        let name = prefix.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        (name != "secrets", format!("{} ({count})", name.escape_debug()))
    }));
    resources.sort();
    let shown = resources.iter().take(SHOWN_RESOURCES_MAX).map(|(_, text)| text.as_str());
    let mut list = Vec::from_iter(shown).join(", ");
    if resources.len() > SHOWN_RESOURCES_MAX {
        list += &format!(" and {} more resources", resources.len() - SHOWN_RESOURCES_MAX);
    }
    let note = if key == IDENTITY { "are not encrypted, so they " } else { "" };
    format!("the backup's {list} {note}need {key}")
}

/// Counts the live objects of a file that `classify` does not find readable. Earlier versions of an
/// object do not count, because a restore marks them as compacted.
fn count_key_uses(
    path: &Path,
    classify: impl Fn(&[u8], Option<&Envelope<'_>>) -> Readability,
) -> Result<BTreeMap<KeyUse, ObjectCounts>> {
    let mut objects: BTreeMap<Vec<u8>, KeyUse> = BTreeMap::new();
    scan_changes(&OsDisk, path, |key, value| {
        objects.remove(key);
        let value = value.unwrap_or_default();
        let envelope = Envelope::parse(value);
        if envelope.is_some() || is_object(value) {
            let readability = classify(key, envelope.as_ref());
            if readability != Readability::Readable {
                let key_use = KeyUse { key: describe_key(envelope.as_ref()), readability };
                objects.insert(key.to_vec(), key_use);
            }
        }
        ControlFlow::Continue(())
    })?;

    let mut uses: BTreeMap<KeyUse, ObjectCounts> = BTreeMap::new();
    for (key, key_use) in objects {
        let Some(prefix) = find_resource_prefix(&key) else { continue };
        *uses.entry(key_use).or_default().entry(prefix.to_owned()).or_default() += 1;
    }
    Ok(uses)
}

/// Returns the keys that the current objects use, for each of the `prefixes` that has any objects.
fn list_keys_in_use(
    current: &CurrentData,
    prefixes: BTreeSet<String>,
) -> Result<BTreeMap<String, BTreeSet<String>>> {
    current.read_in_time(async move |current| {
        let mut keys_in_use: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut add = |prefix: &str, key| keys_in_use.entry(prefix.into()).or_default().insert(key);
        match current {
            CurrentData::Member { endpoint, options } => {
                let etcd = EtcdClientPool::new(options.as_ref().clone());
                for prefix in &prefixes {
                    let visit = |_: &[u8], value: &[u8]| {
                        add(prefix, describe_key(Envelope::parse(value).as_ref()));
                    };
                    etcd.scan_local_prefix(endpoint, prefix, visit).await?;
                }
            }
            CurrentData::Directory(dir) => {
                let uses = count_key_uses(&dir.db_path(), |_, _| Readability::Unknown)?;
                for (key_use, counts) in uses {
                    for prefix in counts.keys() {
                        add(prefix, key_use.key.clone());
                    }
                }
            }
        }
        Ok(keys_in_use)
    })
}

#[cfg(test)]
mod tests;
