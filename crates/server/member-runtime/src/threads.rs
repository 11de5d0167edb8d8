//! Threading infrastructure: queues, workers, the read pool, the stop signal and the watchdog.

pub(crate) mod part;
pub(crate) mod queue;
pub(crate) mod queue_counter;
pub(crate) mod read_pool;
pub(crate) mod stop;
pub(crate) mod watchdog;
pub(crate) mod workers;
