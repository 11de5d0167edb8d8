//! Command `txn`: comparisons, a blank line, operations, a blank line, operations, a blank line.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt as _;

use mainstay_env_os::Blocking;
use mainstay_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use crate::error::{Failure, INVALID_INPUT, parse_int};
use crate::kv::{delete_request, lease_id, put_request, range_request};
use crate::output::print_line;
use crate::session::Session;
use mainstay_cli::args;
use mainstay_cli::etcdctl::{Command, Etcdctl, Txn};
use mainstay_cli::quote::{quote, unquote};

pub(crate) async fn run(session: &Session, line: &Txn) -> Result<(), Failure> {
    if !line.surplus.args.is_empty() {
        return Err(Failure::bad_args("txn command does not accept argument"));
    }
    let request = read(&mut Blocking(std::io::stdin().lock()), line.interactive)?;
    let client = session.client().await?;
    let answer = client.kv().txn(request).await?.into_inner();
    session.printer.txn(&answer)
}

fn read(input: &mut dyn BufRead, prompts: bool) -> Result<pb::TxnRequest, Failure> {
    let prompt = |text: &str| {
        if prompts {
            print_line(text);
        }
    };
    prompt("compares:");
    let compare = section(input, parse_compare)?;
    prompt("success requests (get, put, del):");
    let success = section(input, parse_op)?;
    prompt("failure requests (get, put, del):");
    let failure = section(input, parse_op)?;
    Ok(pb::TxnRequest { compare, success, failure })
}

fn section<T>(
    input: &mut dyn BufRead,
    parse: impl Fn(&[u8]) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut found = Vec::new();
    loop {
        let mut line = Vec::new();
        let read = input.read_until(b'\n', &mut line);
        let read = read.map_err(|e| Failure::new(INVALID_INPUT, e.to_string()))?;
        if read == 0 {
            return Err(Failure::new(INVALID_INPUT, "EOF"));
        }
        let line = line.trim_ascii();
        if line.is_empty() {
            return Ok(found);
        }
        found.push(parse(line)?);
    }
}

/// Parses `TARGET("KEY") OP "VALUE"`.
fn parse_compare(bytes: &[u8]) -> Result<pb::Compare, Failure> {
    let line = String::from_utf8_lossy(bytes);
    let bad = |text: String| Failure::new(INVALID_INPUT, text);
    let at = bytes.iter().position(|byte| *byte == b'(');
    let at = at.ok_or_else(|| bad(format!("malformed comparison: {line}")))?;
    let target = String::from_utf8_lossy(&bytes[..at]);
    let (key, op, value) = parts(&bytes[at + 1..]);
    let (Some(key), Some(op), Some(value)) = (&key, &op, &value) else {
        let shown = |part: &Option<Vec<u8>>| quote(part.as_deref().unwrap_or_default());
        let key = shown(&key);
        let op = op.unwrap_or_default();
        let value = shown(&value);
        return Err(bad(format!("malformed comparison: {line}; got {target}({key}) {op} {value}")));
    };
    let text = String::from_utf8_lossy(value);
    let number =
        || parse_int(&text, 10).map_err(|_| bad(format!("invalid txn compare request: {line}")));
    let (target, union) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(lease_id(&text)?)),
        other => {
            let message = format!("malformed comparison: {line} (unknown target {other})");
            return Err(bad(message));
        }
    };
    let result = match &**op {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        // etcdctl's client panics here.
        other => return Err(bad(format!("malformed comparison: {line} (unknown result {other})"))),
    };
    Ok(pb::Compare {
        result: result as i32,
        target: target as i32,
        key: key.clone().into(),
        target_union: Some(union),
        ..Default::default()
    })
}

/// Key, operator and value of a comparison, as far as they are present.
type Parts<'a> = (Option<Vec<u8>>, Option<Cow<'a, str>>, Option<Vec<u8>>);

/// Parses the text behind the opening parenthesis.
fn parts(text: &[u8]) -> Parts<'_> {
    let quoted = |text: &[u8]| {
        if let Some(raw) = text.strip_prefix(b"`") {
            let len = raw.iter().position(|byte| *byte == b'`')?;
            return Some((raw[..len].to_vec(), len + 2));
        }
        let end = closing_quote(text)?;
        Some((unquote(text.get(..end)?)?, end))
    };
    let text = text.trim_ascii_start();
    let Some((key, end)) = quoted(text) else { return (None, None, None) };
    let Some(rest) = text[end..].strip_prefix(b")") else { return (Some(key), None, None) };
    let rest = rest.trim_ascii_start();
    let (op, rest) = rest.split_at(word_end(rest));
    if op.is_empty() {
        return (Some(key), None, None);
    }
    let value = quoted(rest.trim_ascii_start()).map(|(value, _)| value);
    (Some(key), Some(String::from_utf8_lossy(op)), value)
}

/// Returns the position of the first white space, or of the end.
fn word_end(text: &[u8]) -> usize {
    text.iter().position(u8::is_ascii_whitespace).unwrap_or(text.len())
}

/// Returns the end of the quoted string at the start of `text`.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut escaped = false;
    for (at, byte) in text.strip_prefix(b"\"")?.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(at + 2),
            _ => {}
        }
    }
    None
}

fn parse_op(line: &[u8]) -> Result<pb::RequestOp, Failure> {
    let text = String::from_utf8_lossy(line);
    let invalid = || Failure::new(INVALID_INPUT, format!("invalid txn request: {text}"));
    let words = words(line).filter(|w| w.len() >= 2).ok_or_else(|| {
        Failure::new(INVALID_INPUT, format!("invalid txn compare request: {text}"))
    })?;
    let line = args::parse::<Etcdctl>(&words).map_err(|_| invalid())?;
    // Standard input holds the transaction itself, so values cannot come from it.
    let no_input = &mut || Ok(Vec::new());
    let request = match line.command {
        Command::Get(line) => Request::RequestRange(range_request(&line)?),
        Command::Put(line) => Request::RequestPut(put_request(&line, no_input)?),
        Command::Del(line) => Request::RequestDeleteRange(delete_request(&line)?),
        _ => return Err(invalid()),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// Splits a line as a shell does: double quotes with Go's escapes, single quotes raw.
pub(crate) fn words(text: &[u8]) -> Option<Vec<OsString>> {
    let mut found = Vec::new();
    let mut rest = text.trim_ascii_start();
    while let [first, after @ ..] = rest {
        let (word, after) = match first {
            b'"' => {
                let (quoted, after) = rest.split_at(closing_quote(rest)?);
                (unquote(quoted)?, after)
            }
            b'\'' => {
                let end = after.iter().position(|byte| *byte == b'\'')?;
                (after[..end].to_vec(), &after[end + 1..])
            }
            _ => {
                let (word, after) = rest.split_at(word_end(rest));
                (word.to_vec(), after)
            }
        };
        found.push(OsString::from_vec(word));
        rest = after.trim_ascii_start();
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_takes_both_kinds_of_quotes() {
        let (key, _, value) = parts(br#" `a\"`) = "\101""#);
        assert_eq!((key, value), (Some(br#"a\""#.to_vec()), Some(b"A".to_vec())));
    }

    #[test]
    fn a_transaction_is_read() {
        let mut text = "mod(\"a\\\"b\") > \"0\"\nvalue(\"k\") = \"v w\"\n\nput a \"x y\"\nget a --prefix\n\ndel 'b c'\n\n".as_bytes();
        let txn = read(&mut text, false).expect("reads");
        assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (2, 2, 1));
        assert_eq!(txn.compare[0].key.as_ref(), b"a\"b");
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("a put") };
        assert_eq!(put.value.as_ref(), b"x y");
        let Some(Request::RequestDeleteRange(del)) = &txn.failure[0].request else {
            panic!("a del")
        };
        assert_eq!(del.key.as_ref(), b"b c");
    }

    /// Keys may be any bytes, with and without quotes.
    #[test]
    fn bytes_need_not_be_text() {
        let mut input = &b"value(\"k\xe9\") = \"\xff\"\n\nput k\xe9 \"\xff\"\n\n\n"[..];
        let txn = read(&mut input, false).expect("reads");
        assert_eq!(txn.compare[0].key.as_ref(), b"k\xe9");
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Value(b"\xff"[..].into())));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("a put") };
        assert_eq!((put.key.as_ref(), put.value.as_ref()), (&b"k\xe9"[..], &b"\xff"[..]));
    }

    #[test]
    fn malformed_transactions_are_refused() {
        for text in
            ["mod(\"a\") ~ \"0\"\n\n\n\n", "mod(a) = \"0\"\n\n\n\n", "\nwatch a b\n\n\n", "\n\n"]
        {
            assert!(read(&mut text.as_bytes(), false).is_err(), "{text:?}");
        }
    }
}
