//! Records of tests that did not run, kept in a file until the last test program prints them.
//!
//! All test programs of one `cargo test` are children of one process, whose id names the file. So
//! concurrent runs have separate files.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};

/// Directory of the records in `target/PROFILE`.
const RECORDS_DIRECTORY: &str = "not-run";
/// File with the records of the last completed run.
const LAST_RUN_FILE: &str = "last";

/// Record of a test that did not run, or only in part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SkippedTest {
    /// Missing program or right.
    pub what: String,
    /// Instructions to install it.
    pub remedy: String,
    /// Name of the test program, without cargo's hash.
    pub program: String,
    /// Name of the test.
    pub test: String,
}

/// Returns the records of this `cargo test`, sorted, and moves them to the file that
/// [`last_skipped_tests`] reads.
pub fn skipped_tests() -> Vec<SkippedTest> {
    let Some(file) = file() else { return Vec::new() };
    let text = fs::read_to_string(&file).unwrap_or_default();
    // A run without a record has no file.
    let _ = fs::remove_file(&file);
    let last = file.with_file_name(LAST_RUN_FILE);
    let written = last.parent().map_or(Ok(()), fs::create_dir_all);
    if let Err(error) = written.and_then(|()| fs::write(&last, &text)) {
        eprintln!("{}: {error}", last.display());
    }
    sorted(&text)
}

/// Returns the records of the last complete `cargo test` whose programs are in `directory`
/// (`target/PROFILE`).
///
/// # Errors
/// No run has completed yet.
pub fn last_skipped_tests(directory: &Path) -> std::io::Result<Vec<SkippedTest>> {
    fs::read_to_string(directory.join(RECORDS_DIRECTORY).join(LAST_RUN_FILE))
        .map(|text| sorted(&text))
}

fn sorted(text: &str) -> Vec<SkippedTest> {
    let mut notes: Vec<SkippedTest> = text.lines().filter_map(parse).collect();
    notes.sort();
    notes.dedup();
    notes
}

/// Adds a record of the running test. Each line is a single write, so that threads do not mix their
/// lines.
pub(crate) fn add(what: &str, remedy: &str) {
    let test = std::thread::current().name().unwrap_or("a thread of a test").to_owned();
    let line = format!("{what}\t{remedy}\t{}\t{test}\n", program());
    let written = file().map(|file| {
        if let Some(directory) = file.parent() {
            fs::create_dir_all(directory)?;
        }
        OpenOptions::new().create(true).append(true).open(file)?.write_all(line.as_bytes())
    });
    if !matches!(written, Some(Ok(()))) {
        eprintln!("the list of tests that did not run lacks this one: {written:?}");
    }
}

fn parse(line: &str) -> Option<SkippedTest> {
    let mut fields = line.split('\t').map(str::to_owned);
    let mut next = || fields.next();
    Some(SkippedTest { what: next()?, remedy: next()?, program: next()?, test: next()? })
}

/// Returns `target/PROFILE/not-run/PARENT`. Test programs are in `target/PROFILE/deps`.
fn file() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    Some(program.parent()?.parent()?.join(RECORDS_DIRECTORY).join(parent_id().to_string()))
}

/// Returns the name of this test program, without the dash and the hash that cargo appends.
fn program() -> String {
    let program = std::env::current_exe().unwrap_or_default();
    let stem = program.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    stem.rsplit_once('-').map_or(stem.clone(), |(name, _)| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_sorted_and_told_once() {
        let text = "zeppelin\tbuild one\tinterop\ta::test\nairship\tbuild one\tinterop\tb::test\n";
        let read = sorted(&text.repeat(2));
        let whats: Vec<&str> = read.iter().map(|note| note.what.as_str()).collect();
        assert_eq!(whats, ["airship", "zeppelin"]);
        assert_eq!((read[1].program.as_str(), read[1].test.as_str()), ("interop", "a::test"));
        assert_eq!(sorted("half a line\tof"), []);
        assert_eq!(program(), "mainstay_testing");
    }
}
