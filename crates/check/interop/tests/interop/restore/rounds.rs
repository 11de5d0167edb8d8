//! Snapshots and restores in both directions. All keys, revisions, leases and hashes must equal
//! those of the saved member.

use std::fs;
use std::path::Path;

use mainstay_interop::{Kind, RealProgram, Start, our_program, real_program};

use crate::restore::support::{Saved, restore, restore_args, run, run_ok, save};

/// Copies a restored directory, for another start on equal ports.
fn copy_start(start: &Start, kind: Kind) -> Start {
    let to = start.data_dir.with_extension(format!("for-{kind:?}"));
    let done = std::process::Command::new("cp").arg("-a").arg(&start.data_dir).arg(&to).status();
    assert!(done.is_ok_and(|status| status.success()));
    Start { data_dir: to, ..start.with_kind(kind) }
}

/// Restores once with `program`, and starts both kinds of members on the result.
fn check_both_serve(saved: &Saved, program: &Path, name: &str, more: &[&str]) {
    let start = saved.start(Kind::Ours, name);
    restore(program, &saved.file, &start, more);
    let real = copy_start(&start, Kind::Real);
    saved.check_serves(&start, &format!("{name}, ours")).stop();
    saved.check_serves(&real, &format!("{name}, 3.5.16")).stop();
    // After Mainstay has used the directory, 3.5.16 must still accept it.
    let again = start.with_kind(Kind::Real).run().expect("asked for before");
    again.stop();
}

#[test]
fn snapshots_of_3_5_are_restored_by_our_tools() {
    let Some(saved) = save(Kind::Real, "real", &[]) else { return };
    check_both_serve(&saved, &our_program("etcdutl"), "etcdutl", &[]);
    check_both_serve(&saved, &our_program("etcdctl"), "etcdctl", &[]);
    let wal = saved.directory.path().join("elsewhere/wal").display().to_string();
    let start = saved.start(Kind::Ours, "apart").flag(&format!("--wal-dir={wal}"));
    restore(&our_program("etcdutl"), &saved.file, &start, &[&format!("--wal-dir={wal}")]);
    saved.check_serves(&start, "wal elsewhere").stop();
}

#[test]
fn our_snapshots_at_3_5_are_restored_by_the_real_tools() {
    let (Some(utl), Some(ctl)) =
        (real_program(RealProgram::Etcdutl), real_program(RealProgram::Etcdctl))
    else {
        return;
    };
    let saved = save(Kind::Ours, "ours35", &["--initial-cluster-version=3.5"]).expect("ours");
    check_both_serve(&saved, &utl, "etcdutl", &[]);
    check_both_serve(&saved, &ctl, "etcdctl", &[]);
}

#[test]
fn our_snapshots_at_3_7_are_restored_for_3_5() {
    let Some(_) = real_program(RealProgram::Etcd) else { return };
    let saved = save(Kind::Ours, "ours37", &[]).expect("ours");
    check_both_serve(&saved, &our_program("etcdutl"), "target-3.5", &["--target-version", "3.5"]);
    let start = saved.start(Kind::Ours, "as it is");
    restore(&our_program("etcdutl"), &saved.file, &start, &[]);
    let member = saved.check_serves(&start, "3.7");
    assert_eq!(saved.read_state(&member).cluster_version, "3.7.0");
    member.stop();
}

#[test]
fn a_copy_of_a_db_is_restored_when_told_so() {
    for kind in [Kind::Ours, Kind::Real] {
        let Some(saved) = save(kind, &format!("copy-{kind:?}"), &[]) else { return };
        let db = saved.directory.path().join("copy.db");
        fs::copy(saved.data_dir.join("member/snap/db"), &db).expect("a db to copy");
        let start = saved.start(Kind::Ours, "copy");
        let args = restore_args(&db, &start);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let refused = run(&our_program("etcdutl"), &args);
        assert_eq!(refused.code, Some(1));
        let wanted = "Error: snapshot missing hash but --skip-hash-check=false";
        assert_eq!(refused.error(), wanted);
        assert!(!start.data_dir.exists());
        restore(&our_program("etcdutl"), &db, &start, &["--skip-hash-check"]);
        saved.check_serves(&start, &format!("a copy of {kind:?}'s db")).stop();
    }
}

#[test]
fn status_says_what_3_5_says_where_it_means_the_same() {
    let Some(utl) = real_program(RealProgram::Etcdutl) else { return };
    for kind in [Kind::Ours, Kind::Real] {
        let Some(saved) = save(kind, &format!("status-{kind:?}"), &[]) else { return };
        let file = saved.file.display().to_string();
        let ask = |program: &Path| -> serde_json::Value {
            let said = run_ok(program, &["snapshot", "status", &file, "-w", "json"]);
            serde_json::from_str(&said.out).expect("JSON")
        };
        let theirs = ask(&utl);
        let ours = ask(&our_program("etcdutl"));
        // 3.5 counts the rows of all buckets as keys, 3.7 only keys that are not deleted.
        for name in ["hash", "revision", "totalSize"] {
            assert_eq!(theirs[name], ours[name], "{name}");
        }
        let version = if kind == Kind::Ours { "3.7.0" } else { "" };
        assert_eq!(ours["version"], version);
        let live = saved.state.rows[&saved.state.revision].len();
        assert_eq!(ours["totalKey"], live);
        let old = run(&our_program("etcdctl"), &["snapshot", "status", &file, "-w", "json"]);
        let notice = "Deprecated: Use `etcdutl snapshot status` instead.\n\n";
        assert!(old.err.ends_with(notice), "{old:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&old.out).expect("JSON"), ours);
    }
}
