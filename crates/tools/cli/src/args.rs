//! Makes clap parse command lines like cobra and pflag, the Go libraries that upstream uses.
//!
//! - A boolean flag accepts a value only after `=`.
//! - A flag value may begin with a dash.
//! - If a flag is repeated, the last value wins. Lists are joined instead, without empty items.
//! - Flags may appear before the subcommand they belong to.
//! - A subcommand may be abbreviated to an unambiguous prefix.
//! - Error messages match cobra's.

use std::any::TypeId;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Parser, Subcommand, value_parser};

use crate::number::{parse_flag_int, parse_flag_uint};
use crate::quote::quote;

#[cfg(test)]
mod tests;

/// A top-level command-line definition that [`parse`] can parse.
pub trait CliDefinition: Parser {
    /// Commands that the upstream tool lacks, such as `snapshot status`. An abbreviation selects
    /// one of them only if it matches no upstream command.
    const MAINSTAY_ONLY_COMMANDS: &[&str] = &[];

    /// Returns the values of the flags that take comma-separated lists.
    fn lists_mut(&mut self) -> Vec<&mut Vec<String>> {
        Vec::new()
    }
}

/// The reason why parsing the arguments did not produce a command to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseArgsError {
    /// Help was requested. The caller prints this text to standard output and exits with code 0.
    Help(String),
    /// The arguments are invalid.
    Usage(UsageError),
}

/// The error for invalid command-line arguments. The process exits with code 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct UsageError {
    /// The message printed after `Error: `.
    pub message: String,
    /// A usage hint, printed verbatim after the message.
    pub usage: String,
}

/// Collects unexpected positional arguments, so that a command can choose its own exit code.
#[derive(Args, Debug)]
pub struct ExtraArgs {
    /// The arguments that were given all the same.
    #[arg(hide = true)]
    pub args: Vec<OsString>,
}

/// The shells for which `completion` can generate a script.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum CompletionCommand {
    /// Print the script for bash.
    Bash,
    /// Print the script for zsh.
    Zsh,
    /// Print the script for fish.
    Fish,
    /// Print the script for PowerShell.
    Powershell,
}

impl CompletionCommand {
    /// Generates this shell's completion script for `root_command`.
    pub fn completion_script(self, root_command: Command) -> String {
        let shell = match self {
            CompletionCommand::Bash => clap_complete::Shell::Bash,
            CompletionCommand::Zsh => clap_complete::Shell::Zsh,
            CompletionCommand::Fish => clap_complete::Shell::Fish,
            CompletionCommand::Powershell => clap_complete::Shell::PowerShell,
        };

        let name = root_command.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut prepare_for_help(root_command), name, &mut script);
        String::from_utf8_lossy(&script).into_owned()
    }
}

/// Parses command-line arguments, not including the binary name.
///
/// # Errors
/// Returns [`ParseArgsError::Help`] if the arguments request help or name only a command group, and
/// [`ParseArgsError::Usage`] if they are invalid.
pub fn parse<P: CliDefinition>(args: &[OsString]) -> Result<P, ParseArgsError> {
    parse_with_matches(args).map(|(cli, _)| cli)
}

/// Like [`parse`], but also returns clap's matches, which show whether a flag was set explicitly.
///
/// # Errors
/// Fails in the same cases as [`parse`].
pub fn parse_with_matches<P: CliDefinition>(
    args: &[OsString],
) -> Result<(P, ArgMatches), ParseArgsError> {
    let help_command = Command::new("help").about("Print the help of a command");
    let mut root_command = P::command();
    if root_command.has_subcommands() {
        root_command = root_command.subcommand(help_command);
    }

    let (path, mut remaining_args) = split_command(&root_command, P::MAINSTAY_ONLY_COMMANDS, args);
    if path == ["help"] {
        let (path, _) = split_command(&root_command, P::MAINSTAY_ONLY_COMMANDS, &remaining_args);
        return Err(ParseArgsError::Help(render_help(root_command, &path)));
    }

    // clap discards a trailing `--`, but `watch` must report it as an error. An empty argument
    // is appended so that the command can tell that the separator was there.
    let subcommand = path
        .iter()
        .fold(&root_command, |parent, name| parent.find_subcommand(name).unwrap_or(parent));
    let separator_index = remaining_args.iter().position(|arg| arg == "--");
    let ends_with_separator =
        separator_index.is_some_and(|index| index + 1 == remaining_args.len());
    if ends_with_separator && subcommand.get_positionals().any(Arg::is_last_set) {
        remaining_args.push(OsString::new());
    }

    let reordered_args = path.iter().map(OsString::from).chain(remaining_args);
    let result = apply_pflag_syntax(root_command.clone())
        .no_binary_name(true)
        .try_get_matches_from(reordered_args)
        .and_then(|matches| Ok((from_matches(&matches)?, matches)));

    result.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::MissingSubcommand => ParseArgsError::Help(render_help(root_command, &path)),
        // For an unknown subcommand of a group, cobra prints help and exits with code 0. That hides
        // typos in scheduled jobs, so it is imitated only for the groups that upstream has.
        ErrorKind::InvalidSubcommand
            if path
                .first()
                .is_some_and(|group| !P::MAINSTAY_ONLY_COMMANDS.contains(&group.as_str())) =>
        {
            ParseArgsError::Help(render_help(root_command, &path))
        }
        _ => ParseArgsError::Usage(to_usage_error(&error, root_command.get_name(), &path)),
    })
}

/// Returns the name of the top-level command in `args`, even if its own arguments are invalid.
pub fn find_command_name<P: CliDefinition>(args: &[OsString]) -> Option<String> {
    let (path, _) = split_command(&P::command(), P::MAINSTAY_ONLY_COMMANDS, args);
    path.into_iter().next()
}

fn from_matches<P: CliDefinition>(matches: &ArgMatches) -> Result<P, clap::Error> {
    let mut cli = P::from_arg_matches(matches)?;
    for list in cli.lists_mut() {
        let items = list.iter().map(|item| item.trim()).filter(|item| !item.is_empty());
        *list = items.map(str::to_owned).collect();
    }
    Ok(cli)
}

/// Splits `args` into the subcommand path, with abbreviations expanded, and the other arguments.
fn split_command(
    root_command: &Command,
    mainstay_only_commands: &[&str],
    args: &[OsString],
) -> (Vec<String>, Vec<OsString>) {
    let mut command_path = Vec::new();
    let mut remaining_args = Vec::new();
    let mut current_command = root_command;
    let mut args = args.iter().peekable();
    let is_flag = |arg: &OsString| arg.as_encoded_bytes().starts_with(b"-");

    while current_command.has_subcommands()
        && let Some(arg) = args.next()
    {
        let word = arg.to_string_lossy();
        if word.starts_with('-') && word != "--" {
            remaining_args.push(arg.clone());

            // Decide whether the next argument is this flag's value. The command is not known yet,
            // and a flag such as `--prefix` is boolean in one command but takes a value in another.
            // cobra assumes that a value follows, unless it has just skipped this flag as the
            // supposed value of the preceding flag.
            let follows_flag = remaining_args.iter().nth_back(1).is_some_and(is_flag);
            let may_be_boolean = follows_flag && has_flag(root_command, &word, false);
            let is_flag_value = |next_arg: &&OsString| {
                let is_flag_or_subcommand =
                    is_flag(next_arg) || current_command.find_subcommand(next_arg).is_some();
                has_flag(root_command, &word, true) && !(may_be_boolean && is_flag_or_subcommand)
            };
            remaining_args.extend(args.next_if(is_flag_value).cloned());
            continue;
        }

        let is_upstream_command = |command: &&Command| {
            let full_path = command_path.iter().map(String::as_str).chain([command.get_name()]);
            !mainstay_only_commands.contains(&full_path.collect::<Vec<_>>().join(" ").as_str())
        };
        let prefix_matches = || {
            current_command
                .get_subcommands()
                .filter(|command| command.get_name().starts_with(&*word))
        };
        let subcommand = current_command
            .find_subcommand(arg)
            .or_else(|| exactly_one(prefix_matches().filter(is_upstream_command)))
            .or_else(|| exactly_one(prefix_matches()));
        let Some(subcommand) = subcommand else {
            remaining_args.push(arg.clone());
            break;
        };

        command_path.push(subcommand.get_name().to_owned());
        current_command = subcommand;
    }

    remaining_args.extend(args.cloned());
    (command_path, remaining_args)
}

fn exactly_one<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first_item = items.next()?;
    if items.next().is_none() { Some(first_item) } else { None }
}

/// Returns whether `command` or any of its subcommands defines `flag`. `takes_value` selects
/// between flags that take a value and boolean flags.
fn has_flag(command: &Command, flag: &str, takes_value: bool) -> bool {
    let matches_name = |arg: &Arg| {
        arg.get_long().is_some_and(|long| flag.strip_prefix("--") == Some(long))
            || arg.get_short().is_some_and(|short| flag == format!("-{short}"))
    };
    command
        .get_arguments()
        .any(|arg| matches_name(arg) && arg.get_action().takes_values() == takes_value)
        || command.get_subcommands().any(|command| has_flag(command, flag, takes_value))
}

/// Configures `command` and all of its subcommands to accept pflag's syntax.
fn apply_pflag_syntax(mut command: Command) -> Command {
    // cobra ignores extra positional arguments unless the command validates them.
    let ignores_positionals =
        !command.has_subcommands() && command.get_positionals().next().is_none();
    if ignores_positionals {
        let extra_args = Arg::new("surplus").num_args(1..).value_parser(value_parser!(OsString));
        command = command.arg(extra_args.action(ArgAction::Append));
    }

    let command = command.args_override_self(true).disable_help_subcommand(true);
    command.mut_args(apply_pflag_syntax_to_flag).mut_subcommands(apply_pflag_syntax)
}

fn apply_pflag_syntax_to_flag(flag: Arg) -> Arg {
    if flag.is_positional() {
        return flag;
    }

    if !flag.get_action().takes_values() {
        // A boolean flag also accepts an explicit value, as in `--prefix=false`.
        let has_default = !flag.get_default_values().is_empty();
        let flag = if has_default { flag } else { flag.default_value("false") };
        let flag = flag.action(ArgAction::Set).num_args(0..=1).require_equals(true);
        return flag.default_missing_value("true").value_parser(parse_bool);
    }

    let value_type = flag.get_value_parser().type_id();
    let flag = flag.allow_hyphen_values(true);
    if value_type == TypeId::of::<i64>() {
        flag.value_parser(parse_flag_int)
    } else if value_type == TypeId::of::<u64>() {
        flag.value_parser(parse_flag_uint)
    } else if value_type == TypeId::of::<PathBuf>() {
        // An empty path means "not set", but clap's own path parser rejects it.
        flag.value_parser(OsStringValueParser::new().map(PathBuf::from))
    } else {
        flag
    }
}

/// The error for an invalid flag value. The messages match Go's parsers.
#[derive(Debug, thiserror::Error)]
pub enum FlagValueError {
    /// The value is not a valid boolean.
    #[error("strconv.ParseBool: parsing {}: invalid syntax", quote(.0.as_bytes()))]
    Bool(String),
    /// The value is not a valid duration.
    #[error("time: invalid duration {}", quote(.0.as_bytes()))]
    Duration(String),
}

fn parse_bool(text: &str) -> Result<bool, FlagValueError> {
    mainstay_types::number::parse_bool(text).map_err(|_| FlagValueError::Bool(text.to_owned()))
}

/// Parses the value of a duration flag, such as `1m30s`.
///
/// # Errors
/// Fails if `text` is not a valid Go duration, or is negative.
pub fn parse_duration_flag(text: &str) -> Result<Duration, FlagValueError> {
    crate::duration::parse(text).ok_or_else(|| FlagValueError::Duration(text.to_owned()))
}

/// Prepares `command` for help, completions and man pages by hiding empty and zero defaults.
pub fn prepare_for_help(command: Command) -> Command {
    let is_zero_value = |default: &OsStr| default.is_empty() || default == "0";
    let command = command.disable_help_subcommand(true).max_term_width(100).mut_args(|arg| {
        let has_zero_default =
            arg.get_default_values().iter().all(|default| is_zero_value(default));
        let takes_values = arg.get_action().takes_values();
        arg.hide_default_value(has_zero_default && takes_values)
    });
    command.mut_subcommands(prepare_for_help)
}

fn render_help(root_command: Command, path: &[String]) -> String {
    let mut command = show_whole_description(prepare_for_help(root_command), path);
    command.build();
    for name in path {
        command = command.find_subcommand(name).cloned().unwrap_or(command);
    }
    command.render_help().to_string()
}

/// Puts the whole description of the command at `path` into its short help. clap's long help would
/// also spread each flag over three lines.
fn show_whole_description(command: Command, path: &[String]) -> Command {
    if let [name, rest @ ..] = path {
        return command.mut_subcommand(name, |child| show_whole_description(child, rest));
    }
    match command.get_long_about().cloned() {
        Some(description) => command.about(description).long_about(None),
        None => command,
    }
}

/// Renders the list of global flags that the `options` command prints.
pub fn render_global_options<P: CliDefinition>() -> String {
    let template = "The following options can be passed to any command:\n\n{options}";
    prepare_for_help(P::command())
        .long_about(None)
        .help_template(template)
        .render_help()
        .to_string()
}

/// Converts a clap error to the message and usage hint that cobra would print.
fn to_usage_error(error: &clap::Error, binary_name: &str, path: &[String]) -> UsageError {
    let get_context_values = |kind| match error.get(kind) {
        Some(ContextValue::String(value)) => vec![value.clone()],
        Some(ContextValue::Strings(values)) => values.clone(),
        _ => Vec::new(),
    };
    let get_context_value = |kind| get_context_values(kind).pop().unwrap_or_default();
    // clap reports a flag together with its value name, as in `--limit <N>`.
    let strip_value_name =
        |flag: &str| flag.split([' ', '[']).next().unwrap_or_default().to_owned();
    let flag = strip_value_name(&get_context_value(ContextKind::InvalidArg));

    let message = match (error.kind(), error.source()) {
        (ErrorKind::UnknownArgument, _) if flag.starts_with("--") => {
            format!("unknown flag: {flag}")
        }
        (ErrorKind::UnknownArgument, _) if flag.starts_with('-') => {
            format!("unknown shorthand flag: '{}' in {flag}", &flag[1..])
        }
        (ErrorKind::InvalidSubcommand, _) => {
            let subcommand = quote(get_context_value(ContextKind::InvalidSubcommand).as_bytes());
            format!("unknown command {subcommand} for \"{binary_name}\"")
        }
        (ErrorKind::MissingRequiredArgument, _) => {
            let quote_flag =
                |flag: &String| format!("\"{}\"", strip_value_name(flag).trim_start_matches('-'));
            let flags: Vec<String> =
                get_context_values(ContextKind::InvalidArg).iter().map(quote_flag).collect();
            format!("required flag(s) {} not set", flags.join(", "))
        }
        (ErrorKind::InvalidValue, _) => format!("flag needs an argument: {flag}"),
        (ErrorKind::ValueValidation, Some(cause)) => {
            let value = quote(get_context_value(ContextKind::InvalidValue).as_bytes());
            format!("invalid argument {value} for \"{flag}\" flag: {cause}")
        }
        (kind, _) => kind.to_string(),
    };

    let suggestion = get_context_value(ContextKind::SuggestedArg)
        + &get_context_value(ContextKind::SuggestedSubcommand);
    let hint = if suggestion.is_empty() {
        String::new()
    } else {
        format!("\nDid you mean this?\n\t{suggestion}\n\n")
    };
    let command =
        path.iter().fold(binary_name.to_owned(), |parent, name| format!("{parent} {name}"));
    UsageError { message, usage: format!("{hint}Run '{command} --help' for usage.\n") }
}
