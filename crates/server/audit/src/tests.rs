//! Tests for the format of lines, for policies, and for the writer.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use mainstay_logging::Rotation;
use serde_json::{Value, json};

use crate::record::{AuthMethod, Record, RequestSummary, escape_key};
use crate::{Api, AuditLog, Counts, Detail, Policy, Settings};

const CALLS: &[&str] =
    &["etcdserverpb.KV/Put", "etcdserverpb.KV/Range", "etcdserverpb.Auth/UserAdd"];

fn put(key: &[u8]) -> Record {
    let mut asked = RequestSummary::default();
    asked.push_item("put", key, b"");
    Record {
        begun_micros: 951_782_400_000_001,
        took_micros: 7,
        call: CALLS[0],
        remote: "127.0.0.1:4711".to_owned(),
        user: "alice".to_owned(),
        auth_method: AuthMethod::Token,
        request: Some(asked),
        code: "OK",
        revision: Some(12),
        ..Record::default()
    }
}

fn line(record: &Record) -> Value {
    let mut out = String::new();
    record.push_line(&mut out);
    assert_eq!(out.matches('\n').count(), 1, "{out:?}");
    assert!(out.ends_with('\n'));
    serde_json::from_str(&out).expect("a line is JSON")
}

#[test]
fn a_line_says_who_what_where_and_what_came_of_it() {
    let expected = json!({
        "ts": "2000-02-29T00:00:00.000001Z", "call": "etcdserverpb.KV/Put", "api": "grpc",
        "remote": "127.0.0.1:4711", "user": "alice", "by": "token",
        "items": [{"op": "put", "key": "/a"}], "code": "OK", "revision": 12, "took_us": 7,
    });
    assert_eq!(line(&put(b"/a")), expected);
    let mut refused = put(b"");
    let asked = refused.request.as_mut().expect("set");
    asked.push_item("range", b"a", b"b");
    (asked.lease, asked.member) = (Some(0x7587), Some(0x8e9e));
    (asked.user, asked.role) = (Some("bob\n\"".to_owned()), Some("r".to_owned()));
    asked.detail = Some("READ".to_owned());
    (refused.code, refused.message, refused.revision) =
        ("PermissionDenied", "etcdserver: permission denied".to_owned(), None);
    (refused.api, refused.certificate) = (Api::Gateway, Some("node-1".to_owned()));
    let found = line(&refused);
    assert_eq!(found["items"][1], json!({"op": "range", "key": "a", "range_end": "b"}));
    for (name, value) in [
        ("lease", "7587"),
        ("member", "8e9e"),
        ("about_user", "bob\n\""),
        ("about_role", "r"),
        ("detail", "READ"),
        ("api", "gateway"),
        ("certificate", "node-1"),
        ("message", "etcdserver: permission denied"),
    ] {
        assert_eq!(found[name], value, "{name}");
    }
    assert!(found.get("revision").is_none());
}

#[test]
fn no_two_keys_look_the_same_and_no_line_is_without_end() {
    let keys: [&[u8]; 8] = [
        b"a\x00",
        b"a\\x00",
        b"\xff",
        b"\\xff",
        "\u{ff}".as_bytes(),
        b"\n",
        b"\\n",
        "\u{85}".as_bytes(),
    ];
    let mut shown: Vec<String> = keys.iter().map(|key| escape_key(key)).collect();
    assert_eq!(shown[0], "a\\x00");
    shown.sort_unstable();
    shown.dedup();
    assert_eq!(shown.len(), keys.len());
    assert_eq!(escape_key(&[b'k'; 5000]).len(), 1024 + 3);
    let mut asked = RequestSummary::default();
    for _ in 0..100_000 {
        asked.push_item("put", b"", b"");
    }
    assert_eq!(asked.items.len() + asked.omitted_items, 100_000);
    assert!(asked.items.len() < 10_000);
}

/// Returns the level of detail for a call with the rules in `yaml`.
fn detail(yaml: &str, change: impl FnOnce(&mut Record)) -> Detail {
    let mut record = put(b"/registry/events/x");
    change(&mut record);
    Policy::read(yaml, CALLS).expect("a policy").detail_of(&record)
}

#[test]
fn the_first_rule_that_fits_decides() {
    let rules = "
rules:
- {detail: none, users: [\"\"], outcomes: done}
- {detail: call, calls: [Put], prefixes: [/registry/events/, /x]}
- {detail: none, calls: [etcdserverpb.KV/Put]}
";
    assert_eq!(detail(rules, |_| {}), Detail::Call);
    assert_eq!(detail(rules, |r| r.user.clear()), Detail::None);
    let fail = |r: &mut Record| (r.user, r.code) = (String::new(), "Unavailable");
    assert_eq!(detail(rules, fail), Detail::Call);
    // A key outside the prefixes leaves the decision to later rules, which cannot hide the others.
    let with_other_key =
        |r: &mut Record| r.request.as_mut().expect("set").push_item("put", b"/y", b"");
    assert_eq!(detail(rules, with_other_key), Detail::Call);
    assert_eq!(
        detail("rules: [{detail: none, prefixes: [/registry/]}]", with_other_key),
        Detail::Keys
    );
    assert_eq!(detail(rules, |r| r.call = CALLS[2]), Detail::Keys, "no rule fits");
    // A missing list matches all calls, and an empty policy records all calls.
    assert_eq!(detail("rules: []", |_| {}), Detail::Keys);
}

#[test]
fn a_range_lies_below_a_prefix_as_a_whole_or_not_at_all() {
    let rules = "rules: [{detail: none, prefixes: [/p/]}]";
    for (key, end, is_below) in [
        (&b"/p/"[..], &b"/p0"[..], true),
        (b"/p/a", b"/p/b", true),
        (b"/p/a", b"", true),
        (b"/p/a", b"\0", false),
        (b"/p/a", b"/p1", false),
        (b"/p", b"/p/b", false),
        (b"/q", b"", false),
    ] {
        let found = detail(rules, |record| {
            let mut asked = RequestSummary::default();
            asked.push_item("range", key, end);
            record.request = Some(asked);
        });
        assert_eq!(found == Detail::None, is_below, "{key:?} {end:?}");
    }
    assert_eq!(
        detail(rules, |r| r.request = Some(RequestSummary::default())),
        Detail::Keys,
        "no keys"
    );
}

#[test]
fn policies_that_would_not_do_what_they_say_are_refused() {
    for (yaml, why) in [
        ("rules: [{detail: none, calls: [Putt]}]", "unknown call \"Putt\""),
        ("rules: [{detail: everything}]", "everything"),
        ("rules: [{detail: none, user: [a]}]", "user"),
        ("- a", ""),
        ("", ""),
    ] {
        let error = Policy::read(yaml, CALLS).expect_err(yaml).to_string();
        assert!(error.contains(why), "{yaml}: {error}");
    }
}

#[test]
fn calls_that_are_never_recorded_are_known_in_advance() {
    let may = |yaml: &str, call| Policy::read(yaml, CALLS).expect("a policy").may_record(call);
    let range = CALLS[1];
    assert!(!may("rules: [{detail: none, calls: [Range]}]", range));
    assert!(may("rules: [{detail: none, calls: [Range]}]", CALLS[0]));
    assert!(may("rules: [{detail: none, calls: [Range], outcomes: done}]", range));
    assert!(may("rules: [{detail: none, users: [a]}, {detail: call}]", range));
    assert!(!may("rules: [{detail: none, users: [a]}, {detail: none}]", range));
    let by_default = Policy::default();
    let ok = Record { code: "OK", ..Record::default() };
    assert!(by_default.may_record(range), "when it fails");
    assert_eq!(by_default.detail_of(&Record { call: range, ..ok.clone() }), Detail::None);
    assert_eq!(by_default.detail_of(&Record { call: range, ..Record::default() }), Detail::Keys);
    assert_eq!(by_default.detail_of(&Record { call: CALLS[0], ..ok }), Detail::Keys);
}

/// A directory that is removed at the end of the test.
struct TempDir(mainstay_testing::Directory);

impl TempDir {
    fn new(name: &str) -> TempDir {
        TempDir(mainstay_testing::Directory::new(name))
    }

    fn start_log(&self, rotation: Option<Rotation>) -> AuditLog {
        let policy = Policy::read("rules: []", CALLS).expect("a policy");
        AuditLog::start(Settings { path: self.file(), rotation, policy }).expect("started")
    }

    fn file(&self) -> PathBuf {
        self.0.path().join("audit.log")
    }

    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.file()).expect("the file");
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}

fn run<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(work)
}

fn flush(trail: &AuditLog) {
    run(trail.flush());
}

fn record(trail: &AuditLog, key: &[u8]) {
    let slot = trail.try_reserve().expect("room");
    trail.record(slot, put(key));
}

#[test]
fn lines_stand_in_the_file_in_order_and_for_its_owner_alone() {
    let directory = TempDir::new("order");
    let trail = directory.start_log(None);
    for n in 0..1000_u32 {
        record(&trail, n.to_string().as_bytes());
    }
    flush(&trail);
    let lines = directory.lines();
    assert_eq!(lines.len(), 1000);
    for (n, line) in lines.iter().enumerate() {
        assert_eq!(line["items"][0]["key"], n.to_string());
    }
    assert_eq!(trail.counts(), Counts { written: 1000, lost: 0 });
    let mode = fs::metadata(directory.file()).expect("the file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_file_that_somebody_moves_away_is_made_anew() {
    let directory = TempDir::new("moved");
    let trail = directory.start_log(None);
    record(&trail, b"before");
    flush(&trail);
    fs::rename(directory.file(), directory.0.path().join("old")).expect("moved");
    while !directory.file().exists() {
        record(&trail, b"behind");
        flush(&trail);
    }
    record(&trail, b"last");
    flush(&trail);
    assert_eq!(directory.lines().last().expect("a line")["items"][0]["key"], "last");
}

#[test]
fn a_full_file_is_put_aside() {
    let directory = TempDir::new("full");
    let rotation = Rotation {
        bytes_max: 1000,
        backups_max: 2,
        days_max: 0,
        compress: false,
        local_time: false,
    };
    let trail = directory.start_log(Some(rotation));
    for _ in 0..100 {
        record(&trail, b"k");
        flush(&trail);
    }
    let files = fs::read_dir(directory.0.path()).expect("the directory").count();
    assert_eq!(files, 3);
    assert!(directory.lines().len() < 10);
}

#[test]
fn calls_wait_for_room_and_those_that_cannot_are_counted() {
    let directory = TempDir::new("room");
    let fifo = directory.0.path().join("audit.log");
    let made = std::process::Command::new("mkfifo").arg(&fifo).status().expect("mkfifo");
    assert!(made.success());
    // The pipe is opened but not read, so the writer blocks once the pipe is full.
    let reader = std::thread::spawn({
        let fifo = fifo.clone();
        move || fs::File::open(fifo).expect("opened")
    });
    let trail = directory.start_log(None);
    let mut reader = reader.join().expect("opened");
    let mut sent = 0_u64;
    run(async {
        let moment = Duration::from_millis(20);
        while let Ok(slot) = tokio::time::timeout(moment, trail.reserve()).await {
            trail.record(slot.expect("a call waits for room"), put(&[b'k'; 1024]));
            sent += 1;
            assert!(sent < 20_000, "the room has no limit");
        }
    });
    // A slow writer may have made more room before the pipe was full.
    while let Some(slot) = trail.try_reserve() {
        trail.record(slot, put(&[b'k'; 1024]));
        sent += 1;
    }
    assert_eq!(trail.counts().lost, 1);
    run(async {
        let drained = std::thread::spawn(move || {
            let mut text = String::new();
            std::io::Read::read_to_string(&mut reader, &mut text).expect("read");
            text
        });
        let slot = trail.reserve().await.expect("room");
        trail.record(slot, put(b"last"));
        drop(trail);
        let text = drained.join().expect("read");
        assert_eq!(text.lines().filter(|line| line.contains("\"lost\":1}")).count(), 1);
        assert_eq!(text.lines().count() as u64, sent + 2);
        assert!(text.ends_with("\"took_us\":7}\n"));
    });
}

#[test]
fn a_file_that_cannot_be_written_is_told_of_once_it_can() {
    let directory = TempDir::new("broken");
    std::os::unix::fs::symlink("/dev/full", directory.file()).expect("a link");
    let trail = directory.start_log(None);
    record(&trail, b"lost");
    flush(&trail);
    assert_eq!(trail.counts(), Counts { written: 0, lost: 1 });
    fs::remove_file(directory.file()).expect("removed");
    while !directory.file().exists() || directory.lines().is_empty() {
        record(&trail, b"k");
        flush(&trail);
    }
    let lines = directory.lines();
    assert!(lines[0]["lost"].as_u64().expect("a count") >= 1, "{}", lines[0]);
    assert_eq!(lines[1]["items"][0]["key"], "k");
}

#[test]
fn long_names_are_cut() {
    let directory = TempDir::new("names");
    let trail = directory.start_log(None);
    let mut long = put(b"k");
    long.request.as_mut().expect("a put").user = Some("€".repeat(500_000));
    trail.record(trail.try_reserve().expect("room"), long);
    flush(&trail);
    assert_eq!(directory.lines()[0]["about_user"], "€".repeat(341) + "...");
}

#[test]
fn large_records_fill_the_queue_by_their_bytes() {
    let directory = TempDir::new("bytes");
    let made = std::process::Command::new("mkfifo").arg(directory.file()).status().expect("mkfifo");
    assert!(made.success());
    // The pipe is opened but not read, so the writer blocks once the pipe is full.
    let pipe = fs::File::options().read(true).write(true).open(directory.file());
    let _pipe = pipe.expect("opened");
    let trail = directory.start_log(None);
    let mut large = put(b"k");
    (0..3_000).for_each(|_| large.request.as_mut().expect("a put").push_item("range", b"", b""));
    assert!(large.shorten() <= mainstay_types::limits::AUDIT_RECORD_BYTES_MAX);
    let slots = std::iter::from_fn(|| trail.try_reserve());
    let queued = slots.map(|slot| trail.record(slot, large.clone())).count();
    assert!(queued < 1_000, "{queued}");
}
