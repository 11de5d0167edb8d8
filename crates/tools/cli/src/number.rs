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
    parse_int(&digits, radix).map_err(|error| NumberError { text: text.to_owned(), ..error })
}

/// Parses the value of an unsigned flag, which may have one of Go's base prefixes.
pub fn parse_flag_uint(text: &str) -> Result<u64, NumberError> {
    let (digits, radix) = based(text);
    parse_uint(&digits, radix).map_err(|error| NumberError { text: text.to_owned(), ..error })
}

/// Returns sign and digits of a number in Go's syntax, and its base. A leading 0 means octal.
fn based(text: &str) -> (String, u32) {
    let (sign, number) = text.split_at(usize::from(text.starts_with(['+', '-'])));
    let (digits, radix) = match number.get(..2) {
        Some("0x" | "0X") => (&number[2..], 16),
        Some("0o" | "0O") => (&number[2..], 8),
        Some("0b" | "0B") => (&number[2..], 2),
        _ => (number, if number.starts_with('0') { 8 } else { 10 }),
    };
    if number.split('_').any(str::is_empty) || digits.starts_with(['+', '-']) {
        return (text.to_owned(), 10);
    }
    (format!("{sign}{}", digits.replace('_', "")), radix)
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
