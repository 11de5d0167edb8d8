//! Generates the reference page of a program from the clap definition that also gives its help.
//!
//! A description consists of paragraphs. One that starts with `# ` is a heading, and one of the
//! form ``Example: `COMMAND LINE` `` is an example.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgMatches, Command};
use regex::{Captures, Regex};

const PAGES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference");
const UPDATE_COMMAND: &str = "UPDATE=1 cargo test -p mainstay-cli -p mainstay-operator reference";

/// Inline code, a flag, or a character that Markdown would interpret.
static MARKUP: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?<code>`[^`]*`)|(?<flag>--[a-z][a-z0-9=-]*)|[*<$]").expect("valid pattern")
});

/// Asserts that `file_name` in `docs/reference` describes `program`. If the variable `UPDATE` is
/// set, writes the file first.
pub fn assert_page_is_current(file_name: &str, mut program: Command) {
    program.build();
    let expected_page = render_page(&program);
    let path = Path::new(PAGES_DIR).join(file_name);
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &expected_page).expect("the page is writable");
    }

    let page = std::fs::read_to_string(&path).expect("the page exists");
    assert!(page == expected_page, "{file_name} is out of date; run `{UPDATE_COMMAND}`");
}

/// Asserts that `parse` accepts the arguments of every example, and selects the command that it
/// belongs to. A command without subcommands must have one if `needs_example` accepts its name.
pub fn assert_examples_parse(
    program: &Command,
    needs_example: impl Fn(&str) -> bool,
    parse: impl Fn(&[&str]) -> Result<ArgMatches, String>,
) {
    for (name, command) in list_subcommands(program) {
        let paragraphs = list_paragraphs(command);
        let examples: Vec<&str> = paragraphs.iter().filter_map(|text| to_example(text)).collect();
        let lacks_example = examples.is_empty() && !command.has_subcommands();
        assert!(
            !(lacks_example && needs_example(&name)),
            "end the doc comment of `{name}` with the paragraph: Example: `COMMAND LINE`"
        );

        for example in examples {
            assert!(!example.contains(['\'', '"', '|', '$']), "{example} needs a shell");
            let words: Vec<&str> = example.split(' ').collect();
            assert_eq!(words[0], program.get_name(), "{example}");
            let matches = parse(&words[1..]).unwrap_or_else(|error| panic!("{example}: {error}"));
            assert_eq!(find_selected_command(&matches), name, "{example}");
        }
    }
}

fn find_selected_command(matches: &ArgMatches) -> String {
    let path = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    path.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

/// Returns the documented commands below `parent`, depth first, with names such as `member add`.
fn list_subcommands(parent: &Command) -> Vec<(String, &Command)> {
    let mut commands = Vec::new();
    for child in parent.get_subcommands().filter(|child| is_documented(child)) {
        let child_name = child.get_name();
        commands.push((child_name.to_owned(), child));
        for (name, descendant) in list_subcommands(child) {
            commands.push((format!("{child_name} {name}"), descendant));
        }
    }
    commands
}

fn is_documented(command: &Command) -> bool {
    !command.is_hide_set() && command.get_name() != "help"
}

fn list_paragraphs(command: &Command) -> Vec<String> {
    let description = command.get_long_about().or(command.get_about());
    let texts = [description, command.get_after_help()].into_iter().flatten();
    let text = texts.map(StyledStr::to_string).collect::<Vec<_>>().join("\n\n");
    text.split_terminator("\n\n").map(str::to_owned).collect()
}

fn to_example(paragraph: &str) -> Option<&str> {
    paragraph.strip_prefix("Example: `")?.strip_suffix('`')
}

fn render_page(program: &Command) -> String {
    let subcommands = list_subcommands(program);
    let mut blocks = vec![
        format!("# {}", program.get_name()),
        format!("<!-- `{UPDATE_COMMAND}` generates this page from the help. -->"),
    ];
    blocks.extend(render_description(program, 1));
    blocks.extend(render_index(program));
    blocks.push("## Options".to_owned());
    blocks.extend(render_arguments(program.get_arguments()));

    for (name, command) in &subcommands {
        let level = 1 + name.split(' ').count();
        blocks.push(format!("{} {name}", "#".repeat(level)));
        if !command.has_subcommands() {
            blocks.push(render_usage(command));
        }

        // The arguments belong to the command, and not to the last heading of its description.
        let description = render_description(command, level);
        let overview_len = description.iter().take_while(|block| !block.starts_with('#')).count();
        let (overview, topics) = description.split_at(overview_len);
        blocks.extend_from_slice(overview);
        blocks.extend(render_arguments(command.get_arguments().filter(|arg| !arg.is_global_set())));
        blocks.extend_from_slice(topics);
    }

    blocks.extend(render_value_lists(&subcommands));
    blocks.join("\n\n") + "\n"
}

fn render_index(program: &Command) -> Option<String> {
    let render_row = |command: &Command| {
        let name = command.get_name();
        [format!("[`{name}`](#{name})"), render_sentence(command.get_about())]
    };
    let commands = program.get_subcommands().filter(|command| is_documented(command));
    render_table(["Command", "Purpose"], commands.map(render_row))
}

fn render_usage(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    format!("```text\n{}\n```", usage.trim_start_matches("Usage: "))
}

/// Returns the blocks that describe a command whose own heading has `level`.
fn render_description(command: &Command, level: usize) -> Vec<String> {
    let render_paragraph = |paragraph: &String| {
        if let Some(example) = to_example(paragraph) {
            format!("Example:\n\n```sh\n{example}\n```")
        } else if paragraph.starts_with("# ") {
            "#".repeat(level) + paragraph
        } else {
            to_markdown(paragraph)
        }
    };
    list_paragraphs(command).iter().map(render_paragraph).collect()
}

fn render_arguments<'a>(args: impl Iterator<Item = &'a Arg>) -> Option<String> {
    let mut args: Vec<&Arg> =
        args.filter(|arg| !arg.is_hide_set() && arg.get_id() != "help").collect();
    args.sort_by_key(|arg| !arg.is_positional());
    let rows = args.into_iter().map(|arg| [render_syntax(arg), describe_argument(arg)]);
    render_table(["Argument", "Description"], rows)
}

fn render_syntax(arg: &Arg) -> String {
    match arg.get_short() {
        Some(short) => format!("`-{short}`, `{arg}`"),
        None => format!("`{arg}`"),
    }
}

fn describe_argument(arg: &Arg) -> String {
    let mut sentences = vec![render_sentence(arg.get_long_help().or(arg.get_help()))];
    let values = arg.get_possible_values();
    if let Some(name) = find_value_list_name(arg) {
        sentences.push(format!("See [the values](#values-of-{}).", name.to_lowercase()));
    } else if !values.is_empty() {
        let names: Vec<&str> = values.iter().map(PossibleValue::get_name).collect();
        sentences.push(format!("One of `{}`.", names.join("`, `")));
    }

    let shows_default = arg.get_action().takes_values() && !arg.is_hide_default_value_set();
    if shows_default && let [default] = arg.get_default_values() {
        sentences.push(format!("Default: `{}`.", default.display()));
    }
    sentences.join(" ")
}

/// Returns the placeholder of an argument whose possible values have descriptions.
fn find_value_list_name(arg: &Arg) -> Option<&str> {
    let has_descriptions = arg.get_possible_values().iter().any(|value| value.get_help().is_some());
    let name = arg.get_value_names()?.first()?;
    has_descriptions.then_some(name.as_str())
}

/// Describes each list of possible values once, because many commands share it.
fn render_value_lists(commands: &[(String, &Command)]) -> Vec<String> {
    let args = commands.iter().flat_map(|(_, command)| command.get_arguments());
    let args_by_list: BTreeMap<&str, &Arg> =
        args.filter_map(|arg| Some((find_value_list_name(arg)?, arg))).collect();

    let render_row = |value: &PossibleValue| {
        [format!("`{}`", value.get_name()), render_sentence(value.get_help())]
    };
    let mut blocks = Vec::new();
    for (name, arg) in args_by_list {
        let values = arg.get_possible_values();
        blocks.push(format!("## Values of {name}"));
        blocks.extend(render_table(["Value", "Meaning"], values.iter().map(render_row)));
    }
    blocks
}

/// Returns a table, unless it would have no rows.
fn render_table(headings: [&str; 2], rows: impl Iterator<Item = [String; 2]>) -> Option<String> {
    let escape_cell = |cell: String| cell.replace('|', "\\|").replace("\n\n", " ");
    let lines: Vec<String> = rows.map(|cells| cells.map(escape_cell).join(" | ")).collect();
    if lines.is_empty() {
        return None;
    }
    Some(format!("| {} |\n| --- | --- |\n| {} |", headings.join(" | "), lines.join(" |\n| ")))
}

fn render_sentence(help: Option<&StyledStr>) -> String {
    help.map(|help| to_markdown(&help.to_string())).unwrap_or_default()
}

/// Marks flags as code, escapes the rest, and restores the final period that clap removes.
fn to_markdown(text: &str) -> String {
    let markdown = MARKUP.replace_all(text, |markup: &Captures<'_>| {
        if markup.name("code").is_some() {
            markup[0].to_owned()
        } else if markup.name("flag").is_some() {
            format!("`{}`", &markup[0])
        } else {
            format!("\\{}", &markup[0])
        }
    });
    if markdown.ends_with(['.', ':']) { markdown.into_owned() } else { format!("{markdown}.") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_copy_has_valid_example(description: &'static str) {
        let copy = Command::new("copy").long_about(description).arg(Arg::new("to").long("to"));
        let program = Command::new("tool").subcommands([copy, Command::new("list")]);
        let parse = |args: &[&str]| {
            let parser = program.clone().no_binary_name(true);
            parser.try_get_matches_from(args).map_err(|error| error.to_string())
        };
        assert_examples_parse(&program, |name| name == "copy", parse);
    }

    #[test]
    fn missing_invalid_and_misplaced_examples_are_rejected() {
        assert_copy_has_valid_example("Copy.\n\nExample: `tool copy --to b`");
        for description in ["Copy.", "Example: `tool copy --from a`", "Example: `tool list`"] {
            let result = std::panic::catch_unwind(|| assert_copy_has_valid_example(description));
            assert!(result.is_err(), "{description}");
        }
    }

    #[test]
    fn markdown_marks_flags_and_escapes_text_outside_code() {
        assert_eq!(
            to_markdown("With --match, * is not `a --b *`"),
            r"With `--match`, \* is not `a --b *`."
        );
    }
}
