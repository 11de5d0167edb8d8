//! Threading infrastructure: parts, the read pool, the stop signal and the watchdog.

pub(crate) mod disk_threads;
pub(crate) mod jobs;
pub(crate) mod part;
pub(crate) mod queue_counter;
pub(crate) mod read_pool;
pub(crate) mod stop;
pub(crate) mod watchdog;
