//! Tests that a member can restart after being killed at any point of its first startup.

use std::time::{Duration, Instant};

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};

#[test]
fn member_restarts_after_kill_during_first_startup() {
    // The delays span the first startup. After the longer ones, the member may already be serving.
    for delay_us in [500, 2_000, 4_000, 6_000, 8_000, 12_000, 20_000, 40_000, 80_000] {
        let directory = TestDirectory::new("first-boot");
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
        let process = spec.spawn();

        // Spin, because sleeping is too imprecise and there is no event to wait for.
        let kill_time = Instant::now() + Duration::from_micros(delay_us);
        while Instant::now() < kill_time {
            std::hint::spin_loop();
        }
        process.kill();

        let member = spec.run();
        eprintln!("killed after {delay_us} us: starts again");
        member.kill();
    }
}
