//! Fuzz tests for everything that parses input: files, peer and client messages, and command lines.
//!
//! Start at [`TARGETS`]. A [`FuzzTarget`] accepts arbitrary bytes. It must never panic, hang or use
//! unbounded memory, and it asserts invariants on the inputs that are accepted.
//!
//! This crate does not depend on libFuzzer. `.ci/fuzz` runs the targets with coverage guidance
//! through the top-level `fuzz/` directory. `cargo test` runs each target on a few
//! [mutations](mutate) of valid inputs, and on the regression inputs in `corpus/TARGET/`.

pub mod input;
pub mod mutate;
pub mod outcome;
pub mod runner;
pub mod targets;
pub mod test_member;

/// A function to fuzz, together with its seed inputs.
pub struct FuzzTarget {
    /// The value of `FUZZ_TARGET` that selects this target, and its directory under `corpus`.
    pub name: &'static str,
    /// Returns valid inputs to start from.
    pub seed_inputs: fn() -> Vec<Vec<u8>>,
    /// Runs one input and returns a coarse hash of the outcome. The runner keeps an input for
    /// further mutation only if its hash is new.
    pub run_input: fn(&[u8]) -> u64,
}

/// Every fuzz target in this crate.
pub const TARGETS: &[FuzzTarget] = &[
    targets::certificates::TARGET,
    targets::wal::TARGET,
    targets::snap::TARGET,
    targets::bolt::TARGET,
    targets::rows::TARGET,
    targets::entries::TARGET,
    targets::requests::TARGET,
    targets::raft::TARGET,
    targets::peer::TARGET,
    targets::config::TARGET,
    targets::encodings::TARGET,
    targets::discovery::TARGET,
    targets::json::TARGET,
    targets::wire::TARGET,
    targets::tokens::TARGET,
    targets::archive::TARGET,
    targets::objects::TARGET,
];

/// Returns the target with this name.
pub fn find_target(name: &str) -> Option<&'static FuzzTarget> {
    TARGETS.iter().find(|target| target.name == name)
}
