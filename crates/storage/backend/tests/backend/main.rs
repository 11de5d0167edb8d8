//! Tests of the backend on a simulated disk: power cuts at every step, and concurrent views.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod crash;
mod rewrite;
mod support;
mod views;
