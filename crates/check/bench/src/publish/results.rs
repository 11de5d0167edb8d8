//! The files from which an interrupted report resumes.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::measure::figures::Figures;
use crate::options::ReportArgs;

/// What a report measures, where, and when it began.
#[derive(Serialize, Deserialize)]
pub(super) struct Provenance {
    pub(super) commit: String,
    pub(super) date: String,
    pub(super) mainstay_version: String,
    pub(super) etcd_version: String,
    pub(super) cpu_count: usize,
    pub(super) cpu_model: String,
}

impl Provenance {
    /// Keeps the values of the first attempt, because the checkout may have moved on since.
    pub(super) fn load_or_create(
        directory: &Path,
        args: &ReportArgs,
    ) -> anyhow::Result<Provenance> {
        let path = directory.join("provenance.json");
        let mut provenance = match load(&path) {
            Some(provenance) => provenance,
            None => Provenance::collect(args)?,
        };
        if let Some(commit) = &args.commit {
            provenance.commit.clone_from(commit);
        }
        save(&path, &provenance)?;
        Ok(provenance)
    }

    fn collect(args: &ReportArgs) -> anyhow::Result<Provenance> {
        let read_version = |binary: &Path, field| {
            find_field(&read_output(Command::new(binary).arg("--version"))?, field)
                .with_context(|| format!("{} does not print {field:?}", binary.display()))
        };
        let describe_args = ["describe", "--always", "--dirty", "--exclude=*"];
        let cpu_info = fs::read_to_string("/proc/cpuinfo")?;

        Ok(Provenance {
            commit: read_output(Command::new("git").args(describe_args))?,
            date: read_output(Command::new("date").args(["-u", "+%F"]))?,
            mainstay_version: read_version(&args.ours, "Mainstay Version")?,
            etcd_version: read_version(&args.theirs, "etcd Version")?,
            cpu_count: std::thread::available_parallelism()?.get(),
            cpu_model: find_field(&cpu_info, "model name")
                .unwrap_or_else(|| std::env::consts::ARCH.to_owned()),
        })
    }
}

/// The figures of a section, and the command that measured them.
#[derive(Serialize, Deserialize)]
pub(super) struct SectionResult {
    pub(super) command_line: String,
    pub(super) figures: Figures,
}

impl SectionResult {
    /// Returns the saved result, unless it is missing, incomplete or from another command.
    pub(super) fn load(path: &Path, command_line: &str) -> Option<SectionResult> {
        load::<SectionResult>(path).filter(|result| result.command_line == command_line)
    }

    pub(super) fn create(
        path: &Path,
        command_line: String,
        figures: Figures,
    ) -> anyhow::Result<SectionResult> {
        let result = SectionResult { command_line, figures };
        save(path, &result)?;
        Ok(result)
    }
}

fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn save(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    fs::write(path, serde_json::to_vec_pretty(value)?).with_context(|| path.display().to_string())
}

fn read_output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the value from the first line of the form `name: value`.
fn find_field(text: &str, name: &str) -> Option<String> {
    let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
    Some(value.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_result_is_reused_only_for_same_command() {
        let directory = mainstay_testing::TestDirectory::new("bench-results");
        let path = directory.path().join("section.json");
        SectionResult::create(&path, "bench bulk".into(), Figures::default()).unwrap();

        assert!(SectionResult::load(&path, "bench bulk").is_some());
        assert!(SectionResult::load(&path, "bench bulk --keys 1").is_none());
    }
}
