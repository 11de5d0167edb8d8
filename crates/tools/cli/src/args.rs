//! Command line parser and help, both driven by one table of commands and flags.
//!
//! The rules are those of pflag and cobra: `--flag value`, `--flag=value`, `-w json`, `-wjson`. A
//! bool takes a value only after `=`. Flags and arguments may be mixed, and `--` ends the flags.
//! Any unambiguous prefix of a command is accepted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use crate::nearest::nearest;
use crate::number::{parse_flag_int, parse_flag_uint};
use crate::quote::quote;

#[cfg(test)]
mod tests;

/// Type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// No value, or `=true` and `=false`.
    Bool,
    /// UTF-8 text.
    Text,
    /// Any bytes: a path or a key.
    Bytes,
    /// A whole number.
    Int,
    /// A whole number from 0 to 2^64 - 1.
    Uint,
    /// A duration in Go's format.
    Duration,
}

/// Name, type, default and help of one flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// Name without dashes.
    pub name: &'static str,
    /// Short form, one letter.
    pub short: Option<char>,
    /// Type of the value.
    pub value_type: ValueType,
    /// Value if the flag is not given.
    pub default: &'static str,
    /// Whether a command line without the flag is refused.
    pub required: bool,
    /// Whether the values of a repeated flag are joined by commas. Otherwise the last one counts.
    pub is_list: bool,
    /// Description for the help text.
    pub help: &'static str,
}

impl Flag {
    const fn of(
        name: &'static str,
        takes: ValueType,
        default: &'static str,
        help: &'static str,
    ) -> Flag {
        Flag {
            name,
            short: None,
            value_type: takes,
            default,
            required: false,
            is_list: false,
            help,
        }
    }

    /// Returns a flag without a value.
    pub const fn bool(name: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Bool, "false", help)
    }

    /// Returns a flag whose value is text.
    pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Text, default, help)
    }

    /// Returns a flag whose value is a list with commas, and which may be repeated.
    pub const fn list(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag { is_list: true, ..Flag::text(name, default, help) }
    }

    /// Returns a flag whose value is a path or a key, which may be any bytes.
    pub const fn bytes(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Bytes, default, help)
    }

    /// Returns a flag whose value is an integer, 0 by default.
    pub const fn int(name: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Int, "0", help)
    }

    /// Returns a flag whose value is an unsigned integer of 64 bits.
    pub const fn uint(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Uint, default, help)
    }

    /// Returns a flag whose value is a duration.
    pub const fn time(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::of(name, ValueType::Duration, default, help)
    }

    /// Adds a short form.
    pub const fn letter(self, letter: char) -> Flag {
        Flag { short: Some(letter), ..self }
    }

    /// Replaces the default.
    pub const fn or(self, default: &'static str) -> Flag {
        Flag { default, ..self }
    }

    /// Makes the flag mandatory.
    pub const fn required(self) -> Flag {
        Flag { required: true, ..self }
    }
}

/// One command; `name` may have several words.
#[derive(Debug)]
pub struct Command {
    /// Words that select the command.
    pub name: &'static str,
    /// Arguments, as the help text shows them.
    pub args: &'static str,
    /// Description for the help text.
    pub help: &'static str,
    /// Flags of this command alone.
    pub flags: &'static [Flag],
    /// Whether a program and its arguments follow `--`. Otherwise more arguments of the command do.
    pub runs: bool,
}

impl Command {
    /// Returns a command.
    pub const fn new(
        name: &'static str,
        args: &'static str,
        help: &'static str,
        flags: &'static [Flag],
    ) -> Command {
        Command { name, args, help, flags, runs: false }
    }

    /// Returns a word that only groups commands.
    pub const fn group(name: &'static str) -> Command {
        Command::new(name, "", "", &[])
    }

    /// Returns the command with [`runs`](Self::runs) set.
    pub const fn running(self) -> Command {
        Command { runs: true, ..self }
    }
}

/// Table of a whole program: its commands and flags.
#[derive(Debug)]
pub struct Program {
    /// Name of the program.
    pub name: &'static str,
    /// Description for the help text.
    pub about: &'static str,
    /// All commands; one must be named `help`.
    pub commands: &'static [Command],
    /// Every first word of the commands of several words.
    pub groups: &'static [Command],
    /// Flags that every command takes.
    pub global: &'static [Flag],
}

/// Error of a command line that cannot be parsed. The program ends with code 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageError {
    /// Text behind `Error: `.
    pub message: String,
    /// Text that follows the message unchanged.
    pub usage: String,
}

impl UsageError {
    fn new(message: String) -> UsageError {
        UsageError { message, usage: String::new() }
    }
}

/// Parsed command line.
#[derive(Debug)]
pub struct Line {
    /// The selected command.
    pub command: &'static Command,
    /// Words that are neither the command nor flags.
    pub args: Vec<OsString>,
    /// Command after `--`, if the selected command [runs](Command::runs) one.
    pub after_dashes: Option<Vec<OsString>>,
    /// Whether help is requested.
    pub help: bool,
    program: &'static Program,
    /// Values of the flags: UTF-8, except for [`ValueType::Bytes`].
    values: BTreeMap<&'static str, OsString>,
}

impl Line {
    /// Parses the arguments of the program. Without a command, `help` is selected.
    pub fn read(program: &'static Program, args: &[impl AsRef<OsStr>]) -> Result<Line, UsageError> {
        let args: Vec<OsString> = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
        let split = args.iter().position(|a| a == "--");
        let (before, after) = match split {
            Some(at) => (&args[..at], Some(args[at + 1..].to_vec())),
            None => (&args[..], None),
        };
        let (command, used) = program.find(before)?;
        let mut line = Line {
            command,
            args: Vec::new(),
            after_dashes: after,
            help: false,
            program,
            values: BTreeMap::new(),
        };
        let usage = |failure: UsageError| {
            let usage = failure.usage + &program.help(Some(command)) + "\n";
            UsageError { usage, message: failure.message }
        };
        let mut rest = before.iter().enumerate();
        while let Some((at, arg)) = rest.next() {
            if used.contains(&at) {
                continue;
            }
            let mut next = || rest.next().map(|(_, value)| value.clone());
            line.take(arg, &mut next).map_err(usage)?;
        }
        if !command.runs {
            line.args.extend(line.after_dashes.take().into_iter().flatten());
        }
        let missing: Vec<String> = command
            .flags
            .iter()
            .filter(|flag| flag.required && !line.given(flag.name))
            .map(|flag| format!("\"{}\"", flag.name))
            .collect();
        if !line.help && !missing.is_empty() {
            let message = format!("required flag(s) {} not set", missing.join(", "));
            return Err(usage(UsageError::new(message)));
        }
        Ok(line)
    }

    /// Parses the flags and arguments of one given command (a line of `txn` or `watch -i`). Global
    /// flags are not accepted.
    pub fn read_as(
        program: &'static Program,
        name: &str,
        args: &[OsString],
    ) -> Result<Line, UsageError> {
        let mut all: Vec<OsString> = name.split(' ').map(OsString::from).collect();
        all.extend_from_slice(args);
        let line = Line::read(program, &all)?;
        match program.global.iter().find(|flag| line.given(flag.name)) {
            Some(Flag { short: Some(letter), .. }) => {
                Err(UsageError::new(format!("unknown shorthand flag: '{letter}' in -{letter}")))
            }
            Some(flag) => Err(UsageError::new(format!("unknown flag: --{}", flag.name))),
            None => Ok(line),
        }
    }

    fn take(
        &mut self,
        arg: &OsStr,
        next: &mut dyn FnMut() -> Option<OsString>,
    ) -> Result<(), UsageError> {
        if arg == "-h" || arg == "--help" {
            self.help = true;
            return Ok(());
        }
        let shown = arg.to_string_lossy();
        let (flag, value) = match ArgKind::read(arg) {
            ArgKind::Word => {
                self.args.push(arg.to_owned());
                return Ok(());
            }
            ArgKind::Long(name, value) => {
                let flag = self.flag(|f| f.name.as_bytes() == name);
                (flag.ok_or_else(|| self.program.unknown_flag(arg, self.command.flags))?, value)
            }
            ArgKind::Short(letter, rest) => {
                let flag = self.flag(|f| f.short.is_some() && f.short == letter);
                let flag =
                    flag.ok_or_else(|| self.program.unknown_flag(arg, self.command.flags))?;
                let value = rest.strip_prefix(b"=").unwrap_or(rest);
                (flag, Some(value).filter(|value| !value.is_empty()))
            }
        };
        let value = match value {
            Some(value) => OsString::from_vec(value.to_vec()),
            None if flag.value_type == ValueType::Bool => "true".into(),
            None => next().ok_or_else(|| match shown.strip_prefix("--") {
                Some(_) => UsageError::new(format!("flag needs an argument: {shown}")),
                None => UsageError::new(format!(
                    "flag needs an argument: {:?} in {shown}",
                    flag.short.unwrap_or('-')
                )),
            })?,
        };
        self.set(&flag, value)
    }

    fn flag(&self, is: impl Fn(&Flag) -> bool) -> Option<Flag> {
        self.command.flags.iter().chain(self.program.global).find(|f| is(f)).copied()
    }

    /// Returns whether a flag was given.
    pub fn given(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Sets a flag, for instance from the environment.
    ///
    /// # Errors
    /// The flag does not accept this value.
    pub fn set(&mut self, flag: &Flag, value: OsString) -> Result<(), UsageError> {
        check(flag, &value)?;
        if let Some(list) = self.values.get_mut(flag.name).filter(|_| flag.is_list) {
            list.push(",");
            list.push(value);
        } else {
            self.values.insert(flag.name, value);
        }
        Ok(())
    }

    /// Returns the value of a flag that takes text, or its default.
    pub fn text(&self, name: &str) -> &str {
        let value = self.bytes(name).to_str();
        // The value is always text unless the flag has the type [`ValueType::Bytes`].
        debug_assert!(value.is_some(), "--{name} is no text");
        value.unwrap_or_default()
    }

    /// Returns the value of any flag, or its default.
    pub fn bytes(&self, name: &str) -> &OsStr {
        if let Some(value) = self.values.get(name) {
            return value;
        }
        self.flag(|f| f.name == name).map_or("", |f| f.default).as_ref()
    }

    /// Returns the value of a bool flag.
    pub fn is(&self, name: &str) -> bool {
        parse_bool(self.text(name)).unwrap_or(false)
    }

    /// Returns the value of an integer flag.
    pub fn int(&self, name: &str) -> i64 {
        parse_flag_int(self.text(name)).unwrap_or(0)
    }

    /// Returns the value of an unsigned flag.
    pub fn uint(&self, name: &str) -> u64 {
        parse_flag_uint(self.text(name)).unwrap_or(0)
    }

    /// Returns the value of a duration flag.
    pub fn duration(&self, name: &str) -> std::time::Duration {
        crate::duration::parse(self.text(name)).unwrap_or_default()
    }
}

/// Kind of an argument, by its first characters.
enum ArgKind<'a> {
    /// No dash, or only a dash.
    Word,
    /// `--name` or `--name=value`.
    Long(&'a [u8], Option<&'a [u8]>),
    /// `-x`, and the text behind the letter; `None` for a character that is no letter.
    Short(Option<char>, &'a [u8]),
}

impl ArgKind<'_> {
    fn read(arg: &OsStr) -> ArgKind<'_> {
        let bytes = arg.as_bytes();
        if let Some(long) = bytes.strip_prefix(b"--") {
            return match long.iter().position(|byte| *byte == b'=') {
                Some(at) => ArgKind::Long(&long[..at], Some(&long[at + 1..])),
                None => ArgKind::Long(long, None),
            };
        }
        match bytes {
            [b'-', letter, rest @ ..] if letter.is_ascii() => {
                ArgKind::Short(Some(char::from(*letter)), rest)
            }
            [b'-', _, ..] => ArgKind::Short(None, &[]),
            _ => ArgKind::Word,
        }
    }
}

fn check(flag: &Flag, value: &OsStr) -> Result<(), UsageError> {
    let quoted = quote(value.as_bytes());
    let wrong = |parser: &str| format!("strconv.{parser}: parsing {quoted}: invalid syntax");
    let why = match (flag.value_type, value.to_str()) {
        (ValueType::Bytes, _) | (ValueType::Text, Some(_)) => None,
        (_, None) => Some("invalid UTF-8".to_owned()),
        (ValueType::Bool, Some(value)) => parse_bool(value).is_none().then(|| wrong("ParseBool")),
        (ValueType::Int, Some(value)) => parse_flag_int(value).err(),
        (ValueType::Uint, Some(value)) => parse_flag_uint(value).err(),
        (ValueType::Duration, Some(value)) => crate::duration::parse(value)
            .is_none()
            .then(|| format!("time: invalid duration {quoted}")),
    };
    let Some(why) = why else { return Ok(()) };
    let short = flag.short.map(|c| format!("-{c}, ")).unwrap_or_default();
    Err(UsageError::new(format!(
        "invalid argument {quoted} for \"{short}--{}\" flag: {why}",
        flag.name
    )))
}

fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

impl Program {
    /// Returns the command that the first words name, and the positions of these words.
    fn find(&self, args: &[OsString]) -> Result<(&'static Command, Vec<usize>), UsageError> {
        let words = self.command_words(args);
        let mut candidates: Vec<&'static Command> = self.commands.iter().collect();
        let mut used = Vec::new();
        for (depth, (at, word)) in words.iter().enumerate() {
            let word = &**word;
            let part = |c: &Command| c.name.split(' ').nth(depth);
            if candidates.iter().all(|c| part(c).is_none()) {
                break;
            }
            let exact: Vec<_> =
                candidates.iter().copied().filter(|c| part(c) == Some(word)).collect();
            let fitting: Vec<_> = if exact.is_empty() {
                let by_prefix = |c: &&'static Command| part(c).is_some_and(|p| p.starts_with(word));
                candidates.iter().copied().filter(by_prefix).collect()
            } else {
                exact
            };
            let first = fitting.first().and_then(|c| part(c));
            if first.is_none() || fitting.iter().any(|c| part(c) != first) {
                if depth == 0 {
                    return Err(self.unknown(word, &args[..*at]));
                }
                // As in cobra, an unknown word behind a group is an argument of the group's help.
                break;
            }
            used.push(*at);
            candidates = fitting;
        }
        match candidates.as_slice() {
            [one] if one.name.split(' ').count() == used.len() => Ok((one, used)),
            _ if used.is_empty() => {
                let help = self.commands.iter().find(|c| c.name == "help");
                Ok((help.expect("every table has help"), used))
            }
            group => {
                let group = group.first().and_then(|c| c.name.split(' ').next());
                let known = self.groups.iter().find(|c| Some(c.name) == group);
                Ok((known.expect("every group has its line in the table"), used))
            }
        }
    }

    /// Returns up to two arguments that are neither flags nor values of flags.
    fn command_words<'a>(&self, args: &'a [OsString]) -> Vec<(usize, Cow<'a, str>)> {
        let mut words = Vec::new();
        let mut args = args.iter().enumerate();
        while let Some((at, arg)) = args.next() {
            if self.takes_next(arg) {
                args.next();
            } else if let ArgKind::Word = ArgKind::read(arg) {
                words.push((at, arg.to_string_lossy()));
                if words.len() == 2 {
                    break;
                }
            }
        }
        words
    }

    /// Returns whether the next argument is the value of this one. As in cobra, an unknown flag
    /// takes a value, which would otherwise be mistaken for a command.
    fn takes_next(&self, arg: &OsStr) -> bool {
        // Different commands may have flags of one name.
        let takes = |is: &dyn Fn(&Flag) -> bool| {
            let mut named = self.flags().filter(|flag| is(flag)).peekable();
            (named.peek().is_some(), named.any(|flag| flag.value_type != ValueType::Bool))
        };
        let (is_known, has_value) = match ArgKind::read(arg) {
            ArgKind::Word | ArgKind::Long(_, Some(_)) | ArgKind::Long(b"help", None) => {
                return false;
            }
            ArgKind::Short(Some('h'), []) => return false,
            ArgKind::Long(name, None) => takes(&|flag| flag.name.as_bytes() == name),
            ArgKind::Short(letter, []) => takes(&|flag| flag.short == letter),
            // A long flag with a single dash: the error is reported later.
            ArgKind::Short(..) => {
                return takes(&|flag| flag.name.as_bytes() == &arg.as_bytes()[1..]).1;
            }
        };
        !is_known || has_value
    }

    /// Returns the flags of all commands.
    fn flags(&self) -> impl Iterator<Item = &Flag> {
        self.commands.iter().flat_map(|c| c.flags).chain(self.global)
    }

    /// Returns the error for an unknown command. If an unknown flag precedes it in `before`, the
    /// word may be an argument, because the flag took the command as its value.
    fn unknown(&self, word: &str, before: &[OsString]) -> UsageError {
        let is_unknown = |arg: &&OsString| match ArgKind::read(arg) {
            ArgKind::Word => false,
            ArgKind::Long(name, _) => {
                name != b"help" && self.flags().all(|f| f.name.as_bytes() != name)
            }
            ArgKind::Short(letter, _) => {
                letter != Some('h') && self.flags().all(|f| f.short != letter)
            }
        };
        if let Some(flag) = before.iter().find(is_unknown) {
            return self.unknown_flag(flag, &[]);
        }
        let names = self.commands.iter().filter_map(|c| c.name.split(' ').next());
        let message = format!("unknown command {} for \"{}\"", quote(word.as_bytes()), self.name);
        let hint = hint(nearest(word, names));
        UsageError { message, usage: format!("{hint}Run '{} --help' for usage.\n", self.name) }
    }

    /// Returns the error for a flag that is neither global nor one of `own`.
    fn unknown_flag(&self, arg: &OsStr, own: &[Flag]) -> UsageError {
        let shown = arg.to_string_lossy();
        let name = shown.trim_start_matches('-').split('=').next().unwrap_or_default();
        let message = match ArgKind::read(arg) {
            ArgKind::Short(letter, _) => {
                let letter = letter.unwrap_or(char::REPLACEMENT_CHARACTER);
                format!("unknown shorthand flag: '{letter}' in {shown}")
            }
            _ => format!("unknown flag: --{name}"),
        };
        let known = own.iter().chain(self.global).map(|flag| flag.name);
        let flag = nearest(name, known).filter(|_| name.len() > 1).map(|name| format!("--{name}"));
        UsageError { message, usage: hint(flag.as_deref()) }
    }

    /// Returns whether `command` only groups others.
    pub fn is_group(&self, command: &Command) -> bool {
        self.groups.iter().any(|group| group.name == command.name)
    }

    fn group_help(&self, group: &str) -> String {
        let mut out = format!("NAME:\n\t{group} - a group of commands\n\nCOMMANDS:\n");
        for command in self.commands.iter().filter(|c| c.name.split(' ').next() == Some(group)) {
            out.push_str(&format!("\t{:20} {}\n", command.name, command.help));
        }
        out
    }

    /// Returns the help text for one command, or for all.
    pub fn help(&self, command: Option<&Command>) -> String {
        let mut out = String::new();
        let program = self.name;
        match command {
            Some(group) if self.is_group(group) => out = self.group_help(group.name),
            Some(command) => {
                out.push_str(&format!("NAME:\n\t{} - {}\n\n", command.name, command.help));
                let flags = if command.flags.is_empty() { "" } else { " [options]" };
                let (name, args) = (command.name, command.args);
                out.push_str(&format!("USAGE:\n\t{program} {name}{flags} {args}\n"));
                if !command.flags.is_empty() {
                    out.push_str("\nOPTIONS:\n");
                    flag_lines(command.flags, &mut out);
                }
                if !self.global.is_empty() {
                    out.push_str(&format!("\nThe flags of every command: {program} options\n"));
                }
            }
            None => {
                out.push_str(&format!("NAME:\n\t{program} - {}\n\n", self.about));
                out.push_str(&format!("USAGE:\n\t{program} [flags] COMMAND\n\nCOMMANDS:\n"));
                for command in self.commands {
                    out.push_str(&format!("\t{:20} {}\n", command.name, command.help));
                }
                out.push_str("\nOPTIONS:\n");
                flag_lines(self.global, &mut out);
            }
        }
        out
    }

    /// Returns the output of `help` followed by these words.
    pub fn help_for(&self, words: &[OsString]) -> String {
        let name = words.join(" ".as_ref());
        let all = || self.commands.iter().chain(self.groups);
        self.help(all().find(|c| !name.is_empty() && name == c.name))
    }

    /// Returns the output of the command `options`.
    pub fn options(&self) -> String {
        let mut out = String::from("The following options can be passed to any command:\n\n");
        flag_lines(self.global, &mut out);
        out
    }
}

/// Suggests a similar name, as cobra does.
fn hint(name: Option<&str>) -> String {
    name.map(|name| format!("\nDid you mean this?\n\t{name}\n\n")).unwrap_or_default()
}

/// Formats the help lines of flags.
fn flag_lines(flags: &[Flag], out: &mut String) {
    for flag in flags {
        let short = flag.short.map_or("    ".to_owned(), |c| format!("-{c}, "));
        let default = match flag.default {
            "" | "false" | "0" => String::new(),
            value => format!(" (default {value})"),
        };
        let required = if flag.required { "required; " } else { "" };
        out.push_str(&format!("  {short}--{:26} {required}{}{default}\n", flag.name, flag.help));
    }
}
