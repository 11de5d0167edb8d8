//! Commands `get`, `put`, `del` and `compaction`.

use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use bytes::Bytes;
use mainstay_env_os::Blocking;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::prefix_end;
use pb::range_request::{SortOrder, SortTarget};

use crate::error::{BAD_FEATURE, Failure, parse_int, text};
use crate::output::{OutputFormat, Printer, print_error, print_line};
use crate::session::Session;
use mainstay_cli::etcdctl::{Compaction, Del, Get, KeyRange, Put};
use mainstay_cli::quote::quote;

pub(crate) async fn get(session: &Session, line: &Get) -> Result<(), Failure> {
    let request = range_request(line)?;
    if line.print_value_only && session.printer.format != OutputFormat::Simple {
        return Err(Failure::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    if line.count_only && session.printer.format != OutputFormat::Fields {
        return Err(Failure::bad_args("--count-only is only for `--write-out=fields`"));
    }
    let client = session.client().await?;
    let answer = if line.stream {
        stream(session, &client, request).await?
    } else {
        session.with_command_timeout(client.kv().range(request)).await?.into_inner()
    };
    Printer { value_only: line.print_value_only, ..session.printer }.get(&answer)
}

async fn stream(
    session: &Session,
    client: &mainstay_client::Client,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Failure> {
    session
        .with_command_timeout(async {
            let mut kv = client.kv();
            let mut pieces = kv.range_stream(request).await?.into_inner();
            let mut whole = pb::RangeResponse::default();
            while let Some(piece) = pieces.message().await? {
                let Some(piece) = piece.range_response else { continue };
                whole.kvs.extend(piece.kvs);
                whole.header = piece.header.or(whole.header);
                whole.more |= piece.more;
                whole.count = whole.count.max(piece.count);
            }
            Ok(whole)
        })
        .await
}

/// Builds the request of a `get` line, also for one inside a transaction.
pub(crate) fn range_request(line: &Get) -> Result<pb::RangeRequest, Failure> {
    let (key, range_end) = key_range("get", &line.range)?;
    if line.keys_only && line.count_only {
        return Err(Failure::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let serializable = match line.consistency.as_str() {
        "l" => false,
        "s" => true,
        other => {
            return Err(Failure::new(BAD_FEATURE, format!("unknown consistency flag {other:?}")));
        }
    };
    let mut request = pb::RangeRequest {
        key,
        range_end,
        limit: line.limit,
        revision: line.rev,
        serializable,
        keys_only: line.keys_only,
        count_only: line.count_only,
        min_create_revision: line.min_create_rev,
        max_create_revision: line.max_create_rev,
        min_mod_revision: line.min_mod_rev,
        max_mod_revision: line.max_mod_rev,
        ..Default::default()
    };
    set_sort(line, &mut request)?;
    let beyond = |what: &str, min: i64, max: i64| {
        let message = format!("getMin{what}Rev(={min}) > getMax{what}Rev(={max})");
        if max > 0 && min > max { Err(Failure::new(BAD_FEATURE, message)) } else { Ok(()) }
    };
    beyond("Create", request.min_create_revision, request.max_create_revision)?;
    beyond("Mod", request.min_mod_revision, request.max_mod_revision)?;
    Ok(request)
}

fn set_sort(line: &Get, request: &mut pb::RangeRequest) -> Result<(), Failure> {
    let order = line.order.as_str();
    let target = line.sort_by.as_str();
    let order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(Failure::new(BAD_FEATURE, format!("bad sort order {order}"))),
    };
    let target = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Failure::new(BAD_FEATURE, format!("bad sort target {target}"))),
    };
    // Go's client requests no sort when the order would be that of the keys.
    let order = match (target, order) {
        (SortTarget::Key, SortOrder::Ascend) => SortOrder::None,
        (_, order) => order,
    };
    request.sort_order = order as i32;
    request.sort_target = target as i32;
    Ok(())
}

/// Returns the key and the range end that the arguments and `--prefix` or `--from-key` describe.
fn key_range(command: &str, line: &KeyRange) -> Result<(Bytes, Bytes), Failure> {
    let end = line.args.get(1);
    // `get` ignores more than two arguments. In `del` they may be a mistake.
    let most = if command == "del" { 2 } else { usize::MAX };
    let Some(key) = line.args.first().filter(|_| line.args.len() <= most) else {
        return Err(Failure::bad_args(format!(
            "{command} command needs one argument as key and an optional argument as range_end"
        )));
    };
    let prefix = line.prefix;
    let from_key = line.from_key;
    if prefix && from_key {
        return Err(Failure::bad_args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    if end.is_some() && (prefix || from_key) {
        return Err(Failure::bad_args(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ));
    }
    let key_bytes = Bytes::copy_from_slice(key.as_bytes());
    let zero = || Bytes::from_static(&[0]);
    Ok(match (prefix, from_key) {
        (true, _) if key.is_empty() => (zero(), zero()),
        (true, _) => (key_bytes, prefix_end(key.as_bytes())),
        (_, true) if key.is_empty() => (zero(), zero()),
        (_, true) => (key_bytes, zero()),
        _ => (key_bytes, end.map(|e| Bytes::copy_from_slice(e.as_bytes())).unwrap_or_default()),
    })
}

pub(crate) async fn put(session: &Session, line: &Put) -> Result<(), Failure> {
    let request = put_request(line, &mut || {
        let mut value = Vec::new();
        Blocking(std::io::stdin())
            .read_to_end(&mut value)
            .map_err(|e| Failure::error(e.to_string()))?;
        Ok(value)
    })?;
    let client = session.client().await?;
    let answer = session.with_command_timeout(client.kv().put(request)).await?.into_inner();
    session.printer.put(&answer)
}

/// Builds the request of a `put` line. `input` provides the value when the line has none.
pub(crate) fn put_request(
    line: &Put,
    input: &mut dyn FnMut() -> Result<Vec<u8>, Failure>,
) -> Result<pb::PutRequest, Failure> {
    let mut words = line.args.iter();
    let needs =
        || Failure::bad_args("put command needs 1 argument and input from stdin or 2 arguments");
    let Some(key) = words.next() else { return Err(needs()) };
    let ignore_value = line.ignore_value;
    // Like etcdctl, ignore further arguments.
    let value = match (words.next(), ignore_value) {
        (Some(_), true) => {
            return Err(Failure::bad_args(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        (None, true) => Vec::new(),
        (Some(value), false) => value.clone().into_vec(),
        (None, false) => input().ok().filter(|value| !value.is_empty()).ok_or_else(needs)?,
    };
    Ok(pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from(value),
        lease: lease_id(line.lease.as_str())?,
        prev_kv: line.prev_kv,
        ignore_value,
        ignore_lease: line.ignore_lease,
    })
}

/// Parses a lease id in hexadecimal.
pub(crate) fn lease_id(text: &str) -> Result<i64, Failure> {
    parse_int(text, 16)
        .map_err(|e| Failure::bad_args(format!("bad lease ID ({e}), expecting ID in Hex")))
}

pub(crate) async fn del(session: &Session, line: &Del) -> Result<(), Failure> {
    let request = delete_request(line)?;
    if let [key, end] = line.keys.args.as_slice()
        && !line.range
    {
        print_error(&format!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
            quote(key.as_bytes()),
            quote(end.as_bytes())
        ));
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    }
    let client = session.client().await?;
    let answer =
        session.with_command_timeout(client.kv().delete_range(request)).await?.into_inner();
    session.printer.del(&answer)
}

/// Builds the request of a `del` line.
pub(crate) fn delete_request(line: &Del) -> Result<pb::DeleteRangeRequest, Failure> {
    let (key, range_end) = key_range("del", &line.keys)?;
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: line.prev_kv })
}

pub(crate) async fn compaction(session: &Session, line: &Compaction) -> Result<(), Failure> {
    let [revision] = line.args.as_slice() else {
        return Err(Failure::bad_args("compaction command needs 1 argument"));
    };
    let revision = parse_int(text(revision)?, 10)?;
    let request = pb::CompactionRequest { revision, physical: line.physical };
    let client = session.client().await?;
    session.with_command_timeout(client.kv().compact(request)).await?;
    // etcdctl prints this line in every form of output.
    print_line(&format!("compacted revision {revision}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_cli::etcdctl::{Command, Etcdctl};

    use super::*;

    fn command(text: &str) -> Command {
        let words: Vec<_> = text.split(' ').map(Into::into).collect();
        mainstay_cli::args::parse::<Etcdctl>(&words).expect(text).command
    }

    fn line(text: &str) -> Get {
        let Command::Get(line) = command(text) else { panic!("{text}") };
        line
    }

    #[test]
    fn ranges_are_read_as_etcdctl_reads_them() {
        let end = |text: &str| range_request(&line(text)).expect("a range").range_end;
        assert_eq!(end("get a").as_ref(), b"");
        assert_eq!(end("get a c").as_ref(), b"c");
        assert_eq!(end("get a --prefix").as_ref(), b"b");
        assert_eq!(end("get a --from-key").as_ref(), b"\0");
        assert_eq!(prefix_end(b"a\xff").as_ref(), b"b");
        assert_eq!(prefix_end(b"\xff").as_ref(), b"\0");
        assert!(range_request(&line("get a b --prefix")).is_err());
        assert!(range_request(&line("get a --prefix --from-key")).is_err());
        assert!(range_request(&line("get a --order sideways")).is_err());
    }

    #[test]
    fn a_put_takes_its_value_from_the_line_or_from_input() {
        let mut input = || Ok(b"from input".to_vec());
        let value = |text: &str, input: &mut dyn FnMut() -> Result<Vec<u8>, Failure>| {
            let Command::Put(line) = command(text) else { panic!("{text}") };
            put_request(&line, input).map(|r| r.value)
        };
        assert_eq!(value("put a b", &mut input).expect("a put").as_ref(), b"b");
        assert_eq!(value("put a", &mut input).expect("a put").as_ref(), b"from input");
        assert_eq!(value("put a -- -b", &mut input).expect("a put").as_ref(), b"-b");
        assert!(value("put a b --ignore-value", &mut input).is_err());
    }
}
