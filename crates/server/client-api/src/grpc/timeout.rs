//! Decoding of `grpc-timeout`: up to eight digits and a unit (gRPC over HTTP/2).

use std::time::Duration;

/// A malformed `grpc-timeout` header. Each variant holds its value, and the messages match grpc-go.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TimeoutError {
    #[error("transport: timeout string is too short: {0:?}")]
    TooShort(String),
    #[error("transport: timeout string is too long: {0:?}")]
    TooLong(String),
    #[error("transport: timeout unit is not recognized: {0:?}")]
    InvalidUnit(String),
    #[error("strconv.ParseUint: parsing {0:?}: invalid syntax")]
    InvalidDigits(String),
}

/// Parses the value of a `grpc-timeout` header.
///
/// # Errors
/// Fails unless the value consists of one to eight digits followed by a valid unit.
pub(crate) fn parse(text: &[u8]) -> Result<Duration, TimeoutError> {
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
