//! The `bbolt` subcommands, which inspect a possibly damaged database file without modifying it.

mod inspect;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use mainstay_backend::bolt::page_file::{NO_FREELIST, PageFile};
use mainstay_backend::bolt::{BoltReader, BucketReader};
use mainstay_cli::etcdutl::{BboltGetArgs, BboltKeysArgs, DbFileArgs};
use mainstay_cli::quote::quote;

use crate::data_dir::{argument_count_error, require_file_or, require_one_argument, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure};

pub(crate) use inspect::{list_pages, print_pages, print_stats};

/// Returns the path in the first argument, which must exist.
fn existing_db_path<'a>(
    args: &'a [OsString],
    context: &EtcdutlContext<'_>,
) -> Result<&'a Path, EtcdutlFailure> {
    let path = Path::new(args.first().map_or("".as_ref(), OsString::as_os_str));
    require_file_or(context, path, || {
        let quoted_path = quote(path.to_string_lossy().as_bytes());
        EtcdutlFailure::error(format!("source database file {quoted_path} doesn't exist"))
    })?;
    Ok(path)
}

fn open_reader(
    args: &[OsString],
    context: &EtcdutlContext<'_>,
) -> Result<BoltReader, EtcdutlFailure> {
    BoltReader::open(&*context.disk, existing_db_path(args, context)?).map_err(to_failure)
}

/// Runs `bbolt check`, which verifies the consistency of the whole B+tree.
pub(crate) fn check(
    args: &DbFileArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    require_one_argument(&args.args)?;
    let problems = open_reader(&args.args, context)?.check().map_err(to_failure)?;
    for problem in &problems {
        context.print_line(&format!("page {}: {}", problem.page, problem.description));
    }

    if problems.is_empty() {
        context.print_line("OK");
        return Ok(());
    }
    context.print_line(&format!("{} errors found", problems.len()));
    Err(EtcdutlFailure::error("invalid value"))
}

/// Runs `bbolt info`, which prints the page size and both meta pages.
pub(crate) fn print_info(
    args: &DbFileArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    require_one_argument(&args.args)?;
    let pages = PageFile::open(&*context.disk, existing_db_path(&args.args, context)?)?;

    context.print_line(&format!("Page Size: {}", pages.page_size));
    context.print_line(&format!("File Size: {} bytes", pages.len));
    for (slot, meta) in pages.metas.iter().enumerate() {
        match meta {
            Ok(meta) => context.print_line(&format!(
                "Meta {slot}:     txid {}, root {}, {} pages, freelist {}",
                meta.txid,
                meta.root,
                meta.high_water,
                match meta.freelist {
                    NO_FREELIST => "not stored".to_owned(),
                    page => format!("on page {page}"),
                }
            )),
            Err(fault) => context.print_line(&format!("Meta {slot}:     damaged: {fault}")),
        }
    }

    if pages.valid_metas().is_empty() {
        Err(EtcdutlFailure::error("neither meta page can be used"))
    } else {
        Ok(())
    }
}

/// Runs `bbolt buckets`, which prints the names of the top-level buckets.
pub(crate) fn list_buckets(
    args: &DbFileArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    require_one_argument(&args.args)?;
    for name in open_reader(&args.args, context)?.buckets().map_err(to_failure)? {
        context.print_line(&String::from_utf8_lossy(&name));
    }
    Ok(())
}

/// Follows a path of nested bucket names and returns the innermost bucket.
fn find_bucket(reader: &BoltReader, names: &[OsString]) -> Result<BucketReader, EtcdutlFailure> {
    let not_found_error = || EtcdutlFailure::error("bucket not found");
    let (top_level_name, nested_names) = names.split_first().ok_or_else(not_found_error)?;
    let mut bucket = reader
        .bucket(top_level_name.as_bytes())
        .map_err(to_failure)?
        .ok_or_else(not_found_error)?;
    for name in nested_names {
        bucket = bucket.bucket(name.as_bytes()).map_err(to_failure)?.ok_or_else(not_found_error)?;
    }
    Ok(bucket)
}

/// Runs `bbolt keys`, which prints the keys in a bucket.
pub(crate) fn list_keys(
    args: &BboltKeysArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    if args.args.len() < 2 {
        return Err(EtcdutlFailure::error(format!(
            "requires at least 2 arg(s), only received {}",
            args.args.len()
        )));
    }
    let format = KeyFormat::parse(args.format.as_str())?;

    let reader = open_reader(&args.args, context)?;
    let bucket = find_bucket(&reader, &args.args[1..])?;
    let mut cursor = bucket.cursor();
    let mut row = cursor.first().map_err(to_failure)?;
    while let Some((key, _)) = row {
        context.print_bytes(&format.format(&key));
        row = cursor.next().map_err(to_failure)?;
    }
    Ok(())
}

/// Runs `bbolt get`, which prints the value of one key.
pub(crate) fn print_value(
    args: &BboltGetArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let [_, buckets @ .., key] = args.args.as_slice() else {
        return Err(argument_count_error(3, args.args.len()));
    };
    if buckets.is_empty() {
        return Err(EtcdutlFailure::error("bucket is required: bucket required"));
    }

    let format = KeyFormat::parse(args.format.as_str())?;
    let key_bytes = match args.parse_format.as_str() {
        "ascii-encoded" => key.as_bytes().to_vec(),
        "hex" => decode_hex(key)?,
        other => return Err(to_failure(format!("parseBytes: unsupported format: {other}"))),
    };
    if key_bytes.is_empty() {
        return Err(EtcdutlFailure::error("key is required: key required"));
    }

    let reader = open_reader(&args.args, context)?;
    let value = find_bucket(&reader, buckets)?.get(&key_bytes).map_err(to_failure)?;
    let value = value.ok_or_else(|| {
        to_failure(format!(
            "Error key not found for key: {} hex: \"{}\"",
            quote(&key_bytes),
            hex::encode(&key_bytes)
        ))
    })?;
    context.print_bytes(&format.format(&value));
    Ok(())
}

/// How to print the bytes of a key or value.
#[derive(Clone, Copy)]
pub(crate) enum KeyFormat {
    Auto,
    Quoted,
    Hex,
    Bytes,
    Redacted,
}

impl KeyFormat {
    fn parse(text: &str) -> Result<KeyFormat, EtcdutlFailure> {
        Ok(match text {
            "auto" => KeyFormat::Auto,
            "ascii-encoded" => KeyFormat::Quoted,
            "hex" => KeyFormat::Hex,
            "bytes" => KeyFormat::Bytes,
            "redacted" => KeyFormat::Redacted,
            other => return Err(to_failure(format!("formatBytes: unsupported format: {other}"))),
        })
    }

    fn format(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            KeyFormat::Auto => {
                if is_printable(bytes) {
                    bytes.to_vec()
                } else {
                    hex::encode(bytes).into_bytes()
                }
            }
            KeyFormat::Quoted => quote(bytes).into_bytes(),
            KeyFormat::Hex => hex::encode(bytes).into_bytes(),
            KeyFormat::Bytes => bytes.to_vec(),
            KeyFormat::Redacted => {
                use sha2::{Digest as _, Sha256};
                let digest = hex::encode(Sha256::digest(bytes));
                format!("<redacted len:{} sha256:{digest}>", bytes.len()).into_bytes()
            }
        }
    }
}

fn is_printable(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| !text.chars().any(char::is_control))
}

fn decode_hex(text: &OsStr) -> Result<Vec<u8>, EtcdutlFailure> {
    let invalid_hex_error =
        |_| to_failure(format!("{} is not hexadecimal", quote(text.as_bytes())));
    hex::decode(text.as_bytes()).map_err(invalid_hex_error)
}
