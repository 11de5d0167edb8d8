//! Commands `bbolt ...`: read-only inspection of a db file page by page, also of a damaged one.

mod inspect;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use mainstay_backend::bolt::page_file::{NO_FREELIST, PageFile};
use mainstay_backend::bolt::{Bucket, Reader};
use mainstay_cli::etcdutl::{BboltGet, BboltKeys, DbFile};
use mainstay_cli::quote::quote;

use crate::data_dir::{arguments, must_exist_or, one_argument, to_failure};
use crate::{Context, Failure};

pub(crate) use inspect::{page, pages, stats};

/// Returns the path in the first argument, which must exist.
fn file<'l>(args: &'l [OsString], run: &Context<'_>) -> Result<&'l Path, Failure> {
    let path = Path::new(args.first().map_or("".as_ref(), OsString::as_os_str));
    must_exist_or(run, path, || {
        let file = quote(path.to_string_lossy().as_bytes());
        Failure::error(format!("source database file {file} doesn't exist"))
    })?;
    Ok(path)
}

fn open(args: &[OsString], run: &Context<'_>) -> Result<Reader, Failure> {
    Reader::open(&*run.disk, file(args, run)?).map_err(to_failure)
}

/// Command `check`: checks the whole tree.
pub(crate) fn check(line: &DbFile, run: &mut Context<'_>) -> Result<(), Failure> {
    one_argument(&line.args)?;
    let problems = open(&line.args, run)?.check().map_err(to_failure)?;
    for problem in &problems {
        run.print_line(&format!("page {}: {}", problem.page, problem.what));
    }
    if problems.is_empty() {
        run.print_line("OK");
        return Ok(());
    }
    run.print_line(&format!("{} errors found", problems.len()));
    Err(Failure::error("invalid value"))
}

/// Command `info`: prints the page size and both metas.
pub(crate) fn info(line: &DbFile, run: &mut Context<'_>) -> Result<(), Failure> {
    one_argument(&line.args)?;
    let pages = PageFile::open(&*run.disk, file(&line.args, run)?)?;
    run.print_line(&format!("Page Size: {}", pages.page_size));
    run.print_line(&format!("File Size: {} bytes", pages.len));
    for (slot, meta) in pages.metas.iter().enumerate() {
        match meta {
            Ok(meta) => run.print_line(&format!(
                "Meta {slot}:     txid {}, root {}, {} pages, freelist {}",
                meta.txid,
                meta.root,
                meta.high_water,
                match meta.freelist {
                    NO_FREELIST => "not stored".to_owned(),
                    page => format!("on page {page}"),
                }
            )),
            Err(fault) => run.print_line(&format!("Meta {slot}:     damaged: {fault}")),
        }
    }
    match pages.valid_metas().is_empty() {
        true => Err(Failure::error("neither meta page can be used")),
        false => Ok(()),
    }
}

/// Command `buckets`: prints the names of the buckets.
pub(crate) fn buckets(line: &DbFile, run: &mut Context<'_>) -> Result<(), Failure> {
    one_argument(&line.args)?;
    for name in open(&line.args, run)?.buckets().map_err(to_failure)? {
        run.print_line(&String::from_utf8_lossy(&name));
    }
    Ok(())
}

/// Returns the bucket at the end of a path of names, each nested in the one before.
fn bucket(reader: &Reader, names: &[OsString]) -> Result<Bucket, Failure> {
    let missing = || Failure::error("bucket not found");
    let (first, rest) = names.split_first().ok_or_else(missing)?;
    let mut found = reader.bucket(first.as_bytes()).map_err(to_failure)?.ok_or_else(missing)?;
    for name in rest {
        found = found.bucket(name.as_bytes()).map_err(to_failure)?.ok_or_else(missing)?;
    }
    Ok(found)
}

/// Command `keys`: prints the keys of a bucket.
pub(crate) fn keys(line: &BboltKeys, run: &mut Context<'_>) -> Result<(), Failure> {
    if line.args.len() < 2 {
        return Err(Failure::error(format!(
            "requires at least 2 arg(s), only received {}",
            line.args.len()
        )));
    }
    let form = KeyFormat::read(line.format.as_str())?;
    let reader = open(&line.args, run)?;
    let found = bucket(&reader, &line.args[1..])?;
    let mut cursor = found.cursor();
    let mut next = cursor.first().map_err(to_failure)?;
    while let Some((key, _)) = next {
        run.print_bytes(&form.format(&key));
        next = cursor.next().map_err(to_failure)?;
    }
    Ok(())
}

/// Command `get`: prints one value.
pub(crate) fn get(line: &BboltGet, run: &mut Context<'_>) -> Result<(), Failure> {
    let [_, buckets @ .., key] = line.args.as_slice() else {
        return Err(arguments(3, line.args.len()));
    };
    if buckets.is_empty() {
        return Err(Failure::error("bucket is required: bucket required"));
    }
    let form = KeyFormat::read(line.format.as_str())?;
    let raw = match line.parse_format.as_str() {
        "ascii-encoded" => key.as_bytes().to_vec(),
        "hex" => from_hex(key)?,
        other => return Err(to_failure(format!("parseBytes: unsupported format: {other}"))),
    };
    if raw.is_empty() {
        return Err(Failure::error("key is required: key required"));
    }
    let reader = open(&line.args, run)?;
    let value = bucket(&reader, buckets)?.get(&raw).map_err(to_failure)?;
    let value = value.ok_or_else(|| {
        to_failure(format!(
            "Error key not found for key: {} hex: \"{}\"",
            quote(&raw),
            hex::encode(&raw)
        ))
    })?;
    run.print_bytes(&form.format(&value));
    Ok(())
}

/// Format of keys and values.
#[derive(Clone, Copy)]
pub(crate) enum KeyFormat {
    Auto,
    Quoted,
    Hex,
    Bytes,
    Redacted,
}

impl KeyFormat {
    fn read(text: &str) -> Result<KeyFormat, Failure> {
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
            KeyFormat::Auto => match is_printable(bytes) {
                true => bytes.to_vec(),
                false => hex::encode(bytes).into_bytes(),
            },
            KeyFormat::Quoted => quote(bytes).into_bytes(),
            KeyFormat::Hex => hex::encode(bytes).into_bytes(),
            KeyFormat::Bytes => bytes.to_vec(),
            KeyFormat::Redacted => {
                use sha2::{Digest as _, Sha256};
                let sum = hex::encode(Sha256::digest(bytes));
                format!("<redacted len:{} sha256:{sum}>", bytes.len()).into_bytes()
            }
        }
    }
}

fn is_printable(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| !text.chars().any(char::is_control))
}

fn from_hex(text: &OsStr) -> Result<Vec<u8>, Failure> {
    let wrong = |_| to_failure(format!("{} is not hexadecimal", quote(text.as_bytes())));
    hex::decode(text.as_bytes()).map_err(wrong)
}
