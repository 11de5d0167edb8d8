//! Tests that command lines are accepted and rejected as they are by upstream's tools.

use std::assert_matches;
use std::os::unix::ffi::OsStrExt as _;

use clap::CommandFactory as _;
use mainstay_testing::command_reference::{assert_examples_parse, assert_page_is_current};

use super::*;
use crate::etcd::EtcdCommand;
use crate::etcdctl::{self, EtcdctlArgs};
use crate::etcdutl::{self, EtcdutlArgs};

fn split_args(command_line: &str) -> Vec<OsString> {
    command_line.split_whitespace().map(OsString::from).collect()
}

fn parse_etcdctl(command_line: &str) -> EtcdctlArgs {
    parse(&split_args(command_line)).expect(command_line)
}

fn parse_get(command_line: &str) -> etcdctl::GetArgs {
    match parse_etcdctl(command_line).command {
        etcdctl::EtcdctlCommand::Get(args) => args,
        other => panic!("{command_line}: {other:?}"),
    }
}

/// Returns the full name of the command that `command_line` selects, or "none" if parsing fails.
fn resolve_command<P: CliDefinition>(command_line: &str) -> String {
    let Ok((_, matches)) = parse_with_matches::<P>(&split_args(command_line)) else {
        return "none".to_owned();
    };
    let path =
        std::iter::successors(matches.subcommand(), |(_, sub_matches)| sub_matches.subcommand());
    path.map(|(name, _)| name).collect::<Vec<_>>().join(" ")
}

fn expect_usage_error<P: CliDefinition + std::fmt::Debug>(command_line: &str) -> UsageError {
    match parse::<P>(&split_args(command_line)) {
        Err(ParseArgsError::Usage(error)) => error,
        other => panic!("{command_line}: {other:?}"),
    }
}

#[test]
fn command_definitions_pass_clap_debug_asserts() {
    for root_command in [EtcdCommand::command(), EtcdctlArgs::command(), EtcdutlArgs::command()] {
        apply_pflag_syntax(root_command.clone()).debug_assert();
        prepare_for_help(root_command).debug_assert();
    }
}

#[test]
fn reference_pages_are_current() {
    assert_page_is_current("etcdctl.md", prepare_for_help(EtcdctlArgs::command()));
    assert_page_is_current("etcdutl.md", prepare_for_help(EtcdutlArgs::command()));
}

#[test]
fn commands_that_upstream_lacks_have_examples_that_parse() {
    fn check_examples<P: CliDefinition>() {
        let is_ours =
            |name: &str| P::MAINSTAY_ONLY_COMMANDS.iter().any(|ours| name.starts_with(ours));
        let parse_example = |args: &[&str]| {
            let args: Vec<OsString> = args.iter().map(OsString::from).collect();
            let (_, matches) =
                parse_with_matches::<P>(&args).map_err(|error| format!("{error:?}"))?;
            Ok(matches)
        };
        assert_examples_parse(&P::command(), is_ours, parse_example);
    }

    check_examples::<EtcdctlArgs>();
    check_examples::<EtcdutlArgs>();
}

#[test]
fn flags_and_positional_args_can_be_interleaved() {
    let get_args = parse_get("--rev=3 get --prefix a -w json --limit 0x10 b c");
    assert_eq!((get_args.rev, get_args.limit, get_args.range.prefix), (3, 16, true));
    assert_eq!(get_args.range.args, ["a", "b", "c"]);
    assert_eq!(resolve_command::<EtcdctlArgs>("member -w json list surplus"), "member list");
}

#[test]
fn repeated_flag_uses_last_value() {
    assert_eq!(parse_get("--limit 5 get a --limit -1").limit, -1);
    assert!(!parse_get("get a --prefix --prefix=false").range.prefix);
}

#[test]
fn bool_flag_accepts_value_only_after_equals_sign() {
    assert_eq!(parse_get("get --prefix false").range.args, ["false"]);
    assert!(parse_etcdctl("get a").global.insecure_transport);
    assert!(!parse_etcdctl("--insecure-transport=F get a").global.insecure_transport);
}

#[test]
fn flag_value_can_be_attached_or_separate() {
    for command_line in ["-wjson get a", "get a -w=json", "-w table get a --write-out json"] {
        assert_eq!(parse_etcdctl(command_line).global.write_out, "json", "{command_line}");
    }
}

#[test]
fn flag_value_can_look_like_flag_or_subcommand() {
    assert_eq!(parse_etcdctl("--password --get get a").global.password, "--get");
    assert_eq!(parse_etcdctl("--user get get a").global.user, "get");
}

#[test]
fn path_flag_accepts_empty_value() {
    assert_eq!(parse_etcdctl("get a --cert=").global.cert, Some(PathBuf::new()));
}

#[test]
fn repeated_endpoints_flags_are_concatenated() {
    assert_eq!(parse_etcdctl("get a").global.endpoints, ["127.0.0.1:2379"]);
    assert_eq!(
        parse_etcdctl("--endpoints a,b get k --endpoints=c").global.endpoints,
        ["a", "b", "c"]
    );
}

#[test]
fn abbreviated_commands_resolve_like_upstream() {
    for (command_line, expected_command) in [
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
        assert_eq!(
            resolve_command::<EtcdctlArgs>(command_line),
            expected_command,
            "{command_line}"
        );
    }

    for (command_line, expected_command) in
        [("v", "version"), ("d --data-dir x", "defrag"), ("s r f", "snapshot restore")]
    {
        assert_eq!(
            resolve_command::<EtcdutlArgs>(command_line),
            expected_command,
            "{command_line}"
        );
    }
}

#[test]
fn watch_parses_args_after_double_dash_as_exec_command() {
    for (command_line, command) in
        [("watch a -- ls -l", &["ls", "-l"][..]), ("watch a --", &[""]), ("watch", &[])]
    {
        let etcdctl::EtcdctlCommand::Watch(watch) = parse_etcdctl(command_line).command else {
            panic!("{command_line}")
        };
        assert_eq!(watch.command, command, "{command_line}");
    }
}

/// Scripts use `get -- "$key"` so that a key is never mistaken for a flag.
#[test]
fn args_after_double_dash_are_not_parsed_as_flags() {
    let get_args = parse_get("get --prefix -- -k --limit=5");
    assert_eq!((get_args.range.args, get_args.limit), (split_args("-k --limit=5"), 0));
    assert_eq!(parse_get("get k --").range.args, ["k"]);
    assert_eq!(parse_get("get -").range.args, ["-"]);
}

#[test]
fn help_is_returned_for_help_flag_or_missing_subcommand() {
    for (command_line, expected_text) in [
        ("", "make-mirror"),
        ("--help", "make-mirror"),
        ("member", "promote"),
        ("member nonsense", "promote"),
        ("help mem add", "--learner "),
        ("-h get", "--keys-only "),
        ("du --help", "Example: `etcdctl du "),
    ] {
        let Err(ParseArgsError::Help(help)) = parse::<EtcdctlArgs>(&split_args(command_line))
        else {
            panic!("{command_line}")
        };
        assert!(help.contains(expected_text), "{command_line}: {help}");
    }

    assert_matches!(parse::<EtcdutlArgs>(&split_args("defrag -h")), Err(ParseArgsError::Help(_)));
}

#[test]
fn misspelled_flag_or_command_suggests_correction() {
    for (command_line, message, suggestion) in [
        ("--endpoint a:1 get k", "unknown flag: --endpoint", "--endpoints"),
        ("get k --prefx", "unknown flag: --prefx", "--prefix"),
        ("--endpoit get k", "unknown flag: --endpoit", "--endpoints"),
        ("membr list", "unknown command \"membr\" for \"etcdctl\"", "member"),
    ] {
        let error = expect_usage_error::<EtcdctlArgs>(command_line);
        assert_eq!(error.message, message);
        assert!(
            error.usage.contains(&format!("Did you mean this?\n\t{suggestion}\n")),
            "{error:?}"
        );
    }

    assert!(!expect_usage_error::<EtcdctlArgs>("get k --qqq").usage.contains("Did you mean"));
}

/// Keys and paths may be arbitrary bytes. All other values must be UTF-8.
#[test]
fn non_utf8_args_are_accepted_only_as_keys_and_paths() {
    let non_utf8_arg = OsStr::from_bytes(b"k\xe9");
    let build_args = |prefix: &str| {
        [split_args(prefix), vec![non_utf8_arg.to_owned(), non_utf8_arg.to_owned()]].concat()
    };

    let Ok(EtcdutlArgs { command: etcdutl::EtcdutlCommand::Recover(recover), .. }) =
        parse(&build_args("recover --to"))
    else {
        panic!("non-UTF-8 paths were rejected")
    };
    assert_eq!(
        (recover.to.as_os_str(), &recover.args[..]),
        (non_utf8_arg, &[non_utf8_arg.to_owned()][..])
    );

    assert_matches!(parse::<EtcdctlArgs>(&build_args("get -w")), Err(ParseArgsError::Usage(_)));
}

#[test]
fn usage_error_messages_match_cobra() {
    for (command_line, message) in [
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
        assert_eq!(expect_usage_error::<EtcdctlArgs>(command_line).message, message);
    }

    let missing_flags_message = expect_usage_error::<EtcdutlArgs>("migrate").message;
    assert_eq!(missing_flags_message, r#"required flag(s) "data-dir", "target-version" not set"#);
}

/// If an argument shares its ID with a global flag, clap copies the argument's value to the flag,
/// even if their types differ.
#[test]
fn subcommand_arg_ids_do_not_collide_with_global_flags() {
    fn assert_no_global_ids(command: &clap::Command, global_ids: &[&clap::Id]) {
        for subcommand in command.get_subcommands() {
            for id in subcommand.get_arguments().map(clap::Arg::get_id) {
                assert!(!global_ids.contains(&id), "`{id}` of `{}`", subcommand.get_name());
            }
            assert_no_global_ids(subcommand, global_ids);
        }
    }

    for root_command in [EtcdctlArgs::command(), EtcdutlArgs::command()] {
        let global_flags = root_command.get_arguments().filter(|flag| flag.is_global_set());
        assert_no_global_ids(
            &root_command,
            &global_flags.map(clap::Arg::get_id).collect::<Vec<_>>(),
        );
    }
}

#[test]
fn bool_flag_before_subcommand_does_not_consume_next_arg() {
    for command_line in ["--keys-only --prefix get /a", "--keys-only --prefix -w json get /a"] {
        assert!(parse_get(command_line).keys_only, "{command_line}");
    }
    assert_eq!(resolve_command::<EtcdctlArgs>("--prefix /a make-mirror b:2379"), "make-mirror");
}
