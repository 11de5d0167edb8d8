//! Fits the member's queues and its log in memory to the memory that the process may use.

use mainstay_driver::ByteLimits;
use mainstay_types::limits::MEMORY_FOR_FULL_LIMITS_BYTES;

/// Units of `GOMEMLIMIT` (Go, package `runtime`), with their powers of two.
const UNITS: [(&str, u32); 6] =
    [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40), ("B", 0), ("", 0)];

/// Returns the limits for this process. `GOMEMLIMIT` counts too, because manifests of etcd set it.
pub(crate) fn byte_limits() -> ByteLimits {
    let wished = std::env::var("GOMEMLIMIT").ok().and_then(|text| parse_go_limit(&text));
    let memory =
        mainstay_env_os::memory_limit().into_iter().chain(wished).min().unwrap_or(u64::MAX);
    let limits = ByteLimits::for_memory(memory);
    if memory < MEMORY_FOR_FULL_LIMITS_BYTES {
        tracing::info!(
            "memory-limit-bytes" = memory,
            "catch-up-bytes" = limits.catchup,
            "queue-bytes" = limits.backlog,
            "fitted the queues and the log in memory to the memory limit"
        );
    }
    limits
}

/// Returns the bytes of a value of `GOMEMLIMIT`, or `None` for `off` and anything malformed.
fn parse_go_limit(text: &str) -> Option<u64> {
    let (number, shift) =
        UNITS.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))?;
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_go_has_binary_units() {
        let parsed = ["512MiB", "2GiB", "7B", "1000", "off", "1MB", ""].map(parse_go_limit);
        assert_eq!(parsed, [Some(512 << 20), Some(2 << 30), Some(7), Some(1000), None, None, None]);
    }
}
