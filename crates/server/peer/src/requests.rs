//! Requests to other members, each answered once.

pub(crate) mod client;
pub(crate) mod db_fetch;
pub(crate) mod pipeline;
pub(crate) mod prober;
pub(crate) mod queries;
pub(crate) mod snapshot_sender;
pub(crate) mod term_query;
