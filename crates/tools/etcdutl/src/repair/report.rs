//! Prints the report of `repair` in each output format.

use mainstay_cli::json::{Json, JsonObjectBuilder};
use mainstay_cli::table::format_table;

use super::{Damage, RepairPlan};
use crate::context::OutputFormat;
use crate::{EtcdutlContext, EtcdutlFailure};

/// Prints the damage, and the steps that are or would be executed. JSON is printed at the end, as
/// one object.
pub(super) fn print_plan(context: &mut EtcdutlContext<'_>, plan: &RepairPlan, should_apply: bool) {
    let findings = collect_findings(plan, should_apply);
    match context.format {
        OutputFormat::Json => {}
        OutputFormat::Table => {
            let to_row = |(kind, description): &(&str, String)| {
                vec![(*kind).to_owned(), description.clone()]
            };
            let rows: Vec<Vec<String>> = findings.iter().map(to_row).collect();
            context.print_line(&format_table(&["FINDING", "WHAT"], &rows));
        }
        _ if plan.is_undamaged() && context.format == OutputFormat::Simple => {
            context.print_line("nothing is damaged")
        }
        _ => {
            for (kind, description) in &findings {
                context.print_finding(kind, description);
            }
        }
    }
}

/// Prints the result of the repair, or the whole report in JSON.
pub(super) fn print_result(
    context: &mut EtcdutlContext<'_>,
    plan: &RepairPlan,
    result: &Result<(), EtcdutlFailure>,
) {
    let is_repaired = result.is_ok() && !plan.is_undamaged();
    if context.format != OutputFormat::Json {
        if is_repaired {
            context.print_line("repaired");
        }
        return;
    }

    let to_json_list =
        |texts: &[String]| Json::List(texts.iter().cloned().map(Json::Text).collect());
    let steps: Vec<String> = plan.steps.iter().map(super::RepairStep::describe).collect();
    let mut object = JsonObjectBuilder::default()
        .with("damaged", Json::List(plan.damage.iter().map(damage_to_json).collect()))
        .with("refused", to_json_list(&plan.refusals))
        .with("steps", to_json_list(&steps))
        .with("lost", to_json_list(&plan.losses))
        .with("warnings", to_json_list(&plan.warnings))
        .with("repaired", Json::Bool(is_repaired));
    if let Some(originals_dir) = &plan.originals_dir {
        object = object.text("kept", &originals_dir.display().to_string());
    }
    context.print_line(&object.build().to_compact_string());
}

fn damage_to_json(damage: &Damage) -> Json {
    let mut object = JsonObjectBuilder::default().text("path", &damage.path.display().to_string());
    if let Some(offset) = damage.offset {
        object = object.number("offset", offset);
    }
    object.text("what", &damage.description).build()
}

/// Returns the lines of the report as pairs of a label and a description.
fn collect_findings(plan: &RepairPlan, should_apply: bool) -> Vec<(&'static str, String)> {
    let mut findings = Vec::new();
    for Damage { path, offset, description } in &plan.damage {
        let location = offset.map(|offset| format!(" at offset {offset}")).unwrap_or_default();
        findings.push(("damaged", format!("{}{location}: {description}", path.display())));
    }
    findings.extend(plan.refusals.iter().map(|description| ("refused", description.clone())));
    if plan.is_undamaged() || !plan.refusals.is_empty() {
        return findings;
    }

    let step_label = if should_apply { "step" } else { "would" };
    findings.extend(plan.steps.iter().map(|step| (step_label, step.describe())));
    if plan.losses.is_empty() {
        findings.push(("lost", "nothing".to_owned()));
    } else {
        findings.extend(plan.losses.iter().map(|description| ("lost", description.clone())));
    }
    findings.extend(plan.warnings.iter().map(|description| ("warning", description.clone())));
    findings
}
