//! Parsers for numbers, with the rules and errors of Go's strconv.

use std::num::IntErrorKind as Kind;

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
    let (digits, radix) = based(text);
    parse_int(digits, radix).or_else(|_| parse_int(text, 10))
}

/// Parses the value of an unsigned flag, which may have one of Go's base prefixes.
pub fn parse_flag_uint(text: &str) -> Result<u64, NumberError> {
    let (digits, radix) = based(text);
    parse_uint(digits, radix).or_else(|_| parse_uint(text, 10))
}

fn based(text: &str) -> (&str, u32) {
    match text.get(..2) {
        Some("0x" | "0X") => (&text[2..], 16),
        Some("0o" | "0O") => (&text[2..], 8),
        Some("0b" | "0B") => (&text[2..], 2),
        _ => (text, 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_gos() {
        assert_eq!(parse_flag_int("0x10"), Ok(16));
        assert_eq!(parse_flag_uint("18446744073709551615"), Ok(u64::MAX));
        let error = parse_flag_uint("18446744073709551616").expect_err("too large");
        let want = "strconv.ParseUint: parsing \"18446744073709551616\": value out of range";
        assert_eq!(error.to_string(), want);
        assert!(parse_flag_uint("-1").is_err() && parse_flag_int("x").is_err());
    }
}
