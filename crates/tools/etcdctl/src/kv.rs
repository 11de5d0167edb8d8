//! The `get`, `put`, `del` and `compaction` commands.

use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use bytes::Bytes;
use mainstay_cli::etcdctl::{CompactionArgs, DelArgs, GetArgs, KeyRangeArgs, PutArgs};
use mainstay_cli::quote::quote;
use mainstay_env_os::BlockingStream;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::prefix_end;
use pb::range_request::{SortOrder, SortTarget};

use crate::error::{EXIT_BAD_FEATURE, EtcdctlError, parse_int, require_utf8};
use crate::output::{OutputFormat, Printer, print_error, print_line};
use crate::session::Session;

pub(crate) async fn run_get(session: &Session, args: &GetArgs) -> Result<(), EtcdctlError> {
    let request = build_range_request(args)?;
    if args.print_value_only && session.printer.format != OutputFormat::Simple {
        return Err(EtcdctlError::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    if args.count_only && session.printer.format != OutputFormat::Fields {
        return Err(EtcdctlError::bad_args("--count-only is only for `--write-out=fields`"));
    }

    let client = session.connect_to_cluster().await?;
    let response = if args.stream {
        fetch_range_stream(session, &client, request).await?
    } else {
        session.with_command_timeout(client.kv().range(request)).await?.into_inner()
    };

    Printer { value_only: args.print_value_only, ..session.printer }.print_get(&response)
}

/// Reads a range with the streaming RPC, and merges the chunks into a single response.
async fn fetch_range_stream(
    session: &Session,
    client: &mainstay_client::Client,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, EtcdctlError> {
    session
        .with_command_timeout(async {
            let mut kv_client = client.kv();
            let mut chunks = kv_client.range_stream(request).await?.into_inner();
            let mut merged_response = pb::RangeResponse::default();
            while let Some(chunk) = chunks.message().await? {
                let Some(chunk) = chunk.range_response else { continue };
                merged_response.kvs.extend(chunk.kvs);
                merged_response.header = chunk.header.or(merged_response.header);
                merged_response.more |= chunk.more;
                merged_response.count = merged_response.count.max(chunk.count);
            }
            Ok(merged_response)
        })
        .await
}

/// Builds the request for a `get` command, either standalone or inside a transaction.
pub(crate) fn build_range_request(args: &GetArgs) -> Result<pb::RangeRequest, EtcdctlError> {
    let (key, range_end) = parse_key_range("get", &args.range)?;
    if args.keys_only && args.count_only {
        return Err(EtcdctlError::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let is_serializable = match args.consistency.as_str() {
        "l" => false,
        "s" => true,
        other => {
            return Err(EtcdctlError::new(
                EXIT_BAD_FEATURE,
                format!("unknown consistency flag {other:?}"),
            ));
        }
    };

    let mut request = pb::RangeRequest {
        key,
        range_end,
        limit: args.limit,
        revision: args.rev,
        serializable: is_serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_create_revision: args.min_create_rev,
        max_create_revision: args.max_create_rev,
        min_mod_revision: args.min_mod_rev,
        max_mod_revision: args.max_mod_rev,
        ..Default::default()
    };
    apply_sort_flags(args, &mut request)?;

    let check_revision_bounds = |revision_kind: &str, min: i64, max: i64| {
        let message =
            format!("getMin{revision_kind}Rev(={min}) > getMax{revision_kind}Rev(={max})");
        if max > 0 && min > max {
            Err(EtcdctlError::new(EXIT_BAD_FEATURE, message))
        } else {
            Ok(())
        }
    };
    check_revision_bounds("Create", request.min_create_revision, request.max_create_revision)?;
    check_revision_bounds("Mod", request.min_mod_revision, request.max_mod_revision)?;
    Ok(request)
}

fn apply_sort_flags(args: &GetArgs, request: &mut pb::RangeRequest) -> Result<(), EtcdctlError> {
    let order_name = args.order.as_str();
    let order = match order_name.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => {
            return Err(EtcdctlError::new(
                EXIT_BAD_FEATURE,
                format!("bad sort order {order_name}"),
            ));
        }
    };

    let target_name = args.sort_by.as_str();
    let target = match target_name.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => {
            return Err(EtcdctlError::new(
                EXIT_BAD_FEATURE,
                format!("bad sort target {target_name}"),
            ));
        }
    };

    // Ascending key order is the default, so the Go client does not request a sort for it.
    let order = match (target, order) {
        (SortTarget::Key, SortOrder::Ascend) => SortOrder::None,
        (_, order) => order,
    };
    request.sort_order = order as i32;
    request.sort_target = target as i32;
    Ok(())
}

/// Returns the key and the range end that the arguments and `--prefix` or `--from-key` describe.
fn parse_key_range(command: &str, args: &KeyRangeArgs) -> Result<(Bytes, Bytes), EtcdctlError> {
    let range_end = args.args.get(1);
    // `get` ignores extra arguments. `del` rejects them, because they may be a mistake.
    let max_args = if command == "del" { 2 } else { usize::MAX };
    let Some(key) = args.args.first().filter(|_| args.args.len() <= max_args) else {
        return Err(EtcdctlError::bad_args(format!(
            "{command} command needs one argument as key and an optional argument as range_end"
        )));
    };

    let is_prefix = args.prefix;
    let is_from_key = args.from_key;
    if is_prefix && is_from_key {
        return Err(EtcdctlError::bad_args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    if range_end.is_some() && (is_prefix || is_from_key) {
        return Err(EtcdctlError::bad_args(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ));
    }

    let key_bytes = Bytes::copy_from_slice(key.as_bytes());
    let nul_key = || Bytes::from_static(&[0]);
    Ok(match (is_prefix, is_from_key) {
        (true, _) if key.is_empty() => (nul_key(), nul_key()),
        (true, _) => (key_bytes, prefix_end(key.as_bytes())),
        (_, true) if key.is_empty() => (nul_key(), nul_key()),
        (_, true) => (key_bytes, nul_key()),
        _ => (
            key_bytes,
            range_end.map(|arg| Bytes::copy_from_slice(arg.as_bytes())).unwrap_or_default(),
        ),
    })
}

pub(crate) async fn run_put(session: &Session, args: &PutArgs) -> Result<(), EtcdctlError> {
    let mut read_stdin = || {
        let mut value = Vec::new();
        BlockingStream(std::io::stdin())
            .read_to_end(&mut value)
            .map_err(|error| EtcdctlError::general(error.to_string()))?;
        Ok(value)
    };
    let request = build_put_request(args, &mut read_stdin)?;

    let client = session.connect_to_cluster().await?;
    let response = session.with_command_timeout(client.kv().put(request)).await?.into_inner();
    session.printer.print_put(&response)
}

/// Builds the request for a `put` command. Calls `read_value` if there is no value argument.
pub(crate) fn build_put_request(
    args: &PutArgs,
    read_value: &mut dyn FnMut() -> Result<Vec<u8>, EtcdctlError>,
) -> Result<pb::PutRequest, EtcdctlError> {
    let mut positional_args = args.args.iter();
    let usage_error = || {
        EtcdctlError::bad_args("put command needs 1 argument and input from stdin or 2 arguments")
    };
    let Some(key) = positional_args.next() else { return Err(usage_error()) };
    let ignore_value = args.ignore_value;

    // Like upstream etcdctl, ignore any arguments after the value.
    let value = match (positional_args.next(), ignore_value) {
        (Some(_), true) => {
            return Err(EtcdctlError::bad_args(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        (None, true) => Vec::new(),
        (Some(value), false) => value.clone().into_vec(),
        (None, false) => {
            read_value().ok().filter(|value| !value.is_empty()).ok_or_else(usage_error)?
        }
    };

    Ok(pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from(value),
        lease: parse_lease_id(args.lease.as_str())?,
        prev_kv: args.prev_kv,
        ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

/// Parses a hexadecimal lease ID.
pub(crate) fn parse_lease_id(text: &str) -> Result<i64, EtcdctlError> {
    parse_int(text, 16).map_err(|error| {
        EtcdctlError::bad_args(format!("bad lease ID ({error}), expecting ID in Hex"))
    })
}

pub(crate) async fn run_del(session: &Session, args: &DelArgs) -> Result<(), EtcdctlError> {
    let request = build_delete_request(args)?;
    if let [key, end] = args.keys.args.as_slice()
        && !args.range
    {
        print_error(&format!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
            quote(key.as_bytes()),
            quote(end.as_bytes())
        ));
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    }

    let client = session.connect_to_cluster().await?;
    let response =
        session.with_command_timeout(client.kv().delete_range(request)).await?.into_inner();
    session.printer.print_del(&response)
}

/// Builds the request for a `del` command, either standalone or inside a transaction.
pub(crate) fn build_delete_request(args: &DelArgs) -> Result<pb::DeleteRangeRequest, EtcdctlError> {
    let (key, range_end) = parse_key_range("del", &args.keys)?;
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: args.prev_kv })
}

pub(crate) async fn run_compaction(
    session: &Session,
    args: &CompactionArgs,
) -> Result<(), EtcdctlError> {
    let [revision] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args("compaction command needs 1 argument"));
    };
    let revision = parse_int(require_utf8(revision)?, 10)?;

    let request = pb::CompactionRequest { revision, physical: args.physical };
    let client = session.connect_to_cluster().await?;
    session.with_command_timeout(client.kv().compact(request)).await?;

    // Upstream prints this line regardless of the output format.
    print_line(&format!("compacted revision {revision}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_cli::etcdctl::{EtcdctlArgs, EtcdctlCommand};

    use super::*;

    fn parse_command(command_line: &str) -> EtcdctlCommand {
        let args: Vec<_> = command_line.split(' ').map(Into::into).collect();
        mainstay_cli::args::parse::<EtcdctlArgs>(&args).expect(command_line).command
    }

    fn parse_get(command_line: &str) -> Result<pb::RangeRequest, EtcdctlError> {
        let EtcdctlCommand::Get(args) = parse_command(command_line) else {
            panic!("{command_line}")
        };
        build_range_request(&args)
    }

    fn parse_put_value(command_line: &str) -> Result<Bytes, EtcdctlError> {
        let EtcdctlCommand::Put(args) = parse_command(command_line) else {
            panic!("{command_line}")
        };
        let mut read_stdin = || Ok(b"from input".to_vec());
        build_put_request(&args, &mut read_stdin).map(|request| request.value)
    }

    #[test]
    fn get_command_derives_range_end_from_args_and_flags() {
        let parse_range_end =
            |command_line: &str| parse_get(command_line).expect("valid get").range_end;
        assert_eq!(parse_range_end("get a").as_ref(), b"");
        assert_eq!(parse_range_end("get a c").as_ref(), b"c");
        assert_eq!(parse_range_end("get a --prefix").as_ref(), b"b");
        assert_eq!(parse_range_end("get a --from-key").as_ref(), b"\0");
        assert_eq!(prefix_end(b"a\xff").as_ref(), b"b");
        assert_eq!(prefix_end(b"\xff").as_ref(), b"\0");
    }

    #[test]
    fn get_command_rejects_conflicting_or_invalid_flags() {
        assert!(parse_get("get a b --prefix").is_err());
        assert!(parse_get("get a --prefix --from-key").is_err());
        assert!(parse_get("get a --order sideways").is_err());
    }

    #[test]
    fn put_command_reads_value_from_argument_or_stdin() {
        assert_eq!(parse_put_value("put a b").expect("valid put").as_ref(), b"b");
        assert_eq!(parse_put_value("put a").expect("valid put").as_ref(), b"from input");
        assert_eq!(parse_put_value("put a -- -b").expect("valid put").as_ref(), b"-b");
        assert!(parse_put_value("put a b --ignore-value").is_err());
    }
}
