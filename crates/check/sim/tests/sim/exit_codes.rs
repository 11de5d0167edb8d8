//! Tests the exit codes of the `sim` binary, on which CI jobs depend.

use std::process::{Command, Output};

/// Runs the `sim` binary and returns its exit code and standard output.
fn run_sim(args: &[&str]) -> (Option<i32>, String) {
    let Output { status, stdout, .. } =
        Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("the binary starts");
    (status.code(), String::from_utf8(stdout).expect("the output is UTF-8"))
}

fn find_failure_message(output: &str) -> Option<&str> {
    let (_, message) = output.lines().find_map(|line| line.split_once(" good ones: "))?;
    Some(message)
}

#[test]
fn sim_exits_with_1_and_prints_replay_command_when_seed_fails() {
    let (code, output) =
        run_sim(&["--fresh", "--for", "60", "--threads", "all", "--bug", "half-is-enough"]);
    assert_eq!(code, Some(1), "{output}");

    let first_seed: u64 = output
        .lines()
        .find_map(|line| line.strip_prefix("fresh seeds from "))
        .and_then(|text| text.parse().ok())
        .expect("the first seed is printed");
    let args_text = output
        .lines()
        .find_map(|line| line.trim().strip_prefix(".ci/bin sim "))
        .unwrap_or_else(|| panic!("no command in {output}"));
    let replay_args: Vec<&str> = args_text.split_whitespace().collect();
    let seed: u64 = replay_args[1].parse().expect("the seed is a number");
    assert!((first_seed..first_seed + 1000).contains(&seed), "{seed} is not a fresh seed");

    let (replay_code, replay_output) = run_sim(&replay_args);
    assert_eq!(replay_code, Some(1), "the replay must fail too: {replay_output}");
    assert_eq!(
        find_failure_message(&output),
        find_failure_message(&replay_output),
        "the replay must report the same failure"
    );
}

#[test]
fn sim_exits_with_0_when_all_seeds_pass() {
    let (code, _) = run_sim(&["--seeds", "0..2"]);
    assert_eq!(code, Some(0));
}

#[test]
fn sim_exits_with_2_on_unknown_flag() {
    let (code, _) = run_sim(&["--sead", "1"]);
    assert_eq!(code, Some(2));
}
