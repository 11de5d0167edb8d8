//! Means of the member's threads: queues, the read pool, and the reason for a stop.

pub(crate) mod part;
pub(crate) mod queue;
pub(crate) mod read_pool;
pub(crate) mod stop;
pub(crate) mod watchdog;
