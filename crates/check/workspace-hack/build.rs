//! An empty build script. Cargo ignores the build dependencies of a crate that has none.

fn main() {}
