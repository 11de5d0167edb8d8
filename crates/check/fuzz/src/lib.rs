//! Fuzz tests for all parsers: files, messages of peers and clients, command lines.
//!
//! A [`Target`] is a function that reads bytes. For any input it must neither panic, nor hang, nor
//! use unlimited memory, and it asserts properties of accepted inputs.
//!
//! `.ci/fuzz` runs the targets under libFuzzer, with coverage feedback (`fuzz/` at the root). The
//! ordinary tests need no such tool: they run each target on a few [mutations](mutate) of valid
//! inputs, and on the inputs in `corpus/TARGET/`, which once failed.

pub mod mutate;
pub mod pieces;
pub mod runner;
pub mod targets;
pub mod test_machine;

/// Fuzz target: a parser with its initial inputs.
pub struct Target {
    /// Name on the command line, and of the directory in `corpus`.
    pub name: &'static str,
    /// Returns valid inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Runs an input and returns a number for the kind of its outcome. Another input with an equal
    /// number is not kept.
    pub run: fn(&[u8]) -> u64,
}

/// All targets.
pub const TARGETS: &[Target] = &[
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
pub fn find(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
