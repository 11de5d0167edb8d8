//! Integer parsers that follow the rules and error messages of Go's `strconv`.

use std::num::IntErrorKind;

use mainstay_types::number;

use crate::quote::quote;

/// The error for an invalid or out-of-range integer, formatted like Go's `strconv.NumError`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("strconv.{function}: parsing {}: {reason}", quote(.text.as_bytes()))]
pub struct StrconvError {
    function: &'static str,
    text: String,
    reason: &'static str,
}

impl StrconvError {
    fn new(function: &'static str, text: &str, kind: &IntErrorKind) -> StrconvError {
        let reason = match kind {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        StrconvError { function, text: text.to_owned(), reason }
    }

    fn from_flag_error(
        function: &'static str,
        text: &str,
        error: number::ParseNumberError,
    ) -> StrconvError {
        let kind = match error {
            number::ParseNumberError::Syntax => IntErrorKind::InvalidDigit,
            number::ParseNumberError::Range => IntErrorKind::PosOverflow,
        };
        StrconvError::new(function, text, &kind)
    }
}

/// Parses an integer like Go's `strconv.ParseInt`.
///
/// # Errors
/// Fails if `text` is not an integer in base `radix`, or does not fit in an `i64`.
pub fn parse_int(text: &str, radix: u32) -> Result<i64, StrconvError> {
    i64::from_str_radix(text, radix)
        .map_err(|error| StrconvError::new("ParseInt", text, error.kind()))
}

/// Parses an unsigned integer like Go's `strconv.ParseUint`.
///
/// # Errors
/// Fails if `text` has a sign, is not an integer in base `radix`, or does not fit in a `u64`.
pub fn parse_uint(text: &str, radix: u32) -> Result<u64, StrconvError> {
    // Rust accepts a leading plus sign, but Go does not.
    if text.starts_with('+') {
        return Err(StrconvError::new("ParseUint", text, &IntErrorKind::InvalidDigit));
    }
    u64::from_str_radix(text, radix)
        .map_err(|error| StrconvError::new("ParseUint", text, error.kind()))
}

/// Parses the value of an integer flag, which may have one of Go's base prefixes.
///
/// # Errors
/// Fails if `text` is not an integer, or does not fit in an `i64`.
pub fn parse_flag_int(text: &str) -> Result<i64, StrconvError> {
    number::parse_int(text).map_err(|error| StrconvError::from_flag_error("ParseInt", text, error))
}

/// Parses the value of an unsigned flag, which may have one of Go's base prefixes.
///
/// # Errors
/// Fails if `text` is not an unsigned integer, or does not fit in a `u64`.
pub fn parse_flag_uint(text: &str) -> Result<u64, StrconvError> {
    number::parse_uint(text)
        .map_err(|error| StrconvError::from_flag_error("ParseUint", text, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_flags_follow_go_literal_syntax() {
        for (text, number) in [("0x10", 16), ("-0x10", -16), ("010", 8), ("1_000", 1000), ("0", 0)]
        {
            assert_eq!(parse_flag_int(text), Ok(number));
        }
        assert!(["08", "_1", "1_", "0x-1"].iter().all(|text| parse_flag_int(text).is_err()));
        assert!(parse_flag_int("x").is_err());
    }

    #[test]
    fn unsigned_flags_reject_values_outside_u64_range() {
        assert_eq!(parse_flag_uint("18446744073709551615"), Ok(u64::MAX));
        let error = parse_flag_uint("18446744073709551616").expect_err("too large");
        let expected_message =
            "strconv.ParseUint: parsing \"18446744073709551616\": value out of range";
        assert_eq!(error.to_string(), expected_message);
        assert!(parse_flag_uint("-1").is_err());
    }
}
