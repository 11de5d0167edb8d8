//! Finds a program's arguments in a command that may start it through other programs.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};

/// Programs that take options and numbers, and then run the rest of their arguments unchanged.
const WRAPPERS: [&str; 9] =
    ["chrt", "dumb-init", "exec", "go-runner", "ionice", "nice", "numactl", "taskset", "tini"];
const SHELLS: [&str; 4] = ["ash", "bash", "dash", "sh"];
/// The characters with which a script can compute a word, or run further commands.
const SHELL_OPERATORS: &str = "$`;&|<>(){}~";
/// The start of the script in Red Hat's package. It changes no setting.
const RED_HAT_PREFIX: &str = "GOMAXPROCS=$(nproc) ";

/// Returns the arguments that `program` gets from `command`, and adds to `env` the variables that
/// are set on the way.
pub(crate) fn follow_command(
    mut command: &[String],
    program: &str,
    env: &mut BTreeMap<String, String>,
) -> Result<Vec<String>> {
    loop {
        let (word, rest) =
            command.split_first().with_context(|| format!("the command does not run {program}"))?;
        command = rest;

        if let Some((name, value)) = split_assignment(word) {
            env.insert(name.to_owned(), value.to_owned());
            continue;
        }
        match file_name(word) {
            name if name == program => return Ok(rest.to_vec()),
            "env" => {}
            name if WRAPPERS.contains(&name) => command = skip_options(rest),
            name if SHELLS.contains(&name) => {
                let words = split_script(rest).with_context(|| {
                    format!("{program} is started by a script, whose result is unknown")
                })?;
                return follow_command(&words, program, env);
            }
            _ => bail!(
                "{program} is started by {word}. What a script or a container engine passes to it \
                 is unknown"
            ),
        }
    }
}

fn skip_options(args: &[String]) -> &[String] {
    let is_option = |arg: &&String| arg.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    &args[args.iter().take_while(is_option).count()..]
}

/// Returns the words of a script that only exports literal values and runs one literal command.
fn split_script(shell_args: &[String]) -> Result<Vec<String>> {
    let [.., options, script] = shell_args else { bail!("it is in a file") };
    let is_inline = options.starts_with('-') && options.contains('c');
    ensure!(is_inline, "it is in a file");

    let script = script.trim_start_matches(RED_HAT_PREFIX).replace("\\\n", "");
    let mut lines = Vec::from_iter(script.lines().map(str::trim));
    lines.retain(|line| !line.is_empty() && !line.starts_with('#'));

    let mut words = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if let Some(operator) = line.chars().find(|c| SHELL_OPERATORS.contains(*c)) {
            bail!("it contains `{operator}`");
        }
        let line_words = shlex::split(line).context("a quote is not closed on its line")?;
        match line_words.split_first() {
            _ if index + 1 == lines.len() => words.extend(line_words),
            Some((command, _)) if command == "set" => {}
            Some((command, assignments)) if command == "export" => {
                words.extend_from_slice(assignments);
            }
            _ => bail!("it runs several commands"),
        }
    }
    Ok(words)
}

/// Splits `NAME=value`.
pub(crate) fn split_assignment(word: &str) -> Option<(&str, &str)> {
    word.split_once('=').filter(|(name, _)| is_variable_name(name))
}

pub(crate) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}
