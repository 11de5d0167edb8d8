//! Command lines that etcd's tools accept or refuse.

use std::os::unix::ffi::OsStrExt as _;

use clap::CommandFactory as _;

use super::*;
use crate::etcd::Etcd;
use crate::etcdctl::{self, Command as Ctl, Etcdctl};
use crate::etcdutl::{Command as Utl, Etcdutl};

fn words(line: &str) -> Vec<OsString> {
    line.split_whitespace().map(OsString::from).collect()
}

fn ctl(line: &str) -> Etcdctl {
    parse(&words(line)).expect(line)
}

fn get(line: &str) -> etcdctl::Get {
    match ctl(line).command {
        Ctl::Get(get) => get,
        other => panic!("{line}: {other:?}"),
    }
}

/// Returns the full name of the command that a line runs.
fn selected<P: Program>(line: &str) -> String {
    let Ok((_, matches)) = parse_with_matches::<P>(&words(line)) else { return "none".to_owned() };
    let path = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    path.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

fn refused<P: Program + std::fmt::Debug>(line: &str) -> UsageError {
    match parse::<P>(&words(line)) {
        Err(NoCommand::Usage(error)) => error,
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn the_definitions_are_consistent() {
    for program in [Etcd::command(), Etcdctl::command(), Etcdutl::command()] {
        with_syntax(program.clone()).debug_assert();
        for_readers(program).debug_assert();
    }
}

#[test]
fn flags_and_arguments_mix() {
    let read = get("--rev=3 get --prefix a -w json --limit 0x10 b c");
    assert_eq!((read.rev, read.limit, read.range.prefix), (3, 16, true));
    assert_eq!(read.range.args, ["a", "b", "c"]);
    assert_eq!(get("--limit 5 get a --limit -1").limit, -1);
    assert!(!get("get a --prefix --prefix=false").range.prefix);
    assert_eq!(get("get --prefix false").range.args, ["false"]);
    for line in ["-wjson get a", "get a -w=json", "-w table get a --write-out json"] {
        assert_eq!(ctl(line).global.write_out, "json", "{line}");
    }
    assert_eq!(ctl("--password --get get a").global.password, "--get");
    assert_eq!(ctl("--user get get a").global.user, "get");
    assert!(ctl("get a").global.insecure_transport);
    assert!(!ctl("--insecure-transport=F get a").global.insecure_transport);
    assert_eq!(ctl("get a --cert=").global.cert, Some(PathBuf::new()));
    assert_eq!(selected::<Etcdctl>("member -w json list surplus"), "member list");
}

#[test]
fn repeated_lists_are_joined() {
    assert_eq!(ctl("get a").global.endpoints, ["127.0.0.1:2379"]);
    assert_eq!(ctl("--endpoints a,b get k --endpoints=c").global.endpoints, ["a", "b", "c"]);
}

#[test]
fn abbreviations_mean_what_they_mean_in_etcd() {
    for (line, meant) in [
        ("endp st", "endpoint status"),
        ("u l", "user list"),
        ("ev", "events"),
        ("el x", "elect"),
        ("e", "none"),
        ("up s", "upgrade status"),
        ("snap s f", "snapshot save"),
        ("snap st f", "snapshot status"),
        ("lease k 1", "lease keep-alive"),
        ("endpoint h", "none"),
        ("m list", "none"),
    ] {
        assert_eq!(selected::<Etcdctl>(line), meant, "{line}");
    }
    for (line, meant) in
        [("v", "version"), ("d --data-dir x", "defrag"), ("s r f", "snapshot restore")]
    {
        assert_eq!(selected::<Etcdutl>(line), meant, "{line}");
    }
}

#[test]
fn words_after_the_dashes_of_a_watch_are_a_command() {
    for (line, command) in
        [("watch a -- ls -l", &["ls", "-l"][..]), ("watch a --", &[""]), ("watch", &[])]
    {
        let Ctl::Watch(watch) = ctl(line).command else { panic!("{line}") };
        assert_eq!(watch.command, command, "{line}");
    }
}

/// Scripts write `get -- "$key"`, so that no key is taken for a flag.
#[test]
fn words_after_the_dashes_are_no_flags() {
    let read = get("get --prefix -- -k --limit=5");
    assert_eq!((read.range.args, read.limit), (words("-k --limit=5"), 0));
    assert_eq!(get("get k --").range.args, ["k"]);
    assert_eq!(get("get -").range.args, ["-"]);
}

#[test]
fn help_is_printed_for_groups_and_on_request() {
    for (line, has) in [
        ("", "make-mirror"),
        ("--help", "make-mirror"),
        ("member", "promote"),
        ("member nonsense", "promote"),
        ("help mem add", "--learner "),
        ("-h get", "--keys-only "),
    ] {
        let Err(NoCommand::Help(help)) = parse::<Etcdctl>(&words(line)) else { panic!("{line}") };
        assert!(help.contains(has), "{line}: {help}");
    }
    assert!(matches!(parse::<Etcdutl>(&words("defrag -h")), Err(NoCommand::Help(_))));
}

#[test]
fn mistakes_name_what_was_meant() {
    for (line, message, meant) in [
        ("--endpoint a:1 get k", "unknown flag: --endpoint", "--endpoints"),
        ("get k --prefx", "unknown flag: --prefx", "--prefix"),
        ("--endpoit get k", "unknown flag: --endpoit", "--endpoints"),
        ("membr list", "unknown command \"membr\" for \"etcdctl\"", "member"),
    ] {
        let error = refused::<Etcdctl>(line);
        assert_eq!(error.message, message);
        assert!(error.usage.contains(&format!("Did you mean this?\n\t{meant}\n")), "{error:?}");
    }
    assert!(!refused::<Etcdctl>("get k --qqq").usage.contains("Did you mean"));
}

/// Keys and paths are bytes; the rest is text.
#[test]
fn bytes_that_are_no_text_are_accepted_as_keys_and_paths() {
    let odd = OsStr::from_bytes(b"k\xe9");
    let line = |start: &str| [words(start), vec![odd.to_owned(), odd.to_owned()]].concat();
    let Ok(Etcdutl { command: Utl::Recover(recover), .. }) = parse(&line("recover --to")) else {
        panic!("refused")
    };
    assert_eq!((recover.to.as_os_str(), &recover.args[..]), (odd, &[odd.to_owned()][..]));
    assert!(matches!(parse::<Etcdctl>(&line("get -w")), Err(NoCommand::Usage(_))));
}

#[test]
fn errors_have_the_words_of_cobra() {
    for (line, message) in [
        ("get a --limit", "flag needs an argument: --limit"),
        ("get a -x", "unknown shorthand flag: 'x' in -x"),
        (
            "get a --limit x",
            r#"invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": invalid syntax"#,
        ),
        (
            "get a --hex=y",
            r#"invalid argument "y" for "--hex" flag: strconv.ParseBool: parsing "y": invalid syntax"#,
        ),
    ] {
        assert_eq!(refused::<Etcdctl>(line).message, message);
    }
    let missing = refused::<Etcdutl>("migrate").message;
    assert_eq!(missing, r#"required flag(s) "data-dir", "target-version" not set"#);
}

/// clap gives the value of an argument to the global flag of the same id, whatever its type.
#[test]
fn no_argument_has_the_id_of_a_global_flag() {
    fn check(command: &clap::Command, globals: &[&clap::Id]) {
        for below in command.get_subcommands() {
            for id in below.get_arguments().map(clap::Arg::get_id) {
                assert!(!globals.contains(&id), "`{id}` of `{}`", below.get_name());
            }
            check(below, globals);
        }
    }
    for program in [Etcdctl::command(), Etcdutl::command()] {
        let globals = program.get_arguments().filter(|flag| flag.is_global_set());
        check(&program, &globals.map(clap::Arg::get_id).collect::<Vec<_>>());
    }
}

#[test]
fn a_switch_before_its_command_takes_no_value() {
    for line in ["--keys-only --prefix get /a", "--keys-only --prefix -w json get /a"] {
        assert!(get(line).keys_only, "{line}");
    }
    assert_eq!(selected::<Etcdctl>("--prefix /a make-mirror b:2379"), "make-mirror");
}
