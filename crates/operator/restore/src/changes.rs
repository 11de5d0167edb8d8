//! Shows what a restore would change. Whatever goes wrong here costs one line, and never the restore.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_client::Client;
use mainstay_diff::{State, find_member_db, new_progress_bar, summarize};
use mainstay_kube_objects::printable;
use mainstay_types::shell_quote;

use crate::{BackupSource, CurrentData, MemberDir, check_space};

/// The timeout of each request to a member.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// A comparison of the current data with what would replace it.
pub struct ChangePreview<'a> {
    /// The snapshot or the data directory that would be restored.
    pub restored: &'a Path,
    /// Where the current data is, if there is any.
    pub current: Option<&'a CurrentData>,
    /// The highest revision that any member is known to have reached.
    pub newest_revision: i64,
    /// A directory for temporary copies.
    pub scratch_dir: &'a Path,
}

impl ChangePreview<'_> {
    /// Returns the summary, followed by `details`, which says how to see the rest. If there can be no
    /// summary, returns one line that says why.
    pub fn describe(&self, details: &str) -> String {
        match self.compare() {
            Ok(summary) => format!("{summary}\n{details}"),
            Err(error) => format!(
                "Warning: what the restore changes is unknown: {}.",
                printable(format!("{error:#}").as_bytes())
            ),
        }
    }

    /// Returns the summary, which starts with what it compares.
    fn compare(&self) -> Result<String> {
        let current = self.current.context("there is no readable current data")?;
        let restored_path = self.restored.to_owned();
        let scratch_dir = self.scratch_dir.to_owned();
        let newest_revision = self.newest_revision;
        let progress = new_progress_bar();
        progress.set_message("Comparing with the current data");
        let thread_progress = progress.clone();

        let result = current.read_in_time(async move |current| {
            let open = |path: &Path| {
                check_space_for_copy(path, &scratch_dir)?;
                State::open(path, None, &scratch_dir, &thread_progress)
            };
            let current_state = match current {
                CurrentData::Member { endpoint, options } => {
                    let client = Client::connect(endpoint, options).await?;
                    State::connect(client, None, b"", CALL_TIMEOUT).await?
                }
                CurrentData::Directory(dir) => {
                    ensure!(
                        dir.check_unused().is_ok(),
                        "the member is running, but does not answer or requires ETCDCTL_USER"
                    );
                    open(dir.path()).context("the current data cannot be read")?
                }
            };
            let summary =
                summarize(&current_state, &open(&restored_path)?, &thread_progress).await?;
            let subject = describe_state(&current_state, newest_revision);
            Ok(format!("Compared with {subject}: {}", summary.to_brief_text()))
        });
        progress.finish_and_clear();
        result
    }
}

fn describe_state(current: &State, newest_revision: i64) -> String {
    match &current.warning {
        _ if current.revision < newest_revision => {
            format!("revision {}, which lacks the last writes", current.revision)
        }
        Some(warning) => format!("the current data ({warning})"),
        None => "the current data".to_owned(),
    }
}

/// A data directory is copied to apply its log, which must not fill the disk of a running member.
fn check_space_for_copy(path: &Path, scratch_dir: &Path) -> Result<()> {
    let Some(db_path) = find_member_db(path) else { return Ok(()) };
    let free_bytes = MemberDir::new(scratch_dir).free_bytes();
    check_space("a copy", free_bytes, fs::metadata(db_path)?.len())
}

impl BackupSource {
    /// Returns the command that compares this source with the `current` data, given the command
    /// `etcdctl` with the flags that reach the cluster.
    pub fn format_diff_command(&self, etcdctl: &str, current: Option<&CurrentData>) -> String {
        let mut words = vec![etcdctl.to_owned(), "diff".to_owned()];
        if let Some(CurrentData::Directory(dir)) = current {
            words.push(shell_quote(dir.path()));
        }
        match self {
            // A relative path could be one of the command's own words, such as `archive`.
            BackupSource::File(path) => {
                words.push(shell_quote(std::path::absolute(path).as_ref().unwrap_or(path)));
            }
            BackupSource::Archive { url, point } => {
                words.push(shell_quote(url));
                words.extend(point.to_args().iter().map(shell_quote));
            }
            _ => words.extend(self.find_member().map(|dir| shell_quote(dir.path()))),
        }
        words.join(" ")
    }
}

impl CurrentData {
    /// Returns the command `etcdctl` with the flags that reach this data.
    pub fn format_etcdctl(&self) -> String {
        let CurrentData::Member { endpoint, options } = self else { return "etcdctl".to_owned() };
        let mut command = format!("etcdctl --endpoints {}", shell_quote(endpoint));
        if let Some(ca_file) = &options.ca_file {
            command += &format!(" --cacert {}", shell_quote(ca_file));
        }
        if let Some((cert_file, key_file)) = &options.cert_and_key_files {
            command +=
                &format!(" --cert {} --key {}", shell_quote(cert_file), shell_quote(key_file));
        }
        if options.skip_verify {
            command += " --insecure-skip-tls-verify";
        }
        command
    }
}
