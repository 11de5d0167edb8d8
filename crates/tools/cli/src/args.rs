//! Makes clap read a command line as cobra and pflag do, which etcd's tools use.
//!
//! A bool takes a value only after `=`. A value may begin with a dash. The last of repeated flags
//! counts. The flags of a command may precede it, and an unambiguous prefix selects it. Errors
//! have cobra's words.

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

/// The command line of a program.
pub trait Program: Parser {
    /// Commands that etcd's program lacks, such as `snapshot status`. An abbreviation selects one
    /// of them only if it fits none of etcd's.
    const ADDITIONS: &[&str] = &[];
}

/// Reason why a command line runs no command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoCommand {
    /// The line asks for this text. The program prints it on standard output, and succeeds.
    Help(String),
    /// The line is wrong.
    Usage(UsageError),
}

/// Error of a command line that cannot be parsed. The program ends with code 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct UsageError {
    /// Text behind `Error: `.
    pub message: String,
    /// Text that follows the message unchanged.
    pub usage: String,
}

/// Arguments of a command that refuses them with an exit code of its own.
#[derive(Args, Debug)]
pub struct NoArguments {
    /// The arguments that were given all the same.
    #[arg(hide = true)]
    pub args: Vec<OsString>,
}

/// The shells that `completion` has a script for.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Shell {
    /// Print the script for bash.
    Bash,
    /// Print the script for zsh.
    Zsh,
    /// Print the script for fish.
    Fish,
    /// Print the script for PowerShell.
    Powershell,
}

impl Shell {
    /// Returns the script that completes a program's commands and flags.
    pub fn script(self, program: Command) -> String {
        let shell = match self {
            Shell::Bash => clap_complete::Shell::Bash,
            Shell::Zsh => clap_complete::Shell::Zsh,
            Shell::Fish => clap_complete::Shell::Fish,
            Shell::Powershell => clap_complete::Shell::PowerShell,
        };
        let name = program.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut for_readers(program), name, &mut script);
        String::from_utf8_lossy(&script).into_owned()
    }
}

/// Parses the arguments behind the program's name.
///
/// # Errors
/// The line asks for help, names only a group of commands, or is wrong.
pub fn parse<P: Program>(args: &[OsString]) -> Result<P, NoCommand> {
    parse_with_matches(args).map(|(line, _)| line)
}

/// Parses like [`parse`], and also returns what tells a given flag from its default.
///
/// # Errors
/// Those of [`parse`].
pub fn parse_with_matches<P: Program>(args: &[OsString]) -> Result<(P, ArgMatches), NoCommand> {
    let help_command = Command::new("help").about("Print the help of a command");
    let mut program = P::command();
    if program.has_subcommands() {
        program = program.subcommand(help_command);
    }
    let (path, mut rest) = split_command(&program, P::ADDITIONS, args);
    if path == ["help"] {
        let (path, _) = split_command(&program, P::ADDITIONS, &rest);
        return Err(NoCommand::Help(help(program, &path)));
    }
    let selected = path.iter().fold(&program, |at, word| at.find_subcommand(word).unwrap_or(at));
    // clap hides a `--` with nothing behind it.
    let ends_in_dashes = rest.iter().position(|arg| arg == "--") == rest.len().checked_sub(1);
    if !rest.is_empty() && ends_in_dashes && selected.get_positionals().any(Arg::is_last_set) {
        rest.push(OsString::new());
    }
    let line = path.iter().map(OsString::from).chain(rest);
    let matches = with_syntax(program.clone()).no_binary_name(true).try_get_matches_from(line);
    let parsed = matches.and_then(|matches| Ok((P::from_arg_matches(&matches)?, matches)));
    parsed.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::MissingSubcommand => NoCommand::Help(help(program, &path)),
        // cobra succeeds after a wrong word in a group. A timer would report that success for ever.
        ErrorKind::InvalidSubcommand
            if path.first().is_some_and(|group| !P::ADDITIONS.contains(&group.as_str())) =>
        {
            NoCommand::Help(help(program, &path))
        }
        _ => NoCommand::Usage(usage_error(&error, program.get_name(), &path)),
    })
}

/// Returns the full names of the command's words, and all other arguments.
fn split_command(
    program: &Command,
    additions: &[&str],
    args: &[OsString],
) -> (Vec<String>, Vec<OsString>) {
    let mut path = Vec::new();
    let mut rest = Vec::new();
    let mut selected = program;
    let mut args = args.iter().peekable();
    let is_flag = |arg: &OsString| arg.as_encoded_bytes().starts_with(b"-");
    while selected.has_subcommands()
        && let Some(arg) = args.next()
    {
        let word = arg.to_string_lossy();
        if word.starts_with('-') && word != "--" {
            rest.push(arg.clone());
            // A flag may be a switch in one command and have a value in another, like `--prefix`.
            // cobra skips the word behind it, unless it has skipped the flag as another one's value.
            let is_skipped = rest.iter().nth_back(1).is_some_and(is_flag);
            let is_switch = is_skipped && has_flag(program, &word, false);
            let is_value = |next: &&OsString| {
                let is_more = is_flag(next) || selected.find_subcommand(next).is_some();
                has_flag(program, &word, true) && !(is_switch && is_more)
            };
            rest.extend(args.next_if(is_value).cloned());
            continue;
        }
        let is_etcds = |command: &&Command| {
            let name = path.iter().map(String::as_str).chain([command.get_name()]);
            !additions.contains(&name.collect::<Vec<_>>().join(" ").as_str())
        };
        let fitting = || selected.get_subcommands().filter(|c| c.get_name().starts_with(&*word));
        let found = selected.find_subcommand(arg);
        let found = found.or_else(|| only(fitting().filter(is_etcds))).or_else(|| only(fitting()));
        let Some(found) = found else {
            rest.push(arg.clone());
            break;
        };
        path.push(found.get_name().to_owned());
        selected = found;
    }
    rest.extend(args.cloned());
    (path, rest)
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

/// Returns whether some command has this flag, with or without a value.
fn has_flag(command: &Command, flag: &str, with_value: bool) -> bool {
    let is_named = |arg: &Arg| {
        arg.get_long().is_some_and(|long| flag.strip_prefix("--") == Some(long))
            || arg.get_short().is_some_and(|short| flag == format!("-{short}"))
    };
    command
        .get_arguments()
        .any(|arg| is_named(arg) && arg.get_action().takes_values() == with_value)
        || command.get_subcommands().any(|command| has_flag(command, flag, with_value))
}

/// Gives all commands the syntax of pflag.
fn with_syntax(command: Command) -> Command {
    // Unless a command checks its arguments, cobra ignores them.
    let ignores = !command.has_subcommands() && command.get_positionals().next().is_none();
    let surplus = Arg::new("surplus").num_args(1..).value_parser(value_parser!(OsString));
    let command = command.args(ignores.then(|| surplus.action(ArgAction::Append)));
    let command = command.args_override_self(true).disable_help_subcommand(true);
    command.mut_args(flag_with_syntax).mut_subcommands(with_syntax)
}

fn flag_with_syntax(flag: Arg) -> Arg {
    if flag.is_positional() {
        return flag;
    }
    if !flag.get_action().takes_values() {
        let has_default = !flag.get_default_values().is_empty();
        let flag = if has_default { flag } else { flag.default_value("false") };
        let flag = flag.action(ArgAction::Set).num_args(0..=1).require_equals(true);
        return flag.default_missing_value("true").value_parser(parse_bool);
    }
    let kind = flag.get_value_parser().type_id();
    let flag = flag.allow_hyphen_values(true);
    if kind == TypeId::of::<i64>() {
        flag.value_parser(parse_flag_int)
    } else if kind == TypeId::of::<u64>() {
        flag.value_parser(parse_flag_uint)
    } else if kind == TypeId::of::<PathBuf>() {
        // An empty path stands for none, and clap would refuse it.
        flag.value_parser(OsStringValueParser::new().map(PathBuf::from))
    } else {
        flag
    }
}

/// A value that a flag does not accept, in the words of Go's parsers.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    /// The text is neither true nor false.
    #[error("strconv.ParseBool: parsing {}: invalid syntax", quote(.0.as_bytes()))]
    Bool(String),
    /// The text is no duration.
    #[error("time: invalid duration {}", quote(.0.as_bytes()))]
    Duration(String),
}

fn parse_bool(text: &str) -> Result<bool, ValueError> {
    mainstay_types::number::parse_bool(text).map_err(|_| ValueError::Bool(text.to_owned()))
}

/// Parses the value of a flag that is a duration.
///
/// # Errors
/// The text is no duration, or a negative one.
pub fn duration(text: &str) -> Result<Duration, ValueError> {
    crate::duration::parse(text).ok_or_else(|| ValueError::Duration(text.to_owned()))
}

/// Returns the command as help, completions and man pages show it: without defaults that say
/// nothing.
pub fn for_readers(command: Command) -> Command {
    let says_nothing = |default: &OsStr| default.is_empty() || default == "0";
    let command = command.disable_help_subcommand(true).max_term_width(100).mut_args(|arg| {
        let is_hidden = arg.get_default_values().iter().all(|default| says_nothing(default));
        let takes_values = arg.get_action().takes_values();
        arg.hide_default_value(is_hidden && takes_values)
    });
    command.mut_subcommands(for_readers)
}

fn help(program: Command, path: &[String]) -> String {
    let mut command = for_readers(program);
    command.build();
    for word in path {
        command = command.find_subcommand(word).cloned().unwrap_or(command);
    }
    command.render_help().to_string()
}

/// Returns the output of the command `options`.
pub fn global_options<P: Program>() -> String {
    let template = "The following options can be passed to any command:\n\n{options}";
    for_readers(P::command()).help_template(template).render_help().to_string()
}

/// Words an error of clap as cobra does.
fn usage_error(error: &clap::Error, program: &str, path: &[String]) -> UsageError {
    let texts = |kind| match error.get(kind) {
        Some(ContextValue::String(one)) => vec![one.clone()],
        Some(ContextValue::Strings(several)) => several.clone(),
        _ => Vec::new(),
    };
    let text = |kind| texts(kind).pop().unwrap_or_default();
    // clap shows a flag with the name of its value.
    let name = |flag: &str| flag.split([' ', '[']).next().unwrap_or_default().to_owned();
    let flag = name(&text(ContextKind::InvalidArg));
    let message = match (error.kind(), error.source()) {
        (ErrorKind::UnknownArgument, _) if flag.starts_with("--") => {
            format!("unknown flag: {flag}")
        }
        (ErrorKind::UnknownArgument, _) if flag.starts_with('-') => {
            format!("unknown shorthand flag: '{}' in {flag}", &flag[1..])
        }
        (ErrorKind::InvalidSubcommand, _) => {
            let word = quote(text(ContextKind::InvalidSubcommand).as_bytes());
            format!("unknown command {word} for \"{program}\"")
        }
        (ErrorKind::MissingRequiredArgument, _) => {
            let quoted = |flag: &String| format!("\"{}\"", name(flag).trim_start_matches('-'));
            let flags: Vec<String> = texts(ContextKind::InvalidArg).iter().map(quoted).collect();
            format!("required flag(s) {} not set", flags.join(", "))
        }
        (ErrorKind::InvalidValue, _) => format!("flag needs an argument: {flag}"),
        (ErrorKind::ValueValidation, Some(why)) => {
            let value = quote(text(ContextKind::InvalidValue).as_bytes());
            format!("invalid argument {value} for \"{flag}\" flag: {why}")
        }
        (kind, _) => kind.to_string(),
    };
    let meant = text(ContextKind::SuggestedArg) + &text(ContextKind::SuggestedSubcommand);
    let hint = Some(meant).filter(|meant| !meant.is_empty());
    let hint = hint.map(|meant| format!("\nDid you mean this?\n\t{meant}\n\n")).unwrap_or_default();
    let command = path.iter().fold(program.to_owned(), |all, word| format!("{all} {word}"));
    UsageError { message, usage: format!("{hint}Run '{command} --help' for usage.\n") }
}
