//! Prints the report of `recover` in each output format.

use std::collections::BTreeSet;

use mainstay_cli::json::{Json, JsonObjectBuilder};
use mainstay_cli::quote::quote;
use mainstay_cli::table::format_table;
use mainstay_types::{MemberId, shell_quote};

use super::Survivor;
use crate::EtcdutlContext;
use crate::context::OutputFormat;

/// The heading and the JSON field name of each column.
const COLUMNS: [(&str, &str); 8] = [
    ("DIRECTORY", "directory"),
    ("MEMBER", "member"),
    ("TERM", "term"),
    ("LAST TERM", "lastTerm"),
    ("LAST INDEX", "lastIndex"),
    ("COMMITTED", "committed"),
    ("APPLIED", "applied"),
    ("REVISION", "revision"),
];

/// Prints one row per survivor. Does nothing for JSON, which is printed as one object at the end.
pub(super) fn print_survivors(context: &mut EtcdutlContext<'_>, survivors: &[Survivor]) {
    let header = COLUMNS.map(|(name, _)| name);
    let rows: Vec<Vec<String>> = survivors.iter().map(table_row).collect();

    match context.format {
        OutputFormat::Json => {}
        OutputFormat::Table => context.print_line(&format_table(&header, &rows)),
        OutputFormat::Fields => {
            for (name, cell) in rows.iter().flat_map(|row| header.iter().zip(row)) {
                let name = format!("{}{}", &name[..1], name[1..].to_lowercase());
                let is_text = cell.parse::<i64>().is_err();
                let cell = if is_text { quote(cell.as_bytes()) } else { cell.clone() };
                context.print_line(&format!("\"{name}\" : {cell}"));
            }
        }
        OutputFormat::Simple | OutputFormat::Protobuf => {
            context.print_line(&header.join(", ").to_lowercase());
            for row in &rows {
                context.print_line(&row.join(", "));
            }
        }
    }
}

fn table_row(survivor: &Survivor) -> Vec<String> {
    let mut row = vec![survivor.root.display().to_string(), survivor.member.to_string()];
    row.extend(numeric_columns(survivor).iter().map(i128::to_string));
    row
}

fn numeric_columns(survivor: &Survivor) -> [i128; 6] {
    [
        survivor.hard_state.term.0.into(),
        survivor.last_term().into(),
        survivor.last_index().into(),
        survivor.commit_index().into(),
        survivor.applied_index.into(),
        survivor.revision.into(),
    ]
}

/// Describes whether the lost voters may have committed entries that no survivor has.
/// `possible_voters` holds the newest set of voters, followed by the committed set.
fn describe_possible_loss(
    best_survivor: &Survivor,
    survivors: &[Survivor],
    possible_voters: [&BTreeSet<MemberId>; 2],
) -> String {
    let count_lost = |voters: &BTreeSet<MemberId>| {
        let intact_count = survivors
            .iter()
            .filter(|survivor| !survivor.may_lack_entries && voters.contains(&survivor.member))
            .count();
        voters.len().saturating_sub(intact_count)
    };
    let [newest_voters, committed_voters] = possible_voters;
    let is_committed_quorum_lost = 2 * count_lost(committed_voters) > committed_voters.len();
    let voters = if is_committed_quorum_lost { committed_voters } else { newest_voters };

    let lost_count = count_lost(voters);
    let voter_count = voters.len();
    let quorum = voter_count / 2 + 1;
    let last_index = best_survivor.last_index();
    let condition = if survivors.iter().any(|survivor| survivor.may_lack_entries) {
        "are missing or have lost the end of their log"
    } else {
        "are missing"
    };
    let summary = format!("{lost_count} of {voter_count} voting members {condition}");

    if lost_count >= quorum {
        format!(
            "possibly entries after index {last_index}: {summary}, and a write may have been stored \
             on only {quorum} of them"
        )
    } else if 2 * lost_count == voter_count && best_survivor.may_have_changed_voters() {
        // A leader uses the old configuration until it has applied a change. Half of the
        // current voters are a quorum if the old configuration had one voter fewer. If it had
        // one more, they are a quorum together with that voter.
        format!(
            "possibly entries after index {last_index}, but only if the voters had just changed: \
             {summary}, and they may have been a quorum for a leader that still used the old \
             configuration"
        )
    } else {
        format!(
            "nothing else that was acknowledged: {summary}, and every write is stored on {quorum}"
        )
    }
}

/// The findings from comparing the survivors' logs, as messages for the user.
pub(super) struct RecoveryReport {
    longest_log: String,
    /// Name of the member with the longest log.
    name: String,
    dropped_entries: Vec<String>,
    missing_entries: Vec<String>,
    /// The data directory of the new cluster, once it has been created.
    pub(super) new_dir: Option<String>,
}

impl RecoveryReport {
    pub(super) fn new(
        best_survivor: &Survivor,
        survivors: &[Survivor],
        possible_voters: [&BTreeSet<MemberId>; 2],
    ) -> RecoveryReport {
        let term = best_survivor.last_term();
        let last_index = best_survivor.last_index();
        let longest_log =
            format!("{}, up to index {last_index} of term {term}", best_survivor.root.display());

        let other_survivors = survivors.iter().filter(|other| other.member != best_survivor.member);
        let dropped_entries = other_survivors.filter_map(|other| {
            let first_conflict = other.entries.iter().find(|entry| {
                let counterpart =
                    best_survivor.entries.iter().find(|best_entry| best_entry.index == entry.index);
                counterpart
                    .map_or(entry.index.0 > last_index, |best_entry| best_entry.term != entry.term)
            });
            let start_index = first_conflict?.index;
            let end_index = other.last_index();
            let root = other.root.display();
            Some(format!(
                "entries {start_index} to {end_index} of {root}, which were never committed"
            ))
        });
        let dropped_entries = dropped_entries.collect();

        let max_commit_index = survivors.iter().map(Survivor::commit_index).max().unwrap_or(0);
        let mut missing_entries = Vec::new();
        if max_commit_index > last_index {
            missing_entries.push(format!(
                "entries {} to {max_commit_index}, which were committed",
                last_index + 1
            ));
        }
        missing_entries.push(describe_possible_loss(best_survivor, survivors, possible_voters));

        RecoveryReport {
            longest_log,
            name: best_survivor.name.clone(),
            dropped_entries,
            missing_entries,
            new_dir: None,
        }
    }

    /// Prints the findings, unless the output format is JSON.
    pub(super) fn print(&self, context: &mut EtcdutlContext<'_>) {
        context.print_finding("longest", &self.longest_log);
        for description in &self.dropped_entries {
            context.print_finding("dropped", description);
        }
        for description in &self.missing_entries {
            context.print_finding("missing", description);
        }
    }

    /// Prints the next steps, or the whole report in JSON.
    pub(super) fn print_next_steps(
        &self,
        context: &mut EtcdutlContext<'_>,
        survivors: &[Survivor],
    ) {
        if context.format == OutputFormat::Json {
            context.print_line(&self.to_json(survivors).to_compact_string());
            return;
        }

        let Some(new_dir) = &self.new_dir else { return };
        let name = match self.name.as_str() {
            "" => "its previous name".to_owned(),
            name => format!("--name {}", shell_quote(name)),
        };
        let instructions = format!(
            "{new_dir}. Start etcd with --data-dir {} and {name}, and add members to it. Never \
             start a member on any of the old directories again",
            shell_quote(new_dir)
        );
        context.print_finding("made", &instructions);
    }

    fn to_json(&self, survivors: &[Survivor]) -> Json {
        let to_json_list =
            |texts: &[String]| Json::List(texts.iter().cloned().map(Json::Text).collect());
        let survivors = survivors.iter().map(|survivor| {
            let mut object = JsonObjectBuilder::default()
                .text("directory", &survivor.root.display().to_string())
                .number("member", survivor.member.0);
            for ((_, name), value) in COLUMNS[2..].iter().zip(numeric_columns(survivor)) {
                object = object.number(name, value);
            }
            object.build()
        });

        JsonObjectBuilder::default()
            .with("survivors", Json::List(survivors.collect()))
            .text("longest", &self.longest_log)
            .opt_text("name", &self.name)
            .with("dropped", to_json_list(&self.dropped_entries))
            .with("missing", to_json_list(&self.missing_entries))
            .opt_text("made", self.new_dir.as_deref().unwrap_or_default())
            .build()
    }
}
