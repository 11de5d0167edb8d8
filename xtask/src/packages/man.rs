//! Man pages, from the tables of flags and commands.

use std::fmt::Write as _;

use mainstay_cli::args::{Command, Flag, Program};

/// The page of a program in section 1. `date` stands at its foot, and `more` are its last
/// sections: a title and paragraphs each.
pub(super) fn page(program: &Program, date: &str, more: &[(&str, &[&str])]) -> String {
    let (name, title) = (program.name, program.name.to_uppercase());
    let version = env!("CARGO_PKG_VERSION");
    // Writing to a String cannot fail.
    let mut out = format!(".TH {title} 1 \"{date}\" \"Mainstay {version}\" \"User Commands\"\n");
    // Names of flags are not divided at the end of a line.
    out.push_str(".nh\n");
    let _ = writeln!(out, ".SH NAME\n{name} \\- {}", escaped(program.about));
    out.push_str(".SH SYNOPSIS\n");
    let nameless = program.commands.iter().find(|command| command.name.is_empty());
    if nameless.is_some() {
        let _ = writeln!(out, ".B {name}\n[\\fIflags\\fR]\n.br");
    }
    let _ = writeln!(out, ".B {name}\n[\\fIflags\\fR] \\fIcommand\\fR [\\fIarguments\\fR]");
    let flags = nameless.map_or(program.global, |command| command.flags);
    options("OPTIONS", flags, &mut out);
    out.push_str(".SH COMMANDS\n");
    for command in program.commands.iter().filter(|command| !command.name.is_empty()) {
        section(name, command, &mut out);
    }
    for (title, paragraphs) in more {
        let _ = writeln!(out, ".SH {title}");
        for paragraph in *paragraphs {
            let _ = writeln!(out, ".PP\n{}", escaped(paragraph));
        }
    }
    out
}

/// One command with its flags.
fn section(program: &str, command: &Command, out: &mut String) {
    let line = format!("{program} {} {}", command.name, command.args);
    let _ = writeln!(out, ".SS \"{}\"\n{}", escaped(line.trim_end()), escaped(command.help));
    flags(command.flags, out);
}

fn options(title: &str, listed: &[Flag], out: &mut String) {
    let _ = writeln!(out, ".SH {title}");
    flags(listed, out);
}

fn flags(listed: &[Flag], out: &mut String) {
    for flag in listed {
        let short = flag.short.map(|letter| format!("\\-{letter}, ")).unwrap_or_default();
        let _ = writeln!(out, ".TP\n.B {short}\\-\\-{}", escaped(flag.name));
        let required = if flag.required { "required; " } else { "" };
        let default = match flag.default {
            "" | "false" | "0" => String::new(),
            value => format!(" (default {value})"),
        };
        let _ = writeln!(out, "{}", escaped(&format!("{required}{}{default}", flag.help)));
    }
}

/// Text as it is, for troff: a backslash begins its escapes, a hyphen may end a line and cannot be
/// copied as a minus, quotes end the argument of a macro, and a dot or an apostrophe at the start
/// of a line makes it a macro.
fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-").replace('"', "\\(dq");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troff_prints_what_the_table_says() {
        const TABLE: &Program = &Program {
            name: "tool",
            about: "a tool",
            commands: &[Command::new(
                "mend",
                "<file>",
                ".part of a \"file\"",
                &[Flag::text("dir", "a\\b", "where").letter('d').required()],
            )],
            groups: &[],
            global: &[Flag::bool("all", "everything")],
        };
        let page = page(TABLE, "2026-12-23", &[("FILES", &["one-two"])]);
        for line in [
            ".SS \"tool mend <file>\"\n\\&.part of a \\(dqfile\\(dq\n",
            ".TP\n.B \\-d, \\-\\-dir\nrequired; where (default a\\eb)\n",
            ".TP\n.B \\-\\-all\neverything\n",
            ".SH FILES\n.PP\none\\-two\n",
        ] {
            assert!(page.contains(line), "{line:?} is missing:\n{page}");
        }
    }
}
