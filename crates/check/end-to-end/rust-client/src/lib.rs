//! Tests the third-party `etcd-client` crate against a running member.
//!
//! This library is empty; start reading at `tests/etcd_client.rs`. The crate is outside the
//! workspace and must not depend on Mainstay, so that it behaves like any other application.
