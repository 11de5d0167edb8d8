//! A first start that is killed at any moment leaves a directory on which the next start succeeds.

use std::process::Stdio;
use std::time::{Duration, Instant};

use mainstay_interop::{Directory, Kind, Start};

#[test]
fn a_first_start_killed_at_any_moment_starts_again() {
    // Moments during the first start. On a busy machine the member already serves at the later
    // ones.
    for after_us in [500, 2_000, 4_000, 6_000, 8_000, 12_000, 20_000, 40_000, 80_000] {
        let directory = Directory::new("first-boot");
        let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
        let mut command = start.command().expect("ours is never missing");
        let mut child =
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("our own program");
        // Spin, because a sleep is too inexact and no condition marks the moment.
        let moment = Instant::now() + Duration::from_micros(after_us);
        while Instant::now() < moment {
            std::hint::spin_loop();
        }
        child.kill().expect("our own child");
        child.wait().expect("our own child");
        let member = start.run().expect("ours is never missing");
        eprintln!("killed after {after_us} us: starts again");
        member.kill();
    }
}
