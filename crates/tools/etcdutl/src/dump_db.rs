//! The `dump-db` subcommands, whose output matches upstream's `etcd-dump-db`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mainstay_backend::bolt::page_file::{BucketValue, LEAF, PageFile, RawPage};
use mainstay_backend::{Bucket, decode_revision, hash_buckets, meta};
use mainstay_cli::etcdutl::{DbPathArgs, IterateBucketArgs, ScanKeysArgs};
use mainstay_cli::quote::quote;
use mainstay_proto::{Message as _, authpb, leasepb, mvccpb};
use mainstay_types::DataDir;

use crate::data_dir::{lock_db, open_db, require_file_or, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure, protobuf_text};

/// Returns `path_arg` itself if it ends in `db`. Otherwise treats it as a data directory and
/// returns the path of the database in it.
fn resolve_db_path(
    context: &EtcdutlContext<'_>,
    path_arg: &OsStr,
) -> Result<PathBuf, EtcdutlFailure> {
    let path = if path_arg.as_bytes().ends_with(b"db") {
        PathBuf::from(path_arg)
    } else {
        DataDir::new(Path::new(path_arg)).db
    };
    require_file_or(context, &path, || {
        let quoted_path = quote(path.to_string_lossy().as_bytes());
        EtcdutlFailure::error(format!("{quoted_path} does not exist"))
    })?;
    Ok(path)
}

fn require_arguments(
    args: &[OsString],
    expected_count: usize,
) -> Result<&[OsString], EtcdutlFailure> {
    if args.len() == expected_count {
        return Ok(args);
    }

    let actual_args = args.join(" ".as_ref());
    let actual_args = actual_args.display();
    let requirement = if expected_count == 1 { "at least 1 argument" } else { "2 arguments" };
    Err(EtcdutlFailure::error(format!("Must provide {requirement} (got [{actual_args}])")))
}

/// Runs `dump-db list-bucket`, which prints the bucket names.
pub(crate) fn list_bucket(
    args: &DbPathArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let path = resolve_db_path(context, &require_arguments(&args.args, 1)?[0])?;
    let _lock = lock_db(context, &path)?;
    for name in open_db(context, &path)?.buckets().map_err(to_failure)? {
        context.print_line(&String::from_utf8_lossy(&name));
    }
    Ok(())
}

/// Runs `dump-db hash`, which prints the hash of all rows.
pub(crate) fn print_hash(
    args: &DbPathArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let path = resolve_db_path(context, &require_arguments(&args.args, 1)?[0])?;
    let _lock = lock_db(context, &path)?;
    context.start_progress("reading every row", &path, 1);
    let hash = hash_buckets(&open_db(context, &path)?).map_err(to_failure)?;
    context.print_line(&format!("db path: {}\nHash: {hash}", path.display()));
    Ok(())
}

/// Runs `dump-db iterate-bucket`, which prints the rows of a bucket in reverse order.
pub(crate) fn iterate_bucket(
    args: &IterateBucketArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let [path_arg, bucket_name] = require_arguments(&args.args, 2)? else {
        return Err(EtcdutlFailure::error(""));
    };
    let path = resolve_db_path(context, path_arg)?;
    let _lock = lock_db(context, &path)?;
    let reader = open_db(context, &path)?;

    let bucket = reader.bucket(bucket_name.as_bytes()).map_err(to_failure)?;
    // etcd's bucket names are ASCII, so the conversion loses nothing.
    let bucket_name = &*bucket_name.to_string_lossy();
    let bucket = bucket.ok_or_else(|| to_failure(format!("got nil bucket for {bucket_name}")))?;

    let mut cursor = bucket.cursor();
    let mut row = cursor.last().map_err(to_failure)?;
    let mut printed_rows = 0;
    while let Some((key, value)) = row {
        let text = if args.decode {
            format_decoded_row(bucket_name, &key, &value)?
        } else {
            format_raw_row(&key, &value)
        };
        context.print_line(&text);
        printed_rows += 1;
        if printed_rows == args.limit {
            break;
        }
        row = cursor.prev().map_err(to_failure)?;
    }
    Ok(())
}

fn format_raw_row(key: &[u8], value: &[u8]) -> String {
    format!("key={}, value={}", quote(key), quote(value))
}

/// Formats a row according to its bucket. Rows with an unknown encoding are printed raw.
fn format_decoded_row(bucket: &str, key: &[u8], value: &[u8]) -> Result<String, EtcdutlFailure> {
    let decode_error =
        || to_failure(format!("row {} of bucket {bucket} cannot be decoded", quote(key)));
    let decode_u64 = || value.try_into().map(u64::from_be_bytes).map_err(|_| decode_error());
    let quoted_key = quote(key);

    Ok(match bucket {
        "key" => format_key_row(key, value).ok_or_else(decode_error)?,
        "lease" => {
            let id = key.try_into().map(i64::from_be_bytes).map_err(|_| decode_error())?;
            let lease = leasepb::Lease::decode(value).map_err(|_| decode_error())?;
            let ttl = lease.ttl;
            let remaining_ttl = lease.remaining_ttl;
            format!("lease ID={id:016x}, TTL={ttl}s, remaining TTL={remaining_ttl}s")
        }
        "auth" if key == b"authRevision" => format!("key={quoted_key}, value={}", decode_u64()?),
        "auth" => {
            let bytes: Vec<String> = value.iter().map(u8::to_string).collect();
            format!("key={quoted_key}, value=[{}]", bytes.join(" "))
        }
        "authRoles" => {
            let role = authpb::Role::decode(value).map_err(|_| decode_error())?;
            let permissions: Option<Vec<String>> = role
                .key_permission
                .iter()
                .map(|permission| {
                    protobuf_text::format_message::<authpb::Permission>(&permission.encode_to_vec())
                })
                .collect();
            let permissions = permissions.ok_or_else(decode_error)?.join(" ");
            format!("role={}, keyPermission=[{permissions}]", quote(&role.name))
        }
        "authUsers" => {
            let user = authpb::User::decode(value).map_err(|_| decode_error())?;
            let roles: Vec<String> = user.roles.iter().map(|role| quote(role)).collect();
            let option = match &user.options {
                None => "<nil>".to_owned(),
                Some(option) => {
                    protobuf_text::format_message::<authpb::UserAddOptions>(&option.encode_to_vec())
                        .ok_or_else(decode_error)?
                }
            };
            format!("user={}, roles=[{}], option={option}", quote(&user.name), roles.join(" "))
        }
        "meta" if [meta::CONSISTENT_INDEX, meta::TERM].contains(&key) => {
            format!("key={quoted_key}, value={}", decode_u64()?)
        }
        "meta" if [meta::SCHEDULED_COMPACT_REV, meta::FINISHED_COMPACT_REV].contains(&key) => {
            let (revision, _) = decode_revision(value).map_err(|_| decode_error())?;
            format!("key={quoted_key}, value={{{} {}}}", revision.main, revision.sub)
        }
        _ => format_raw_row(key, value),
    })
}

/// Formats a row of the `key` bucket. Returns `None` if it cannot be decoded.
fn format_key_row(key: &[u8], value: &[u8]) -> Option<String> {
    let (revision, is_tombstone) = decode_revision(key).ok()?;
    let kv = mvccpb::KeyValue::decode(value).ok()?;
    Some(format!(
        "rev={{Revision:{{Main:{} Sub:{}}} tombstone:{is_tombstone}}}, value=[key {} | val {} | created {} | mod {} | ver {}]",
        revision.main,
        revision.sub,
        quote(&kv.key),
        quote(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    ))
}

/// Runs `dump-db scan-keys`, which reads every leaf page, including unreachable ones.
pub(crate) fn scan_keys(
    args: &ScanKeysArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let [path_arg, start_revision] = require_arguments(&args.args, 2)? else {
        return Err(EtcdutlFailure::error(""));
    };
    let path = resolve_db_path(context, path_arg)?;
    let start_revision = mainstay_cli::number::parse_int(&start_revision.to_string_lossy(), 10)
        .map_err(to_failure)?;

    let pages = PageFile::open(&*context.disk, &path)?;
    if pages.valid_metas().is_empty() {
        context
            .print_error("Neither meta page can be used; assuming page size 4096. Continuing...");
    }

    // Skip the two meta pages.
    let mut page_id = 2;
    while page_id < pages.high_water() {
        let node = match pages.read_page(page_id)? {
            Ok(node) => node,
            Err(reason) => {
                context.print_error(&format!(
                    "Reading page {page_id} failed: {reason}. Continuing..."
                ));
                page_id += 1;
                continue;
            }
        };
        if node.header.flags != LEAF {
            page_id += 1;
            continue;
        }

        scan_leaf(context, page_id, &node, start_revision);
        page_id += u64::from(node.header.overflow) + 1;
    }
    Ok(())
}

/// Prints the revisions on a leaf page.
fn scan_leaf(context: &mut EtcdutlContext<'_>, page_id: u64, node: &RawPage, start_revision: i64) {
    let last_index = usize::from(node.header.count).saturating_sub(1);
    for i in 0..usize::from(node.header.count) {
        let Some(row) = node.row(i) else {
            context.print_error(&format!(
                "Reading page {page_id} failed: element {i} is outside the page. Continuing..."
            ));
            break;
        };

        if row.is_bucket {
            // A small bucket is stored inline, in the page that holds its name.
            if let Some(BucketValue::Inline { page, .. }) = row.bucket()
                && row.key == Bucket::Key.name()
                && let Some(inline_node) = RawPage::parse_inline(page)
                    .filter(|inline_node| inline_node.layout_error().is_none())
            {
                scan_leaf(context, page_id, &inline_node, start_revision);
            }
            continue;
        }

        // A key that is not a revision usually means that the page belongs to another bucket.
        let Ok((revision, _)) = decode_revision(row.key) else {
            let key = hex::encode(row.key);
            context.print_error(&format!(
                "Decoding revision failed, pageID: {page_id}, index: {i}, key: {key}"
            ));
            continue;
        };
        if start_revision != 0 && revision.main < start_revision {
            continue;
        }

        match format_key_row(row.key, row.value) {
            Some(text) => {
                context.print_line(&format!("pageID={page_id}, index={i}/{last_index}, {text}"))
            }
            None => context.print_error(&format!(
                "Decoding value failed, pageID: {page_id}, index: {i}, rev: {revision}"
            )),
        }
    }
}
