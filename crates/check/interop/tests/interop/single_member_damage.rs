//! Damage to the files of a member without peers: whether it starts, and what `etcdutl repair`
//! recovers. The table is that of `docs/repair.md`.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mainstay_env_os::OsDisk;
use mainstay_interop::{Directory, Kind, Member, Start, our_program};
use mainstay_testing::{TIMEOUT, http, until_some};
use mainstay_wal::{Content, Wal, WalOptions};
use serde_json::{Value, json};

const KEYS: usize = 100;
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// The member starts with all keys.
    Starts,
    /// The member starts with all keys, and logs that later writes may be lost.
    StartsWithWarning,
    /// The member exits. After a repair, it has all keys.
    Repaired,
    /// The member exits. A repair reports a loss, and keeps most keys.
    RepairedWithLoss,
    /// The member exits, and the repair refuses.
    Refused,
}

/// A description, a function that damages a data directory, and the expected outcome.
type Case = (&'static str, fn(&Path), Outcome);

/// Cases for a log whose first segment was purged.
const PURGED_LOG_CASES: &[Case] = &[
    ("newest .snap empty", |dir| truncate(&newest(dir, "snap"), 0), Outcome::Starts),
    ("no .snap", remove_snap_files, Outcome::Starts),
    ("database older than the snapshot", use_old_db, Outcome::Repaired),
    ("root page zeroed", zero_root_page, Outcome::Repaired),
    ("newest leaf zeroed", |dir| zero_leaf(dir, KEYS), Outcome::Repaired),
    ("old leaf zeroed", |dir| zero_leaf(dir, 5), Outcome::RepairedWithLoss),
    ("database missing", |dir| remove(&db(dir)), Outcome::Refused),
    ("record overwritten", overwrite_record, Outcome::Starts),
    ("unapplied record overwritten", overwrite_unapplied_record, Outcome::RepairedWithLoss),
    ("segment cut", cut_log, Outcome::StartsWithWarning),
    ("end of the log zeroed", zero_log_end, Outcome::StartsWithWarning),
    ("newest segment missing", |dir| remove(&newest(dir, "wal")), Outcome::StartsWithWarning),
    ("newest segment empty", |dir| truncate(&newest(dir, "wal"), 0), Outcome::StartsWithWarning),
    ("middle segment missing", |dir| remove(&files(dir, "wal")[1]), Outcome::Starts),
    ("log removed", remove_log, Outcome::Refused),
];

/// Cases for a log that still has every entry.
const COMPLETE_LOG_CASES: &[Case] = &[
    ("database missing", |dir| remove(&db(dir)), Outcome::Starts),
    ("database empty", |dir| truncate(&db(dir), 0), Outcome::Starts),
    ("old leaf zeroed", |dir| zero_leaf(dir, 5), Outcome::Repaired),
];

#[test]
fn single_member_recovers_from_damage() {
    check_all_cases(Kind::Ours);
}

#[test]
#[ignore = "soak: starts upstream etcd after each recovery"]
fn single_member_recovers_directory_of_upstream() {
    check_all_cases(Kind::Real);
}

/// The log of a restored member starts at index 1, but lacks the restored keys.
#[test]
fn restored_member_does_not_start_without_its_database() {
    let directory = Directory::new("restored-without-db");
    let source = Start::new(Kind::Ours, &directory.path().join("source"));
    let member = source.run().expect("our binary");
    put(&member, 1);
    member.stop();

    let start = Start::new(Kind::Ours, &directory.path().join("restored"));
    let mut restore = Command::new(our_program("etcdutl"));
    restore.args(["snapshot", "restore", "--skip-hash-check"]).arg(db(&source.data_dir));
    let output = restore.arg("--data-dir").arg(&start.data_dir).output().expect("etcdutl runs");
    assert!(output.status.success(), "{output:?}");
    start.run().expect("our binary").stop();

    remove(&db(&start.data_dir));
    check_outcome(&start, Outcome::Refused);
    fs::write(db(&start.data_dir), "").expect("an empty file");
    remove_snap_files(&start.data_dir);
    check_outcome(&start, Outcome::Refused);
}

fn check_all_cases(writer: Kind) {
    let directory = Directory::new("single-member-damage");
    let intact = directory.path().join("intact");
    let start = Start::new(writer, &intact).flag("--snapshot-count=15");
    for keys in [1..=80, 81..=KEYS] {
        let Some(member) = start.run() else { return };
        for number in keys {
            put(&member, number);
        }
        member.stop();
        if !intact.join("old.db").exists() {
            fs::copy(db(&intact), intact.join("old.db")).expect("a copy");
        }
    }
    split_log(&intact);
    // With a checkpoint, the member would find damaged pages only when it reads them.
    let _ = fs::remove_file(intact.join("member/mainstay/index"));

    for (log, cases) in [("complete", COMPLETE_LOG_CASES), ("purged", PURGED_LOG_CASES)] {
        for (number, (description, damage, expected)) in cases.iter().enumerate() {
            eprintln!("{log} log, {description}");
            let data_dir = directory.path().join(format!("{log}-{number}"));
            crate::etcdutl::copy(&intact, &data_dir);
            damage(&data_dir);

            let start = Start { data_dir, ..start.with_kind(Kind::Ours) };
            let keys = check_outcome(&start, *expected);
            // Unlike Mainstay and etcd 3.7, etcd 3.5 needs a `.snap` file for a purged log.
            let lacks_snap_file = log == "purged" && files(&start.data_dir, "snap").is_empty();
            if writer == Kind::Real && *expected != Outcome::Refused && !lacks_snap_file {
                let upstream = start.with_kind(Kind::Real).run().expect("it wrote the directory");
                assert_eq!(count_keys(&upstream), keys);
            }
            fs::remove_dir_all(&start.data_dir).expect("the copy exists");
        }
        remove(&files(&intact, "wal")[0]);
    }
}

/// Starts the member, after a repair if necessary, and returns its number of keys.
fn check_outcome(start: &Start, expected: Outcome) -> usize {
    if !matches!(expected, Outcome::Starts | Outcome::StartsWithWarning) {
        assert_startup_fails(start);
        let mut repair = Command::new(our_program("etcdutl"));
        repair.args(["repair", "--apply", "--data-dir"]).arg(&start.data_dir);
        let output = repair.output().expect("etcdutl runs");
        let report = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.success(), expected != Outcome::Refused, "{output:?}");
        assert_eq!(report.contains("lost: nothing"), expected == Outcome::Repaired, "{report}");
    }
    if expected == Outcome::Refused {
        return 0;
    }

    let member = start.run().expect("our binary");
    let keys = count_keys(&member);
    if expected == Outcome::RepairedWithLoss {
        assert!((KEYS - 15..KEYS).contains(&keys), "{keys} keys");
    } else {
        assert_eq!(keys, KEYS);
    }
    let has_warned = member.log().contains("acknowledged writes may be lost");
    assert_eq!(has_warned, expected == Outcome::StartsWithWarning, "{}", member.log());
    put(&member, 50);
    member.stop();
    keys
}

fn assert_startup_fails(start: &Start) {
    let mut command = start.command().expect("our binary");
    let mut child = command.stderr(std::process::Stdio::null()).spawn().expect("etcd runs");
    let client = http::Client::tcp(&format!("127.0.0.1:{}", start.ports.0), TIMEOUT);
    let has_exited = until_some("an exit or a healthy member", || {
        if child.try_wait().expect("our own child").is_some() {
            return Some(true);
        }
        let health = client.request("GET", "/health", &[], b"").ok()?;
        (health.status == 200).then_some(false)
    });
    let _ = child.kill();
    let status = child.wait().expect("our own child");
    assert!(has_exited && !status.success(), "the member has started");
}

fn key(number: usize) -> String {
    format!("k/{number:04}")
}

fn post(member: &Member, path: &str, body: &Value) -> Value {
    let client = http::Client::tcp(&member.endpoint(), TIMEOUT);
    let response = client.request("POST", path, &[], body.to_string().as_bytes());
    let response = response.expect("a response");
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_str(&response.text()).expect("JSON")
}

fn put(member: &Member, number: usize) {
    let value = STANDARD.encode(key(number).repeat(60));
    post(member, "/v3/kv/put", &json!({"key": STANDARD.encode(key(number)), "value": value}));
}

/// Returns the number of keys that have the right value.
fn count_keys(member: &Member) -> usize {
    let range = json!({"key": STANDARD.encode("k/"), "range_end": STANDARD.encode("k0")});
    let response = post(member, "/v3/kv/range", &range);
    let decode = |field: &Value| STANDARD.decode(field.as_str().expect("text")).expect("base64");
    let pairs = response["kvs"].as_array().expect("some keys");
    pairs.iter().filter(|pair| decode(&pair["value"]) == decode(&pair["key"]).repeat(60)).count()
}

/// Rewrites the log as four segments, the last of which has more than ten keys.
fn split_log(dir: &Path) {
    let wal_dir = dir.join("member/wal");
    let owner = mainstay_wal::owner(&OsDisk, &wal_dir).expect("an intact log");
    let name = mainstay_wal::segments(&OsDisk, &wal_dir).expect("a log")[0];
    let new_dir = dir.join("member/split");
    let options = WalOptions { segment_bytes: 14_000, sync: false };
    let mut wal = Wal::create_with(Arc::new(OsDisk), &new_dir, owner, options).expect("a new log");

    let copied = mainstay_wal::read_raw(&OsDisk, &wal_dir, name, &mut |record| match record
        .content()
        .expect("an intact record")
    {
        Content::Entry(entry) => wal.save(None, &[entry], false),
        Content::State(hard_state) => wal.save(Some(&hard_state), &[], false),
        Content::Snapshot(mark) if mark.index.0 > 0 => wal.save_snapshot(&mark),
        _ => Ok(()),
    });
    copied.and_then(|()| wal.close()).expect("a copy");
    remove_log(dir);
    fs::rename(new_dir, wal_dir).expect("a rename");
    assert_eq!(files(dir, "wal").len(), 4);
}

fn db(dir: &Path) -> PathBuf {
    dir.join("member/snap/db")
}

/// Returns the `wal` or `snap` files, oldest first.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("member").join(extension)).expect("a directory");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.retain(|path| path.extension() == Some(extension.as_ref()));
    paths.sort();
    paths
}

fn newest(dir: &Path, extension: &str) -> PathBuf {
    files(dir, extension).pop().expect("a file")
}

/// Returns the offset at which a key first occurs in a file.
fn find_key(path: &Path, number: usize) -> Option<usize> {
    let key = key(number);
    let bytes = fs::read(path).expect("a file");
    bytes.windows(key.len()).position(|window| window == key.as_bytes())
}

/// Returns the newest segment, and an offset within one of its last values.
fn late_value(dir: &Path) -> (PathBuf, usize) {
    let segment = newest(dir, "wal");
    let offset = find_key(&segment, KEYS - 4).expect("the key is in the newest segment");
    (segment, offset + 60)
}

fn open(path: &Path) -> fs::File {
    fs::OpenOptions::new().write(true).open(path).expect("a file")
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    open(path).write_all_at(bytes, offset as u64).expect("a write");
}

fn truncate(path: &Path, len: usize) {
    open(path).set_len(len as u64).expect("a truncation");
}

fn remove(path: &Path) {
    fs::remove_file(path).expect("the file exists");
}

fn remove_log(dir: &Path) {
    fs::remove_dir_all(dir.join("member/wal")).expect("the log exists");
}

fn remove_snap_files(dir: &Path) {
    for path in files(dir, "snap") {
        remove(&path);
    }
}

fn use_old_db(dir: &Path) {
    fs::copy(dir.join("old.db"), db(dir)).expect("a copy");
}

/// The offsets within a meta page are those of disk.md 4.2.
fn zero_root_page(dir: &Path) {
    let bytes = fs::read(db(dir)).expect("a database");
    let number =
        |offset: usize| u64::from_le_bytes(*bytes[offset..].first_chunk().expect("a meta"));
    let meta = if number(64) > number(PAGE_BYTES + 64) { 0 } else { PAGE_BYTES };
    overwrite(&db(dir), number(meta + 32) as usize * PAGE_BYTES, &[0; PAGE_BYTES]);
}

fn zero_leaf(dir: &Path, number: usize) {
    while let Some(offset) = find_key(&db(dir), number) {
        overwrite(&db(dir), offset - offset % PAGE_BYTES, &[0; PAGE_BYTES]);
    }
}

fn overwrite_record(dir: &Path) {
    let (segment, offset) = late_value(dir);
    overwrite(&segment, offset, &[b'?'; 64]);
}

fn overwrite_unapplied_record(dir: &Path) {
    use_old_db(dir);
    overwrite_record(dir);
}

fn cut_log(dir: &Path) {
    let (segment, offset) = late_value(dir);
    truncate(&segment, offset);
}

fn zero_log_end(dir: &Path) {
    let (segment, offset) = late_value(dir);
    overwrite(&segment, offset - offset % 512, &[0; 2 * PAGE_BYTES]);
}
