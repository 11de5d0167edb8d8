//! Whole members in one process: alone, in clusters, with damaged and with full disks.

mod clock;
mod cluster;
mod damaged;
mod single_member;
mod space;

/// Returns the default options, except that no election and no request times out during a test.
fn patient() -> mainstay_driver::Options {
    mainstay_driver::Options {
        election_timeout: mainstay_testing::TIMEOUT,
        initial_election_tick_advance: false,
        ..Default::default()
    }
}
