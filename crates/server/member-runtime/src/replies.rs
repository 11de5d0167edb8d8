//! Replies to requests: the slots in which callers wait, and batched wake-ups of their threads.

pub(crate) mod mailbox;
pub(crate) mod pending_proposals;
