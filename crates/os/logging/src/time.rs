//! Formats timestamps. All times are in UTC, except in the names of rotated files, which may use
//! local time.

use std::fmt::Write as _;

use jiff::Timestamp;

/// Appends microseconds since the Unix epoch in the form `2006-01-02T15:04:05.000000Z`.
pub fn push_timestamp(out: &mut String, unix_micros: i64) {
    // Writing to a String cannot fail.
    let _ = write!(out, "{:.6}", timestamp(unix_micros));
}

/// Formats a timestamp for the name of a rotated file, in the form `2006-01-02T15-04-05.000`.
pub(crate) fn format_file_timestamp(unix_micros: i64) -> String {
    timestamp(unix_micros).strftime("%Y-%m-%dT%H-%M-%S%.3f").to_string()
}

/// Returns the local time zone's UTC offset at the given time, in microseconds.
pub(crate) fn local_offset_micros(unix_micros: i64) -> i64 {
    let offset = jiff::tz::TimeZone::system().to_offset(timestamp(unix_micros));
    i64::from(offset.seconds()) * 1_000_000
}

fn timestamp(unix_micros: i64) -> Timestamp {
    Timestamp::from_microsecond(unix_micros).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_formatting_handles_leap_years() {
        for (unix_micros, expected) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400_000_001, "2000-02-29T00:00:00.000001Z"),
            (1_709_251_199_999_999, "2024-02-29T23:59:59.999999Z"),
            (1_709_251_200_000_000, "2024-03-01T00:00:00.000000Z"),
            (4_107_542_399_000_000, "2100-02-28T23:59:59.000000Z"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000000Z"),
        ] {
            let mut out = String::new();
            push_timestamp(&mut out, unix_micros);
            assert_eq!(out, expected);
        }

        assert_eq!(format_file_timestamp(951_782_400_012_000), "2000-02-29T00-00-00.012");
    }
}
