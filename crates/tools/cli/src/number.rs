//! Parsers for numbers, with the rules and errors of Go's strconv.

use std::num::IntErrorKind as Kind;

use mainstay_types::number;

use crate::quote::quote;

/// A text that is no number of the wanted type.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("strconv.{function}: parsing {}: {why}", quote(.text.as_bytes()))]
pub struct NumberError {
    function: &'static str,
    text: String,
    why: &'static str,
}

impl NumberError {
    fn new(function: &'static str, text: &str, kind: &Kind) -> NumberError {
        let why = match kind {
            Kind::PosOverflow | Kind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        NumberError { function, text: text.to_owned(), why }
    }

    fn from_flag(function: &'static str, text: &str, error: number::NumberError) -> NumberError {
        let kind = match error {
            number::NumberError::Syntax => Kind::InvalidDigit,
            number::NumberError::Range => Kind::PosOverflow,
        };
        NumberError::new(function, text, &kind)
    }
}

/// Parses an integer like Go's `strconv.ParseInt`.
pub fn parse_int(text: &str, radix: u32) -> Result<i64, NumberError> {
    i64::from_str_radix(text, radix).map_err(|e| NumberError::new("ParseInt", text, e.kind()))
}

/// Parses an unsigned integer like Go's `strconv.ParseUint`.
pub fn parse_uint(text: &str, radix: u32) -> Result<u64, NumberError> {
    if text.starts_with('+') {
        return Err(NumberError::new("ParseUint", text, &Kind::InvalidDigit));
    }
    u64::from_str_radix(text, radix).map_err(|e| NumberError::new("ParseUint", text, e.kind()))
}

/// Parses the value of an integer flag, which may have one of Go's base prefixes.
pub fn parse_flag_int(text: &str) -> Result<i64, NumberError> {
    number::parse_int(text).map_err(|error| NumberError::from_flag("ParseInt", text, error))
}

/// Parses the value of an unsigned flag, which may have one of Go's base prefixes.
pub fn parse_flag_uint(text: &str) -> Result<u64, NumberError> {
    number::parse_uint(text).map_err(|error| NumberError::from_flag("ParseUint", text, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_gos() {
        for (text, number) in [("0x10", 16), ("-0x10", -16), ("010", 8), ("1_000", 1000), ("0", 0)]
        {
            assert_eq!(parse_flag_int(text), Ok(number));
        }
        assert!(["08", "_1", "1_", "0x-1"].iter().all(|text| parse_flag_int(text).is_err()));
        assert_eq!(parse_flag_uint("18446744073709551615"), Ok(u64::MAX));
        let error = parse_flag_uint("18446744073709551616").expect_err("too large");
        let want = "strconv.ParseUint: parsing \"18446744073709551616\": value out of range";
        assert_eq!(error.to_string(), want);
        assert!(parse_flag_uint("-1").is_err() && parse_flag_int("x").is_err());
    }
}
