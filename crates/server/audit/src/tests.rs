//! Tests for the line format, the policy rules and the writer thread.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use mainstay_logging::{LineCounts, RotationPolicy};
use mainstay_testing::until;
use serde_json::{Value, json};

use crate::record::{AuditRecord, AuthMethod, RequestSummary, escape_key};
use crate::{AuditDetail, AuditLog, AuditLogSettings, AuditPolicy, CallProtocol};

const CALLS: &[&str] =
    &["etcdserverpb.KV/Put", "etcdserverpb.KV/Range", "etcdserverpb.Auth/UserAdd"];

fn put_record(key: &[u8]) -> AuditRecord {
    let mut request = RequestSummary::default();
    request.push_item("put", key, b"");
    AuditRecord {
        start_micros: 951_782_400_000_001,
        duration_micros: 7,
        call: CALLS[0],
        remote: "127.0.0.1:4711".to_owned(),
        user: "alice".to_owned(),
        auth_method: AuthMethod::Token,
        request: Some(request),
        code: "OK",
        revision: Some(12),
        ..AuditRecord::default()
    }
}

fn to_json(record: &AuditRecord) -> Value {
    let mut out = String::new();
    record.push_line(&mut out);
    assert_eq!(out.matches('\n').count(), 1, "{out:?}");
    assert!(out.ends_with('\n'));
    serde_json::from_str(&out).expect("the line is valid JSON")
}

#[test]
fn audit_line_contains_caller_request_and_result() {
    let expected = json!({
        "ts": "2000-02-29T00:00:00.000001Z", "call": "etcdserverpb.KV/Put", "api": "grpc",
        "remote": "127.0.0.1:4711", "user": "alice", "by": "token",
        "items": [{"op": "put", "key": "/a"}], "code": "OK", "revision": 12, "took_us": 7,
    });
    assert_eq!(to_json(&put_record(b"/a")), expected);
}

#[test]
fn audit_line_of_failed_call_contains_error_and_optional_fields() {
    let mut record = put_record(b"");
    record.code = "PermissionDenied";
    record.message = "etcdserver: permission denied".to_owned();
    record.revision = None;
    record.api = CallProtocol::Gateway;
    record.certificate = Some("node-1".to_owned());

    let request = record.request.as_mut().expect("the record has a request");
    request.push_item("range", b"a", b"b");
    request.lease = Some(0x7587);
    request.member = Some(0x8e9e);
    request.user = Some("bob\n\"".to_owned());
    request.role = Some("r".to_owned());
    request.detail = Some("READ".to_owned());

    let line = to_json(&record);
    assert_eq!(line["items"][1], json!({"op": "range", "key": "a", "range_end": "b"}));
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
        assert_eq!(line[name], value, "{name}");
    }
    assert!(line.get("revision").is_none());
}

#[test]
fn distinct_keys_stay_distinct_after_escaping() {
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
    let mut escaped_keys: Vec<String> = keys.iter().map(|key| escape_key(key)).collect();
    assert_eq!(escaped_keys[0], "a\\x00");

    escaped_keys.sort_unstable();
    escaped_keys.dedup();
    assert_eq!(escaped_keys.len(), keys.len());
}

#[test]
fn key_escaping_truncates_long_key() {
    assert_eq!(escape_key(&[b'k'; 5000]).len(), 1024 + 3);
}

#[test]
fn request_summary_omits_items_beyond_size_limit() {
    let mut request = RequestSummary::default();
    for _ in 0..100_000 {
        request.push_item("put", b"", b"");
    }
    assert_eq!(request.items.len() + request.omitted_items, 100_000);
    assert!(request.items.len() < 10_000);
}

/// Returns the detail that the policy in `yaml` selects for a put after `modify` has changed it.
fn evaluate_policy(yaml: &str, modify: impl FnOnce(&mut AuditRecord)) -> AuditDetail {
    let mut record = put_record(b"/registry/events/x");
    modify(&mut record);
    AuditPolicy::parse(yaml, CALLS).expect("the policy is valid").detail_for(&record)
}

#[test]
fn audit_policy_applies_first_matching_rule() {
    let rules = "
rules:
- {detail: none, users: [\"\"], outcomes: done}
- {detail: call, calls: [Put], prefixes: [/registry/events/, /x]}
- {detail: none, calls: [etcdserverpb.KV/Put]}
";
    assert_eq!(evaluate_policy(rules, |_| {}), AuditDetail::Call);
    assert_eq!(evaluate_policy(rules, |record| record.user.clear()), AuditDetail::None);
    let make_anonymous_failure = |record: &mut AuditRecord| {
        record.user = String::new();
        record.code = "Unavailable";
    };
    assert_eq!(evaluate_policy(rules, make_anonymous_failure), AuditDetail::Call);

    // With a key outside the prefixes, later rules decide, but cannot lower the detail.
    let add_unrelated_key = |record: &mut AuditRecord| {
        record.request.as_mut().expect("the record has a request").push_item("put", b"/y", b"")
    };
    assert_eq!(evaluate_policy(rules, add_unrelated_key), AuditDetail::Call);
    assert_eq!(
        evaluate_policy("rules: [{detail: none, prefixes: [/registry/]}]", add_unrelated_key),
        AuditDetail::Keys
    );

    assert_eq!(
        evaluate_policy(rules, |record| record.call = CALLS[2]),
        AuditDetail::Keys,
        "no rule matches"
    );
    // A policy without rules records every call.
    assert_eq!(evaluate_policy("rules: []", |_| {}), AuditDetail::Keys);
}

#[test]
fn prefix_rule_matches_only_ranges_entirely_within_prefix() {
    let rules = "rules: [{detail: none, prefixes: [/p/]}]";
    for (key, range_end, is_within_prefix) in [
        (&b"/p/"[..], &b"/p0"[..], true),
        (b"/p/a", b"/p/b", true),
        (b"/p/a", b"", true),
        (b"/p/a", b"\0", false),
        (b"/p/a", b"/p1", false),
        (b"/p", b"/p/b", false),
        (b"/q", b"", false),
    ] {
        let detail = evaluate_policy(rules, |record| {
            let mut request = RequestSummary::default();
            request.push_item("range", key, range_end);
            record.request = Some(request);
        });
        assert_eq!(detail == AuditDetail::None, is_within_prefix, "{key:?} {range_end:?}");
    }

    assert_eq!(
        evaluate_policy(rules, |record| record.request = Some(RequestSummary::default())),
        AuditDetail::Keys,
        "no keys"
    );
}

#[test]
fn audit_policy_rejects_unknown_names_and_malformed_yaml() {
    for (yaml, expected_error) in [
        ("rules: [{detail: none, calls: [Putt]}]", "unknown call \"Putt\""),
        ("rules: [{detail: everything}]", "everything"),
        ("rules: [{detail: none, user: [a]}]", "user"),
        ("- a", ""),
        ("", ""),
    ] {
        let error = AuditPolicy::parse(yaml, CALLS).expect_err(yaml).to_string();
        assert!(error.contains(expected_error), "{yaml}: {error}");
    }
}

#[test]
fn audit_policy_skips_method_up_front_only_if_excluded_unconditionally() {
    let may_record = |yaml: &str, call| {
        AuditPolicy::parse(yaml, CALLS).expect("the policy is valid").may_record(call)
    };
    let range_call = CALLS[1];
    assert!(!may_record("rules: [{detail: none, calls: [Range]}]", range_call));
    assert!(may_record("rules: [{detail: none, calls: [Range]}]", CALLS[0]));
    assert!(may_record("rules: [{detail: none, calls: [Range], outcomes: done}]", range_call));
    assert!(may_record("rules: [{detail: none, users: [a]}, {detail: call}]", range_call));
    assert!(!may_record("rules: [{detail: none, users: [a]}, {detail: none}]", range_call));
}

#[test]
fn default_audit_policy_skips_only_successful_reads() {
    let range_call = CALLS[1];
    let policy = AuditPolicy::default();
    let success = AuditRecord { code: "OK", ..AuditRecord::default() };
    assert!(policy.may_record(range_call), "failed reads are recorded");
    assert!(!policy.may_record_success(range_call, None));
    assert!(policy.may_record_success(CALLS[0], None));
    assert_eq!(
        policy.detail_for(&AuditRecord { call: range_call, ..success.clone() }),
        AuditDetail::None
    );
    assert_eq!(
        policy.detail_for(&AuditRecord { call: range_call, ..AuditRecord::default() }),
        AuditDetail::Keys
    );
    assert_eq!(policy.detail_for(&AuditRecord { call: CALLS[0], ..success }), AuditDetail::Keys);
}

/// A temporary directory for an audit log, which is removed at the end of the test.
struct LogDirectory(mainstay_testing::TestDirectory);

impl LogDirectory {
    fn new(name: &str) -> LogDirectory {
        LogDirectory(mainstay_testing::TestDirectory::new(name))
    }

    fn start_log(&self, rotation: Option<RotationPolicy>) -> AuditLog {
        let policy = AuditPolicy::parse("rules: []", CALLS).expect("the policy is valid");
        AuditLog::start(AuditLogSettings { path: self.log_path(), rotation, policy })
            .expect("the audit log starts")
    }

    fn log_path(&self) -> PathBuf {
        self.0.path().join("audit.log")
    }

    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.log_path()).expect("the log file exists");
        text.lines()
            .map(|line| serde_json::from_str(line).expect("the line is valid JSON"))
            .collect()
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("the runtime starts").block_on(future)
}

fn log_put(audit_log: &AuditLog, key: &[u8]) {
    let slot = audit_log.try_reserve().expect("a slot is free");
    audit_log.record(slot, put_record(key));
}

#[test]
fn audit_log_writes_records_in_order_to_private_file() {
    let directory = LogDirectory::new("order");
    let audit_log = directory.start_log(None);
    for n in 0..1000_u32 {
        log_put(&audit_log, n.to_string().as_bytes());
    }
    audit_log.flush_or_report();

    let lines = directory.lines();
    assert_eq!(lines.len(), 1000);
    for (n, line) in lines.iter().enumerate() {
        assert_eq!(line["items"][0]["key"], n.to_string());
    }
    assert_eq!(audit_log.counts(), LineCounts { written: 1000, lost: 0 });

    let mode =
        fs::metadata(directory.log_path()).expect("the log file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn audit_log_recreates_file_after_rename() {
    let directory = LogDirectory::new("moved");
    let audit_log = directory.start_log(None);
    log_put(&audit_log, b"before");
    audit_log.flush_or_report();

    fs::rename(directory.log_path(), directory.0.path().join("old")).expect("the rename succeeds");
    while !directory.log_path().exists() {
        log_put(&audit_log, b"behind");
        audit_log.flush_or_report();
    }

    log_put(&audit_log, b"last");
    audit_log.flush_or_report();
    assert_eq!(directory.lines().last().expect("the log is not empty")["items"][0]["key"], "last");
}

#[test]
fn audit_log_rotates_full_file() {
    let directory = LogDirectory::new("full");
    let rotation = RotationPolicy {
        bytes_max: 1000,
        backups_max: 2,
        days_max: 0,
        compress: false,
        local_time: false,
    };

    let audit_log = directory.start_log(Some(rotation));
    for _ in 0..100 {
        log_put(&audit_log, b"k");
        audit_log.flush_or_report();
    }

    let file_count = fs::read_dir(directory.0.path()).expect("the directory is readable").count();
    assert_eq!(file_count, 3);
    assert!(directory.lines().len() < 10);
}

/// `reserve` waits for space in the queue, whereas `try_reserve` counts the record as lost.
#[test]
fn full_audit_queue_blocks_callers_or_counts_lost_records() {
    let directory = LogDirectory::new("room");
    let fifo = directory.0.path().join("audit.log");
    let status = std::process::Command::new("mkfifo").arg(&fifo).status().expect("mkfifo runs");
    assert!(status.success());

    // The pipe is opened but not read, so the writer blocks once the pipe is full.
    let open_thread = std::thread::spawn({
        let fifo = fifo.clone();
        move || fs::File::open(fifo).expect("the pipe opens")
    });
    let audit_log = directory.start_log(None);
    let mut reader = open_thread.join().expect("the thread does not panic");

    let mut sent_count = 0_u64;
    block_on(async {
        let reserve_timeout = Duration::from_millis(20);
        while let Ok(slot) = tokio::time::timeout(reserve_timeout, audit_log.reserve()).await {
            audit_log.record(slot, put_record(&[b'k'; 1024]));
            sent_count += 1;
            assert!(sent_count < 20_000, "the queue is unbounded");
        }
    });

    // If the writer was merely slow, it may have freed more slots before the pipe filled up.
    while let Some(slot) = audit_log.try_reserve() {
        audit_log.record(slot, put_record(&[b'k'; 1024]));
        sent_count += 1;
    }
    assert_eq!(audit_log.counts().lost, 1);

    block_on(async {
        let drain_thread = std::thread::spawn(move || {
            let mut contents = String::new();
            std::io::Read::read_to_string(&mut reader, &mut contents).expect("the pipe is drained");
            contents
        });
        let slot = audit_log.reserve().await;
        audit_log.record(slot, put_record(b"last"));
        drop(audit_log);

        let contents = drain_thread.join().expect("the pipe is drained");
        assert_eq!(contents.lines().filter(|line| line.contains("\"lost\":1}")).count(), 1);
        assert_eq!(contents.lines().count() as u64, sent_count + 2);
        assert!(contents.ends_with("\"took_us\":7}\n"));
    });
}

#[test]
fn audit_log_reports_lost_records_after_write_errors_stop() {
    let directory = LogDirectory::new("broken");
    std::os::unix::fs::symlink("/dev/full", directory.log_path()).expect("the symlink is created");
    let audit_log = directory.start_log(None);
    let mut put_count = 0;
    let mut log_put_and_wait = |key: &[u8]| {
        log_put(&audit_log, key);
        put_count += 1;
        until("the write has ended", || {
            let LineCounts { written, lost } = audit_log.counts();
            written + lost == put_count
        });
    };
    log_put_and_wait(b"lost");
    assert_eq!(audit_log.counts(), LineCounts { written: 0, lost: 1 });

    fs::remove_file(directory.log_path()).expect("the removal succeeds");
    while !directory.log_path().exists() || directory.lines().is_empty() {
        log_put_and_wait(b"k");
    }

    let lines = directory.lines();
    assert!(lines[0]["lost"].as_u64().expect("the line has a lost count") >= 1, "{}", lines[0]);
    assert_eq!(lines[1]["items"][0]["key"], "k");
}

#[test]
fn audit_log_truncates_long_user_name() {
    let directory = LogDirectory::new("names");
    let audit_log = directory.start_log(None);
    let mut record = put_record(b"k");
    record.request.as_mut().expect("the record has a request").user = Some("€".repeat(500_000));

    audit_log.record(audit_log.try_reserve().expect("a slot is free"), record);
    audit_log.flush_or_report();
    assert_eq!(directory.lines()[0]["about_user"], "€".repeat(341) + "...");
}

#[test]
fn audit_queue_is_bounded_by_total_record_size() {
    let directory = LogDirectory::new("bytes");
    let status = std::process::Command::new("mkfifo")
        .arg(directory.log_path())
        .status()
        .expect("mkfifo runs");
    assert!(status.success());

    // The pipe is opened but not read, so the writer blocks once the pipe is full.
    let _pipe = fs::File::options()
        .read(true)
        .write(true)
        .open(directory.log_path())
        .expect("the pipe opens");
    let audit_log = directory.start_log(None);

    let mut large_record = put_record(b"k");
    let request = large_record.request.as_mut().expect("the record has a request");
    for _ in 0..3_000 {
        request.push_item("range", b"", b"");
    }

    let mut queued_count = 0;
    while let Some(slot) = audit_log.try_reserve() {
        audit_log.record(slot, large_record.clone());
        queued_count += 1;
    }
    assert!(queued_count < 1_000, "{queued_count}");
}

#[test]
fn longest_audit_line_fits_into_slot() {
    let text = "\u{1}".repeat(100_000);
    for key in [&b""[..], b"\0", &[0; 1024]] {
        let mut request = RequestSummary::default();
        for _ in 0..10_000 {
            request.push_item("put", key, b"");
        }
        for field in [&mut request.user, &mut request.role, &mut request.detail] {
            *field = Some(text.clone());
        }
        let mut record = AuditRecord {
            remote: text.clone(),
            certificate: Some(text.clone()),
            user: text.clone(),
            message: text.clone(),
            request: Some(request),
            ..put_record(b"")
        };

        record.truncate_fields();
        let mut line = String::new();
        record.push_line(&mut line);
        assert!(line.len() < mainstay_types::limits::AUDIT_RECORD_BYTES_MAX, "{}", line.len());
    }
}
