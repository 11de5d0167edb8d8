//! The table of long checks. `.ci/evidence.yaml` describes its fields.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use regex::RegexBuilder;
use serde::{Deserialize, Serialize};

/// The checks, and the text around them on the page.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckTable {
    pub(super) introduction: String,
    /// What no check covers.
    pub(super) gaps: String,
    /// How to repeat a check.
    pub(super) instructions: String,
    /// For each requirement, a shell command that succeeds if the machine meets it.
    pub(super) requirements: BTreeMap<String, String>,
    pub(super) sections: Vec<Section<Check>>,
}

/// A group of checks under one heading.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Section<C> {
    pub(super) title: String,
    /// Who has written the tests.
    pub(super) authors: String,
    pub(super) text: String,
    pub(super) checks: Vec<C>,
}

/// A long check, and how to run it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Check {
    pub(super) name: String,
    pub(super) claim: String,
    pub(super) command: String,
    /// Keys of [`CheckTable::requirements`].
    #[serde(default)]
    pub(super) needs: Vec<String>,
    /// For each unit of work, a regular expression that finds it in the output.
    work: BTreeMap<String, String>,
    /// If there are paths here, a pass counts for later versions until one of them changes.
    #[serde(default)]
    pub(super) repeat_if_changed: Vec<String>,
}

/// What the page shows of a [`Check`].
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckRow {
    pub(super) name: String,
    pub(super) claim: String,
    pub(super) command: String,
}

/// An amount of work, such as 500 kills.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct WorkAmount {
    pub(super) count: u64,
    pub(super) unit: String,
}

impl CheckTable {
    /// Reads and validates the table, so that a mistake does not surface after hours of checks.
    pub(super) fn load(path: &Path) -> anyhow::Result<CheckTable> {
        let describe_path = || path.display().to_string();
        let text = fs::read_to_string(path).with_context(describe_path)?;
        let table: CheckTable = serde_saphyr::from_str(&text).with_context(describe_path)?;
        table.validate().with_context(describe_path)?;
        Ok(table)
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &Check> {
        self.sections.iter().flat_map(|section| &section.checks)
    }

    fn validate(&self) -> anyhow::Result<()> {
        let mut names = BTreeSet::new();
        for check in self.checks() {
            let name = &check.name;
            ensure!(names.insert(name), "two checks are named {name}");
            ensure!(!check.count_work("")?.is_empty(), "{name} has no unit of work");
            for requirement in &check.needs {
                let is_defined = self.requirements.contains_key(requirement);
                ensure!(is_defined, "{name} needs {requirement}, which is not a requirement");
            }
        }
        Ok(())
    }
}

impl Check {
    pub(super) fn row(&self) -> CheckRow {
        CheckRow {
            name: self.name.clone(),
            claim: self.claim.clone(),
            command: self.command.clone(),
        }
    }

    /// Counts the work that `log` shows. A match counts as the number in its first group, or as
    /// one if it has no group.
    pub(super) fn count_work(&self, log: &str) -> anyhow::Result<Vec<WorkAmount>> {
        let mut amounts = Vec::new();
        for (unit, pattern) in &self.work {
            let describe_pattern = || format!("the pattern for {unit} of {}", self.name);
            let regex = RegexBuilder::new(pattern).multi_line(true).build();
            let mut count = 0;
            for captures in regex.with_context(describe_pattern)?.captures_iter(log) {
                let digits = captures.get(1).map_or("1", |group| group.as_str());
                count += digits.parse::<u64>().with_context(describe_pattern)?;
            }
            amounts.push(WorkAmount { count, unit: unit.clone() });
        }
        Ok(amounts)
    }
}
