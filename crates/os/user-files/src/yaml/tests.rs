//! Tests of the YAML dialect and its errors.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn error_of<T: DeserializeOwned + fmt::Debug>(text: &str) -> String {
    parse::<T>(text).expect_err(text).to_string()
}

#[test]
fn scalar_types_match_go_parser() {
    let text = "\u{feff}# é\r\na: 5e871234\r\nb: [1e999, 0100, 1e3] # 1e999\nc: 'x'#y\n";
    let expected = json!({"a": "5e871234", "b": ["1e999", 64, 1e3], "c": "x"});
    assert_eq!(parse::<Value>(text).unwrap(), expected);
}

#[test]
fn repeated_key_and_second_document_are_reported_with_line() {
    let text = "a:\n  b: 1\n  b: 2\n---\n---\nc: 3\n";
    let document = parse_leniently::<Value>(text).unwrap();

    assert_eq!(document.value, json!({"a": {"b": 2}}));
    let lines = Vec::from_iter(document.unread.iter().map(|unread| unread.line));
    assert_eq!(lines, [Some(3), Some(6)]);
    assert_eq!(error_of::<Value>(text), "line 3: the key b is repeated");
}

#[test]
fn invalid_second_document_is_only_unread() {
    let document = parse_leniently::<Value>("a: 1\n---\nb: c: {{\n").unwrap();
    assert_eq!((document.value, document.unread[0].line), (json!({"a": 1}), Some(3)));
}

#[test]
fn first_document_that_ends_without_separator_is_error() {
    for text in ["  a: 1\nb: 2\n", "---\n  a: 1\nb: 2\n---\n", "a:1\nb: 2\n", "{a: 1}\nb: 2\n"] {
        assert!(parse_leniently::<Value>(text).is_err(), "{text}");
    }
}

#[test]
fn null_never_becomes_text() {
    for null in ["", "null", "~", "NULL"] {
        let text = format!("a: {null}\n");
        assert_eq!(parse::<BTreeMap<String, Option<String>>>(&text).unwrap()["a"], None);
        assert_eq!(error_of::<BTreeMap<String, String>>(&text), "line 1: a value is missing");
    }
}

#[test]
fn empty_file_is_null() {
    for text in ["", "# nothing\n", "---\n"] {
        assert_eq!(parse::<Value>(text).unwrap(), Value::Null);
        assert_eq!(error_of::<Vec<String>>(text), "the file is empty");
    }
}

proptest! {
    #[test]
    fn value_survives_separators_and_comments(
        settings in prop::collection::btree_map("k[a-z]{1,4}", "[ -~é]{0,8}|[0-9]e[0-9]{4}", 1..4),
        start in "(# é\n)?(---\n)?",
        comment in "( ?#[ -~]{0,5})?",
        end in "(---\n(# é\n)?){0,2}|\\.\\.\\.\n",
    ) {
        let lines = settings.iter().map(|(key, value)| format!("{key}: {}{comment}\n", json!(value)));
        let text = format!("{start}{}{end}", lines.collect::<String>());
        prop_assert_eq!(parse::<BTreeMap<String, String>>(&text)?, settings);
    }

    #[test]
    fn arbitrary_text_ends_without_panic(
        text in "(1e999|0x11112222333344445|&a |\\*a|!a |---|<<|[-é'\"#:,{}\\[\\]|> \n]){0,12}",
    ) {
        let _ = parse_leniently::<Value>(&text);
    }
}
