//! Parsing of durations in Go syntax, such as `300ms`, `5s`, `1m30s` or `2h45m`.

use std::time::Duration;

/// Parses a Go duration. Returns `None` if it is invalid or negative.
pub fn parse(text: &str) -> Option<Duration> {
    let nanos = mainstay_types::number::parse_duration(text).ok()?;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_parser_accepts_only_non_negative_go_durations() {
        assert_eq!(parse("1m30s"), Some(Duration::from_secs(90)));
        assert_eq!(parse("1.5h"), Some(Duration::from_secs(5400)));
        assert_eq!(parse("250ms"), Some(Duration::from_millis(250)));
        assert_eq!(parse("5"), None);
        assert_eq!(parse("-5s"), None);
        assert_eq!(parse("s"), None);
    }
}
