//! Completion scripts for shells, generated from the table of commands.
//!
//! The scripts complete commands, the words within a group, and each command's flags. Everywhere
//! else they offer files.
//!
//! A command without a name has the flags that stand before every command, as those of a member do.

use std::fmt::Write as _;

use crate::args::{Command, Flag, Program, ValueType};

/// Prints the script for bash.
pub const BASH: Command = Command::new("completion bash", "", "completion script for bash", &[]);
/// Prints the script for zsh.
pub const ZSH: Command = Command::new("completion zsh", "", "completion script for zsh", &[]);
/// Prints the script for fish.
pub const FISH: Command = Command::new("completion fish", "", "completion script for fish", &[]);
/// Prints the script for PowerShell.
pub const POWERSHELL: Command =
    Command::new("completion powershell", "", "completion script for PowerShell", &[]);

/// Returns the completion script of the program if `command` is one of the commands above, else
/// `None`.
pub fn script(program: &Program, command: &str) -> Option<String> {
    Some(match command.strip_prefix("completion ")? {
        "bash" => bash(program),
        "zsh" => zsh(program),
        "fish" => fish(program),
        "powershell" => powershell(program),
        _ => return None,
    })
}

/// Returns the commands that have a name.
fn named(program: &Program) -> impl Iterator<Item = &'static Command> {
    program.commands.iter().filter(|command| !command.name.is_empty())
}

/// Returns the flags that may stand before a command.
fn leading(program: &Program) -> impl Iterator<Item = &'static Flag> {
    let nameless = program.commands.iter().filter(|command| command.name.is_empty());
    nameless.flat_map(|command| command.flags).chain(program.global)
}

/// Returns the first word of each command, without repetitions, in the order of the table.
fn first_words(program: &Program) -> Vec<&'static str> {
    let mut words: Vec<&'static str> = Vec::new();
    for command in named(program) {
        let first = command.name.split(' ').next().unwrap_or_default();
        if !words.contains(&first) {
            words.push(first);
        }
    }
    words
}

fn second_words(program: &Program, group: &str) -> Vec<&'static str> {
    let of_group = |c: &&Command| c.name.split(' ').next() == Some(group);
    program.commands.iter().filter(of_group).filter_map(|c| c.name.split(' ').nth(1)).collect()
}

fn dashed<'a>(flags: impl Iterator<Item = &'a Flag>) -> Vec<String> {
    flags.map(|flag| format!("--{}", flag.name)).collect()
}

fn flags(program: &Program, command: &Command) -> Vec<String> {
    dashed(command.flags.iter().chain(program.global))
}

fn bash(program: &Program) -> String {
    let function = format!("_{}", program.name.replace('-', "_"));
    let mut out = format!("# completion of {}\n{function}() {{\n", program.name);
    out.push_str(
        "  local word=\"${COMP_WORDS[COMP_CWORD]}\" first=\"\" second=\"\" offer=\"\" w\n",
    );
    let words = first_words(program);
    // The value of a flag is no command, unless it is written like one.
    out.push_str("  for w in \"${COMP_WORDS[@]:1:$((COMP_CWORD-1))}\"; do\n");
    out.push_str("    case \"$w\" in -*) continue ;; esac\n");
    out.push_str("    if [ -n \"$first\" ]; then second=\"${second:-$w}\"; continue; fi\n");
    // Writing to a String cannot fail.
    let _ = writeln!(out, "    case \"$w\" in {}) first=\"$w\" ;; esac\n  done", words.join("|"));
    out.push_str("  case \"$first $second\" in\n");
    let (leading, words) = (dashed(leading(program)).join(" "), words.join(" "));
    let _ = writeln!(out, "    \" \") offer=\"{words}\"");
    let _ = writeln!(out, "      case \"$word\" in -*) offer=\"{leading}\" ;; esac ;;");
    for command in named(program) {
        let mut words = command.name.splitn(2, ' ');
        let (first, second) = (words.next().unwrap_or_default(), words.next());
        let pattern = match second {
            Some(second) => format!("\"{first} {second}\""),
            None => format!("\"{first} \"*"),
        };
        let _ = writeln!(out, "    {pattern}) offer=\"{}\" ;;", flags(program, command).join(" "));
    }
    for group in program.groups {
        let words = second_words(program, group.name).join(" ");
        let _ = writeln!(out, "    \"{} \"*) offer=\"{words}\" ;;", group.name);
    }
    out.push_str("  esac\n");
    out.push_str("  COMPREPLY=($(compgen -W \"$offer\" -- \"$word\"))\n}\n");
    let _ = writeln!(out, "complete -o default -F {function} {}", program.name);
    out
}

/// Writes the script for bash, which zsh runs too. As a file of the folder that zsh loads completions
/// from, the script is called by the first completion itself, and has to answer it.
fn zsh(program: &Program) -> String {
    let (name, function) = (program.name, format!("_{}", program.name.replace('-', "_")));
    let script = bash(program);
    format!(
        "#compdef {name}\nautoload -U +X bashcompinit && bashcompinit\n{script}\
         if [ \"${{funcstack[1]}}\" = {function} ]; then _bash_complete -o default -F {function}; fi\n"
    )
}

/// Escapes a text for single quotes, in which `'` is written as `doubled`.
fn quoted(text: &str, doubled: &str) -> String {
    text.replace('\'', doubled)
}

fn fish(program: &Program) -> String {
    let name = program.name;
    let mut out = format!("# completion of {name}\n");
    for word in first_words(program) {
        let own = program.commands.iter().find(|c| c.name == word);
        let help = own.map_or("a group of commands", |c| c.help);
        let _ = writeln!(
            out,
            "complete -c {name} -n __fish_use_subcommand -f -a {word} -d '{}'",
            quoted(help, "\\'")
        );
    }
    for command in named(program) {
        let (first, second) = command.name.split_once(' ').unwrap_or((command.name, ""));
        let mut seen = format!("__fish_seen_subcommand_from {first}");
        if !second.is_empty() {
            let help = quoted(command.help, "\\'");
            let _ = writeln!(out, "complete -c {name} -n '{seen}' -f -a {second} -d '{help}'");
            let _ = write!(seen, "; and __fish_seen_subcommand_from {second}");
        }
        for flag in command.flags {
            fish_flag(name, &format!(" -n '{seen}'"), flag, &mut out);
        }
    }
    let before =
        format!(" -n 'not __fish_seen_subcommand_from {}'", first_words(program).join(" "));
    for flag in program.commands.iter().filter(|c| c.name.is_empty()).flat_map(|c| c.flags) {
        fish_flag(name, &before, flag, &mut out);
    }
    for flag in program.global {
        fish_flag(name, "", flag, &mut out);
    }
    out
}

fn fish_flag(program: &str, condition: &str, flag: &Flag, out: &mut String) {
    let short = flag.short.map(|letter| format!(" -s {letter}")).unwrap_or_default();
    let value = if flag.value_type == ValueType::Bool { "" } else { " -r" };
    let (name, help) = (flag.name, quoted(flag.help, "\\'"));
    let _ = writeln!(out, "complete -c {program}{condition} -l {name}{short}{value} -d '{help}'");
}

fn powershell(program: &Program) -> String {
    let name = program.name;
    let list = |words: &[String]| {
        let quoted: Vec<String> = words.iter().map(|w| format!("'{}'", quoted(w, "''"))).collect();
        format!("@({})", quoted.join(", "))
    };
    let owned = |words: Vec<&str>| words.into_iter().map(str::to_owned).collect::<Vec<_>>();
    let mut out = format!("# completion of {name}\n");
    let _ =
        writeln!(out, "Register-ArgumentCompleter -Native -CommandName '{name}' -ScriptBlock {{");
    out.push_str("  param($word, $line, $position)\n");
    out.push_str("  $words = @($line.CommandElements | Select-Object -Skip 1 | ForEach-Object { \"$_\" } | Where-Object { $_ -notlike '-*' -and $_ -ne $word })\n");
    let _ = writeln!(out, "  $offer = {}", list(&owned(first_words(program))));
    let leading = list(&dashed(leading(program)));
    let _ = writeln!(out, "  if ($word -like '-*') {{ $offer = {leading} }}");
    out.push_str("  switch -Regex ($words -join ' ') {\n");
    for group in program.groups {
        let words = list(&owned(second_words(program, group.name)));
        let _ = writeln!(out, "    '^{}$' {{ $offer = {words}; break }}", group.name);
    }
    for command in named(program) {
        let words = list(&flags(program, command));
        let _ = writeln!(out, "    '^{}( |$)' {{ $offer = {words}; break }}", command.name);
    }
    out.push_str("  }\n  $offer | Where-Object { $_ -like \"$word*\" } | ForEach-Object {\n");
    out.push_str("    [System.Management.Automation.CompletionResult]::new($_)\n  }\n}\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Flag;

    const TABLE: &Program = &Program {
        name: "tool",
        about: "a tool",
        commands: &[
            Command::new("mend", "", "it's mended", &[Flag::text("dir", "", "where")]),
            Command::new("look at", "", "look", &[]),
            Command::new("", "", "serve", &[Flag::text("name", "", "of this member")]),
            Command::new("help", "", "help", &[]),
        ],
        groups: &[Command::group("look")],
        global: &[Flag::text("write-out", "simple", "form").letter('w')],
    };

    #[test]
    fn every_shell_gets_every_command_and_flag() {
        for shell in [BASH, ZSH, FISH, POWERSHELL] {
            let text = script(TABLE, shell.name).expect("a script");
            for word in ["tool", "mend", "look", "at", "dir", "write-out", "name"] {
                assert!(text.contains(word), "{} does not know {word}", shell.name);
            }
        }
    }

    #[test]
    fn bash_takes_the_script_and_completes() {
        let run = |words: &str, at: usize| {
            let script = format!(
                "{}\nCOMP_WORDS=({words}); COMP_CWORD={at}; _tool; echo \"${{COMPREPLY[*]}}\"",
                bash(TABLE)
            );
            let out = std::process::Command::new("bash").arg("-c").arg(script).output();
            String::from_utf8(out.expect("bash runs").stdout).expect("text")
        };
        assert_eq!(run("tool m", 1), "mend\n");
        assert_eq!(run("tool look ''", 2), "at\n");
        assert_eq!(run("tool mend --d", 2), "--dir\n");
        assert_eq!(run("tool look at --w", 3), "--write-out\n");
        assert_eq!(run("tool --n", 1), "--name\n");
        assert_eq!(run("tool --name m1 --w", 3), "--write-out\n");
        assert_eq!(run("tool --write-out json mend --d", 4), "--dir\n");
        assert_eq!(run("tool ''", 1), "mend look help\n");
    }
}
