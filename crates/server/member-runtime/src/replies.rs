//! Delivers replies to waiting callers, batching the wake-ups of their threads.

pub(crate) mod mailbox;
pub(crate) mod pending_proposals;
