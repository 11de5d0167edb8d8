//! Gives each library the same features in every development build, so that it is compiled once.
//!
//! Cargo enables only the features that the selected packages need. For example, the tests need
//! more of tokio than `etcd` does, so `cargo test` would compile tokio and all its dependents again.
//! This crate has no code, but asks for every feature that any package needs.
//!
//! It is a default member of the workspace, and a dev-dependency of each crate that has
//! dependencies. It must never be a normal dependency, because releases and programs that embed
//! Mainstay would then get those features too.
//!
//! `cargo hakari generate` updates the manifest, and `.ci/shared-libraries` checks the result.
