//! Settings of a remote store, from the environment and from the file of `--archive-config`.
//!
//! No error quotes a value, because it may be a secret.

use std::io;
use std::path::Path;

/// One setting.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    /// In lower case, as `object_store` wants it.
    pub(crate) name: String,
    pub(crate) value: String,
    /// `line N of FILE`, or `None` for a variable, which may belong to another program.
    pub(crate) line: Option<String>,
}

/// Returns the variables that begin with `prefix`, and then the lines of the file.
pub(crate) fn read(prefix: &str, file: Option<&Path>) -> io::Result<Vec<Setting>> {
    let variable = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        let name = name.to_str().filter(|name| name.starts_with(prefix))?.to_lowercase();
        // A Secret of Kubernetes that was made with `echo` ends with a newline.
        Some(Setting { name, value: value.to_str()?.trim().to_owned(), line: None })
    };
    let mut all: Vec<Setting> = std::env::vars_os().filter_map(variable).collect();
    if let Some(path) = file {
        let named = |error| io::Error::other(format!("{}: {error}", path.display()));
        let text = mainstay_env_os::read_file(path).map_err(named)?;
        all.extend(parse(&String::from_utf8_lossy(&text), path)?);
    }
    let last_endpoint =
        all.iter().rfind(|it| it.name.ends_with("endpoint") || it.name.ends_with("endpoint_url"));
    match last_endpoint.filter(|it| !url::Url::parse(&it.value).is_ok_and(|url| url.has_host())) {
        Some(Setting { name, line, .. }) => {
            let place = line.clone().unwrap_or_else(|| name.to_uppercase());
            Err(io::Error::other(format!(
                "{place} needs a URL such as https://s3.example.org:9000"
            )))
        }
        None => Ok(all),
    }
}

/// Reads lines `NAME=VALUE`, with the quotes and comments of a shell.
fn parse(text: &str, path: &Path) -> io::Result<Vec<Setting>> {
    let setting = |(number, line): (usize, &str)| {
        let place = format!("line {number} of {}", path.display());
        let wrong = || io::Error::other(format!("{place} does not have the form NAME=VALUE"));
        let (name, rest) = line.trim_start_matches("export ").split_once('=').ok_or_else(wrong)?;
        let value = value(rest).ok_or_else(wrong)?.to_owned();
        Ok(Setting { name: name.trim().to_lowercase(), value, line: Some(place) })
    };
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(setting).collect()
}

fn value(text: &str) -> Option<&str> {
    let Some(quote) = text.trim_start().chars().next().filter(|it| ['"', '\''].contains(it)) else {
        let comment = text.find(" #").into_iter().chain(text.find("\t#")).min();
        return Some(text[..comment.unwrap_or(text.len())].trim());
    };
    let (value, rest) = text.trim_start()[1..].split_once(quote)?;
    (rest.is_empty() || rest.trim_start().starts_with('#')).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_quotes_are_those_of_a_shell() {
        for (text, wanted) in [
            ("https://a   # for other servers than Amazon's", Some("https://a")),
            ("a#b", Some("a#b")),
            (" \"a # b\" # c", Some("a # b")),
            ("'{\"a\": 1}'", Some("{\"a\": 1}")),
            (" # nothing", Some("")),
            ("\"open", None),
            ("'a' b", None),
        ] {
            assert_eq!(value(text), wanted, "{text}");
        }
    }

    #[test]
    fn a_wrong_endpoint_is_named_by_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for wrong in ["localhost", "minio:9000", "127.0.0.1:9000", "http://a:90000"] {
            std::fs::write(&file, format!("# store\nAWS_ENDPOINT={wrong}\n")).unwrap();
            let error = read("NO_VARIABLE_", Some(file.path())).unwrap_err().to_string();
            assert!(error.starts_with("line 2 of ") && !error.contains(wrong), "{error}");
        }
    }
}
