//! Dates of certificates, in seconds since 1970.

use crate::der::{Reader, tag};

const DAY_SECONDS: i64 = 24 * 3600;

/// Parses a `UTCTime` or a `GeneralizedTime`. As in Go, a `UTCTime` may lack its seconds, and both
/// may have an offset instead of the `Z`.
pub(crate) fn read(from: &mut Reader<'_>) -> Option<i64> {
    let element = from.any()?;
    let (text, year_digits) = match element.tag {
        tag::UTC_TIME => (element.content, 2),
        tag::GENERALIZED_TIME => (element.content, 4),
        _ => return None,
    };
    let count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, zone) = text.split_at(count);
    let has_seconds = digits.len() == year_digits + 10;
    let lacks_seconds = element.tag == tag::UTC_TIME && digits.len() == year_digits + 8;
    if !has_seconds && !lacks_seconds {
        return None;
    }
    let number =
        |digits: &[u8]| digits.iter().fold(0, |sum, byte| sum * 10 + i64::from(byte - b'0'));
    let mut year = number(&digits[..year_digits]);
    if element.tag == tag::UTC_TIME {
        // RFC 5280, 4.1.2.5.1.
        year += if year >= 50 { 1900 } else { 2000 };
    }
    let mut parts = digits[year_digits..].chunks(2).map(number);
    let mut next = || parts.next().unwrap_or(0);
    let (month, day, hour, minute, second) = (next(), next(), next(), next(), next());
    let exists = (1..=12).contains(&month)
        && (1..=days_of(year, month)).contains(&day)
        && hour < 24
        && minute < 60
        && second < 60;
    let local = days_until(year, month, day) * DAY_SECONDS + hour * 3600 + minute * 60 + second;
    exists.then_some(local - offset(zone)?)
}

/// Returns by how many seconds a zone is ahead of UTC. An offset of zero must be written as `Z`.
fn offset(zone: &[u8]) -> Option<i64> {
    let (sign, digits) = match zone {
        b"Z" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    if digits.len() != 4 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let two = |at: usize| i64::from(digits[at] - b'0') * 10 + i64::from(digits[at + 1] - b'0');
    let (hours, minutes) = (two(0), two(2));
    let exists = hours <= 24 && minutes < 60 && hours + minutes > 0;
    exists.then_some(sign * (hours * 3600 + minutes * 60))
}

fn days_of(year: i64, month: i64) -> i64 {
    match month {
        4 | 6 | 9 | 11 => 30,
        2 if year % 4 == 0 && (year % 100 != 0 || year % 400 == 0) => 29,
        2 => 28,
        _ => 31,
    }
}

/// Returns the days from 1970-01-01 to a date of the Gregorian calendar. Years begin in March here,
/// so that the leap day is their last day.
fn days_until(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leaps = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    365 * year + leaps + (153 * month + 2) / 5 + day - 1 - 719_468
}

/// Formats a time in seconds since 1970 as in RFC 3339.
pub(crate) fn format_rfc3339(seconds: i64) -> String {
    let (days, rest) = (seconds.div_euclid(DAY_SECONDS), seconds.rem_euclid(DAY_SECONDS));
    // Estimates the year from its average length, and then corrects it by one.
    let guess = 1970 + (days * 400).div_euclid(146_097);
    let year = if days_until(guess + 1, 1, 1) <= days {
        guess + 1
    } else if days_until(guess, 1, 1) > days {
        guess - 1
    } else {
        guess
    };
    let month = (2..=12).rev().find(|month| days_until(year, *month, 1) <= days).unwrap_or(1);
    let day = days - days_until(year, month, 1) + 1;
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(tag: u8, text: &str) -> Option<i64> {
        let mut der = vec![tag, u8::try_from(text.len()).unwrap()];
        der.extend(text.as_bytes());
        read(&mut Reader(&der))
    }

    #[test]
    fn dates_are_read_as_go_reads_them() {
        let utc = |text| time(tag::UTC_TIME, text);
        assert_eq!(utc("700101000000Z"), Some(0));
        assert_eq!(utc("491231235959Z"), Some(2_524_607_999));
        assert_eq!(utc("500101000000Z"), Some(-631_152_000));
        assert_eq!(utc("7001010001Z"), Some(60));
        assert_eq!(utc("700101010000+0100"), Some(0));
        let general = |text| time(tag::GENERALIZED_TIME, text);
        assert_eq!(general("20000229120000Z"), Some(951_825_600));
        assert_eq!(general("20261223055241Z"), Some(1_798_005_161));
        for wrong in ["", "700101000000", "700101000000+0000", "700001000000Z", "700230000000Z"] {
            assert_eq!(utc(wrong), None, "{wrong}");
        }
        for wrong in ["19000229000000Z", "200001010000Z", "20000101000060Z", "20000101000000.5Z"] {
            assert_eq!(general(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn dates_are_shown_as_they_are() {
        for seconds in (-3_000_000_000..9_000_000_000_i64).step_by(7_654_321) {
            let text: String =
                format_rfc3339(seconds).chars().filter(char::is_ascii_alphanumeric).collect();
            let text = text.replace('T', "");
            assert_eq!(time(tag::GENERALIZED_TIME, &text), Some(seconds), "{text}");
        }
    }
}
