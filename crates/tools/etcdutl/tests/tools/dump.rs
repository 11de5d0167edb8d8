//! Tests of `dump-logs`, `dump-db` and `bbolt`.

use bytes::Bytes;
use mainstay_proto::{authpb, etcdserverpb as pb, membershippb};

use crate::fixture::{
    DataDirSpec, FailedCommand, TempDir, find_in_file, flip_bit, list_segments, run_as_binary,
    run_etcdutl,
};

fn dir_with_two_snapshots() -> TempDir {
    DataDirSpec { snapshots: vec![10, 30], ..DataDirSpec::default() }.create()
}

#[test]
fn dump_logs_starts_at_newest_snapshot_by_default() {
    let dir = dir_with_two_snapshots();

    let stdout = run_etcdutl(&dir, "dump-logs $D").expect_success();
    let expected_prefix = "Snapshot:\nterm=2 index=30 nodes=[1] confstate={\"voters\":[1],\"auto_leave\":false}\n\
                Start dumping log entries from snapshot.\nWAL metadata:\n\
                nodeID=1 clusterID=7 term=2 commitIndex=40 vote=1\nWAL entries: 10\nlastIndex=40\n\
                term\t     index\ttype\tdata\n   2\t        31\tnorm\theader:<ID:31 > put:<key:\"key00031\" ";
    assert!(stdout.starts_with(expected_prefix), "{stdout}");
    assert!(stdout.ends_with("\n\nEntry types (Normal,ConfigChange) count is : 10\n"), "{stdout}");
}

#[test]
fn etcd_dump_logs_accepts_index_range_as_single_dash_flags() {
    let dir = dir_with_two_snapshots();

    let stdout = run_as_binary("/usr/bin/etcd-dump-logs", &dir, "-start-index 1 -end-index=4 $D")
        .expect_success();
    assert!(stdout.contains("   1\t         1\tconf\tmethod=ConfChangeAddNode id=1\n"), "{stdout}");
    assert!(stdout.contains("WAL entries: 3\nlastIndex=3\n"), "{stdout}");
}

#[test]
fn dump_logs_starts_at_named_snapshot() {
    let dir = dir_with_two_snapshots();

    let snap_name = format!("{:016x}-{:016x}.snap", 2, 10);
    let stdout =
        run_etcdutl(&dir, &format!("dump-logs --start-snap {snap_name} $D")).expect_success();
    assert!(stdout.contains("WAL entries: 30\n"), "{stdout}");
}

#[test]
fn dump_logs_filters_by_entry_type_and_warns_about_unknown_type() {
    let dir = dir_with_two_snapshots();

    let output =
        run_etcdutl(&dir, "dump-logs -start-index 1 -entry-type IRRTxn,ConfigChange,Nope $D");
    assert!(output.stderr.contains("[Nope] is not a valid entry-type"), "{}", output.stderr);
    assert!(output.expect_success().ends_with("count is : 1\n"));
}

#[test]
fn dump_logs_raw_prints_all_records() {
    let dir = dir_with_two_snapshots();

    let stdout = run_etcdutl(&dir, "dump-logs -raw $D").expect_success();
    assert!(
        stdout.starts_with("CRC: 0\nMetadata: NodeID:1 ClusterID:7 \nSnapshot: index:0 term:0\n"),
        "{stdout}"
    );
    assert!(stdout.ends_with("EOF: All entries were processed.\n"));
}

#[test]
fn dump_logs_rejects_invalid_arguments() {
    let dir = dir_with_two_snapshots();

    assert!(
        run_etcdutl(&dir, "dump-logs")
            .expect_failure()
            .message
            .starts_with("Must provide data-dir")
    );
    assert!(
        run_etcdutl(&dir, "dump-logs -raw -entry-type Normal $D")
            .expect_failure()
            .message
            .contains("RAW mode")
    );
}

#[test]
fn dump_logs_stops_at_damaged_record_unless_raw() {
    let dir = DataDirSpec::default().create();
    let segment = &list_segments(&dir)[0];
    flip_bit(segment, find_in_file(segment, b"key00020").expect("the file contains the key"), 0);

    let FailedCommand { code, message, stdout } =
        run_etcdutl(&dir, "dump-logs $D").expect_failure();
    assert!(code == 1 && message.contains("is damaged at offset"), "{message}");
    assert!(stdout.contains("lastIndex=19\n"), "{stdout}");

    let output = run_etcdutl(&dir, "dump-logs --raw $D");
    assert!(output.stderr.contains("CRC error"), "{}", output.stderr);
    assert!(
        output.expect_success().contains("Index:40"),
        "records after the damage must be printed"
    );
}

/// Returns one request of every type that can appear in a log.
#[expect(clippy::too_many_lines, reason = "lists every request type")]
fn sample_requests() -> Vec<pb::InternalRaftRequest> {
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: Bytes::from_static(b"a"),
            target_union: Some(pb::compare::TargetUnion::Version(3)),
            ..Default::default()
        }],
        success: vec![pb::RequestOp {
            request: Some(pb::request_op::Request::RequestTxn(pb::TxnRequest::default())),
        }],
        ..Default::default()
    };
    let empty_request = pb::InternalRaftRequest::default;
    let attributes = membershippb::ClusterMemberAttrSetRequest {
        member_id: 1,
        member_attributes: Some(membershippb::Attributes {
            name: "n".into(),
            client_urls: vec!["u".into(), "v".into()],
        }),
    };
    let permission = authpb::Permission { perm_type: 2, key: "k".into(), ..Default::default() };

    vec![
        pb::InternalRaftRequest { range: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { put: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { delete_range: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { txn: Some(txn), ..empty_request() },
        pb::InternalRaftRequest { compaction: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { lease_grant: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { lease_revoke: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { alarm: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { lease_checkpoint: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_enable: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_disable: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_status: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { authenticate: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_user_add: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_user_delete: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_user_get: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest {
            auth_user_change_password: Some(Default::default()),
            ..empty_request()
        },
        pb::InternalRaftRequest {
            auth_user_grant_role: Some(Default::default()),
            ..empty_request()
        },
        pb::InternalRaftRequest {
            auth_user_revoke_role: Some(Default::default()),
            ..empty_request()
        },
        pb::InternalRaftRequest { auth_user_list: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_role_list: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_role_add: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_role_delete: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest { auth_role_get: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest {
            auth_role_grant_permission: Some(pb::AuthRoleGrantPermissionRequest {
                name: "r".into(),
                perm: Some(permission),
            }),
            ..empty_request()
        },
        pb::InternalRaftRequest {
            auth_role_revoke_permission: Some(Default::default()),
            ..empty_request()
        },
        pb::InternalRaftRequest {
            cluster_version_set: Some(Default::default()),
            ..empty_request()
        },
        pb::InternalRaftRequest { cluster_member_attr_set: Some(attributes), ..empty_request() },
        pb::InternalRaftRequest { downgrade_info_set: Some(Default::default()), ..empty_request() },
        pb::InternalRaftRequest {
            downgrade_version_test: Some(Default::default()),
            ..empty_request()
        },
    ]
}

#[test]
fn dump_logs_prints_name_of_every_request_type() {
    for request in sample_requests() {
        let description = format!("{request:?}");
        let dir = DataDirSpec {
            entry_count: 3,
            applied_index: 2,
            last_request: Some(request),
            ..DataDirSpec::default()
        }
        .create();

        let stdout = run_etcdutl(&dir, "dump-logs $D").expect_success();
        let row = stdout
            .lines()
            .find(|line| line.contains("\t         3\t"))
            .expect("entry 3 is printed");
        let data = row.rsplit('\t').next().expect("the row has a data column");
        assert!(data.contains(":<") && data.ends_with("> "), "{row}: {description}");
        assert!(!data.starts_with(|c: char| c.is_ascii_digit()), "{row}: {description}");
    }
}

#[test]
fn dump_db_lists_same_buckets_as_bbolt() {
    let dir = DataDirSpec::default().create();

    let names = run_as_binary("etcd-dump-db", &dir, "list-bucket $D").expect_success();
    assert_eq!(names.lines().count(), 10);
    assert_eq!(names, run_etcdutl(&dir, "bbolt buckets $S").expect_success());
}

#[test]
fn dump_db_iterate_bucket_decodes_rows() {
    let dir = DataDirSpec::default().create();

    let rows =
        run_etcdutl(&dir, "dump-db iterate-bucket $S key --decode --limit 2").expect_success();
    let expected =
        "rev={Revision:{Main:40 Sub:0} tombstone:false}, value=[key \"key00040\" | val \"";
    assert!(rows.starts_with(expected) && rows.lines().count() == 2, "{rows}");
    assert!(
        run_etcdutl(&dir, "dump-db iterate-bucket $D meta --decode")
            .expect_success()
            .contains("key=\"consistent_index\", value=40\n")
    );
}

#[test]
fn dump_db_scan_keys_starts_at_given_revision() {
    let dir = DataDirSpec::default().create();

    let keys = run_etcdutl(&dir, "dump-db scan-keys $D 38").expect_success();
    assert!(
        keys.contains("{Main:38 ") && keys.contains("{Main:40 ") && !keys.contains("{Main:37 ")
    );
}

#[test]
fn dump_db_reports_missing_bucket_or_file() {
    let dir = DataDirSpec::default().create();

    let message = run_etcdutl(&dir, "dump-db iterate-bucket $D nope").expect_failure().message;
    assert_eq!(message, "got nil bucket for nope");
    let message = run_etcdutl(&dir, "dump-db list-bucket /none/db").expect_failure().message;
    assert_eq!(message, "\"/none/db\" does not exist");
}

fn dir_with_branch_page() -> TempDir {
    DataDirSpec { entry_count: 300, applied_index: 300, value_bytes: 200, ..DataDirSpec::default() }
        .create()
}

#[test]
fn bbolt_commands_describe_pages_of_intact_db() {
    let dir = dir_with_branch_page();

    assert_eq!(run_etcdutl(&dir, "bbolt check $S").expect_success(), "OK\n");
    assert!(run_etcdutl(&dir, "bbolt info $S").expect_success().starts_with("Page Size: 4096\n"));

    let pages = run_etcdutl(&dir, "bbolt pages $S").expect_success();
    assert!(pages.starts_with("ID       TYPE       ITEMS  OVRFLW\n"), "{pages}");
    assert!(pages.contains("branch") && pages.contains("leaf"), "{pages}");

    let branch =
        pages.lines().find(|line| line.contains("branch")).expect("the database has a branch page");
    let id = branch.split(' ').next().expect("the line starts with a page ID");
    assert!(
        run_etcdutl(&dir, &format!("bbolt page $S 0 {id}")).expect_success().contains(": <pgid=")
    );
    assert!(run_etcdutl(&dir, "bbolt page $S --all").expect_success().contains("Page Type:  meta"));
    assert!(
        run_etcdutl(&dir, "bbolt stats $S")
            .expect_success()
            .contains("Aggregate statistics for 10 buckets")
    );
}

#[test]
fn bbolt_keys_and_get_print_rows_in_requested_format() {
    let dir = dir_with_branch_page();

    let keys = run_etcdutl(&dir, "bbolt keys $S members").expect_success();
    assert_eq!(keys, "1\n");
    let value = run_etcdutl(&dir, "bbolt get $S members 1").expect_success();
    assert!(value.starts_with("{\"id\":1,"), "{value}");

    let key = format!("{:016x}5f{:016x}", 2, 0);
    let hex = run_etcdutl(&dir, &format!("bbolt get $S key {key} --parse-format hex --format hex"))
        .expect_success();
    assert!(hex.starts_with("0a08"), "{hex}");

    let value = run_etcdutl(&dir, "bbolt get $S members 1 --format redacted").expect_success();
    assert!(value.starts_with("<redacted len:"), "{value}");
}

#[test]
fn bbolt_commands_reject_invalid_arguments() {
    let dir = dir_with_branch_page();

    for (command, expected) in [
        ("bbolt check /none", "source database file \"/none\" doesn't exist"),
        ("bbolt keys $S nope", "bucket not found"),
        ("bbolt page $S", "page id required"),
        ("bbolt get $S key", "bucket is required: bucket required"),
    ] {
        assert_eq!(run_etcdutl(&dir, command).expect_failure().message, expected, "{command}");
    }
}
