//! Kills a member repeatedly under load. All acknowledged operations must be there afterwards,
//! others completely or not at all, and nothing else.

use mainstay_interop::{CrashLoop, Directory, Kind, Start};
use mainstay_testing::gate_or_soak;

#[test]
fn acknowledged_writes_survive_kills() {
    let directory = Directory::new("kill");
    let start =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--snapshot-count=200");
    let mut lives = CrashLoop::new(1, start);
    // `cargo run -p mainstay-interop --bin kill` does more.
    let kills = gate_or_soak(8, 20);
    for kill in 0..kills {
        lives.run_and_kill(1 + kill * 37).unwrap_or_else(|why| panic!("kill {kill}: {why}"));
    }
    lives.check_and_stop().unwrap_or_else(|why| panic!("at the end: {why}"));
    eprintln!("{:?}", lives.figures());
    assert!(lives.figures().acknowledged > kills, "nothing was proved");
}

#[test]
#[ignore = "soak: validates a test against the real etcd, and runs no member of ours"]
fn the_judge_itself_holds_on_the_real_etcd() {
    let directory = Directory::new("kill-real");
    let start =
        Start::new(Kind::Real, &directory.path().join("m.etcd")).flag("--snapshot-count=200");
    if start.command().is_none() {
        return;
    }
    let mut lives = CrashLoop::new(2, start);
    for kill in 0..3 {
        lives.run_and_kill(300).unwrap_or_else(|why| panic!("kill {kill}: {why}"));
    }
    lives.check_and_stop().unwrap_or_else(|why| panic!("at the end: {why}"));
    eprintln!("{:?}", lives.figures());
}
