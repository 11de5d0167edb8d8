//! Members with a damaged, missing or outdated db. Each one recovers by itself with data from
//! another member, while writes continue. All acknowledged data must be there afterwards. If no
//! member can send its db, the damaged one ends with an explanation.

use std::fs;
use std::path::{Path, PathBuf};

use mainstay_env_os::OsDisk;
use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan};
use mainstay_member_runtime::damage_marker::{Damage, marker_path, write_marker};
use mainstay_testing::gate_or_soak;
use mainstay_types::{ClusterId, MemberId};

const PAGE: usize = 4096;
/// Log line of a member that has replaced its damaged log.
const LOG_REPLACED: &str = "the damaged log was restarted; no entry was lost";
/// Log line of a member that has copied its db from a peer.
const DB_REPLACED: &str = "replaced the damaged database with another member's";

fn db(dir: &Path) -> PathBuf {
    dir.join("member/snap/db")
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("it is there");
    change(&mut bytes);
    fs::write(path, bytes).expect("writes");
}

fn delete_db(dir: &Path) {
    fs::remove_file(db(dir)).expect("it is there");
}

fn flip_both_metas(dir: &Path) {
    change(&db(dir), |bytes| {
        for page in [0, 1] {
            bytes[page * PAGE + 24] ^= 1;
        }
    });
}

/// Gives every page except the metas an invalid type.
fn flip_page_headers(dir: &Path) {
    change(&db(dir), |bytes| {
        for page in bytes.chunks_mut(PAGE).skip(2) {
            page[8] ^= 0x40;
        }
    });
}

fn cut_in_half(dir: &Path) {
    change(&db(dir), |bytes| bytes.truncate(bytes.len() / 2));
}

fn cut_within_a_page(dir: &Path) {
    // Cut off half of the file, because the end may have no pages yet.
    change(&db(dir), |bytes| bytes.truncate(bytes.len() / 2 - 100));
}

/// Writes the damage marker of a member that has found a damaged page while running.
fn write_damage_marker(dir: &Path) {
    let (cluster, member) = identity(dir);
    let file = db(dir).display().to_string();
    let what = "a page whose checksum is another".to_owned();
    let damage = Damage { cluster, member, file, offset: 8192, what };
    write_marker(&OsDisk, &marker_path(&dir.join("member")), &damage).expect("writes");
}

/// Returns the newest segment of the log.
fn newest_segment(dir: &Path) -> PathBuf {
    let wal = dir.join("member/wal");
    let list = fs::read_dir(&wal).expect("a log");
    let mut names: Vec<PathBuf> = list.map(|entry| entry.expect("readable").path()).collect();
    names.retain(|path| path.extension().is_some_and(|end| end == "wal"));
    names.sort();
    names.pop().expect("a segment")
}

/// Overwrites the last bytes of the log's content.
fn damage_log_end(dir: &Path) {
    change(&newest_segment(dir), |bytes| {
        let end = mainstay_wal::used_len(bytes);
        bytes[end - 300..end].fill(0xa5);
    });
}

/// Flips a bit in the middle of the newest segment's content, or overwrites `zeros` bytes.
fn damage_log(dir: &Path, zeros: usize) {
    change(&newest_segment(dir), |bytes| {
        let end = mainstay_wal::used_len(bytes) - 1;
        match zeros {
            0 => {
                let at = last_byte_of_a_record(bytes, end / 2);
                bytes[at] ^= 4;
            }
            len => bytes[end / 2 / len * len..][..len].fill(0),
        }
    });
}

/// Returns the last data byte of the first record that ends behind `from`. The padding up to eight
/// bytes must not be chosen, because changes there are no damage.
pub(crate) fn last_byte_of_a_record(segment: &[u8], from: usize) -> usize {
    let mut at = 0;
    loop {
        let field = u64::from_le_bytes(segment[at..at + 8].try_into().expect("eight bytes"));
        let len = usize::try_from(field & 0x00ff_ffff_ffff_ffff).expect("within the segment");
        let filling = if field >> 63 == 1 { (field >> 56 & 7) as usize } else { 0 };
        at += 8 + len + filling;
        if at > from && len > 0 {
            return at - filling - 1;
        }
    }
}

fn identity(dir: &Path) -> (ClusterId, MemberId) {
    let owner = mainstay_wal::owner(&OsDisk, &dir.join("member/wal")).expect("a log");
    (owner.cluster, owner.member)
}

/// Stops a member, damages its directory while the others continue, and starts it again.
fn check_repair(
    cluster: &mut Cluster,
    load: &Load,
    n: usize,
    what: &str,
    damage: impl FnOnce(&Path),
) {
    eprintln!("member {}: {what}", n + 1);
    load.allow_failures(n);
    cluster.stop(n);
    damage(cluster.nodes[n].dir());
    load.wait_for(cluster, 150);
    cluster.restart(n);
    let log = cluster.nodes[n].log();
    assert!(log.contains(DB_REPLACED), "{what}:\n{}", cluster.nodes[n].log_tail());
    let metrics = cluster.http_get(n, "/metrics").expect("metrics");
    assert!(metrics.contains("\nmainstay_databases_refetched_total 1\n"), "{what}");
    load.forbid_failures(n);
    load.wait_for_member(cluster, n, 30);
}

/// Calls [`heals`] with a damaged log, and returns whether another member's db was needed.
fn check_log_repair(
    cluster: &mut Cluster,
    load: &Load,
    n: usize,
    what: &str,
    damage: impl FnOnce(&Path),
) -> bool {
    eprintln!("member {}: {what}", n + 1);
    load.allow_failures(n);
    cluster.stop(n);
    damage(cluster.nodes[n].dir());
    load.wait_for(cluster, 60);
    cluster.restart(n);
    let log = cluster.nodes[n].log();
    assert!(log.contains(LOG_REPLACED), "{what}:\n{}", cluster.nodes[n].log_tail());
    load.forbid_failures(n);
    load.wait_for_member(cluster, n, 30);
    // The new log must be valid at the next start.
    load.allow_failures(n);
    cluster.stop(n);
    cluster.restart(n);
    assert!(!cluster.nodes[n].log().contains(LOG_REPLACED), "{what}: once is enough");
    load.forbid_failures(n);
    load.wait_for_member(cluster, n, 30);
    log.contains(DB_REPLACED)
}

fn follower(cluster: &mut Cluster) -> usize {
    let leader = cluster.leader();
    (0..cluster.nodes.len()).find(|n| *n != leader && cluster.nodes[*n].runs()).expect("another")
}

#[test]
fn a_db_that_is_damaged_missing_or_behind_comes_back() {
    let plan = Plan::new("repair", &[Implementation::Ours; 3]).short_logs();
    let Some(mut cluster) = plan.start() else { return };
    let load = Load::start(21, &mut cluster, true);
    load.wait_for(&mut cluster, 150);
    let n = follower(&mut cluster);
    let old = cluster.directory().join("old.db");
    load.allow_failures(n);
    cluster.stop(n);
    fs::copy(db(cluster.nodes[n].dir()), &old).expect("copies");
    cluster.restart(n);
    load.forbid_failures(n);
    // The copy is too old only once the log has recorded a newer snapshot.
    let copied = cluster.eventually("a status", |cluster| cluster.status(n).ok()).applied;
    load.wait_for_member(&mut cluster, n, 150);
    cluster.eventually("a snapshot behind the copy", |cluster| {
        let wal = cluster.nodes[n].dir().join("member/wal");
        let marks = mainstay_wal::valid_snapshots(&OsDisk, &wal).ok()?;
        marks.iter().any(|mark| mark.index.0 > copied).then_some(())
    });
    let behind = |dir: &Path| {
        fs::copy(&old, db(dir)).expect("copies");
    };
    check_repair(&mut cluster, &load, n, "an old copy of the db", behind);
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 6] = [
        ("no db", delete_db),
        ("both metas flipped", flip_both_metas),
        ("page headers flipped", flip_page_headers),
        ("half a db", cut_in_half),
        ("a db that ends within a page", cut_within_a_page),
        ("a note of an earlier life", write_damage_marker),
    ];
    for (what, damage) in damages.into_iter().skip(gate_or_soak(1, 0)).step_by(gate_or_soak(2, 1)) {
        let n = follower(&mut cluster);
        check_repair(&mut cluster, &load, n, what, damage);
        let kept = cluster.nodes[n].dir().join("member/snap/db.broken");
        assert!(what == "no db" || kept.exists(), "{what}: the damaged one is kept");
        let marker = marker_path(&cluster.nodes[n].dir().join("member"));
        assert!(!marker.exists(), "{what}: the note is gone");
    }
    let leader = cluster.leader();
    check_repair(&mut cluster, &load, leader, "the leader's db is gone", delete_db);
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}", report.line());
}

#[test]
fn a_log_of_which_a_part_is_damaged_comes_back() {
    let Some(mut cluster) = Plan::new("repair-log", &[Implementation::Ours; 3]).start() else {
        return;
    };
    let load = Load::start(25, &mut cluster, false);
    load.wait_for(&mut cluster, 200);
    for (what, zeros) in [("a bit of the log", 0), ("a sector of the log", 512)] {
        let n = follower(&mut cluster);
        // The member must have applied the entry in the middle of its log.
        load.wait_for_member(&mut cluster, n, 30);
        let fetched = check_log_repair(&mut cluster, &load, n, what, |dir| damage_log(dir, zeros));
        assert!(!fetched, "its own db has what is lost");
    }
    let n = follower(&mut cluster);
    let both = |dir: &Path| {
        damage_log(dir, 0);
        delete_db(dir);
    };
    assert!(check_log_repair(&mut cluster, &load, n, "the log, and no db", both));
    let leader = cluster.leader();
    check_log_repair(&mut cluster, &load, leader, "the leader's log", |dir| damage_log(dir, 0));
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}", report.line());
}

/// If the end of a log is lost, with it votes may be lost. The peers know the member's highest
/// promised term, and elect a leader without the member. The member then takes part in elections
/// again.
#[test]
fn a_log_that_has_lost_its_end_comes_back() {
    let Some(mut cluster) = Plan::new("repair-end", &[Implementation::Ours; 3]).start() else {
        return;
    };
    let load = Load::start(26, &mut cluster, false);
    load.wait_for(&mut cluster, 100);
    for (what, is_leader) in [("a follower's", false), ("the leader's", true)] {
        let n = if is_leader { cluster.leader() } else { follower(&mut cluster) };
        eprintln!("member {}: {what} log has lost its end", n + 1);
        load.allow_failures(n);
        cluster.stop(n);
        damage_log_end(cluster.nodes[n].dir());
        load.wait_for(&mut cluster, 60);
        cluster.restart(n);
        let log = cluster.nodes[n].log();
        let anew = "the damaged log was restarted; the leader sends the lost entries";
        assert!(log.contains(anew), "{what}:\n{}", cluster.nodes[n].log_tail());
        load.forbid_failures(n);
        load.wait_for_member(&mut cluster, n, 30);
        let log = cluster.nodes[n].log();
        let first = log.lines().find(|line| line.contains(" elected leader ")).expect("a leader");
        let itself = format!(" elected leader {:x} ", cluster.nodes[n].id);
        assert!(!first.contains(&itself), "the first leader is another member: {first}");
        // A later election may choose the repaired member.
        if cluster.leader() == n {
            cluster.move_leader((n + 1) % 3);
        }
        // Without the leader, the remaining two members need each other's votes.
        let leader = cluster.leader();
        load.allow_failures(leader);
        cluster.stop(leader);
        load.wait_for(&mut cluster, 30);
        cluster.restart(leader);
        load.forbid_failures(leader);
        load.wait_for_member(&mut cluster, leader, 30);
    }
    let report = load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
    eprintln!("{}", report.line());
}

/// Starts a member that must refuse, and returns its log.
fn check_refused_start(cluster: &mut Cluster, n: usize, flags: &[String]) -> String {
    cluster.spawn(n, flags);
    let status = cluster.wait_ended(n);
    assert!(!status.success());
    let log = cluster.nodes[n].log();
    let error = log.lines().rev().find(|line| line.contains("failed to start etcd"));
    error.unwrap_or_else(|| panic!("no reason:\n{log}")).to_owned()
}

#[test]
fn where_nobody_may_give_it_the_member_says_so() {
    let plan =
        Plan::new("repair-not", &[Implementation::Ours, Implementation::Go, Implementation::Go]);
    let Some(mut cluster) = plan.start() else { return };
    let load = Load::start(22, &mut cluster, false);
    load.wait_for(&mut cluster, 100);
    load.allow_failures(0);
    cluster.stop(0);
    let kept = cluster.directory().join("sound.db");
    fs::copy(db(cluster.nodes[0].dir()), &kept).expect("copies");
    delete_db(cluster.nodes[0].dir());
    let said = check_refused_start(&mut cluster, 0, &[]);
    assert!(said.contains("is missing") && said.contains("the peer runs upstream etcd"), "{said}");
    assert!(said.contains("etcdctl member remove"), "{said}");
    let said = check_refused_start(&mut cluster, 0, &["--repair-from-peers=false".to_owned()]);
    assert!(said.contains("--repair-from-peers is false"), "{said}");
    // With its db restored, the member works as before.
    fs::copy(&kept, db(cluster.nodes[0].dir())).expect("copies");
    cluster.restart(0);
    load.forbid_failures(0);
    load.wait_for_member(&mut cluster, 0, 30);
    load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
}

#[test]
fn beside_a_leader_of_gos_another_of_ours_gives_it() {
    let plan = Plan::new(
        "repair-mixed",
        &[Implementation::Go, Implementation::Ours, Implementation::Ours],
    )
    .short_logs();
    let Some(mut cluster) = plan.start() else { return };
    let load = Load::start(23, &mut cluster, false);
    load.wait_for(&mut cluster, 150);
    cluster.move_leader(0);
    check_repair(&mut cluster, &load, 1, "no db beside an upstream leader's", delete_db);
    check_repair(&mut cluster, &load, 2, "metas beside an upstream leader's", flip_both_metas);
    load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
}

/// Applied entries are always committed, so the db of a single healthy member suffices for the
/// repair.
#[test]
fn without_a_quorum_the_one_that_is_left_gives_it() {
    let Some(mut cluster) = Plan::new("repair-two", &[Implementation::Ours; 3]).start() else {
        return;
    };
    let load = Load::start(24, &mut cluster, false);
    load.wait_for(&mut cluster, 100);
    let leader = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    (0..3).for_each(|n| load.allow_failures(n));
    for n in &others {
        cluster.stop(*n);
    }
    delete_db(cluster.nodes[others[0]].dir());
    cluster.restart(others[0]);
    assert!(cluster.nodes[others[0]].log().contains(DB_REPLACED));
    cluster.restart(others[1]);
    (0..3).for_each(|n| load.forbid_failures(n));
    load.wait_for(&mut cluster, 50);
    load.finish(&mut cluster).unwrap_or_else(|why| panic!("{why}"));
}

/// A single member has no peers to copy from, and a directory without a log must not start as a new
/// member.
#[test]
fn a_lone_member_and_a_directory_without_a_log_are_refused() {
    let Some(mut cluster) = Plan::new("repair-lone", &[Implementation::Ours]).start() else {
        return;
    };
    cluster.stop(0);
    let dir = cluster.nodes[0].dir().to_owned();
    let kept = cluster.directory().join("sound.db");
    let wal = dir.join("member/wal");
    fs::copy(db(&dir), &kept).expect("copies");
    flip_both_metas(&dir);
    let said = check_refused_start(&mut cluster, 0, &[]);
    assert!(said.contains("no usable meta page") && said.contains("the only member"), "{said}");
    assert!(said.contains("etcdutl repair --data-dir"), "{said}");
    fs::copy(&kept, db(&dir)).expect("copies");
    let aside = cluster.directory().join("wal");
    fs::rename(&wal, &aside).expect("renames");
    let no_log = |cluster: &mut Cluster, flags: &[String]| {
        let said = check_refused_start(cluster, 0, flags);
        assert!(said.contains("has no log"), "{said}");
    };
    no_log(&mut cluster, &[]);
    fs::create_dir(&wal).expect("makes it");
    no_log(&mut cluster, &[]);
    fs::write(wal.join("0.tmp"), [0; 64]).expect("writes");
    no_log(&mut cluster, &[]);
    let elsewhere = cluster.directory().join("elsewhere");
    fs::create_dir(&elsewhere).expect("makes it");
    no_log(&mut cluster, &[format!("--wal-dir={}", elsewhere.display())]);
    fs::remove_dir_all(&wal).expect("removes it");
    delete_db(&dir);
    fs::write(dir.join("member/snap/0000000000000002-0000000000000008.snap"), [1; 64])
        .expect("writes");
    no_log(&mut cluster, &[]);
    fs::remove_file(dir.join("member/snap/0000000000000002-0000000000000008.snap"))
        .expect("removes");
    fs::copy(&kept, db(&dir)).expect("copies");
    fs::rename(&aside, &wal).expect("renames");
    cluster.restart(0);
}
