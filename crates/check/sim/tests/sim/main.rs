//! Short runs of the simulator, and tests of its exit codes.

mod exit_codes;
mod fixed_seeds;
