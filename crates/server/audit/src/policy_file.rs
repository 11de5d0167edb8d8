//! Reads the rules of a policy file.

use mainstay_user_files::yaml::{self, Spanned, YamlError, null_as_empty};
use serde::{Deserialize, Deserializer};

use crate::policy::{AuditDetail, AuditRule, OutcomeFilter, method_name_matches};
use crate::record::escape_key;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyFile {
    #[serde(deserialize_with = "null_as_empty")]
    rules: Vec<Spanned<WrittenRule>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRule {
    detail: AuditDetail,
    #[serde(default)]
    calls: Condition,
    #[serde(default)]
    users: Condition,
    #[serde(default)]
    prefixes: Condition,
    #[serde(default)]
    outcomes: OutcomeFilter,
}

/// A list as it is written. It is `None` only if its key is omitted, and `null` is an empty list.
#[derive(Default)]
struct Condition(Option<Vec<Option<String>>>);

impl<'de> Deserialize<'de> for Condition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Condition, D::Error> {
        Ok(Condition(Some(null_as_empty(deserializer)?)))
    }
}

impl Condition {
    fn is_empty(&self) -> bool {
        self.0.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns the items, of which there are none only if the condition is omitted. An empty list
    /// is an error, because commenting out the last item must not make a rule match everything.
    fn items(&self, name: &str) -> Result<Vec<String>, String> {
        if self.is_empty() {
            return Err(format!(
                "{name} is empty; remove the rule, or the key to match all {name}"
            ));
        }
        let items: Option<_> = self.0.iter().flatten().cloned().collect();
        items.ok_or_else(|| format!("{name} has an empty item"))
    }
}

/// Parses the text of a policy file. `known_calls` lists every method.
pub(crate) fn parse_rules(text: &str, known_calls: &[&str]) -> Result<Vec<AuditRule>, YamlError> {
    let file: PolicyFile = yaml::parse(text)?;
    let convert_rule = |rule: &Spanned<WrittenRule>| {
        to_rule(rule, known_calls).map_err(|cause| YamlError::at(rule, cause))
    };
    file.rules.iter().map(convert_rule).collect()
}

fn to_rule(written: &Spanned<WrittenRule>, known_calls: &[&str]) -> Result<AuditRule, String> {
    let WrittenRule { detail, calls, users, prefixes, outcomes } = &written.value;
    let users = users.items("users")?;
    let prefixes = prefixes.items("prefixes")?;
    if prefixes.iter().any(String::is_empty) {
        return Err("prefixes has an empty item".to_owned());
    }

    // Programs write `calls: null` into a rule that is about keys, and its prefixes still bound it.
    let calls = if calls.is_empty() && !prefixes.is_empty() {
        let line = written.referenced.line();
        tracing::warn!(line, "an audit rule has an empty list of calls, and applies to all calls");
        Vec::new()
    } else {
        calls.items("calls")?
    };
    let is_known = |name: &String| known_calls.iter().any(|call| method_name_matches(name, call));
    if let Some(call) = calls.iter().find(|call| !is_known(call)) {
        return Err(format!(
            "unknown call {call:?}; specify a method such as Put, or etcdserverpb.KV/Put"
        ));
    }

    Ok(AuditRule {
        detail: *detail,
        calls,
        users: (!users.is_empty()).then_some(users),
        // Records hold escaped keys, so the prefixes must be escaped in the same way.
        prefixes: prefixes.iter().map(|prefix| escape_key(prefix.as_bytes())).collect(),
        outcomes: *outcomes,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CALLS: &[&str] = &["etcdserverpb.KV/Put"];

    proptest! {
        #[test]
        fn emptied_condition_is_refused_with_line_of_rule(
            name in "calls|users|prefixes",
            emptied in r"| null| ~| \[\]|\n  # - a|\n  - # a| \[Put, null\]",
            earlier_rule_count in 0..3_usize,
            ending in "|\n|\n---\n",
        ) {
            let earlier_rules = "- {detail: call, users: ['']}\n".repeat(earlier_rule_count);
            let text = format!("rules:\n{earlier_rules}- detail: none\n  {name}:{emptied}{ending}");

            let error = parse_rules(&text, CALLS).unwrap_err().to_string();
            let expected_start = format!("line {}: {name} ", earlier_rule_count + 2);
            prop_assert!(error.starts_with(&expected_start), "{}: {}", text, error);
        }
    }

    #[test]
    fn empty_prefix_is_refused() {
        assert!(parse_rules("rules: [{detail: none, prefixes: ['']}]", CALLS).is_err());
    }

    #[test]
    fn null_stands_for_no_rules_and_for_all_calls_under_prefix() {
        assert_eq!(parse_rules("rules: null", CALLS).unwrap(), []);
        assert_eq!(
            parse_rules("rules: [{detail: none, prefixes: [/a], calls: null}]", CALLS).unwrap(),
            parse_rules("rules: [{detail: none, prefixes: [/a]}]", CALLS).unwrap()
        );
    }
}
