//! Member startup: loads the data directory and repairs damaged files.

pub(crate) mod boot;
pub mod damage_marker;
pub(crate) mod divergence_marker;
pub(crate) mod error;
mod force_new_cluster;
pub(crate) mod log;
mod log_trimmer;
pub(crate) mod lost_log_marker;
pub(crate) mod repair;
#[cfg(test)]
pub(crate) mod test_member;
