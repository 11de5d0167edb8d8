//! Records skipped tests in a file, so that the last test binary can print them all.
//!
//! The file is named after the ID of the parent process, which all test binaries of one
//! `cargo test` share. Concurrent runs therefore use separate files.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};

/// Subdirectory of `target/PROFILE` that holds the record files.
const RECORDS_DIRECTORY: &str = "not-run";
/// File with the records of the last completed run.
const LAST_RUN_FILE: &str = "last";

/// A test that was skipped, entirely or in part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SkippedTest {
    /// The binary or privilege that was missing.
    pub prerequisite: String,
    /// Instructions for obtaining the prerequisite.
    pub remedy: String,
    /// Name of the test binary, without Cargo's hash suffix.
    pub binary: String,
    /// Name of the test.
    pub test: String,
}

/// Returns the records of this `cargo test`, sorted, and moves them to the file that
/// [`last_skipped_tests`] reads.
pub fn take_skipped_tests() -> Vec<SkippedTest> {
    let Some(path) = records_path() else { return Vec::new() };
    // The file does not exist if no test was skipped.
    let contents = fs::read_to_string(&path).unwrap_or_default();
    let _ = fs::remove_file(&path);

    let last_run_path = path.with_file_name(LAST_RUN_FILE);
    let write_result =
        create_parent_directory(&last_run_path).and_then(|()| fs::write(&last_run_path, &contents));
    if let Err(error) = write_result {
        eprintln!("{}: {error}", last_run_path.display());
    }
    parse_records(&contents)
}

/// Returns the records of the last complete `cargo test` whose binaries are in `directory`
/// (`target/PROFILE`).
///
/// # Errors
/// Fails if the records cannot be read, for example because no run has completed yet.
pub fn last_skipped_tests(directory: &Path) -> std::io::Result<Vec<SkippedTest>> {
    fs::read_to_string(directory.join(RECORDS_DIRECTORY).join(LAST_RUN_FILE))
        .map(|contents| parse_records(&contents))
}

/// Parses a record file into a sorted list without duplicates. Incomplete lines are ignored.
fn parse_records(contents: &str) -> Vec<SkippedTest> {
    let mut records: Vec<SkippedTest> = contents.lines().filter_map(parse_record).collect();
    records.sort();
    records.dedup();
    records
}

/// Records the current test as skipped.
pub(crate) fn record_current_test(prerequisite: &str, remedy: &str) {
    let test_name = std::thread::current().name().unwrap_or("a thread of a test").to_owned();
    let line = format!("{prerequisite}\t{remedy}\t{}\t{test_name}\n", test_binary_name());

    let write_result = records_path().map(|path| append_line(&path, &line));
    if !matches!(write_result, Some(Ok(()))) {
        eprintln!("failed to record this test as skipped: {write_result:?}");
    }
}

/// Appends `line` in a single write, so that the lines of concurrent tests do not interleave.
fn append_line(path: &Path, line: &str) -> std::io::Result<()> {
    create_parent_directory(path)?;
    OpenOptions::new().create(true).append(true).open(path)?.write_all(line.as_bytes())
}

fn create_parent_directory(path: &Path) -> std::io::Result<()> {
    match path.parent() {
        Some(directory) => fs::create_dir_all(directory),
        None => Ok(()),
    }
}

fn parse_record(line: &str) -> Option<SkippedTest> {
    let mut fields = line.split('\t').map(str::to_owned);
    let mut next_field = || fields.next();
    Some(SkippedTest {
        prerequisite: next_field()?,
        remedy: next_field()?,
        binary: next_field()?,
        test: next_field()?,
    })
}

/// Returns `target/PROFILE/not-run/<parent PID>`. Test binaries are in `target/PROFILE/deps`.
fn records_path() -> Option<PathBuf> {
    let executable = std::env::current_exe().ok()?;
    Some(executable.parent()?.parent()?.join(RECORDS_DIRECTORY).join(parent_id().to_string()))
}

/// Returns the name of this test binary, without the hash suffix that Cargo appends.
fn test_binary_name() -> String {
    let executable = std::env::current_exe().unwrap_or_default();
    let stem = executable.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    stem.rsplit_once('-').map_or(stem.clone(), |(name, _)| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_test_records_are_sorted_and_deduplicated() {
        let contents =
            "zeppelin\tbuild one\tinterop\ta::test\nairship\tbuild one\tinterop\tb::test\n";
        let records = parse_records(&contents.repeat(2));
        let prerequisites: Vec<&str> =
            records.iter().map(|record| record.prerequisite.as_str()).collect();
        assert_eq!(prerequisites, ["airship", "zeppelin"]);
        assert_eq!((records[1].binary.as_str(), records[1].test.as_str()), ("interop", "a::test"));
    }

    #[test]
    fn incomplete_skipped_test_record_is_ignored() {
        assert_eq!(parse_records("half a line\tof"), []);
    }

    #[test]
    fn test_binary_name_omits_cargo_hash() {
        assert_eq!(test_binary_name(), "mainstay_testing");
    }
}
