//! The other members: how messages reach them, and which versions are refused.

pub(crate) mod auth_barrier;
pub(crate) mod transport;
pub(crate) mod version_fence;
