//! Parsers for numbers, booleans and durations, with the rules of Go's `strconv`, `flag` and `time`
//! packages.

use std::time::Duration;

/// Reasons to refuse a number, with the texts of Go's `flag` package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NumberError {
    /// The text is not a number.
    #[error("parse error")]
    Syntax,
    /// The number is too large for its type.
    #[error("value out of range")]
    Range,
}

/// Parses a boolean like Go's `ParseBool`.
pub fn parse_bool(text: &str) -> Result<bool, NumberError> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err(NumberError::Syntax),
    }
}

/// Parses a number like Go's `ParseUint(text, 0, 64)`, with the prefixes `0x`, `0o`, `0b` and `0`,
/// and `_` between digits.
pub fn parse_uint(text: &str) -> Result<u64, NumberError> {
    let lower = text.to_ascii_lowercase();
    let (radix, digits, prefixed) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..], true),
        [b'0', b'o', ..] => (8, &lower[2..], true),
        [b'0', b'b', ..] => (2, &lower[2..], true),
        [b'0', _, ..] => (8, &lower[1..], true),
        _ => (10, lower.as_str(), false),
    };
    let mut value: u64 = 0;
    // An underscore is valid after a digit and after a prefix.
    let mut after_digit = prefixed;
    let mut any = false;
    let mut overflow = false;
    for c in digits.chars() {
        if c == '_' {
            if !after_digit {
                return Err(NumberError::Syntax);
            }
            after_digit = false;
            continue;
        }
        let digit = c.to_digit(radix).ok_or(NumberError::Syntax)?;
        after_digit = true;
        any = true;
        match value.checked_mul(u64::from(radix)).and_then(|v| v.checked_add(u64::from(digit))) {
            Some(next) => value = next,
            None => overflow = true,
        }
    }
    match (any && after_digit, overflow) {
        (false, _) => Err(NumberError::Syntax),
        (true, true) => Err(NumberError::Range),
        (true, false) => Ok(value),
    }
}

/// Parses a number like Go's `ParseInt(text, 0, 64)`.
pub fn parse_int(text: &str) -> Result<i64, NumberError> {
    let (negative, rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let wide = i128::from(parse_uint(rest)?);
    i64::try_from(if negative { -wide } else { wide }).map_err(|_| NumberError::Range)
}

/// Parses a duration like Go's `time.ParseDuration`, in nanoseconds: `1h2m3.5s`, `-1ms`, `0`.
pub fn parse_duration(text: &str) -> Result<i64, NumberError> {
    let (negative, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(NumberError::Syntax);
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (whole, after) = take_digits(rest);
        let (fraction, after) = match after.strip_prefix('.') {
            Some(after) => take_digits(after),
            None => ("", after),
        };
        if whole.is_empty() && fraction.is_empty() {
            return Err(NumberError::Syntax);
        }
        let end = after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len());
        let unit = unit_nanos(&after[..end]).ok_or(NumberError::Syntax)?;
        rest = &after[end..];
        total += scaled(whole, fraction, unit)?;
        if total > i128::from(i64::MAX) + i128::from(negative) {
            return Err(NumberError::Range);
        }
    }
    i64::try_from(if negative { -total } else { total }).map_err(|_| NumberError::Range)
}

/// Formats a duration like Go's `Duration.String`: `1m30s`, `100ms`, `0s`.
pub fn format_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let size = Duration::from_nanos(nanos.unsigned_abs());
    format!("{sign}{}", crate::format_duration(size))
}

/// Formats a [`Duration`] with [`format_duration`]. The maximum is 292 years.
pub fn format_std_duration(duration: Duration) -> String {
    format_duration(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

fn take_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Returns `whole.fraction` times `unit`. Digits after the 18th of a fraction are less than a
/// nanosecond.
fn scaled(whole: &str, fraction: &str, unit: i128) -> Result<i128, NumberError> {
    let mut value: i128 = 0;
    for digit in whole.bytes() {
        value = value * 10 + i128::from(digit - b'0');
        // One more than the maximum is valid, because its negative is the minimum.
        if value > i128::from(i64::MAX) + 1 {
            return Err(NumberError::Range);
        }
    }
    let mut part = 0_i128;
    let mut scale = 1_i128;
    for digit in fraction.bytes().take(18) {
        part = part * 10 + i128::from(digit - b'0');
        scale *= 10;
    }
    Ok(value * unit + part * unit / scale)
}

fn unit_nanos(name: &str) -> Option<i128> {
    Some(match name {
        "ns" => 1,
        // Go accepts both characters for micro: U+00B5 and U+03BC.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => i128::from(NANOS_SECOND),
        "m" => 60 * i128::from(NANOS_SECOND),
        "h" => 3600 * i128::from(NANOS_SECOND),
        _ => return None,
    })
}

const NANOS_SECOND: u64 = 1_000_000_000;

#[cfg(test)]
mod tests;
