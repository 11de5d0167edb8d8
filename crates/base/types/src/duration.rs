//! Formats durations in Go's notation.

use std::time::Duration;

/// Formats a duration as Go does: `1.234567ms`, `2.5s`, `1m30s`.
pub fn format_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0s".into();
    }
    if nanos < 1_000 {
        return format!("{nanos}ns");
    }
    if nanos < 1_000_000 {
        return format!("{}µs", format_decimal(nanos, 1_000));
    }
    if nanos < 1_000_000_000 {
        return format!("{}ms", format_decimal(nanos, 1_000_000));
    }

    let total_minutes = nanos / 60_000_000_000;
    let remainder_nanos = nanos % 60_000_000_000;
    let seconds = format!("{}s", format_decimal(remainder_nanos, 1_000_000_000));
    match (total_minutes / 60, total_minutes % 60) {
        (0, 0) => seconds,
        (0, minutes) => format!("{minutes}m{seconds}"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
    }
}

/// Formats `nanos / unit_nanos` without trailing zeros. `unit_nanos` must be a power of ten.
fn format_decimal(nanos: u128, unit_nanos: u128) -> String {
    let fraction_digits = unit_nanos.ilog10() as usize;
    let text = format!("{}.{:0fraction_digits$}", nanos / unit_nanos, nanos % unit_nanos);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_duration_matches_go() {
        assert_eq!(format_duration(Duration::from_micros(1500)), "1.5ms");
        assert_eq!(format_duration(Duration::from_nanos(12)), "12ns");
        assert_eq!(format_duration(Duration::from_millis(90_500)), "1m30.5s");
        assert_eq!(format_duration(Duration::from_secs(3600)), "1h0m0s");
    }
}
