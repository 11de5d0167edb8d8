//! Conversion between certificate dates and Unix seconds.

use der::asn1::AnyRef;
use der::{Choice, Decode, Reader, Tag, Tagged};
use jiff::SignedDuration;
use jiff::civil::DateTime;

/// The Unix epoch as a civil time. `jiff::Timestamp` cannot represent 31 December 9999, which
/// certificates use to mean "never expires".
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The time span during which a certificate or a revocation list is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    /// Start of the period, in Unix seconds.
    pub not_before: i64,
    /// End of the period, in Unix seconds.
    pub not_after: i64,
}

/// A `UTCTime` or `GeneralizedTime`, in Unix seconds. The types in `der` reject years before 1970,
/// and two forms that Go accepts: a `UTCTime` without seconds, and an offset in place of the `Z`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CertificateTime(pub(crate) i64);

impl<'a> Decode<'a> for CertificateTime {
    type Error = der::Error;

    fn decode<R: Reader<'a>>(reader: &mut R) -> der::Result<CertificateTime> {
        let element = AnyRef::decode(reader)?;
        parse_unix_seconds(element.tag(), element.value())
            .map(CertificateTime)
            .ok_or_else(|| element.tag().value_error().into())
    }
}

impl Choice<'_> for CertificateTime {
    fn can_decode(tag: Tag) -> bool {
        matches!(tag, Tag::UtcTime | Tag::GeneralizedTime)
    }
}

impl Tagged for CertificateTime {
    fn tag(&self) -> Tag {
        Tag::GeneralizedTime
    }
}

fn parse_unix_seconds(tag: Tag, text: &[u8]) -> Option<i64> {
    let digit_count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (digits, zone) = text.split_at(digit_count);
    let parse_two_digits =
        |pair: &[u8]| pair.iter().fold(0, |sum, byte| sum * 10 + (byte - b'0') as i8);
    let mut fields = digits.chunks(2).map(parse_two_digits);
    let mut next_field = || fields.next().unwrap_or(0);

    let year = match (tag, digits.len()) {
        // Two-digit years range from 1950 to 2049 (RFC 5280, 4.1.2.5.1).
        (Tag::UtcTime, 10 | 12) => 1950 + (i16::from(next_field()) + 50) % 100,
        (Tag::GeneralizedTime, 14) => 100 * i16::from(next_field()) + i16::from(next_field()),
        _ => return None,
    };
    let month = next_field();
    let day = next_field();
    let hour = next_field();
    let minute = next_field();
    let second = next_field();

    let local_time = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
    Some(local_time.duration_since(EPOCH).as_secs() - parse_utc_offset(zone)?)
}

/// Returns the zone's offset from UTC in seconds. An offset of zero must be written as `Z`.
fn parse_utc_offset(zone: &[u8]) -> Option<i64> {
    let (sign, digits) = match zone {
        b"Z" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    if digits.len() != 4 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let parse_two_digits =
        |index: usize| i64::from(digits[index] - b'0') * 10 + i64::from(digits[index + 1] - b'0');
    let hours = parse_two_digits(0);
    let minutes = parse_two_digits(2);
    let is_valid = hours <= 24 && minutes < 60 && hours + minutes > 0;
    is_valid.then_some(sign * (hours * 3600 + minutes * 60))
}

/// Formats Unix seconds as an RFC 3339 timestamp.
pub(crate) fn format_rfc3339(seconds: i64) -> String {
    format!("{}Z", EPOCH.saturating_add(SignedDuration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_date(tag: Tag, text: &str) -> Option<i64> {
        parse_unix_seconds(tag, text.as_bytes())
    }

    #[test]
    fn certificate_date_parsing_matches_go() {
        let parse_utc_time = |text| parse_date(Tag::UtcTime, text);
        assert_eq!(parse_utc_time("700101000000Z"), Some(0));
        assert_eq!(parse_utc_time("491231235959Z"), Some(2_524_607_999));
        assert_eq!(parse_utc_time("500101000000Z"), Some(-631_152_000));
        assert_eq!(parse_utc_time("7001010001Z"), Some(60));
        assert_eq!(parse_utc_time("700101010000+0100"), Some(0));

        let parse_generalized_time = |text| parse_date(Tag::GeneralizedTime, text);
        assert_eq!(parse_generalized_time("20000229120000Z"), Some(951_825_600));
        assert_eq!(parse_generalized_time("20261223055241Z"), Some(1_798_005_161));
        assert_eq!(parse_generalized_time("99991231235959Z"), Some(253_402_300_799));

        for invalid_date in
            ["", "700101000000", "700101000000+0000", "700001000000Z", "700230000000Z"]
        {
            assert_eq!(parse_utc_time(invalid_date), None, "{invalid_date}");
        }
        for invalid_date in
            ["19000229000000Z", "200001010000Z", "20000101000060Z", "20000101000000.5Z"]
        {
            assert_eq!(parse_generalized_time(invalid_date), None, "{invalid_date}");
        }
    }

    #[test]
    fn format_rfc3339_round_trips_through_date_parser() {
        for seconds in (-3_000_000_000..9_000_000_000_i64).step_by(7_654_321) {
            let compact_date: String =
                format_rfc3339(seconds).chars().filter(char::is_ascii_alphanumeric).collect();
            let text = compact_date.replace('T', "");
            assert_eq!(parse_date(Tag::GeneralizedTime, &text), Some(seconds), "{text}");
        }
    }
}
