//! Tests of the rows, schema version and revision of restored databases.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_env_sim::SimDisk;
use mainstay_snapshot_file::RestoreOptions;
use mainstay_types::{MemberId, Version};

use crate::support::{
    DATA_DIR, SNAPSHOT_PATH, SampleSnapshot, assert_restored_wal, disk_with_snapshot,
    initial_members, open_restored_db, read_rows, restore_options, run_restore,
};

type DatabaseRows = BTreeMap<(Bytes, Bytes), Bytes>;

fn read_restored_rows(disk: &SimDisk) -> DatabaseRows {
    read_rows(disk, &format!("{DATA_DIR}/member/snap/db"))
}

fn get_row<'a>(rows: &'a DatabaseRows, bucket: &str, key: &str) -> Option<&'a [u8]> {
    let row_key =
        (Bytes::copy_from_slice(bucket.as_bytes()), Bytes::copy_from_slice(key.as_bytes()));
    rows.get(&row_key).map(AsRef::as_ref)
}

#[test]
fn restore_replaces_membership_and_preserves_other_rows() {
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    let members = initial_members();
    let summary = run_restore(&disk, &restore_options(&members)).unwrap();
    assert_eq!(summary.latest_revision.main, 41);
    assert_eq!(summary.rows, 40);

    let snapshot_rows = read_rows(&disk, SNAPSHOT_PATH);
    let restored_rows = read_restored_rows(&disk);
    let is_cluster_specific = |(bucket, key): &(Bytes, Bytes)| {
        bucket.starts_with(b"members") || &key[..] == b"consistent_index" || &key[..] == b"term"
    };
    let without_cluster_rows = |rows: &DatabaseRows| -> DatabaseRows {
        rows.iter()
            .filter(|(row_key, _)| !is_cluster_specific(row_key))
            .map(|(row_key, value)| (row_key.clone(), value.clone()))
            .collect()
    };
    assert_eq!(without_cluster_rows(&restored_rows), without_cluster_rows(&snapshot_rows));

    assert_eq!(get_row(&restored_rows, "meta", "consistent_index"), Some(&2u64.to_be_bytes()[..]));
    assert_eq!(get_row(&restored_rows, "meta", "term"), Some(&1u64.to_be_bytes()[..]));
    assert_eq!(
        restored_rows.keys().filter(|(bucket, _)| bucket.starts_with(b"members")).count(),
        2
    );

    let local_member_row = get_row(&restored_rows, "members", &members.local_id().to_string())
        .expect("the local member has a row");
    let expected_json = format!(
        r#"{{"id":{},"peerURLs":["http://10.0.0.1:2380"],"name":"m1"}}"#,
        members.local_id().0
    );
    assert_eq!(String::from_utf8_lossy(local_member_row), expected_json);

    assert_restored_wal(&disk, &format!("{DATA_DIR}/member/wal"), 2);
    let state_machine = open_restored_db(&disk);
    let ids: Vec<MemberId> = members.members().iter().map(|member| member.id).collect();
    assert_eq!(state_machine.membership().voters(), ids);
}

#[test]
fn restore_accepts_snapshots_from_every_etcd_version() {
    let members = initial_members();
    for (storage_version, cluster_version, has_term) in [
        (None, None, false),
        (None, Some("3.4.0"), false),
        (None, Some("3.5.0"), true),
        (Some("3.6.0"), Some("3.6.0"), true),
        (Some("3.7.0"), Some("3.7.0"), true),
    ] {
        let sample = SampleSnapshot {
            storage_version,
            cluster_version,
            has_term,
            ..SampleSnapshot::default()
        };
        let disk = disk_with_snapshot(&sample.build_file());
        run_restore(&disk, &restore_options(&members)).unwrap();

        let restored_rows = read_restored_rows(&disk);
        assert_eq!(
            get_row(&restored_rows, "meta", "storageVersion"),
            storage_version.map(str::as_bytes)
        );
        let expected_version =
            if cluster_version == Some("3.4.0") { Some("3.5.0") } else { cluster_version };
        assert_eq!(
            get_row(&restored_rows, "cluster", "clusterVersion"),
            expected_version.map(str::as_bytes)
        );
        assert_eq!(get_row(&restored_rows, "meta", "term"), Some(&1u64.to_be_bytes()[..]));
        open_restored_db(&disk);
    }
}

#[test]
fn restore_sets_schema_and_cluster_version_to_target_version() {
    let members = initial_members();
    for source_version in ["3.5.0", "3.6.0", "3.7.0"] {
        let storage_version =
            Some(source_version).filter(|source_version| *source_version != "3.5.0");
        let sample = SampleSnapshot {
            storage_version,
            cluster_version: Some(source_version),
            ..SampleSnapshot::default()
        };
        for (minor, expected_storage_version) in [(5, None), (6, Some("3.6.0")), (7, Some("3.7.0"))]
        {
            let target_version = Some(Version::major_minor(3, minor));
            let disk = disk_with_snapshot(&sample.build_file());
            run_restore(&disk, &RestoreOptions { target_version, ..restore_options(&members) })
                .unwrap();

            let restored_rows = read_restored_rows(&disk);
            assert_eq!(
                get_row(&restored_rows, "meta", "storageVersion"),
                expected_storage_version.map(str::as_bytes)
            );
            let expected_cluster_version = format!("3.{minor}.0");
            assert_eq!(
                get_row(&restored_rows, "cluster", "clusterVersion"),
                Some(expected_cluster_version.as_bytes())
            );
            open_restored_db(&disk);
        }

        let target_version = Some(Version::major_minor(3, 8));
        let disk = disk_with_snapshot(&sample.build_file());
        let options = RestoreOptions { target_version, ..restore_options(&members) };
        let error = run_restore(&disk, &options).expect_err("3.8 is an unknown version");
        assert_eq!(error.to_string(), "version \"3.8.0\" is not supported");
    }
}

#[test]
fn restore_rejects_migration_from_unknown_schema_version() {
    let members = initial_members();
    let sample = SampleSnapshot { storage_version: Some("3.8.0"), ..SampleSnapshot::default() };
    let target_version = Some(Version::major_minor(3, 7));
    let disk = disk_with_snapshot(&sample.build_file());
    let options = RestoreOptions { target_version, ..restore_options(&members) };
    let error = run_restore(&disk, &options).expect_err("3.8 is an unknown version");
    assert_eq!(error.to_string(), "version \"3.8.0\" is not supported");
}

#[test]
fn restore_with_bump_revision_schedules_compaction() {
    let members = initial_members();
    let disk = disk_with_snapshot(&SampleSnapshot::default().build_file());
    let summary =
        run_restore(&disk, &RestoreOptions { bump_revision: 1000, ..restore_options(&members) })
            .unwrap();
    assert_eq!(summary.bumped_revision, Some(1041));

    let restored_rows = read_restored_rows(&disk);
    let revision_key = [&1041i64.to_be_bytes()[..], b"_", &[0; 8]].concat();
    assert_eq!(get_row(&restored_rows, "meta", "scheduledCompactRev"), Some(&revision_key[..]));
    let row_key = (Bytes::from_static(b"key"), Bytes::from(revision_key.clone()));
    assert_eq!(restored_rows.get(&row_key).map(AsRef::as_ref), Some(&b""[..]));
    assert_eq!(open_restored_db(&disk).view().revision(), 1041);

    // A database with a bumped revision can be restored again.
    let second_disk =
        disk_with_snapshot(&disk.contents(format!("{DATA_DIR}/member/snap/db")).unwrap());
    let skip_hash_options = RestoreOptions { skip_hash_check: true, ..restore_options(&members) };
    assert_eq!(run_restore(&second_disk, &skip_hash_options).unwrap().latest_revision.main, 1041);
}
