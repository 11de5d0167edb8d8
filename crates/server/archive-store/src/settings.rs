//! Settings of a remote store, from the environment and the `--archive-config` file.
//!
//! No error quotes a value, because it may be a secret.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mainstay_user_files::text;

/// The settings that name a file of CAs. They are ours, because `object_store` has none.
const CA_FILE_SETTINGS: [&str; 2] = ["aws_ca_bundle", "ssl_cert_file"];

/// A configuration option for `object_store`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoreSetting {
    /// The name in lower case, as `object_store` expects.
    pub(crate) name: String,
    pub(crate) value: String,
    /// `line N of FILE`, or `None` for an environment variable.
    pub(crate) line: Option<String>,
}

impl StoreSetting {
    /// Parses the name as one of the library's keys. Returns `None` for an unknown environment
    /// variable, which may be meant for another tool.
    pub(crate) fn parse_name<Key: FromStr>(&self) -> io::Result<Option<Key>> {
        match (self.name.parse(), &self.line) {
            (Ok(key), _) => Ok(Some(key)),
            (Err(_), None) => Ok(None),
            (Err(_), Some(line)) => {
                Err(io::Error::other(format!("{line} is not a valid setting for this store")))
            }
        }
    }
}

/// Removes the settings that name a file of CAs, and returns the last one unless it is empty.
pub(crate) fn take_ca_file(settings: &mut Vec<StoreSetting>) -> Option<PathBuf> {
    let names_ca_file = |setting: &mut StoreSetting| CA_FILE_SETTINGS.contains(&&*setting.name);
    let setting = settings.extract_if(.., names_ca_file).last()?;
    (!setting.value.is_empty()).then(|| setting.value.into())
}

/// Returns the environment variables that start with `prefix`, followed by the settings in `file`.
pub(crate) fn read_settings(prefix: &str, file: Option<&Path>) -> io::Result<Vec<StoreSetting>> {
    let parse_variable = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        let name = name.to_str().filter(|name| name.starts_with(prefix))?.to_lowercase();
        // Trim the value, because a Kubernetes Secret created with `echo` has a trailing newline.
        Some(StoreSetting { name, value: value.to_str()?.trim().to_owned(), line: None })
    };

    let mut settings: Vec<StoreSetting> = std::env::vars_os().filter_map(parse_variable).collect();
    if let Some(path) = file {
        let add_path_to_error = |error| io::Error::other(format!("{}: {error}", path.display()));
        let contents = mainstay_env_os::read_file(path).map_err(add_path_to_error)?;
        settings.extend(parse_settings(&text::decode_lossy(&contents), path)?);
    }

    let last_endpoint = settings.iter().rfind(|setting| {
        setting.name.ends_with("endpoint") || setting.name.ends_with("endpoint_url")
    });
    if let Some(StoreSetting { name, value, line }) = last_endpoint
        && !url::Url::parse(value).is_ok_and(|url| url.has_host())
    {
        let location = line.clone().unwrap_or_else(|| name.to_uppercase());
        return Err(io::Error::other(format!(
            "{location} needs a URL such as https://s3.example.org:9000"
        )));
    }
    Ok(settings)
}

/// Parses `NAME=VALUE` lines with shell-style quotes and comments.
fn parse_settings(text: &str, path: &Path) -> io::Result<Vec<StoreSetting>> {
    let parse_line = |(line_number, line): (usize, &str)| {
        let location = format!("line {line_number} of {}", path.display());
        let syntax_error =
            || io::Error::other(format!("{location} does not have the form NAME=VALUE"));
        let (name, raw_value) =
            line.trim_start_matches("export ").split_once('=').ok_or_else(syntax_error)?;
        let value = parse_value(raw_value).ok_or_else(syntax_error)?.to_owned();
        Ok(StoreSetting { name: name.trim().to_lowercase(), value, line: Some(location) })
    };

    let numbered_lines = (1..).zip(text.lines().map(str::trim));
    numbered_lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(parse_line)
        .collect()
}

/// Strips quotes and a trailing comment. Returns `None` if the quoting is invalid.
fn parse_value(text: &str) -> Option<&str> {
    let Some(quote) = text.trim_start().chars().next().filter(|c| ['"', '\''].contains(c)) else {
        let comment_start = text.find(" #").into_iter().chain(text.find("\t#")).min();
        return Some(text[..comment_start.unwrap_or(text.len())].trim());
    };
    let (value, rest) = text.trim_start()[1..].split_once(quote)?;
    (rest.is_empty() || rest.trim_start().starts_with('#')).then_some(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn setting_survives_every_way_of_writing_it(
            value in "[A-Za-z0-9/+=:.$-][A-Za-z0-9/+=:.$#-]{0,20}",
            start in "\u{feff}?(# keys\r?\n)? ?(export )?",
            equals in " ?= ?",
            quote in "['\"]?",
            end in "([ \t]#[ -~]{0,9})? ?(\r?\n)?",
        ) {
            let saved = format!("{start}AWS_TOKEN{equals}{quote}{value}{quote}{end}");
            let settings = parse_settings(&text::decode_lossy(saved.as_bytes()), Path::new("f"))?;
            let pairs = Vec::from_iter(settings.iter().map(|found| (&*found.name, &found.value)));
            prop_assert_eq!(pairs, [("aws_token", &value)]);
        }

        #[test]
        fn arbitrary_settings_do_not_panic(text in "[a=é'\"# \t\n\u{a0}]{0,12}") {
            let _ = parse_settings(&text, Path::new("f"));
        }
    }

    #[test]
    fn setting_value_parser_strips_shell_quotes_and_comments() {
        for (text, expected) in [
            ("https://a   # for other servers than Amazon's", Some("https://a")),
            ("a#b", Some("a#b")),
            (" \"a # b\" # c", Some("a # b")),
            ("'{\"a\": 1}'", Some("{\"a\": 1}")),
            (" # nothing", Some("")),
            ("\"open", None),
            ("'a' b", None),
        ] {
            assert_eq!(parse_value(text), expected, "{text}");
        }
    }

    #[test]
    fn invalid_endpoint_error_reports_line_but_not_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for endpoint in ["localhost", "minio:9000", "127.0.0.1:9000", "http://a:90000"] {
            std::fs::write(&file, format!("# store\nAWS_ENDPOINT={endpoint}\n")).unwrap();
            let error = read_settings("NO_VARIABLE_", Some(file.path())).unwrap_err().to_string();
            assert!(error.starts_with("line 2 of ") && !error.contains(endpoint), "{error}");
        }
    }
}
