//! Parsers for numbers, booleans and durations, with the rules of Go's `strconv`, `flag` and `time`
//! packages.

use std::time::Duration;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// An error from parsing a number. The messages match Go's `flag` package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseNumberError {
    /// The text is not a number.
    #[error("parse error")]
    Syntax,
    /// The number is too large for its type.
    #[error("value out of range")]
    Range,
}

/// Parses a boolean like Go's `ParseBool`.
///
/// # Errors
/// Returns `Syntax` if Go does not accept the spelling.
pub fn parse_bool(text: &str) -> Result<bool, ParseNumberError> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err(ParseNumberError::Syntax),
    }
}

/// Parses a number like Go's `ParseUint(text, 0, 64)`, with the prefixes `0x`, `0o`, `0b` and `0`,
/// and `_` between digits.
///
/// # Errors
/// Returns `Syntax` for malformed input, and `Range` if the value overflows a `u64`.
pub fn parse_uint(text: &str) -> Result<u64, ParseNumberError> {
    let lowercase_text = text.to_ascii_lowercase();
    let (radix, digits, has_prefix) = match lowercase_text.as_bytes() {
        [b'0', b'x', ..] => (16, &lowercase_text[2..], true),
        [b'0', b'o', ..] => (8, &lowercase_text[2..], true),
        [b'0', b'b', ..] => (2, &lowercase_text[2..], true),
        [b'0', _, ..] => (8, &lowercase_text[1..], true),
        _ => (10, lowercase_text.as_str(), false),
    };

    let mut value: u64 = 0;
    // An underscore is valid after a digit and after a prefix.
    let mut is_after_digit = has_prefix;
    let mut has_digits = false;
    let mut has_overflowed = false;
    for c in digits.chars() {
        if c == '_' {
            if !is_after_digit {
                return Err(ParseNumberError::Syntax);
            }
            is_after_digit = false;
            continue;
        }

        let digit = c.to_digit(radix).ok_or(ParseNumberError::Syntax)?;
        is_after_digit = true;
        has_digits = true;
        match value.checked_mul(u64::from(radix)).and_then(|v| v.checked_add(u64::from(digit))) {
            Some(next_value) => value = next_value,
            None => has_overflowed = true,
        }
    }
    if !has_digits || !is_after_digit {
        return Err(ParseNumberError::Syntax);
    }
    if has_overflowed {
        return Err(ParseNumberError::Range);
    }
    Ok(value)
}

/// Parses a number like Go's `ParseInt(text, 0, 64)`.
///
/// # Errors
/// Returns `Syntax` for malformed input, and `Range` if the value overflows an `i64`.
pub fn parse_int(text: &str) -> Result<i64, ParseNumberError> {
    let (is_negative, rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let magnitude = i128::from(parse_uint(rest)?);
    i64::try_from(if is_negative { -magnitude } else { magnitude })
        .map_err(|_| ParseNumberError::Range)
}

/// Parses a duration like Go's `time.ParseDuration`, in nanoseconds: `1h2m3.5s`, `-1ms`, `0`.
///
/// # Errors
/// Returns `Syntax` for malformed input, and `Range` if the nanoseconds overflow an `i64`.
pub fn parse_duration(text: &str) -> Result<i64, ParseNumberError> {
    let (is_negative, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(ParseNumberError::Syntax);
    }

    let mut total_nanos: i128 = 0;
    while !rest.is_empty() {
        let (integer, suffix) = split_leading_digits(rest);
        let (fraction, suffix) = match suffix.strip_prefix('.') {
            Some(suffix) => split_leading_digits(suffix),
            None => ("", suffix),
        };
        if integer.is_empty() && fraction.is_empty() {
            return Err(ParseNumberError::Syntax);
        }

        let unit_len =
            suffix.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(suffix.len());
        let unit = unit_nanos(&suffix[..unit_len]).ok_or(ParseNumberError::Syntax)?;
        rest = &suffix[unit_len..];

        total_nanos += decimal_to_nanos(integer, fraction, unit)?;
        if total_nanos > i128::from(i64::MAX) + i128::from(is_negative) {
            return Err(ParseNumberError::Range);
        }
    }

    i64::try_from(if is_negative { -total_nanos } else { total_nanos })
        .map_err(|_| ParseNumberError::Range)
}

/// Formats a duration like Go's `Duration.String`: `1m30s`, `100ms`, `0s`.
pub fn format_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let magnitude = Duration::from_nanos(nanos.unsigned_abs());
    format!("{sign}{}", crate::format_duration(magnitude))
}

/// Formats a [`Duration`] with [`format_duration`], saturating at about 292 years.
pub fn format_std_duration(duration: Duration) -> String {
    format_duration(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

fn split_leading_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Multiplies `integer.fraction` by `unit`, which is in nanoseconds. Ignores fractional digits
/// after the 18th, which amount to less than a nanosecond.
fn decimal_to_nanos(integer: &str, fraction: &str, unit: i128) -> Result<i128, ParseNumberError> {
    let mut value: i128 = 0;
    for digit in integer.bytes() {
        value = value * 10 + i128::from(digit - b'0');
        // `i64::MAX + 1` is allowed because its negation is `i64::MIN`.
        if value > i128::from(i64::MAX) + 1 {
            return Err(ParseNumberError::Range);
        }
    }

    let mut numerator = 0_i128;
    let mut denominator = 1_i128;
    for digit in fraction.bytes().take(18) {
        numerator = numerator * 10 + i128::from(digit - b'0');
        denominator *= 10;
    }
    Ok(value * unit + numerator * unit / denominator)
}

fn unit_nanos(name: &str) -> Option<i128> {
    Some(match name {
        "ns" => 1,
        // Go accepts both characters for micro: U+00B5 and U+03BC.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => i128::from(NANOS_PER_SECOND),
        "m" => 60 * i128::from(NANOS_PER_SECOND),
        "h" => 3600 * i128::from(NANOS_PER_SECOND),
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
