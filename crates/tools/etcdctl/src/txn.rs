//! The `txn` command, which reads a transaction from standard input.
//!
//! The input has three sections, each terminated by a blank line: the comparisons, the operations
//! to run on success, and the operations to run on failure.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt as _;

use mainstay_cli::args;
use mainstay_cli::etcdctl::{EtcdctlArgs, EtcdctlCommand, TxnArgs};
use mainstay_cli::quote::{quote, unquote};
use mainstay_env_os::BlockingStream;
use mainstay_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use crate::error::{EXIT_INVALID_INPUT, EtcdctlError, parse_int};
use crate::kv::{build_delete_request, build_put_request, build_range_request, parse_lease_id};
use crate::output::print_line;
use crate::session::Session;

pub(crate) async fn run(session: &Session, args: &TxnArgs) -> Result<(), EtcdctlError> {
    if !args.extra.args.is_empty() {
        return Err(EtcdctlError::bad_args("txn command does not accept argument"));
    }

    let request = read_txn(&mut BlockingStream(std::io::stdin().lock()), args.interactive)?;
    let client = session.connect_to_cluster().await?;
    let response = client.kv().txn(request).await?.into_inner();
    session.printer.print_txn(&response)
}

fn read_txn(input: &mut dyn BufRead, is_interactive: bool) -> Result<pb::TxnRequest, EtcdctlError> {
    let print_prompt = |text: &str| {
        if is_interactive {
            print_line(text);
        }
    };

    print_prompt("compares:");
    let comparisons = read_section(input, parse_compare)?;
    print_prompt("success requests (get, put, del):");
    let success_ops = read_section(input, parse_op)?;
    print_prompt("failure requests (get, put, del):");
    let failure_ops = read_section(input, parse_op)?;
    Ok(pb::TxnRequest { compare: comparisons, success: success_ops, failure: failure_ops })
}

/// Parses each line up to the next blank line. Fails if the input ends before that.
fn read_section<T>(
    input: &mut dyn BufRead,
    parse_line: impl Fn(&[u8]) -> Result<T, EtcdctlError>,
) -> Result<Vec<T>, EtcdctlError> {
    let mut items = Vec::new();
    loop {
        let mut line = Vec::new();
        let bytes_read = input
            .read_until(b'\n', &mut line)
            .map_err(|error| EtcdctlError::new(EXIT_INVALID_INPUT, error.to_string()))?;
        if bytes_read == 0 {
            return Err(EtcdctlError::new(EXIT_INVALID_INPUT, "EOF"));
        }

        let content = trim(&line);
        if content.is_empty() {
            return Ok(items);
        }
        // Keys and values may be binary, so the encoding matters only to explain a failure.
        items.push(parse_line(content).map_err(|mut error| {
            if mainstay_user_files::text::decode(&line).is_err() {
                error.message.push_str(" (the input is not UTF-8 text)");
            }
            error
        })?);
    }
}

/// Removes a byte order mark and, like upstream, any kind of space around a line.
fn trim(line: &[u8]) -> &[u8] {
    match str::from_utf8(line) {
        Ok(text) => text.trim_start_matches('\u{feff}').trim().as_bytes(),
        Err(_) => line.trim_ascii(),
    }
}

/// Parses `TARGET("KEY") OP "VALUE"`.
fn parse_compare(bytes: &[u8]) -> Result<pb::Compare, EtcdctlError> {
    let line = String::from_utf8_lossy(bytes);
    let invalid_input_error = |message: String| EtcdctlError::new(EXIT_INVALID_INPUT, message);
    let Some(paren_index) = bytes.iter().position(|byte| *byte == b'(') else {
        return Err(invalid_input_error(format!("malformed comparison: {line}")));
    };
    let target = String::from_utf8_lossy(&bytes[..paren_index]);

    let CompareParts { key, operator, value } = split_compare(&bytes[paren_index + 1..]);
    let (Some(key), Some(operator), Some(value)) = (&key, &operator, &value) else {
        let quote_part = |part: &Option<Vec<u8>>| quote(part.as_deref().unwrap_or_default());
        let key = quote_part(&key);
        let operator = operator.unwrap_or_default();
        let value = quote_part(&value);
        return Err(invalid_input_error(format!(
            "malformed comparison: {line}; got {target}({key}) {operator} {value}"
        )));
    };

    let value_text = String::from_utf8_lossy(value);
    let parse_number = || {
        parse_int(&value_text, 10)
            .map_err(|_| invalid_input_error(format!("invalid txn compare request: {line}")))
    };
    let (target, target_union) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(parse_number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(parse_number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(parse_number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(parse_lease_id(&value_text)?)),
        other => {
            let message = format!("malformed comparison: {line} (unknown target {other})");
            return Err(invalid_input_error(message));
        }
    };

    let compare_result = match &**operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        // Upstream panics on an unknown operator.
        other => {
            return Err(invalid_input_error(format!(
                "malformed comparison: {line} (unknown result {other})"
            )));
        }
    };

    Ok(pb::Compare {
        result: compare_result as i32,
        target: target as i32,
        key: key.clone().into(),
        target_union: Some(target_union),
        ..Default::default()
    })
}

/// The parts of a comparison. The first malformed part and all parts after it are `None`.
#[derive(Default)]
struct CompareParts<'a> {
    key: Option<Vec<u8>>,
    operator: Option<Cow<'a, str>>,
    value: Option<Vec<u8>>,
}

/// Parses `"KEY") OP "VALUE"`, the text after the opening parenthesis of a comparison.
fn split_compare(text: &[u8]) -> CompareParts<'_> {
    let mut parts = CompareParts::default();

    let text = text.trim_ascii_start();
    let Some((key, literal_len)) = parse_string_literal(text) else { return parts };
    parts.key = Some(key);

    let Some(remainder) = text[literal_len..].strip_prefix(b")") else { return parts };
    let remainder = remainder.trim_ascii_start();
    let (operator, value_text) = remainder.split_at(find_word_end(remainder));
    if operator.is_empty() {
        return parts;
    }

    parts.operator = Some(String::from_utf8_lossy(operator));
    parts.value = parse_string_literal(value_text.trim_ascii_start()).map(|(value, _)| value);
    parts
}

/// Parses the backquoted or double-quoted Go string at the start of `text`. Returns its content
/// and the number of bytes consumed.
fn parse_string_literal(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    if let Some(raw_text) = text.strip_prefix(b"`") {
        let content_len = raw_text.iter().position(|byte| *byte == b'`')?;
        return Some((raw_text[..content_len].to_vec(), content_len + 2));
    }

    let literal_len = quoted_string_len(text)?;
    Some((unquote(text.get(..literal_len)?)?, literal_len))
}

/// Returns the index of the first whitespace byte, or the length of `text` if there is none.
fn find_word_end(text: &[u8]) -> usize {
    text.iter().position(u8::is_ascii_whitespace).unwrap_or(text.len())
}

/// Returns the length of the double-quoted string at the start of `text`, including the quotes.
fn quoted_string_len(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    for (index, byte) in text.strip_prefix(b"\"")?.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => return Some(index + 2),
            _ => {}
        }
    }
    None
}

fn parse_op(line: &[u8]) -> Result<pb::RequestOp, EtcdctlError> {
    let text = String::from_utf8_lossy(line);
    let invalid_request_error =
        || EtcdctlError::new(EXIT_INVALID_INPUT, format!("invalid txn request: {text}"));
    let words = split_words(line).filter(|words| words.len() >= 2).ok_or_else(|| {
        EtcdctlError::new(EXIT_INVALID_INPUT, format!("invalid txn compare request: {text}"))
    })?;
    let cli = args::parse::<EtcdctlArgs>(&words).map_err(|_| invalid_request_error())?;

    // Standard input holds the transaction itself, so values cannot come from it.
    let read_empty_value = &mut || Ok(Vec::new());
    let request = match cli.command {
        EtcdctlCommand::Get(args) => Request::RequestRange(build_range_request(&args)?),
        EtcdctlCommand::Put(args) => {
            Request::RequestPut(build_put_request(&args, read_empty_value)?)
        }
        EtcdctlCommand::Del(args) => Request::RequestDeleteRange(build_delete_request(&args)?),
        _ => return Err(invalid_request_error()),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// Splits a line into words like a shell. Double quotes allow Go's escapes, and single quotes are
/// literal. Returns `None` for an unterminated quote or an invalid escape.
pub(crate) fn split_words(text: &[u8]) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    let mut remainder = text.trim_ascii_start();
    while let [first_byte, tail @ ..] = remainder {
        let (word, tail) = match first_byte {
            b'"' => {
                let (literal, tail) = remainder.split_at(quoted_string_len(remainder)?);
                (unquote(literal)?, tail)
            }
            b'\'' => {
                let quote_index = tail.iter().position(|byte| *byte == b'\'')?;
                (tail[..quote_index].to_vec(), &tail[quote_index + 1..])
            }
            _ => {
                let (word, tail) = remainder.split_at(find_word_end(remainder));
                (word.to_vec(), tail)
            }
        };
        words.push(OsString::from_vec(word));
        remainder = tail.trim_ascii_start();
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn txn_keeps_any_key_and_value_in_every_saved_form(
            key in prop::collection::vec(any::<u8>(), 1..8),
            value in prop::collection::vec(any::<u8>(), 1..8),
            start in "\u{feff}? ?",
            line_ending in "[ \t\u{a0}]{0,2}\r?\n",
        ) {
            let quoted_key = quote(&key);
            let quoted_value = quote(&value);
            let text = format!(
                "{start}value({quoted_key}) = {quoted_value}\n\nput -- {quoted_key} {quoted_value}\n\n\n"
            );
            let txn = read_txn(&mut text.replace('\n', &line_ending).as_bytes(), false);
            let txn = txn.map_err(|error| TestCaseError::fail(error.message))?;

            prop_assert_eq!(&txn.compare[0].key, &key);
            prop_assert_eq!(&txn.compare[0].target_union, &Some(TargetUnion::Value(value.clone().into())));
            let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            prop_assert_eq!(txn.success, [pb::RequestOp { request: Some(Request::RequestPut(put)) }]);
        }
    }

    #[test]
    fn txn_compare_accepts_backquotes_and_double_quotes() {
        let parts = split_compare(br#" `a\"`) = "\101""#);
        assert_eq!(parts.key, Some(br#"a\""#.to_vec()));
        assert_eq!(parts.value, Some(b"A".to_vec()));
    }

    #[test]
    fn txn_parser_reads_compare_success_and_failure_sections() {
        let mut text = "mod(\"a\\\"b\") > \"0\"\nvalue(\"k\") = \"v w\"\n\nput a \"x y\"\nget a --prefix\n\ndel 'b c'\n\n".as_bytes();
        let txn = read_txn(&mut text, false).expect("valid transaction");

        assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (2, 2, 1));
        assert_eq!(txn.compare[0].key.as_ref(), b"a\"b");
        let Some(Request::RequestPut(put)) = &txn.success[0].request else {
            panic!("expected a put")
        };
        assert_eq!(put.value.as_ref(), b"x y");
        let Some(Request::RequestDeleteRange(del)) = &txn.failure[0].request else {
            panic!("expected a delete")
        };
        assert_eq!(del.key.as_ref(), b"b c");
    }

    /// Keys may be any bytes, with and without quotes.
    #[test]
    fn txn_parser_accepts_non_utf8_keys_and_values() {
        let mut input = &b"value(\"k\xe9\") = \"\xff\"\n\nput k\xe9 \"\xff\"\n\n\n"[..];
        let txn = read_txn(&mut input, false).expect("valid transaction");

        assert_eq!(txn.compare[0].key.as_ref(), b"k\xe9");
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Value(b"\xff"[..].into())));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else {
            panic!("expected a put")
        };
        assert_eq!((put.key.as_ref(), put.value.as_ref()), (&b"k\xe9"[..], &b"\xff"[..]));
    }

    #[test]
    fn txn_parser_rejects_malformed_input() {
        for text in
            ["mod(\"a\") ~ \"0\"\n\n\n\n", "mod(a) = \"0\"\n\n\n\n", "\nwatch a b\n\n\n", "\n\n"]
        {
            assert!(read_txn(&mut text.as_bytes(), false).is_err(), "{text:?}");
        }
    }
}
