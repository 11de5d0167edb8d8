//! Mainstay and Debian's etcd 3.5.16 take turns on one data directory, after a clean end or after
//! SIGKILL under load. Both must return equal data.
//!
//! The directory is copied before each change of the program. The previous program starts on the
//! copy, and both must reach equal states from equal files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::member_state::{MemberState, lower_alarm, raise_alarm, read_state};
use mainstay_interop::{Directory, Kind, Load, Member, Start, tool};
use mainstay_testing::gate_or_soak;

/// Number of turns per directory in a soak run.
const HOPS: usize = 4;
/// Acknowledged operations per turn.
const OPERATIONS: usize = 250;

/// End of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnEnd {
    Clean,
    Kill,
}

struct SharedDirectory {
    directory: Directory,
    load: Load,
    runtime: tokio::runtime::Runtime,
    gobolt: Option<PathBuf>,
    turn_number: usize,
}

impl SharedDirectory {
    fn block_on<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> T {
        let hop = self.turn_number;
        self.runtime.block_on(work).unwrap_or_else(|why| panic!("hop {hop}: {why}"))
    }

    /// Starts the other program on the directory.
    fn start(start: &Start, kind: Kind) -> Member {
        let mut start = start.with_kind(kind).flag("--snapshot-count=100");
        if kind == Kind::Ours {
            start = start.flag("--initial-cluster-version=3.5");
        }
        start.run().expect("asked for before")
    }

    /// Checks the member's data, writes to it, and ends it. After a clean end, the state before the
    /// end is returned.
    fn turn(&mut self, member: Member, end: TurnEnd) -> Option<MemberState> {
        let endpoint = member.endpoint();
        let SharedDirectory { load, runtime, turn_number: hop, .. } = self;
        let why = |why: String| -> ! { panic!("hop {hop}: {why}") };
        if end == TurnEnd::Kill {
            let run = load.run(&endpoint, OPERATIONS, || member.kill());
            runtime.block_on(run).unwrap_or_else(|e| why(e.to_string()));
            return None;
        }
        let told = runtime.block_on(async {
            load.run(&endpoint, OPERATIONS, || {}).await?;
            load.verify(&endpoint).await?;
            if hop.is_multiple_of(2) {
                raise_alarm(&endpoint).await?;
            }
            read_state(&member).await
        });
        let told = told.unwrap_or_else(|e| why(e.to_string()));
        member.stop();
        Some(told)
    }

    /// Starts both programs on equal files. Returns the state that both report, and the member of
    /// the other kind, which continues with the directory.
    fn switch_program(&mut self, start: &Start, from: Kind) -> (MemberState, Member) {
        let copy = self.directory.path().join(format!("copy-{}.etcd", self.turn_number));
        copy_all(&start.data_dir, &copy);
        self.check_db(&copy);
        let again = Start { data_dir: copy, ..start.clone() };
        let member = SharedDirectory::start(&again, from);
        let before = self.block_on(read_state(&member));
        member.stop();
        self.check_db(&again.data_dir);
        let to = other(from);
        let member = SharedDirectory::start(start, to);
        let after = self.block_on(read_state(&member));
        let differs = after.differences(&before);
        assert_eq!(differs, "", "hop {}: {to:?} after {from:?}", self.turn_number);
        let endpoint = member.endpoint();
        let verified = self.runtime.block_on(self.load.verify(&endpoint));
        let figures = verified.unwrap_or_else(|why| panic!("hop {}: {why}", self.turn_number));
        eprintln!("hop {}: {from:?} to {to:?}: {figures:?}, {after}", self.turn_number);
        (after, member)
    }

    /// Checks the db with Go's bbolt.
    fn check_db(&self, data_dir: &Path) {
        let Some(gobolt) = &self.gobolt else { return };
        let db = data_dir.join("member/snap/db");
        let copy = self.directory.path().join("checked.db");
        fs::copy(&db, &copy).unwrap_or_else(|e| panic!("{}: {e}", db.display()));
        let told = Command::new(gobolt).arg("check").arg(&copy).output().expect("gobolt runs");
        let errors = String::from_utf8_lossy(&told.stderr);
        assert!(told.status.success(), "hop {}: {}: {errors}", self.turn_number, db.display());
    }
}

fn other(kind: Kind) -> Kind {
    match kind {
        Kind::Ours => Kind::Real,
        Kind::Real => Kind::Ours,
    }
}

fn copy_all(from: &Path, to: &Path) {
    let done = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs");
    assert!(done.success(), "{} could not be copied", from.display());
}

/// Builds Go's bbolt as a program, from the tests of the bolt crate.
fn gobolt(directory: &Path) -> Option<PathBuf> {
    let go = tool("go")?;
    let program = directory.join("gobolt");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../../storage/bolt/tests/gobolt");
    let mut build = Command::new(go);
    let built = build.args(["build", "-o"]).arg(&program).arg(".").current_dir(source).status();
    assert!(built.is_ok_and(|status| status.success()), "gobolt must build");
    Some(program)
}

/// Lets both programs take turns on a directory that `born` has created.
fn check_turns(born: Kind, end: TurnEnd) {
    let directory = Directory::new(&format!("swap-{born:?}-{end:?}"));
    let start = Start::new(born, &directory.path().join("m.etcd"));
    if start.with_kind(Kind::Real).command().is_none() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let mut world = SharedDirectory {
        load: Load::new(HOPS as u64 + born as u64, 8),
        runtime: runtime.expect("an event loop"),
        gobolt: gobolt(directory.path()),
        turn_number: 0,
        directory,
    };
    let mut kind = born;
    let mut member = SharedDirectory::start(&start, kind);
    for hop in 0..gate_or_soak(2, HOPS) {
        world.turn_number = hop;
        let told = world.turn(member, end);
        let (after, next) = world.switch_program(&start, kind);
        assert_eq!(after.cluster_version, "3.5.0", "versions hold");
        if let Some(told) = told {
            assert_eq!(after.differences(&told), "", "hop {hop}, since the end");
        }
        world.block_on(lower_alarm(&next.endpoint()));
        member = next;
        kind = other(kind);
    }
    assert!(has_snap(&start.data_dir), "no start was from a .snap file");
    member.stop();
}

fn has_snap(data_dir: &Path) -> bool {
    let names = fs::read_dir(data_dir.join("member/snap")).expect("the directory is there");
    names.flatten().any(|name| name.path().extension().is_some_and(|e| e == "snap"))
}

#[test]
#[ignore = "soak: a variant of another test of this file"]
fn ours_then_theirs_after_clean_ends() {
    check_turns(Kind::Ours, TurnEnd::Clean);
}

#[test]
fn ours_then_theirs_after_kills() {
    check_turns(Kind::Ours, TurnEnd::Kill);
}

#[test]
fn theirs_then_ours_after_clean_ends() {
    check_turns(Kind::Real, TurnEnd::Clean);
}

#[test]
#[ignore = "soak: a variant of another test of this file"]
fn theirs_then_ours_after_kills() {
    check_turns(Kind::Real, TurnEnd::Kill);
}
