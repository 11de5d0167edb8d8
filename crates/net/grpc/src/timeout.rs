//! Encoding and decoding of `grpc-timeout`: up to eight digits and a unit (gRPC over HTTP/2).

use std::time::Duration;

use http::HeaderValue;

/// A malformed `grpc-timeout` header. Each variant holds its value, and the messages match grpc-go.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeoutError {
    /// It lacks the digits or the unit.
    #[error("transport: timeout string is too short: {0:?}")]
    TooShort(String),
    /// It has more than eight digits.
    #[error("transport: timeout string is too long: {0:?}")]
    TooLong(String),
    /// Its last character is not a unit.
    #[error("transport: timeout unit is not recognized: {0:?}")]
    InvalidUnit(String),
    /// Another character is not a digit.
    #[error("strconv.ParseUint: parsing {0:?}: invalid syntax")]
    InvalidDigits(String),
}

/// Encodes a timeout, rounded up to milliseconds, or to a larger unit if it needs too many digits.
pub fn encode(timeout: Duration) -> HeaderValue {
    const COUNT_MAX: u128 = 99_999_999;

    let milliseconds = timeout.as_nanos().div_ceil(1_000_000);
    let text = if milliseconds <= COUNT_MAX {
        format!("{milliseconds}m")
    } else {
        format!("{}M", milliseconds.div_ceil(60_000).min(COUNT_MAX))
    };
    HeaderValue::from_str(&text).expect("digits and a letter are a valid header")
}

/// Parses the value of a `grpc-timeout` header.
///
/// # Errors
/// Fails unless the value consists of one to eight digits followed by a valid unit.
pub fn parse(text: &[u8]) -> Result<Duration, TimeoutError> {
    let header_text = || String::from_utf8_lossy(text).into_owned();
    let Some((unit, digits)) = text.split_last() else {
        return Err(TimeoutError::TooShort(header_text()));
    };
    if digits.is_empty() {
        return Err(TimeoutError::TooShort(header_text()));
    }
    if digits.len() > 8 {
        return Err(TimeoutError::TooLong(header_text()));
    }

    let nanos_per_unit: u64 = match unit {
        b'H' => 3_600_000_000_000,
        b'M' => 60_000_000_000,
        b'S' => 1_000_000_000,
        b'm' => 1_000_000,
        b'u' => 1_000,
        b'n' => 1,
        _ => return Err(TimeoutError::InvalidUnit(header_text())),
    };

    let mut unit_count = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return Err(TimeoutError::InvalidDigits(header_text()));
        }
        unit_count = unit_count * 10 + u64::from(digit - b'0');
    }

    // The largest timeouts overflow `u64` nanoseconds, so saturate at about 580 years.
    Ok(Duration::from_nanos(unit_count.saturating_mul(nanos_per_unit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_timeout_is_rounded_up_and_has_at_most_eight_digits() {
        assert_eq!(encode(Duration::from_micros(1_001)), "2m");
        assert_eq!(encode(Duration::from_secs(100_000)), "1667M");
        assert_eq!(encode(Duration::MAX), "99999999M");
    }

    #[test]
    fn grpc_timeout_parses_units_and_saturates_on_overflow() {
        assert_eq!(parse(b"5S"), Ok(Duration::from_secs(5)));
        assert_eq!(parse(b"250m"), Ok(Duration::from_millis(250)));
        assert_eq!(parse(b"7u"), Ok(Duration::from_micros(7)));
        assert_eq!(parse(b"0n"), Ok(Duration::ZERO));
        assert_eq!(parse(b"99999999H"), Ok(Duration::from_nanos(u64::MAX)));
    }

    #[test]
    fn grpc_timeout_rejects_malformed_values() {
        for invalid_header in [&b""[..], b"S", b"123456789S", b"5", b"5s", b"-5S", b"5 S"] {
            assert!(parse(invalid_header).is_err(), "{invalid_header:?}");
        }
    }
}
