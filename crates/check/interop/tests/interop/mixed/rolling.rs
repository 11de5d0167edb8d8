//! A cluster under load changes its implementation, one member at a time.

use mainstay_interop::cluster::scenarios;
use mainstay_testing::gate_or_soak;

#[test]
fn go_members_become_ours_one_at_a_time_and_go_again() {
    let writes = gate_or_soak(100, 150);
    let Some(report) = scenarios::roll(1, 3, writes) else { return };
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
}
