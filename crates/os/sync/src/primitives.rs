//! The library types that the protocols are built on. Tests use `tests/primitives.rs` instead.

pub(crate) use std::sync::Arc;
pub(crate) use std::sync::atomic::{AtomicUsize, fence};

pub(crate) use arc_swap::ArcSwapAny;
pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
