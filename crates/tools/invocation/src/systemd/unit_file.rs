//! Collects the `[Service]` settings of a unit file and its drop-ins, as systemd.syntax(7) and
//! systemd.unit(5) describe them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result, bail};

use super::environment_file::ends_with_escape;
use super::words::{self, WHITESPACE};
use crate::Remark;

/// Directories with drop-ins, below and above the unit's own directory in precedence.
const VENDOR_DIRS: [&str; 2] = ["/usr/lib/systemd/system", "/usr/local/lib/systemd/system"];
const ADMINISTRATOR_DIRS: [&str; 2] = ["/run/systemd/system", "/etc/systemd/system"];

/// A unit's settings, which are not yet split or expanded.
pub(super) struct UnitFile {
    /// The file name, from which specifiers take their values.
    name: String,
    settings: BTreeMap<String, Vec<Setting>>,
    /// The lines that are not settings.
    pub(super) ignored: Vec<Remark>,
}

pub(super) struct Setting {
    path: PathBuf,
    line: usize,
    value: String,
}

impl Setting {
    pub(super) fn remark(&self, text: impl Into<String>) -> Remark {
        Remark::at_line(&self.path, self.line, text)
    }
}

impl UnitFile {
    pub(super) fn read(path: &Path) -> Result<UnitFile> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let drop_ins = list_drop_ins(path, &name)?;
        let mut unit = UnitFile { name, settings: BTreeMap::new(), ignored: Vec::new() };
        for path in [path.to_owned()].into_iter().chain(drop_ins) {
            let text = read_as_systemd(&path).with_context(|| path.display().to_string())?;
            unit.add_settings(&path, &text)?;
        }
        Ok(unit)
    }

    fn add_settings(&mut self, path: &Path, text: &str) -> Result<()> {
        let mut is_in_service = false;
        for (line, text) in join_continued_lines(text.trim_start_matches('\u{feff}')) {
            let text = text.trim_matches(WHITESPACE);
            let remark = |text| Remark::at_line(path, line, text);
            let setting = text.split_once('=').map(|(key, value)| {
                (key.trim_end_matches(WHITESPACE), value.trim_start_matches(WHITESPACE))
            });

            match setting {
                _ if text.is_empty() => {}
                _ if text.starts_with('[') && text.ends_with(']') => {
                    is_in_service = text == "[Service]";
                }
                _ if text.starts_with('[') => bail!(remark("the section's header is invalid")),
                _ if text.starts_with(".include") => {
                    bail!(remark("the effect of .include depends on the version of systemd"));
                }
                Some((key, value)) if is_key(key) && is_in_service => {
                    let settings = self.settings.entry(key.to_owned()).or_default();
                    settings.push(Setting { path: path.to_owned(), line, value: value.to_owned() });
                    // An empty value discards the earlier ones.
                    if value.is_empty() {
                        settings.clear();
                    }
                }
                Some((key, _)) if is_key(key) => {}
                _ => self.ignored.push(remark("systemd ignores this line, which is no setting")),
            }
        }
        Ok(())
    }

    pub(super) fn settings(&self, key: &str) -> &[Setting] {
        self.settings.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the value of a setting that takes no quotes.
    pub(super) fn text(&self, setting: &Setting) -> Result<String> {
        self.expand_specifiers(&setting.value).map_err(|error| locate(setting, &error))
    }

    /// Returns the words of a setting that takes quotes.
    pub(super) fn words(&self, setting: &Setting) -> Result<Vec<String>> {
        let words = words::split_setting(&setting.value).and_then(|words| {
            words.iter().map(|word| self.expand_specifiers(word)).collect::<Result<Vec<_>>>()
        });
        words.map_err(|error| locate(setting, &error))
    }

    /// Returns the words of `ExecStart=`, whose variables are not yet expanded.
    pub(super) fn command(&self) -> Result<Vec<String>> {
        match self.settings("ExecStart") {
            [] => bail!("the unit has no ExecStart"),
            [setting] => self.words(setting),
            [_, second, ..] => bail!(second.remark("systemd refuses a second ExecStart")),
        }
    }

    fn expand_specifiers(&self, mut text: &str) -> Result<String> {
        let mut expanded = String::new();
        while let Some((before, after)) = text.split_once('%') {
            expanded += before;
            let mut chars = after.chars();
            match chars.next() {
                Some('%') | None => expanded.push('%'),
                Some(letter) if letter.is_ascii_alphanumeric() => {
                    let value = self.look_up_specifier(letter);
                    expanded += &value.with_context(|| format!("%{letter} is unknown here"))?;
                }
                Some(other) => expanded.extend(['%', other]),
            }
            text = chars.as_str();
        }
        Ok(expanded + text)
    }

    /// Knows the specifiers that follow from the file's name or from this host. A guess at any other
    /// could select the settings of another member.
    fn look_up_specifier(&self, letter: char) -> Option<String> {
        let stem = self.name.strip_suffix(".service");
        let prefix_and_instance = stem.map(|stem| stem.split_once('@').unwrap_or((stem, "")));
        let is_template = stem.is_some_and(|stem| stem.ends_with('@'));
        let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();

        match letter {
            'H' => Some(host_name),
            'l' => host_name.split('.').next().map(str::to_owned),
            'm' => fs::read_to_string("/etc/machine-id").ok().map(|id| id.trim().to_owned()),
            'p' => prefix_and_instance.map(|(prefix, _)| prefix.to_owned()),
            'i' if !is_template => prefix_and_instance.map(|(_, instance)| instance.to_owned()),
            'N' if !is_template => stem.map(str::to_owned),
            _ => None,
        }
    }
}

fn locate(setting: &Setting, error: &anyhow::Error) -> anyhow::Error {
    setting.remark(error.to_string()).into()
}

fn is_key(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_uppercase())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

/// Reads a file without repairing its encoding or line endings, because systemd does not either.
pub(super) fn read_as_systemd(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    if bytes.contains(&0) {
        return Err(io::Error::other("systemd reads only UTF-8, and this file is not"));
    }
    // A comment may have any encoding.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns each logical line with the number of its first line, and without comments.
fn join_continued_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::new();
    let mut unfinished_line = None;
    for (index, line) in text.lines().enumerate() {
        for part in line.split('\r') {
            if part.trim_start_matches(WHITESPACE).starts_with(['#', ';']) {
                continue;
            }
            let (_, joined) = unfinished_line.get_or_insert((index + 1, String::new()));
            *joined += part;
            if ends_with_escape(part) {
                joined.pop();
                joined.push(' ');
            } else {
                lines.extend(unfinished_line.take());
            }
        }
    }
    lines.extend(unfinished_line);
    lines
}

/// Returns the drop-ins that apply to a unit, in their order.
fn list_drop_ins(unit_path: &Path, name: &str) -> Result<Vec<PathBuf>> {
    let Some(stem) = name.strip_suffix(".service") else { return Ok(Vec::new()) };
    let own_dir = unit_path.parent().unwrap_or(Path::new(""));
    let vendor_dirs = VENDOR_DIRS.map(Path::new);
    let dirs = [&vendor_dirs[..], &[own_dir], &ADMINISTRATOR_DIRS.map(Path::new)].concat();

    // Those of `etcd-.service` apply to `etcd-events.service`, and a template's to its instances.
    let (prefix, instance) = stem.split_at(stem.find('@').map_or(stem.len(), |index| index + 1));
    let mut stems = Vec::from_iter(prefix.match_indices('-').map(|(index, _)| &prefix[..=index]));
    stems.extend((!instance.is_empty()).then_some(prefix));
    stems.push(stem);

    let mut drop_in_dirs = Vec::from_iter(dirs.iter().map(|dir| dir.join("service.d")));
    for dir in dirs {
        drop_in_dirs.extend(stems.iter().map(|stem| dir.join(format!("{stem}.service.d"))));
    }

    // Of the files with the same name, only the last one counts.
    let mut files = BTreeMap::new();
    for dir in drop_in_dirs {
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result.with_context(|| dir.display().to_string())?,
        };
        for entry in entries {
            let entry = entry?;
            files.insert(entry.file_name().to_string_lossy().into_owned(), entry.path());
        }
    }
    files.retain(|name, _| name.ends_with(".conf") && !name.starts_with('.'));
    Ok(files.into_values().collect())
}
