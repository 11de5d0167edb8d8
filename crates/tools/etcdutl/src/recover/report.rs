//! Output of `recover` in each form.

use std::collections::BTreeSet;

use mainstay_cli::json::{Json, Object};
use mainstay_cli::quote::quote;
use mainstay_cli::table::table;
use mainstay_types::MemberId;

use super::Survivor;
use crate::Context;
use crate::context::OutputFormat;

/// Columns of the table, with their names in JSON.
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

/// Prints every survivor. JSON is printed at the end, as one object.
pub(super) fn survivors(run: &mut Context<'_>, survivors: &[Survivor]) {
    let head = COLUMNS.map(|(name, _)| name);
    let rows: Vec<Vec<String>> = survivors.iter().map(row).collect();
    match run.format {
        OutputFormat::Json => {}
        OutputFormat::Table => run.print_line(&table(&head, &rows)),
        OutputFormat::Fields => {
            for (name, cell) in rows.iter().flat_map(|row| head.iter().zip(row)) {
                let name = format!("{}{}", &name[..1], name[1..].to_lowercase());
                let is_text = cell.parse::<i64>().is_err();
                let cell = if is_text { quote(cell.as_bytes()) } else { cell.clone() };
                run.print_line(&format!("\"{name}\" : {cell}"));
            }
        }
        OutputFormat::Simple | OutputFormat::Protobuf => {
            run.print_line(&head.join(", ").to_lowercase());
            rows.iter().for_each(|row| run.print_line(&row.join(", ")));
        }
    }
}

fn row(survivor: &Survivor) -> Vec<String> {
    let mut row = vec![survivor.root.display().to_string(), survivor.member.to_string()];
    row.extend(numbers(survivor).iter().map(i128::to_string));
    row
}

fn numbers(survivor: &Survivor) -> [i128; 6] {
    let (term, index) = survivor.last();
    let counts = [survivor.state.term.0, term, index, survivor.committed(), survivor.applied]
        .map(i128::from);
    let [state, term, index, committed, applied] = counts;
    [state, term, index, committed, applied, survivor.revision.into()]
}

/// Says whether the lost voters can have committed entries that no survivor has.
fn entries_of_lost_voters(
    best: &Survivor,
    survivors: &[Survivor],
    possible_voters: [&BTreeSet<MemberId>; 2],
) -> String {
    let [newest, committed] = possible_voters.map(|voters| {
        let whole = survivors.iter().filter(|survivor| !survivor.may_lack_entries);
        let alive = whole.filter(|survivor| voters.contains(&survivor.member)).count();
        (voters.len().saturating_sub(alive), voters.len())
    });
    let (lost, all) = if 2 * committed.0 > committed.1 { committed } else { newest };
    let quorum = all / 2 + 1;
    let last = best.last().1;
    let absent = match survivors.iter().any(|survivor| survivor.may_lack_entries) {
        true => "are missing or have lost the end of their log",
        false => "are missing",
    };
    let count = format!("{lost} of {all} voting members {absent}");
    if lost >= quorum {
        format!(
            "possibly entries after index {last}: {count}, and a write may have been stored \
             on only {quorum} of them"
        )
    } else if 2 * lost == all && best.may_have_changed_voters() {
        // A leader counts the old voters until it has applied a change. Half of the voters are a
        // quorum of one voter less, or of one more together with that one.
        format!(
            "possibly entries after index {last}, but only if the voters had just changed: \
             {count}, and they may have been a quorum for a leader that still used the old \
             configuration"
        )
    } else {
        format!(
            "nothing else that was acknowledged: {count}, and every write is stored on {quorum}"
        )
    }
}

/// Conclusions from the comparison of the survivors.
pub(super) struct Conclusions {
    longest: String,
    /// Name of the member with the longest log.
    name: String,
    dropped: Vec<String>,
    missing: Vec<String>,
    /// Directory of the new cluster.
    pub(super) new_dir: Option<String>,
}

impl Conclusions {
    pub(super) fn of(
        best: &Survivor,
        survivors: &[Survivor],
        possible_voters: [&BTreeSet<MemberId>; 2],
    ) -> Conclusions {
        let (term, last) = best.last();
        let longest = format!("{}, up to index {last} of term {term}", best.root.display());
        let others = survivors.iter().filter(|other| other.member != best.member);
        let dropped = others.filter_map(|other| {
            let differs = other.entries.iter().find(|entry| {
                let same = best.entries.iter().find(|ours| ours.index == entry.index);
                same.map_or(entry.index.0 > last, |ours| ours.term != entry.term)
            });
            let from = differs?.index;
            let to = other.last().1;
            let root = other.root.display();
            Some(format!("entries {from} to {to} of {root}, which were never committed"))
        });
        let dropped = dropped.collect();
        let known = survivors.iter().map(Survivor::committed).max().unwrap_or(0);
        let mut missing = Vec::new();
        if known > last {
            missing.push(format!("entries {} to {known}, which were committed", last + 1));
        }
        missing.push(entries_of_lost_voters(best, survivors, possible_voters));
        Conclusions { longest, name: best.name.clone(), dropped, missing, new_dir: None }
    }

    /// Prints the conclusions, in every form but JSON.
    pub(super) fn print(&self, run: &mut Context<'_>) {
        let longest = [("longest", &self.longest)];
        let dropped = self.dropped.iter().map(|what| ("dropped", what));
        let missing = self.missing.iter().map(|what| ("missing", what));
        for (kind, what) in longest.into_iter().chain(dropped).chain(missing) {
            run.print_finding(kind, what);
        }
    }

    /// Prints the next steps, or the whole report in JSON.
    pub(super) fn print_next_steps(&self, run: &mut Context<'_>, survivors: &[Survivor]) {
        if run.format == OutputFormat::Json {
            return run.print_line(&self.json(survivors).line());
        }
        let Some(to) = &self.new_dir else { return };
        let name = match self.name.as_str() {
            "" => "its previous name".to_owned(),
            name => format!("--name {name}"),
        };
        let next = format!(
            "{to}. Start etcd with --data-dir {to} and {name}, and add members to it. Never \
             start a member on any of the old directories again"
        );
        run.print_finding("made", &next);
    }

    fn json(&self, survivors: &[Survivor]) -> Json {
        let texts = |texts: &[String]| Json::List(texts.iter().cloned().map(Json::Text).collect());
        let survivors = survivors.iter().map(|survivor| {
            let named = Object::default()
                .text("directory", &survivor.root.display().to_string())
                .number("member", survivor.member.0);
            let numbers = COLUMNS[2..].iter().zip(numbers(survivor));
            numbers.fold(named, |object, ((_, name), n)| object.number(name, n)).end()
        });
        let object = Object::default()
            .with("survivors", Json::List(survivors.collect()))
            .text("longest", &self.longest)
            .opt_text("name", &self.name)
            .with("dropped", texts(&self.dropped))
            .with("missing", texts(&self.missing));
        object.opt_text("made", self.new_dir.as_deref().unwrap_or_default()).end()
    }
}
