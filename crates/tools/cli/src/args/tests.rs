//! Tests of command lines against a small table.

use super::*;

const W: Flag = Flag::text("write-out", "simple", "form").letter('w');
const TABLE: &Program = &Program {
    name: "tool",
    about: "a tool",
    commands: &[
        Command::new(
            "get",
            "<key>",
            "read",
            &[Flag::bool("prefix", "all"), Flag::int("limit", "most"), Flag::uint("end", "9", "e")],
        ),
        Command::new("member list", "", "list", &[]),
        Command::new("endpoint health", "", "health", &[]),
        Command::new("endpoint hashkv", "", "hash", &[]),
        Command::new("endpoint status", "", "status", &[]),
        Command::new("watch", "", "watch", &[]).running(),
        Command::new("mend", "", "mend", &[Flag::bytes("dir", "", "where").required()]),
        Command::new("help", "", "help", &[]),
    ],
    groups: &[Command::group("member"), Command::group("endpoint")],
    global: &[Flag::text("endpoints", "", "where"), W],
};

fn read(line: &str) -> Result<Line, UsageError> {
    Line::read(TABLE, &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
}

#[test]
fn flags_and_arguments_mix() {
    let line = read("get --prefix a -w json --limit=5").expect("reads");
    assert_eq!((line.command.name, line.args.as_slice()), ("get", &["a".into()][..]));
    assert!(line.is("prefix") && line.text("write-out") == "json" && line.int("limit") == 5);
    assert_eq!(line.uint("end"), 9);
}

#[test]
fn commands_may_be_short_but_not_ambiguous() {
    assert_eq!(read("endp st").expect("reads").command.name, "endpoint status");
    assert_eq!(read("--endpoints a:1 member list").expect("reads").command.name, "member list");
    assert!(read("nonsense").is_err());
    assert_eq!(read("endpoint h").expect("a group").command.name, "endpoint");
    assert!(read("e x").is_ok(), "only one command begins so");
    assert_eq!(
        read("m").err().map(|e| e.message).as_deref(),
        Some("unknown command \"m\" for \"tool\"")
    );
}

#[test]
fn words_after_the_dashes_are_a_command() {
    let line = read("watch a -- echo --hi").expect("reads");
    assert_eq!(line.after_dashes, Some(vec!["echo".into(), "--hi".into()]));
}

/// Scripts write `get -- "$key"`, so that no key is taken for a flag.
#[test]
fn words_after_the_dashes_are_no_flags() {
    let line = read("get --prefix -- -k --limit=5").expect("reads");
    assert_eq!(line.args, ["-k", "--limit=5"]);
    assert_eq!((line.after_dashes.as_ref(), line.int("limit")), (None, 0));
    assert_eq!(read("get k --").expect("reads").args, ["k"]);
}

/// `--endpoint` was once reported as an unknown *command*, because its value was mistaken for one.
#[test]
fn mistakes_name_what_was_meant() {
    for (line, message, meant) in [
        ("--endpoint a:1 get k", "unknown flag: --endpoint", "--endpoints"),
        ("get k --prefx", "unknown flag: --prefx", "--prefix"),
        ("-endpoints a:1 get k", "unknown shorthand flag: 'e' in -endpoints", "--endpoints"),
        ("--endpoit get k", "unknown flag: --endpoit", "--endpoints"),
        ("gte k", "unknown command \"gte\" for \"tool\"", "get"),
    ] {
        let error = read(line).expect_err(line);
        assert_eq!(error.message, message);
        assert!(error.usage.contains(&format!("Did you mean this?\n\t{meant}\n")), "{line}");
    }
    assert!(!read("get k --xyz").expect_err("unknown").usage.contains("Did you mean"));
}

/// Keys and paths are bytes; the rest is text.
#[test]
fn bytes_that_are_no_text_are_taken_where_they_may_be() {
    let odd = OsStr::from_bytes(b"k\xe9");
    let line = Line::read(TABLE, &["mend".as_ref(), "--dir".as_ref(), odd, odd]).expect("reads");
    assert_eq!((line.bytes("dir"), line.args.as_slice()), (odd, &[odd.to_owned()][..]));
    let error = Line::read(TABLE, &["get".as_ref(), "-w".as_ref(), odd]).expect_err("no text");
    assert!(error.message.ends_with("flag: invalid UTF-8"), "{}", error.message);
}

#[test]
fn bad_values_name_the_flag() {
    let error = read("get a --limit x").expect_err("refused").message;
    assert!(error.contains("--limit"), "{error}");
    assert!(read("get a --nope").is_err());
    assert!(read("get a --limit").is_err());
    assert!(read("get a --end=-1").is_err());
}

#[test]
fn a_missing_required_flag_is_refused() {
    let error = read("mend").expect_err("refused");
    assert_eq!(error.message, "required flag(s) \"dir\" not set");
    assert!(error.usage.contains("--dir"), "{}", error.usage);
    assert!(read("mend -h").expect("help").help);
    assert_eq!(read("mend --dir x").expect("reads").bytes("dir"), "x");
}
