//! Members with a damaged, missing or outdated database, or a damaged WAL. Each one recovers
//! automatically from its peers while writes continue, and no acknowledged data may be lost. If no
//! peer can send its database, the damaged member exits with an explanation.

use std::fs;
use std::path::{Path, PathBuf};

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::load::Load;
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::damage_marker::{RecordedDamage, marker_path, write_marker};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{gate_or_soak, until};
use mainstay_types::{ClusterId, MemberId};

const PAGE_BYTES: usize = 4096;
/// Logged by a member that has replaced its damaged WAL.
const WAL_REPLACED_MESSAGE: &str = "the damaged log was restarted; no entry was lost";
/// Logged by a member that has copied its database from a peer.
const DB_REPLACED_MESSAGE: &str = "replaced the damaged database with another member's";

fn db_path(dir: &Path) -> PathBuf {
    dir.join("member/snap/db")
}

fn modify_file(path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("the file is readable");
    edit(&mut bytes);
    fs::write(path, bytes).expect("the file is writable");
}

fn delete_db(dir: &Path) {
    fs::remove_file(db_path(dir)).expect("the file exists");
}

fn corrupt_both_meta_pages(dir: &Path) {
    modify_file(&db_path(dir), |bytes| {
        for page in [0, 1] {
            bytes[page * PAGE_BYTES + 24] ^= 1;
        }
    });
}

/// Gives every page except the two meta pages an invalid type.
fn corrupt_page_headers(dir: &Path) {
    modify_file(&db_path(dir), |bytes| {
        for page in bytes.chunks_mut(PAGE_BYTES).skip(2) {
            page[8] ^= 0x40;
        }
    });
}

fn truncate_db_to_half(dir: &Path) {
    modify_file(&db_path(dir), |bytes| bytes.truncate(bytes.len() / 2));
}

fn truncate_db_mid_page(dir: &Path) {
    // Remove half of the file, because the pages at its end may be unused.
    modify_file(&db_path(dir), |bytes| bytes.truncate(bytes.len() / 2 - 100));
}

/// Writes the damage marker of a member that has found a damaged page while running.
fn write_damage_marker(dir: &Path) {
    let (cluster, member) = read_ids_from_wal(dir);
    let file = db_path(dir).display().to_string();
    let description = "a page whose checksum is another".to_owned();
    let damage = RecordedDamage { cluster, member, file, offset: 8192, description };
    write_marker(&OsDisk, &marker_path(&dir.join("member")), &damage)
        .expect("the file is writable");
}

/// Returns the newest segment of the log.
fn newest_wal_segment(dir: &Path) -> PathBuf {
    let wal_dir = dir.join("member/wal");
    let entries = fs::read_dir(&wal_dir).expect("the directory is readable");
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("the entry is readable").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    paths.sort();
    paths.pop().expect("the WAL has a segment")
}

/// Overwrites the last 300 used bytes of the WAL.
fn damage_wal_tail(dir: &Path) {
    modify_file(&newest_wal_segment(dir), |bytes| {
        let end = mainstay_wal::used_len(bytes);
        bytes[end - 300..end].fill(0xa5);
    });
}

/// Zeroes an aligned block of `zeroed_len` bytes in the middle of the newest WAL segment. If
/// `zeroed_len` is 0, flips a single bit there instead.
fn damage_wal_middle(dir: &Path, zeroed_len: usize) {
    modify_file(&newest_wal_segment(dir), |bytes| {
        let end = mainstay_wal::used_len(bytes) - 1;
        match zeroed_len {
            0 => {
                let offset = find_last_record_byte(bytes, end / 2);
                bytes[offset] ^= 4;
            }
            len => bytes[end / 2 / len * len..][..len].fill(0),
        }
    });
}

/// Returns the offset of the last data byte of the first WAL record that ends after `min_offset`.
/// This skips the record's padding to eight bytes, where a change would not count as damage.
pub(crate) fn find_last_record_byte(segment: &[u8], min_offset: usize) -> usize {
    let mut offset = 0;
    loop {
        let length_field =
            u64::from_le_bytes(segment[offset..offset + 8].try_into().expect("eight bytes"));
        let len =
            usize::try_from(length_field & 0x00ff_ffff_ffff_ffff).expect("within the segment");
        let padding_len =
            if length_field >> 63 == 1 { (length_field >> 56 & 7) as usize } else { 0 };
        offset += 8 + len + padding_len;
        if offset > min_offset && len > 0 {
            return offset - padding_len - 1;
        }
    }
}

fn read_ids_from_wal(dir: &Path) -> (ClusterId, MemberId) {
    let owner =
        mainstay_wal::read_owner(&OsDisk, &dir.join("member/wal")).expect("the WAL is readable");
    (owner.cluster, owner.member)
}

/// Stops a member, damages its directory while the others continue, and starts it again.
fn check_db_repair(
    cluster: &mut ProcessCluster,
    load: &Load,
    member: usize,
    description: &str,
    damage: impl FnOnce(&Path),
) {
    eprintln!("member {}: {description}", member + 1);
    load.allow_failures(member);
    cluster.stop(member);
    damage(cluster.nodes[member].data_dir());
    cluster.wait_for_writes(load, 150);

    cluster.restart(member);
    let log = startup_log(cluster, member);
    assert!(
        log.contains(DB_REPLACED_MESSAGE),
        "{description}:\n{}",
        cluster.nodes[member].log_tail()
    );
    let metrics = cluster.http_get(member, "/metrics").expect("the member serves metrics");
    assert!(metrics.contains("\nmainstay_databases_refetched_total 1\n"), "{description}");

    load.forbid_failures(member);
    cluster.wait_for_writes_via(load, member, 30);
}

/// Like [`check_db_repair`], but for WAL damage. Returns whether the member also had to fetch a
/// peer's database.
fn check_wal_repair(
    cluster: &mut ProcessCluster,
    load: &Load,
    member: usize,
    description: &str,
    damage: impl FnOnce(&Path),
) -> bool {
    eprintln!("member {}: {description}", member + 1);
    load.allow_failures(member);
    cluster.stop(member);
    damage(cluster.nodes[member].data_dir());
    cluster.wait_for_writes(load, 60);

    cluster.restart(member);
    let log = startup_log(cluster, member);
    assert!(
        log.contains(WAL_REPLACED_MESSAGE),
        "{description}:\n{}",
        cluster.nodes[member].log_tail()
    );
    load.forbid_failures(member);
    cluster.wait_for_writes_via(load, member, 30);

    // The new WAL must be valid at the next startup.
    load.allow_failures(member);
    cluster.stop(member);
    cluster.restart(member);
    assert!(
        !startup_log(cluster, member).contains(WAL_REPLACED_MESSAGE),
        "{description}: the WAL was replaced again"
    );
    load.forbid_failures(member);
    cluster.wait_for_writes_via(load, member, 30);
    log.contains(DB_REPLACED_MESSAGE)
}

fn find_follower(cluster: &mut ProcessCluster) -> usize {
    let leader = cluster.wait_for_leader();
    (0..cluster.nodes.len())
        .find(|member| *member != leader && cluster.nodes[*member].is_running())
        .expect("a follower is running")
}

#[test]
fn damaged_missing_or_outdated_database_is_repaired_from_peer() {
    let spec = ClusterSpec::new("repair", &[EtcdKind::Mainstay; 3]).with_short_logs();
    let mut cluster = spec.start();
    let load = cluster.start_load(21, true);
    cluster.wait_for_writes(&load, 150);

    let member = find_follower(&mut cluster);
    let old_db = cluster.directory().join("old.db");
    load.allow_failures(member);
    cluster.stop(member);
    fs::copy(db_path(cluster.nodes[member].data_dir()), &old_db).expect("the file is copied");
    cluster.restart(member);
    load.forbid_failures(member);

    // The copy counts as outdated only once the WAL has recorded a newer snapshot.
    let applied_index_at_copy = cluster
        .eventually("the member reports its status", |cluster| cluster.status(member).ok())
        .applied_index;
    cluster.wait_for_writes_via(&load, member, 150);
    cluster.eventually("the WAL has a snapshot newer than the copy", |cluster| {
        let wal_dir = cluster.nodes[member].data_dir().join("member/wal");
        let snapshots = mainstay_wal::valid_snapshots(&OsDisk, &wal_dir).ok()?;
        snapshots.iter().any(|snapshot| snapshot.index.0 > applied_index_at_copy).then_some(())
    });
    let restore_old_db = |dir: &Path| {
        fs::copy(&old_db, db_path(dir)).expect("the file is copied");
    };
    check_db_repair(&mut cluster, &load, member, "an old copy of the db", restore_old_db);

    type DamageFn = fn(&Path);
    let cases: [(&str, DamageFn); 6] = [
        ("no db", delete_db),
        ("both metas flipped", corrupt_both_meta_pages),
        ("page headers flipped", corrupt_page_headers),
        ("half a db", truncate_db_to_half),
        ("a db that ends within a page", truncate_db_mid_page),
        ("a damage marker from an earlier run", write_damage_marker),
    ];
    for (description, damage) in
        cases.into_iter().skip(gate_or_soak(1, 0)).step_by(gate_or_soak(2, 1))
    {
        let member = find_follower(&mut cluster);
        check_db_repair(&mut cluster, &load, member, description, damage);
        let broken_db = cluster.nodes[member].data_dir().join("member/snap/db.broken");
        assert!(
            description == "no db" || broken_db.exists(),
            "{description}: db.broken is missing"
        );
        let marker = marker_path(&cluster.nodes[member].data_dir().join("member"));
        assert!(!marker.exists(), "{description}: the damage marker was not removed");
    }

    let leader = cluster.wait_for_leader();
    check_db_repair(&mut cluster, &load, leader, "the leader's db is gone", delete_db);
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

#[test]
fn member_recovers_from_damage_in_middle_of_wal() {
    let mut cluster = ClusterSpec::new("repair-log", &[EtcdKind::Mainstay; 3]).start();
    let load = cluster.start_load(25, false);
    cluster.wait_for_writes(&load, 200);

    for (description, zeroed_len) in [("a bit of the log", 0), ("a sector of the log", 512)] {
        let member = find_follower(&mut cluster);
        // The member must have applied the entry in the middle of its log.
        cluster.wait_for_writes_via(&load, member, 30);
        let has_fetched_db = check_wal_repair(&mut cluster, &load, member, description, |dir| {
            damage_wal_middle(dir, zeroed_len)
        });
        assert!(!has_fetched_db, "the member's own database has the lost entries");
    }

    let member = find_follower(&mut cluster);
    let damage_wal_and_delete_db = |dir: &Path| {
        damage_wal_middle(dir, 0);
        delete_db(dir);
    };
    assert!(check_wal_repair(
        &mut cluster,
        &load,
        member,
        "the log, and no db",
        damage_wal_and_delete_db
    ));

    let leader = cluster.wait_for_leader();
    check_wal_repair(&mut cluster, &load, leader, "the leader's log", |dir| {
        damage_wal_middle(dir, 0)
    });
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// A peer that restarted with an older database could vote for a removed member, which may also
/// hold the lost vote. `mainstay-raft-model` shows how that loses a committed entry.
#[test]
fn peers_commit_their_databases_before_reporting_terms() {
    const KEY: &[u8] = b"applied before the term report";

    let cluster_spec = ClusterSpec::new("repair-terms", &[EtcdKind::Mainstay; 3]);
    let mut cluster = cluster_spec.flag("--backend-batch-interval=1h").start();
    cluster.wait_for_cluster_version();
    cluster.stop(0);
    damage_wal_tail(cluster.nodes[0].data_dir());
    until("a write succeeds", || {
        let request = pb::PutRequest { key: KEY.into(), ..pb::PutRequest::default() };
        cluster.query(1, |client| async move { client.kv().put(request).await }).is_ok()
    });

    cluster.restart(0);

    for peer in &cluster.nodes[1..] {
        let db = fs::read(db_path(peer.data_dir())).expect("the file is readable");
        assert!(db.windows(KEY.len()).any(|bytes| bytes == KEY), "{} lacks the key", peer.name);
    }
}

/// Losing the tail of the WAL may lose votes, so the member could vote twice in a term. The peers
/// know the highest term in which it may have voted, and elect a leader without it. After that,
/// the member takes part in elections again.
#[test]
fn member_recovers_from_damaged_wal_tail_and_votes_again() {
    let mut cluster = ClusterSpec::new("repair-end", &[EtcdKind::Mainstay; 3]).start();
    let load = cluster.start_load(26, false);
    cluster.wait_for_writes(&load, 100);

    for (description, is_leader) in [("a follower's", false), ("the leader's", true)] {
        let member =
            if is_leader { cluster.wait_for_leader() } else { find_follower(&mut cluster) };
        eprintln!("member {}: {description} log has lost its end", member + 1);
        load.allow_failures(member);
        cluster.stop(member);
        damage_wal_tail(cluster.nodes[member].data_dir());
        cluster.wait_for_writes(&load, 60);

        cluster.restart(member);
        let log = startup_log(&cluster, member);
        let expected_message = "the damaged log was restarted; the leader sends the lost entries";
        assert!(
            log.contains(expected_message),
            "{description}:\n{}",
            cluster.nodes[member].log_tail()
        );
        load.forbid_failures(member);
        cluster.wait_for_writes_via(&load, member, 30);

        let first_election = cluster.nodes[member].wait_for_log(" elected leader ");
        let self_elected_message = format!(" elected leader {:x} ", cluster.nodes[member].id);
        assert!(
            !first_election.contains(&self_elected_message),
            "the first leader is another member: {first_election}"
        );

        // A later election may choose the repaired member.
        if cluster.wait_for_leader() == member {
            cluster.move_leader((member + 1) % 3);
        }
        // Without the leader, the remaining two members need each other's votes.
        let leader = cluster.wait_for_leader();
        load.allow_failures(leader);
        cluster.stop(leader);
        cluster.wait_for_writes(&load, 30);
        cluster.restart(leader);
        load.forbid_failures(leader);
        cluster.wait_for_writes_via(&load, leader, 30);
    }

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// Returns the log of a running member, once that has all lines of the startup.
fn startup_log(cluster: &ProcessCluster, member: usize) -> String {
    cluster.nodes[member].wait_for_log("ready to serve client requests");
    cluster.nodes[member].log()
}

/// Starts a member whose startup must fail, and returns the log line with the reason.
fn expect_startup_failure(cluster: &mut ProcessCluster, member: usize, flags: &[String]) -> String {
    cluster.spawn(member, flags);
    let status = cluster.wait_for_exit(member);
    assert!(!status.success());
    let log = cluster.nodes[member].log();
    let error = log.lines().rev().find(|line| line.contains("failed to start etcd"));
    error.unwrap_or_else(|| panic!("no reason:\n{log}")).to_owned()
}

#[test]
#[ignore = "needs upstream etcd"]
fn startup_fails_with_advice_if_no_peer_can_send_database() {
    let spec = ClusterSpec::new(
        "repair-not",
        &[EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Upstream],
    );
    let mut cluster = spec.start();
    let load = cluster.start_load(22, false);
    cluster.wait_for_writes(&load, 100);

    load.allow_failures(0);
    cluster.stop(0);
    let db_backup = cluster.directory().join("sound.db");
    fs::copy(db_path(cluster.nodes[0].data_dir()), &db_backup).expect("the file is copied");
    delete_db(cluster.nodes[0].data_dir());

    let error_line = expect_startup_failure(&mut cluster, 0, &[]);
    assert!(
        error_line.contains("is missing") && error_line.contains("the peer runs upstream etcd"),
        "{error_line}"
    );
    assert!(error_line.contains("etcdctl member remove"), "{error_line}");
    let error_line =
        expect_startup_failure(&mut cluster, 0, &["--repair-from-peers=false".to_owned()]);
    assert!(error_line.contains("--repair-from-peers is false"), "{error_line}");

    // With its database put back, the member starts normally.
    fs::copy(&db_backup, db_path(cluster.nodes[0].data_dir())).expect("the file is copied");
    cluster.restart(0);
    load.forbid_failures(0);
    cluster.wait_for_writes_via(&load, 0, 30);
    cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
#[ignore = "needs upstream etcd"]
fn database_is_repaired_from_mainstay_follower_under_upstream_leader() {
    let spec = ClusterSpec::new(
        "repair-mixed",
        &[EtcdKind::Upstream, EtcdKind::Mainstay, EtcdKind::Mainstay],
    )
    .with_short_logs();
    let mut cluster = spec.start();
    let load = cluster.start_load(23, false);
    cluster.wait_for_writes(&load, 150);

    cluster.move_leader(0);
    check_db_repair(&mut cluster, &load, 1, "missing database", delete_db);
    check_db_repair(&mut cluster, &load, 2, "corrupt meta pages", corrupt_both_meta_pages);
    cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
}

/// Applied entries are always committed, so the database of a single healthy member is enough for
/// the repair.
#[test]
fn database_is_repaired_from_last_running_peer_without_quorum() {
    let mut cluster = ClusterSpec::new("repair-two", &[EtcdKind::Mainstay; 3]).start();
    let load = cluster.start_load(24, false);
    cluster.wait_for_writes(&load, 100);

    let leader = cluster.wait_for_leader();
    let followers: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
    for member in 0..3 {
        load.allow_failures(member);
    }
    for member in &followers {
        cluster.stop(*member);
    }

    delete_db(cluster.nodes[followers[0]].data_dir());
    cluster.restart(followers[0]);
    cluster.nodes[followers[0]].wait_for_log(DB_REPLACED_MESSAGE);

    cluster.restart(followers[1]);
    for member in 0..3 {
        load.forbid_failures(member);
    }
    cluster.wait_for_writes(&load, 50);
    cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
}

/// A single member has no peers to copy from, and a directory without a log must not start as a new
/// member.
#[test]
fn single_member_startup_fails_with_damaged_database_or_missing_wal() {
    let mut cluster = ClusterSpec::new("repair-lone", &[EtcdKind::Mainstay]).start();
    cluster.stop(0);
    let dir = cluster.nodes[0].data_dir().to_owned();
    let db_backup = cluster.directory().join("sound.db");
    let wal_dir = dir.join("member/wal");
    fs::copy(db_path(&dir), &db_backup).expect("the file is copied");

    corrupt_both_meta_pages(&dir);
    let error_line = expect_startup_failure(&mut cluster, 0, &[]);
    assert!(
        error_line.contains("no usable meta page") && error_line.contains("the only member"),
        "{error_line}"
    );
    assert!(error_line.contains("etcdutl repair --data-dir"), "{error_line}");
    fs::copy(&db_backup, db_path(&dir)).expect("the file is copied");

    // The WAL directory is missing, is empty, or contains only a temporary file.
    let wal_backup = cluster.directory().join("wal");
    fs::rename(&wal_dir, &wal_backup).expect("the rename succeeds");
    let assert_missing_wal_error = |cluster: &mut ProcessCluster, flags: &[String]| {
        let error_line = expect_startup_failure(cluster, 0, flags);
        assert!(error_line.contains("has no log"), "{error_line}");
    };
    assert_missing_wal_error(&mut cluster, &[]);
    fs::create_dir(&wal_dir).expect("the directory is created");
    assert_missing_wal_error(&mut cluster, &[]);
    fs::write(wal_dir.join("0.tmp"), [0; 64]).expect("the file is writable");
    assert_missing_wal_error(&mut cluster, &[]);

    let empty_wal_dir = cluster.directory().join("elsewhere");
    fs::create_dir(&empty_wal_dir).expect("the directory is created");
    assert_missing_wal_error(&mut cluster, &[format!("--wal-dir={}", empty_wal_dir.display())]);

    // A `.snap` file alone also shows that the member is not new.
    fs::remove_dir_all(&wal_dir).expect("the directory exists");
    delete_db(&dir);
    fs::write(dir.join("member/snap/0000000000000002-0000000000000008.snap"), [1; 64])
        .expect("the file is writable");
    assert_missing_wal_error(&mut cluster, &[]);

    // With its original files put back, the member starts again.
    fs::remove_file(dir.join("member/snap/0000000000000002-0000000000000008.snap"))
        .expect("the file exists");
    fs::copy(&db_backup, db_path(&dir)).expect("the file is copied");
    fs::rename(&wal_backup, &wal_dir).expect("the rename succeeds");
    cluster.restart(0);
}
