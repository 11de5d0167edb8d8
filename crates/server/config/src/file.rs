//! Reads the configuration file, YAML or JSON (which is a subset of YAML).
//!
//! As in etcd, keys are case-insensitive, and an unknown key does not stop the member, unless it is
//! meant to require client certificates. Unlike etcd, we warn of everything that has no effect.

mod node;
mod value;

use std::collections::BTreeSet;
use std::fmt::Display;

use mainstay_user_files::yaml::{self, Document, YamlError, printable_name};

use crate::renamed_flags::{RemovedFlag, find_removed, find_renamed};
use crate::settings::{FlagValues, renamed_flag_type};
use crate::table::{self, FlagSpec, FlagType};
use crate::{ConfigNotice, InvalidConfig, client_certs};
use node::{Entries, Entry, Node};
use value::{FileValue, FileValueError};

/// Parses the contents of a configuration file.
///
/// # Errors
///
/// Fails if the document is not a YAML map, has an invalid value, or enables the v2 proxy.
pub(crate) fn parse_config_file(
    text: &str,
    notices: &mut Vec<ConfigNotice>,
) -> Result<FlagValues, InvalidConfig> {
    let file: Document<Node> = yaml::parse_unmerged(text)
        .map_err(|error| InvalidConfig(format!("error parsing the configuration file: {error}")))?;
    notices.extend(file.unread.iter().map(warning));

    let mut reader =
        FileReader { file: &file, notices, settings: FlagValues::default(), unknown: Vec::new() };
    match &file.value {
        Node::Null => {}
        Node::Map(entries) => reader.read_section("", entries)?,
        _ => return Err(InvalidConfig("the configuration file is not a map of keys".to_owned())),
    }

    for (section, entry) in reader.unknown {
        check_misplaced_restriction(&reader.settings, &section, entry)?;
    }
    Ok(reader.settings)
}

/// Collects the settings of a file.
struct FileReader<'a> {
    file: &'a Document<Node>,
    notices: &'a mut Vec<ConfigNotice>,
    settings: FlagValues,
    /// The entries that set nothing, each with its section.
    unknown: Vec<(String, &'a Entry)>,
}

impl<'a> FileReader<'a> {
    /// Reads a map. `section` is its path with a final dot, or is empty for the top level.
    fn read_section(&mut self, section: &str, entries: &'a Entries) -> Result<(), InvalidConfig> {
        let mut seen_keys = BTreeSet::new();
        // Of keys that differ only in case, the greatest comes last and wins, as in etcd.
        for (key, entry) in entries {
            let key = key.to_ascii_lowercase();
            self.read_entry(section, &key, entry)?;
            if !seen_keys.insert(key) {
                self.warn(
                    entry,
                    format!("the key {} is repeated", printable_name(&entry.key.value)),
                );
            }
        }
        Ok(())
    }

    fn read_entry(
        &mut self,
        section: &str,
        key: &str,
        entry: &'a Entry,
    ) -> Result<(), InvalidConfig> {
        let path = format!("{section}{key}");
        let value = FileValue { file: self.file, node: &entry.value };
        let value_error = |error: FileValueError| invalid(entry, format!("{path}: {error}"));
        let is_null = matches!(entry.value.value, Node::Null);

        if key.contains('.') {
            // A dotted key is no substitute for a section.
            self.skip_unknown(section, entry)?;
        } else if let Some(flag) = table::all_flags().find(|flag| flag.yaml_path == Some(&path)) {
            if !is_null {
                self.set(flag, value).map_err(value_error)?;
            }
        } else if let Some(renamed_flag) = find_renamed(&path) {
            if !is_null {
                let value = value.convert(renamed_flag_type(renamed_flag)).map_err(value_error)?;
                self.settings.set_renamed(renamed_flag, value);
            }
        } else if let Some(removed_flag) = find_removed(&path) {
            self.skip_removed(removed_flag, entry)?;
        } else if is_section(&path) {
            match &entry.value.value {
                Node::Null => {}
                Node::Map(entries) => self.read_section(&format!("{path}."), entries)?,
                _ => return Err(value_error(FileValueError::WrongType("a map of keys"))),
            }
        } else {
            self.skip_unknown(section, entry)?;
        }
        Ok(())
    }

    fn set(&mut self, flag: &'static FlagSpec, value: FileValue<'_>) -> Result<(), FileValueError> {
        // etcd reads these lists, and those of URLs, from a comma-separated string. An empty one
        // means the default.
        let is_joined_list = matches!(flag.name, "cors" | "host-whitelist");
        let is_empty = matches!(&value.node.value, Node::Text(text) if text.is_empty());
        if is_empty && (is_joined_list || flag.kind == FlagType::Urls) {
            return Ok(());
        }

        let value =
            if is_joined_list { value.parse_as_flag(flag.kind) } else { value.convert(flag.kind) };
        self.settings.set(flag, value?);
        Ok(())
    }

    fn skip_removed(&mut self, flag: &RemovedFlag, entry: &Entry) -> Result<(), InvalidConfig> {
        // etcd's sample file still contains removed keys, with empty values or "off".
        if entry.value.value.is_off() {
            return Ok(());
        }

        // YAML reads an unquoted `on` as true.
        flag.reject_v2_proxy(match &entry.value.value {
            Node::Text(mode) => mode,
            _ => "on",
        })?;
        self.warn(entry, format!("{} is not used: {}", flag.name, flag.advice));
        Ok(())
    }

    fn skip_unknown(&mut self, section: &str, entry: &'a Entry) -> Result<(), InvalidConfig> {
        // Our parser joins such a comment and the quoted key in the next line. etcd's fails.
        let key = &entry.key.value;
        if key.starts_with("//") && key.ends_with('"') {
            return Err(invalid(entry, "// does not start a comment; use #"));
        }

        let advice = match table::find(key).map(|flag| flag.yaml_path) {
            Some(Some(path)) => format!("; its place is {path}"),
            Some(None) => "; it can only be a flag".to_owned(),
            None => String::new(),
        };
        let name = printable_name(key);
        self.warn(entry, format!("the unknown key {section}{name} is ignored{advice}"));
        self.unknown.push((section.to_owned(), entry));
        Ok(())
    }

    fn warn(&mut self, entry: &Entry, message: String) {
        self.notices.push(warning(&YamlError::at(&entry.key, message)));
    }
}

/// Returns whether some flag has its key inside the map at `path`.
fn is_section(path: &str) -> bool {
    let mut remainders = table::all_flags().filter_map(|flag| flag.yaml_path?.strip_prefix(path));
    remainders.any(|remainder| remainder.starts_with('.'))
}

/// Checks that neither an unknown entry nor anything inside it is meant to restrict clients.
fn check_misplaced_restriction(
    settings: &FlagValues,
    section: &str,
    entry: &Entry,
) -> Result<(), InvalidConfig> {
    let path = format!("{section}{}", entry.key.value.to_ascii_lowercase());
    if !entry.value.value.is_off() {
        client_certs::check_ignored_key(settings, &path)?;
    }

    if let Node::Map(entries) = &entry.value.value {
        for inner_entry in entries.values() {
            check_misplaced_restriction(settings, &format!("{path}."), inner_entry)?;
        }
    }
    Ok(())
}

fn warning(problem: &YamlError) -> ConfigNotice {
    ConfigNotice::warn(format!("configuration file: {problem}"))
}

fn invalid(entry: &Entry, cause: impl Display) -> InvalidConfig {
    InvalidConfig(format!("configuration file: {}", YamlError::at(&entry.key, cause)))
}
