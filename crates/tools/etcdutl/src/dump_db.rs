//! Command `dump-db`, with the output of `etcd-dump-db`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mainstay_backend::bolt::page_file::{BucketValue, LEAF, Node, PageFile};
use mainstay_backend::{Bucket, decode_revision, hash, meta};
use mainstay_cli::etcdutl::{Db, IterateBucket, ScanKeys};
use mainstay_cli::quote::quote;
use mainstay_proto::{Message as _, authpb, leasepb, mvccpb};
use mainstay_types::DataDir;

use crate::data_dir::{lock_db, must_exist_or, open_db, to_failure};
use crate::{Context, Failure, protobuf_text};

/// Returns the db file for an argument: the path itself if it ends in `db`, else the db of this
/// data directory.
fn db_path(run: &Context<'_>, argument: &OsStr) -> Result<PathBuf, Failure> {
    let path = match argument.as_bytes().ends_with(b"db") {
        true => PathBuf::from(argument),
        false => DataDir::new(Path::new(argument)).db,
    };
    must_exist_or(run, &path, || {
        let file = quote(path.to_string_lossy().as_bytes());
        Failure::error(format!("{file} does not exist"))
    })?;
    Ok(path)
}

fn arguments(args: &[OsString], wanted: usize) -> Result<&[OsString], Failure> {
    if args.len() == wanted {
        return Ok(args);
    }
    let given = args.join(" ".as_ref());
    let given = given.display();
    let plural = if wanted == 1 { "at least 1 argument" } else { "2 arguments" };
    Err(Failure::error(format!("Must provide {plural} (got [{given}])")))
}

/// Command `list-bucket`: prints the names of the buckets.
pub(crate) fn list_bucket(line: &Db, run: &mut Context<'_>) -> Result<(), Failure> {
    let path = db_path(run, &arguments(&line.args, 1)?[0])?;
    let _lock = lock_db(run, &path)?;
    for name in open_db(run, &path)?.buckets().map_err(to_failure)? {
        run.print_line(&String::from_utf8_lossy(&name));
    }
    Ok(())
}

/// Command `hash`: prints the hash of all rows.
pub(crate) fn hash_all(line: &Db, run: &mut Context<'_>) -> Result<(), Failure> {
    let path = db_path(run, &arguments(&line.args, 1)?[0])?;
    let _lock = lock_db(run, &path)?;
    run.start_progress("reading every row", &path, 1);
    let hash = hash(&open_db(run, &path)?).map_err(to_failure)?;
    run.print_line(&format!("db path: {}\nHash: {hash}", path.display()));
    Ok(())
}

/// Command `iterate-bucket`: prints a bucket from the last row to the first.
pub(crate) fn iterate_bucket(line: &IterateBucket, run: &mut Context<'_>) -> Result<(), Failure> {
    let [argument, bucket] = arguments(&line.args, 2)? else { return Err(Failure::error("")) };
    let path = db_path(run, argument)?;
    let _lock = lock_db(run, &path)?;
    let reader = open_db(run, &path)?;
    let found = reader.bucket(bucket.as_bytes()).map_err(to_failure)?;
    // The names of etcd's buckets are text.
    let bucket = &*bucket.to_string_lossy();
    let found = found.ok_or_else(|| to_failure(format!("got nil bucket for {bucket}")))?;
    let decode = line.decode;
    let limit = line.limit;
    let mut cursor = found.cursor();
    let mut next = cursor.last().map_err(to_failure)?;
    let mut shown = 0;
    while let Some((key, value)) = next {
        let text = if decode { decoded(bucket, &key, &value)? } else { undecoded(&key, &value) };
        run.print_line(&text);
        shown += 1;
        if shown == limit {
            break;
        }
        next = cursor.prev().map_err(to_failure)?;
    }
    Ok(())
}

fn undecoded(key: &[u8], value: &[u8]) -> String {
    format!("key={}, value={}", quote(key), quote(value))
}

/// Decodes a row of a known bucket.
fn decoded(bucket: &str, key: &[u8], value: &[u8]) -> Result<String, Failure> {
    let bad = || to_failure(format!("row {} of bucket {bucket} cannot be decoded", quote(key)));
    let number = || value.try_into().map(u64::from_be_bytes).map_err(|_| bad());
    let quoted = quote(key);
    Ok(match bucket {
        "key" => key_row(key, value).ok_or_else(bad)?,
        "lease" => {
            let id = key.try_into().map(i64::from_be_bytes).map_err(|_| bad())?;
            let lease = leasepb::Lease::decode(value).map_err(|_| bad())?;
            let ttl = lease.ttl;
            let left = lease.remaining_ttl;
            format!("lease ID={id:016x}, TTL={ttl}s, remaining TTL={left}s")
        }
        "auth" if key == b"authRevision" => format!("key={quoted}, value={}", number()?),
        "auth" => {
            let bytes: Vec<String> = value.iter().map(u8::to_string).collect();
            format!("key={quoted}, value=[{}]", bytes.join(" "))
        }
        "authRoles" => {
            let role = authpb::Role::decode(value).map_err(|_| bad())?;
            let permissions: Option<Vec<String>> = role
                .key_permission
                .iter()
                .map(|one| protobuf_text::text::<authpb::Permission>(&one.encode_to_vec()))
                .collect();
            let permissions = permissions.ok_or_else(bad)?.join(" ");
            format!("role={}, keyPermission=[{permissions}]", quote(&role.name))
        }
        "authUsers" => {
            let user = authpb::User::decode(value).map_err(|_| bad())?;
            let roles: Vec<String> = user.roles.iter().map(|r| quote(r)).collect();
            let option = match &user.options {
                None => "<nil>".to_owned(),
                Some(option) => {
                    protobuf_text::text::<authpb::UserAddOptions>(&option.encode_to_vec())
                        .ok_or_else(bad)?
                }
            };
            format!("user={}, roles=[{}], option={option}", quote(&user.name), roles.join(" "))
        }
        "meta" if [meta::CONSISTENT_INDEX, meta::TERM].contains(&key) => {
            format!("key={quoted}, value={}", number()?)
        }
        "meta" if [meta::SCHEDULED_COMPACT_REV, meta::FINISHED_COMPACT_REV].contains(&key) => {
            let (revision, _) = decode_revision(value).map_err(|_| bad())?;
            format!("key={quoted}, value={{{} {}}}", revision.main, revision.sub)
        }
        _ => undecoded(key, value),
    })
}

/// Decodes a row of the bucket `key`. Returns `None` if it is invalid.
fn key_row(key: &[u8], value: &[u8]) -> Option<String> {
    let (revision, tombstone) = decode_revision(key).ok()?;
    let kv = mvccpb::KeyValue::decode(value).ok()?;
    Some(format!(
        "rev={{Revision:{{Main:{} Sub:{}}} tombstone:{tombstone}}}, value=[key {} | val {} | created {} | mod {} | ver {}]",
        revision.main,
        revision.sub,
        quote(&kv.key),
        quote(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    ))
}

/// Command `scan-keys`: reads every leaf page of the file, also those that no tree reaches.
pub(crate) fn scan_keys(line: &ScanKeys, run: &mut Context<'_>) -> Result<(), Failure> {
    let [argument, start] = arguments(&line.args, 2)? else { return Err(Failure::error("")) };
    let path = db_path(run, argument)?;
    let start =
        mainstay_cli::number::parse_int(&start.to_string_lossy(), 10).map_err(to_failure)?;
    let pages = PageFile::open(&*run.disk, &path)?;
    if pages.valid_metas().is_empty() {
        run.print_error("Neither meta page can be used; assuming page size 4096. Continuing...");
    }
    let mut id = 2;
    while id < pages.high_water() {
        let node = match pages.node(id)? {
            Ok(node) => node,
            Err(why) => {
                run.print_error(&format!("Reading page {id} failed: {why}. Continuing..."));
                id += 1;
                continue;
            }
        };
        if node.header.flags != LEAF {
            id += 1;
            continue;
        }
        scan_leaf(run, id, &node, start);
        id += u64::from(node.header.overflow) + 1;
    }
    Ok(())
}

/// Prints the revisions on a leaf page.
fn scan_leaf(run: &mut Context<'_>, id: u64, node: &Node, start: i64) {
    let last = usize::from(node.header.count).saturating_sub(1);
    for i in 0..usize::from(node.header.count) {
        let Some(row) = node.row(i) else {
            run.print_error(&format!(
                "Reading page {id} failed: element {i} is outside the page. Continuing..."
            ));
            break;
        };
        if row.is_bucket {
            // A small bucket is stored inline, within the page that holds the buckets' names.
            if let Some(BucketValue::Inline { page, .. }) = row.bucket()
                && row.key == Bucket::Key.name()
                && let Some(inline) = Node::inline(page).filter(|inline| inline.fault().is_none())
            {
                scan_leaf(run, id, &inline, start);
            }
            continue;
        }
        // The page belongs to another bucket.
        let Ok((revision, _)) = decode_revision(row.key) else {
            let key = hex::encode(row.key);
            run.print_error(&format!(
                "Decoding revision failed, pageID: {id}, index: {i}, key: {key}"
            ));
            continue;
        };
        if start != 0 && revision.main < start {
            continue;
        }
        match key_row(row.key, row.value) {
            Some(text) => run.print_line(&format!("pageID={id}, index={i}/{last}, {text}")),
            None => run.print_error(&format!(
                "Decoding value failed, pageID: {id}, index: {i}, rev: {revision}"
            )),
        }
    }
}
