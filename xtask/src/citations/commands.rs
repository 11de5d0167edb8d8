//! Checks the flags, packages, scenarios and test filters in a command line.

use std::sync::LazyLock;

use clap::Command;
use regex::Regex;

use super::repository::{DeadCitation, Package, Repository, Test, contains_word, is_placeholder};

/// A shell word with its quotes, or an operator.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?:'[^']*'|"[^"]*"|\$\([^)]*\)|[^ |&;()])+|[|&;()]"#).expect("valid pattern")
});
/// `test(/REGEX/)`, `test(NAME)` or `package(NAME)` in a filter expression of nextest.
static PREDICATE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(test|package)\((?:/(.*?)/|[=~]?([^)]*))\)").expect("valid pattern")
});
/// A group of alternatives that contains no other group.
static ALTERNATIVES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\((?:\?:)?([^()]*\|[^()]*)\)").expect("valid pattern"));

/// Programs that run a command which follows their own arguments.
const WRAPPERS: &[&str] =
    &["bash", "sudo", "env", "ssh", "timeout", ".ci/bin", ".ci/shipped", ".ci/jitter"];
/// Shell keywords that precede a command.
const KEYWORDS: &[&str] = &["do", "then", "else", "if", "until", "while", "exec", "time"];
/// Options of Cargo and nextest whose value could be mistaken for a test filter.
const OPTIONS_WITH_VALUE: &[&str] =
    &["--profile", "--features", "--run-ignored", "--manifest-path", "--target", "--no-tests"];

/// Returns the dead citations in inline code or a command line.
pub(super) fn check(repository: &Repository, code: &str) -> Vec<DeadCitation> {
    let mut checker = Checker { repository, dead_citations: Vec::new() };
    checker.check_line(code);
    checker.dead_citations
}

struct Checker<'a> {
    repository: &'a Repository<'a>,
    dead_citations: Vec<DeadCitation>,
}

impl Checker<'_> {
    fn require(&mut self, exists: bool, kind: &'static str, name: &str) {
        if !exists {
            self.dead_citations.push(DeadCitation { kind, name: name.to_owned() });
        }
    }

    fn check_line(&mut self, line: &str) {
        let words: Vec<&str> = TOKEN
            .find_iter(line)
            .map(|token| token.as_str())
            .take_while(|word| !word.starts_with('#'))
            .map(|word| word.trim_matches(['\'', '"', '[', ']']))
            .collect();
        for command in words.split(|word| ["|", "&", ";", "(", ")", ">"].contains(word)) {
            self.check_command(command);
        }
        for (_, substitution) in words.iter().filter_map(|word| word.split_once("$(")) {
            self.check_line(substitution);
        }
    }

    fn check_command(&mut self, words: &[&str]) {
        let [first, args @ ..] = words else { return };
        let first = first.trim_start_matches("./");
        let program = first.rsplit('/').next().unwrap_or(first);
        let Repository { commands, packages, .. } = self.repository;

        if first.starts_with("--") && first != "--" {
            self.check_bare_flags(words);
        } else if first.contains('=') || KEYWORDS.contains(&first) {
            self.check_command(args);
        } else if WRAPPERS.contains(&first) {
            self.check_wrapped_command(first, args);
        } else if first == "cargo" {
            self.check_cargo(args);
        } else if program == "xtask" {
            self.check_xtask(args);
        } else if let Some(script) = self.repository.files.get(first) {
            self.check_script(first, script, args);
        } else if let Some(command) = commands.iter().find(|command| command.get_name() == program)
        {
            self.check_clap_command(command, args);
        } else if let Some(package) = packages
            .iter()
            .find(|package| package.programs.contains(program) && package.name.ends_with(program))
        {
            self.check_package_flags(package, args);
        } else if commands.iter().any(|command| command.find_subcommand(program).is_some())
            || packages.iter().any(|package| package.programs.contains(program))
        {
            // Prose omits the program, as in `member add --learner`.
            self.check_bare_flags(args);
        } else if let Some(separator) = args.iter().position(|arg| *arg == "--") {
            // As in `kubectl exec POD -- COMMAND`.
            self.check_wrapped_command(first, &args[separator + 1..]);
        }
    }

    fn check_wrapped_command(&mut self, wrapper: &str, mut args: &[&str]) {
        if let Some(script) = self.repository.files.get(wrapper) {
            let option_count = args.iter().take_while(|arg| arg.starts_with('-')).count();
            self.check_script_flags(script, &args[..option_count]);
        }
        if let (".ci/bin", [name, ..]) = (wrapper, args) {
            self.check_cargo_args(&["--bin", name], false);
        }

        let mut has_operand = ["ssh", "timeout"].contains(&wrapper);
        loop {
            args = match args {
                ["-u", _, rest @ ..] => rest,
                [option, rest @ ..] if option.starts_with('-') => rest,
                [_, rest @ ..] if has_operand => {
                    has_operand = false;
                    rest
                }
                [quoted_line] => return self.check_line(quoted_line),
                _ => return self.check_command(args),
            };
        }
    }

    /// Checks flags whose program is not named, and which may therefore belong to any of ours.
    fn check_bare_flags(&mut self, args: &[&str]) {
        let Repository { commands, packages, .. } = self.repository;
        for flag in args.iter().filter_map(|arg| parse_flag(arg)) {
            let exists = commands.iter().any(|command| has_nested_flag(command, flag))
                || packages.iter().any(|package| package.flags.contains(&flag[2..]));
            self.require(exists, "flag", flag);
        }
    }

    /// Checks the flags of a program that xtask does not link, regardless of the subcommand.
    fn check_package_flags(&mut self, package: &Package, args: &[&str]) {
        let mut parts = args.split(|arg| *arg == "--");
        for flag in parts.next().unwrap_or_default().iter().filter_map(|arg| parse_flag(arg)) {
            // The operator includes the global flags of etcdctl.
            let [_, etcdctl, _] = &self.repository.commands;
            let exists =
                self.repository.has_package_flag(package, &flag[2..]) || has_flag(etcdctl, flag);
            self.require(exists, "flag", flag);
        }
        self.check_command(parts.next().unwrap_or_default());
    }

    fn check_clap_command(&mut self, mut command: &Command, args: &[&str]) {
        let args = args.split(|arg| *arg == "--").next().unwrap_or_default();
        let mut parents = Vec::new();
        for (index, arg) in args.iter().enumerate() {
            if let Some(subcommand) = command.find_subcommand(arg) {
                parents.push(command);
                command = subcommand;
            } else if index == parents.len() && command.has_subcommands() && is_name(arg) {
                self.require(*arg == "help", "subcommand", arg);
            }
        }

        for flag in args.iter().filter_map(|arg| parse_flag(arg)) {
            // The subcommands of etcd do not share flags with the member.
            let is_inherited =
                parents.iter().any(|parent| parent.get_name() != "etcd" && has_flag(parent, flag));
            // Prose may omit the subcommand of a tool, as in `etcdctl --cluster`.
            let is_nested = command.get_name() != "etcd" && has_nested_flag(command, flag);
            self.require(is_inherited || is_nested || has_flag(command, flag), "flag", flag);
        }
    }

    fn check_script(&mut self, path: &str, script: &str, args: &[&str]) {
        match (path, args) {
            (".ci/test" | ".ci/mutants", [suite, args @ ..]) => {
                let exists = !is_name(suite) || script.contains(&format!(" {suite})"));
                self.require(exists, "suite", suite);
                if path == ".ci/test" {
                    let suite_args: &[&str] = match *suite {
                        "basic" => &[],
                        "operator" => &["--ignored", "--test", "operator"],
                        "soak" => &["--include-ignored"],
                        _ => &["--ignored"],
                    };
                    self.check_cargo_args(&[suite_args, args].concat(), true);
                }
            }
            (".ci/hosts", _) => {
                for name in args.iter().filter(|arg| is_name(arg)) {
                    self.require(script.contains(&format!("scenario_{name}()")), "scenario", name);
                }
            }
            (".ci/run", _) => {
                for name in args.iter().filter(|arg| is_name(arg) && **arg != "all") {
                    self.require(script.contains(&format!("stage_{name}()")), "stage", name);
                }
            }
            (".ci/upstream", _) => {
                self.check_script_flags(script, args);
                self.check_table_row("crates/check/upstream/", "suite", args);
            }
            (".ci/fuzz", _) => self.check_table_row("crates/check/fuzz/", "fuzz target", args),
            _ => self.check_script_flags(script, args),
        }
    }

    fn check_script_flags(&mut self, script: &str, args: &[&str]) {
        for flag in args.iter().filter_map(|arg| parse_flag(arg)) {
            // A script may pass its flags on to one of our programs.
            if !contains_word(script, flag) {
                self.check_bare_flags(&[flag]);
            }
        }
    }

    /// Checks that the code in `dir` has a `name` field whose value is the first name in `args`.
    fn check_table_row(&mut self, dir: &str, kind: &'static str, args: &[&str]) {
        let Some(name) = args.iter().find(|arg| is_name(arg)) else { return };
        let field = format!("name: {name:?}");
        let mut sources = self.repository.code.iter().filter(|(path, _)| path.starts_with(dir));
        self.require(sources.any(|(_, text)| text.contains(&field)), kind, name);
    }

    fn check_xtask(&mut self, args: &[&str]) {
        let Some(package) = self.repository.package("xtask") else { return };
        if let Some(task) = args.first().filter(|arg| is_name(arg))
            && let Some(main) = self.repository.code.get("xtask/src/main.rs")
        {
            let variant = format!("task::{}", task.replace('-', ""));
            self.require(contains_word(&main.to_lowercase(), &variant), "task", task);
        }
        self.check_package_flags(package, args);
    }

    fn check_cargo(&mut self, args: &[&str]) {
        match args {
            ["xtask", args @ ..] => self.check_xtask(args),
            ["test", args @ ..] | ["nextest", "run", args @ ..] => {
                self.check_cargo_args(args, true)
            }
            _ => {
                let mut parts = args.splitn(2, |arg| *arg == "--");
                let cargo_args = parts.next().unwrap_or_default();
                self.check_cargo_args(cargo_args, false);
                if cargo_args.starts_with(&["run"])
                    && let Some(package) =
                        cargo_args.iter().find_map(|arg| self.repository.package(arg))
                {
                    self.check_package_flags(package, parts.next().unwrap_or_default());
                }
            }
        }
    }

    /// Checks the selected packages and targets, and that each filter matches a test that would run.
    fn check_cargo_args(&mut self, args: &[&str], has_filters: bool) {
        let mut packages = Vec::new();
        let mut targets = Vec::new();
        let mut programs = Vec::new();
        let mut expressions = Vec::new();
        let mut filters = Vec::new();
        let runs_all = args.contains(&"--include-ignored") || args.contains(&"--run-ignored");
        let runs_ignored = args.contains(&"--ignored");
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            match arg {
                "-p" | "--package" => packages.extend(args.next().filter(|name| is_name(name))),
                "--test" => targets.extend(args.next().filter(|name| is_name(name))),
                "--bin" | "--example" => programs.extend(args.next().filter(|name| is_name(name))),
                "-E" | "--filterset" => expressions.extend(args.next()),
                _ if OPTIONS_WITH_VALUE.contains(&arg) => _ = args.next(),
                _ if has_filters && is_name(arg.trim_start_matches(':')) => filters.push(arg),
                _ => {}
            }
        }

        for name in &packages {
            self.require(self.repository.package(name).is_some(), "package", name);
        }
        let mut selection: Vec<&Package> = self.repository.packages.iter().collect();
        selection.retain(|package| packages.is_empty() || packages.contains(&&*package.name));
        for name in programs {
            let exists = selection.iter().any(|package| package.programs.contains(name));
            self.require(exists, "program", name);
        }

        let mut tests: Vec<&Test> = selection.iter().flat_map(|package| &package.tests).collect();
        for name in &targets {
            let exists = tests.iter().any(|test| test.target.as_deref() == Some(name));
            self.require(exists, "test target", name);
        }
        if !targets.is_empty() {
            tests.retain(|test| test.target.as_deref().is_some_and(|name| targets.contains(&name)));
        }
        tests.retain(|test| runs_all || test.is_ignored == runs_ignored);
        for filter in filters {
            self.check_filter(&tests, filter);
        }
        for expression in expressions {
            self.check_expression(&tests, expression);
        }
    }

    fn check_filter(&mut self, tests: &[&Test], filter: &str) {
        self.require(
            tests.iter().any(|test| test.name.contains(filter)),
            "test that would run for",
            filter,
        );
    }

    fn check_expression(&mut self, tests: &[&Test], expression: &str) {
        for predicate in PREDICATE.captures_iter(expression) {
            let name = predicate.get(3).map(|name| name.as_str());
            match (&predicate[1], name) {
                ("test", Some(name)) => self.check_filter(tests, name),
                ("test", None) => self.check_pattern(tests, &predicate[2]),
                (_, Some(name)) if is_name(name) => {
                    self.require(self.repository.package(name).is_some(), "package", name);
                }
                _ => {}
            }
        }
    }

    /// Checks each alternative separately, so that a live one cannot hide a dead one.
    fn check_pattern(&mut self, tests: &[&Test], pattern: &str) {
        if let Some(group) = ALTERNATIVES.captures(pattern) {
            for alternative in group[1].split('|') {
                self.check_pattern(tests, &pattern.replacen(&group[0], alternative, 1));
            }
            return;
        }

        for alternative in pattern.split('|') {
            let exists = Regex::new(alternative)
                .is_ok_and(|regex| tests.iter().any(|test| regex.is_match(&test.name)));
            self.require(exists, "test", alternative);
        }
    }
}

/// Returns whether a word is a literal name, and not a flag, a number or a placeholder.
fn is_name(word: &str) -> bool {
    word.starts_with(char::is_lowercase) && !is_placeholder(word)
}

/// Returns the long flag in `word`, with its dashes and without its value. Skips the flags that
/// parsers add themselves, and families such as `--log-*`.
fn parse_flag(word: &str) -> Option<&str> {
    let flag = word.split(['=', '[', ',', '"']).next()?;
    let name = flag.strip_prefix("--")?;
    (is_name(name) && !name.ends_with('-') && !["help", "version"].contains(&name)).then_some(flag)
}

fn has_flag(command: &Command, flag: &str) -> bool {
    let name = &flag[2..];
    command.get_arguments().any(|arg| {
        arg.get_long() == Some(name) || arg.get_all_aliases().unwrap_or_default().contains(&name)
    })
}

fn has_nested_flag(command: &Command, flag: &str) -> bool {
    has_flag(command, flag) || command.get_subcommands().any(|child| has_nested_flag(child, flag))
}
