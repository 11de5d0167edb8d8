//! The checks that a release had to pass, and their claims, as the table gave them at that time.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::checks::{Check, CheckRow, CheckTable, Section};

/// The part of the table that describes one release.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReleasePlan {
    pub(super) release: String,
    /// What no check covers.
    pub(super) gaps: String,
    pub(super) sections: Vec<Section<CheckRow>>,
}

impl ReleasePlan {
    pub(super) fn new(release: &str, table: &CheckTable) -> ReleasePlan {
        let copy_section = |section: &Section<Check>| Section {
            title: section.title.clone(),
            authors: section.authors.clone(),
            text: section.text.clone(),
            checks: section.checks.iter().map(Check::row).collect(),
        };
        ReleasePlan {
            release: release.to_owned(),
            gaps: table.gaps.clone(),
            sections: table.sections.iter().map(copy_section).collect(),
        }
    }

    pub(super) fn load(path: &Path) -> anyhow::Result<ReleasePlan> {
        let describe_path = || path.display().to_string();
        let text = fs::read_to_string(path).with_context(describe_path)?;
        serde_json::from_str(&text).with_context(describe_path)
    }

    /// Writes the plan unless the file has it already, because another command may be reading it.
    pub(super) fn save(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        if fs::read_to_string(path).is_ok_and(|saved_text| saved_text == text) {
            return Ok(());
        }
        fs::write(path, text).with_context(|| path.display().to_string())
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &CheckRow> {
        self.sections.iter().flat_map(|section| &section.checks)
    }
}
