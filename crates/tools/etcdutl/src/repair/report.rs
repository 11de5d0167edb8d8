//! Output of `repair` in each form.

use mainstay_cli::json::{Json, Object};
use mainstay_cli::table::table;

use super::Plan;
use crate::context::OutputFormat;
use crate::{Context, Failure};

/// Prints the damage, and the steps that are or would be executed. JSON is printed at the end, as
/// one object.
pub(super) fn print_plan(run: &mut Context<'_>, plan: &Plan, apply: bool) {
    let lines = lines(plan, apply);
    match run.format {
        OutputFormat::Json => {}
        OutputFormat::Table => {
            let row = |(kind, what): &(&str, String)| vec![(*kind).to_owned(), what.clone()];
            let rows: Vec<Vec<String>> = lines.iter().map(row).collect();
            run.print_line(&table(&["FINDING", "WHAT"], &rows));
        }
        _ if plan.is_undamaged() && run.format == OutputFormat::Simple => {
            run.print_line("nothing is damaged")
        }
        _ => lines.iter().for_each(|(kind, what)| run.print_finding(kind, what)),
    }
}

/// Prints the result of the repair, or the whole report in JSON.
pub(super) fn print_result(run: &mut Context<'_>, plan: &Plan, done: &Result<(), Failure>) {
    let repaired = done.is_ok() && !plan.is_undamaged();
    if run.format != OutputFormat::Json {
        if repaired {
            run.print_line("repaired");
        }
        return;
    }
    let texts = |texts: &[String]| Json::List(texts.iter().cloned().map(Json::Text).collect());
    let steps: Vec<String> = plan.steps.iter().map(super::Step::describe).collect();
    let damaged = plan.damaged.iter().map(|(file, offset, what)| {
        let location = Object::default().text("path", &file.display().to_string());
        let location =
            offset.iter().fold(location, |location, offset| location.number("offset", *offset));
        location.text("what", what).end()
    });
    let mut object = Object::default()
        .with("damaged", Json::List(damaged.collect()))
        .with("refused", texts(&plan.refused))
        .with("steps", texts(&steps))
        .with("lost", texts(&plan.lost))
        .with("warnings", texts(&plan.warnings))
        .with("repaired", Json::Bool(repaired));
    if let Some(kept) = &plan.originals_dir {
        object = object.text("kept", &kept.display().to_string());
    }
    run.print_line(&object.end().line());
}

/// Returns all findings, each with its kind.
fn lines(plan: &Plan, apply: bool) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for (file, offset, what) in &plan.damaged {
        let at = offset.map(|offset| format!(" at offset {offset}")).unwrap_or_default();
        lines.push(("damaged", format!("{}{at}: {what}", file.display())));
    }
    lines.extend(plan.refused.iter().map(|what| ("refused", what.clone())));
    if plan.is_undamaged() || !plan.refused.is_empty() {
        return lines;
    }
    let word = if apply { "step" } else { "would" };
    lines.extend(plan.steps.iter().map(|step| (word, step.describe())));
    match plan.lost.is_empty() {
        true => lines.push(("lost", "nothing".to_owned())),
        false => lines.extend(plan.lost.iter().map(|what| ("lost", what.clone()))),
    }
    lines.extend(plan.warnings.iter().map(|what| ("warning", what.clone())));
    lines
}
