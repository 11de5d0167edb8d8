//! Reads the wall clock and formats timestamps.

/// Returns the current wall clock time as a duration since the Unix epoch.
pub(crate) fn unix_time_now() -> std::time::Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// Formats a time since the epoch as RFC 3339 in UTC, with nanoseconds.
pub(crate) fn format_rfc3339(since_epoch: std::time::Duration) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH.checked_add(since_epoch);
    format!("{:.9}", time.unwrap_or(jiff::Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::format_rfc3339;

    #[test]
    fn format_rfc3339_matches_known_timestamps() {
        assert_eq!(format_rfc3339(Duration::ZERO), "1970-01-01T00:00:00.000000000Z");
        let leap_day = Duration::new(951_782_400, 5);
        assert_eq!(format_rfc3339(leap_day), "2000-02-29T00:00:00.000000005Z");
        assert_eq!(
            format_rfc3339(Duration::from_secs(1_795_247_999)),
            "2026-11-21T07:59:59.000000000Z"
        );
    }
}
