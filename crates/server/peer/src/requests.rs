//! Requests to other members that expect a single response, as opposed to streams.

pub(crate) mod client;
pub(crate) mod db_fetch;
pub(crate) mod pipeline;
pub(crate) mod prober;
pub(crate) mod queries;
pub(crate) mod snapshot_sender;
pub(crate) mod term_query;
