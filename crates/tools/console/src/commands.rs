//! Completes the `etcdctl` commands that the pages print, so that they read the console's source.

use std::ffi::OsString;

use mainstay_types::shell_quote;

/// The commands that accept `--snapshot`.
const SNAPSHOT_COMMANDS: [&str; 5] = ["doctor", "du", "history", "show", "top"];
const PROGRAM: &str = "etcdctl ";

/// The cluster or snapshot that the console shows, and how `etcdctl` reaches it.
#[derive(Clone)]
pub struct SourceDescription {
    /// The cluster's endpoints or the snapshot's path.
    pub name: String,
    /// Whether `flags` select a snapshot, and are therefore not global flags.
    pub is_snapshot: bool,
    /// The flags that select the source. They must not contain a secret.
    pub flags: Vec<SourceFlag>,
}

/// A flag of `etcdctl` with its value.
#[derive(Clone)]
pub struct SourceFlag {
    /// The name, without leading dashes.
    pub name: &'static str,
    /// The value, which is not quoted.
    pub value: OsString,
    /// The environment variable that set the flag, if any. The user's shell probably has it, and
    /// `etcdctl` rejects a flag whose variable is set.
    pub variable: Option<String>,
}

/// A part of a sentence that gives advice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AdvicePart<'a> {
    Text(&'a str),
    Command(String),
}

impl SourceFlag {
    fn format(&self) -> String {
        let value = shell_quote(&self.value);
        match &self.variable {
            Some(variable) => format!("{variable}={value} "),
            None => format!("--{}={value} ", self.name),
        }
    }
}

impl SourceDescription {
    /// Replaces the endpoints, if there is a `substitute` for them.
    pub(crate) fn with_endpoint(mut self, substitute: Option<String>) -> SourceDescription {
        let endpoints_flag = self.flags.iter_mut().find(|flag| flag.name == "endpoints");
        if let Some((flag, endpoint)) = endpoints_flag.zip(substitute) {
            flag.value = endpoint.into();
        }
        self
    }

    /// Returns the command that runs `etcdctl` with the quoted `arguments` on this source.
    pub(crate) fn command(&self, arguments: &str) -> String {
        if self.is_snapshot {
            let (name, rest) = arguments.split_once(' ').unwrap_or((arguments, ""));
            let flags = self.flags.iter().filter(|_| SNAPSHOT_COMMANDS.contains(&name));
            let flags: String = flags.map(SourceFlag::format).collect();
            return format!("{PROGRAM}{name} {flags}{rest}").trim_end().to_owned();
        }

        let mut unset_variables = String::new();
        let mut variables = String::new();
        let mut flags = String::new();
        for flag in &self.flags {
            // A command for one member names its endpoint itself.
            let is_replaced = arguments.starts_with(&format!("--{} ", flag.name));
            match &flag.variable {
                Some(variable) if is_replaced => unset_variables = format!("env -u {variable} "),
                None if is_replaced => {}
                Some(_) => variables += &flag.format(),
                None => flags += &flag.format(),
            }
        }
        format!("{unset_variables}{variables}{PROGRAM}{flags}{arguments}")
    }

    /// Splits the next step of a finding into text and complete commands. A command starts a step
    /// or follows a colon, and steps end with a semicolon.
    pub(crate) fn split_advice<'a>(&self, mut advice: &'a str) -> Vec<AdvicePart<'a>> {
        let mut parts = Vec::new();
        while let Some(start) = find_command(advice) {
            let (text, rest) = advice.split_at(start);
            let mut steps = Vec::new();
            advice = rest;
            while let Some(arguments) = advice.strip_prefix(PROGRAM) {
                let (arguments, rest) = arguments.split_at(arguments_len(arguments));
                steps.push(self.command(arguments));
                advice = rest.strip_prefix(" && ").unwrap_or(rest);
            }
            parts.extend([AdvicePart::Text(text), AdvicePart::Command(steps.join(" && "))]);
        }
        parts.push(AdvicePart::Text(advice));
        parts
    }
}

fn find_command(advice: &str) -> Option<usize> {
    advice.match_indices(PROGRAM).map(|(index, _)| index).find(|index| {
        let text = &advice[..*index];
        text.is_empty() || ["; ", "; then ", ": "].iter().any(|end| text.ends_with(end))
    })
}

/// Returns the length of `text` up to the first unquoted `;` or ` && `.
fn arguments_len(text: &str) -> usize {
    let mut is_quoted = false;
    let end = text.char_indices().find(|(index, character)| {
        let is_escaped = !is_quoted && text[..*index].ends_with('\\');
        is_quoted ^= *character == '\'' && !is_escaped;
        !is_quoted && (*character == ';' || text[*index..].starts_with(" && "))
    });
    end.map_or(text.len(), |(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::AdvicePart::{Command, Text};
    use super::*;

    fn describe(flags: &[(&'static str, &str, Option<&str>)]) -> SourceDescription {
        let flags = Vec::from_iter(flags.iter().map(|(name, value, variable)| SourceFlag {
            name,
            value: (*value).into(),
            variable: variable.map(str::to_owned),
        }));
        SourceDescription { name: String::new(), is_snapshot: flags[0].name == "snapshot", flags }
    }

    #[test]
    fn command_names_source_as_flag_or_variable() {
        let cluster = describe(&[("endpoints", "a,b", Some("E")), ("user", "me", None)]);
        assert_eq!(cluster.command("du /"), "E=a,b etcdctl --user=me du /");
        assert_eq!(
            cluster.command("--endpoints a move-leader 1"),
            "env -u E etcdctl --user=me --endpoints a move-leader 1"
        );

        let snapshot = describe(&[("snapshot", "/a.db", None)]);
        assert_eq!(snapshot.command("du -- -k"), "etcdctl du --snapshot=/a.db -- -k");
        assert_eq!(snapshot.command("alarm disarm"), "etcdctl alarm disarm");
    }

    #[test]
    fn advice_is_split_into_text_and_complete_commands() {
        let cluster = describe(&[("endpoints", "a", None)]);
        assert_eq!(
            cluster.split_advice("etcdctl du 'a; b' && etcdctl defrag; then etcdctl slow; wait"),
            [
                Text(""),
                Command("etcdctl --endpoints=a du 'a; b' && etcdctl --endpoints=a defrag".into()),
                Text("; then "),
                Command("etcdctl --endpoints=a slow".into()),
                Text("; wait"),
            ]
        );

        let with_apostrophe = format!("du {}", shell_quote("it's; a"));
        let advice = format!("etcdctl {with_apostrophe}");
        assert_eq!(cluster.split_advice(&advice)[1], Command(cluster.command(&with_apostrophe)));

        let prose = "First run etcdctl snapshot save for each endpoint.";
        assert_eq!(cluster.split_advice(prose), [Text(prose)]);
    }
}
