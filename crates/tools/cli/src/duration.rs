//! Go's durations: `300ms`, `5s`, `1m30s`, `2h45m`.

use std::time::Duration;

/// Parses a duration. Returns `None` for negative or invalid ones.
pub fn parse(text: &str) -> Option<Duration> {
    let nanos = mainstay_types::number::parse_duration(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_gos() {
        assert_eq!(parse("1m30s"), Some(Duration::from_secs(90)));
        assert_eq!(parse("1.5h"), Some(Duration::from_secs(5400)));
        assert_eq!(parse("250ms"), Some(Duration::from_millis(250)));
        assert_eq!(parse("5"), None);
        assert_eq!(parse("-5s"), None);
        assert_eq!(parse("s"), None);
    }
}
