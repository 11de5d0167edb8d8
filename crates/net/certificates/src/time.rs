//! Dates of certificates, in seconds since 1970.

use der::asn1::AnyRef;
use der::{Choice, Decode, Reader, Tag, Tagged};
use jiff::SignedDuration;
use jiff::civil::DateTime;

/// A `Timestamp` would end before the 31st of December 9999, which means "never" in certificates.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// A `UTCTime` or a `GeneralizedTime`. The types of `der` refuse years before 1970, and two forms
/// that Go accepts: a `UTCTime` without seconds, and an offset instead of the `Z`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Date(pub(crate) i64);

impl<'a> Decode<'a> for Date {
    type Error = der::Error;

    fn decode<R: Reader<'a>>(reader: &mut R) -> der::Result<Date> {
        let any = AnyRef::decode(reader)?;
        seconds(any.tag(), any.value()).map(Date).ok_or_else(|| any.tag().value_error().into())
    }
}

impl Choice<'_> for Date {
    fn can_decode(tag: Tag) -> bool {
        matches!(tag, Tag::UtcTime | Tag::GeneralizedTime)
    }
}

impl Tagged for Date {
    fn tag(&self) -> Tag {
        Tag::GeneralizedTime
    }
}

fn seconds(tag: Tag, text: &[u8]) -> Option<i64> {
    let (digits, zone) = text.split_at(text.iter().take_while(|b| b.is_ascii_digit()).count());
    let pair = |pair: &[u8]| pair.iter().fold(0, |sum, byte| sum * 10 + (byte - b'0') as i8);
    let mut pairs = digits.chunks(2).map(pair);
    let mut next = || pairs.next().unwrap_or(0);
    let year = match (tag, digits.len()) {
        // RFC 5280, 4.1.2.5.1.
        (Tag::UtcTime, 10 | 12) => 1950 + (i16::from(next()) + 50) % 100,
        (Tag::GeneralizedTime, 14) => 100 * i16::from(next()) + i16::from(next()),
        _ => return None,
    };
    let local = DateTime::new(year, next(), next(), next(), next(), next(), 0).ok()?;
    Some(local.duration_since(EPOCH).as_secs() - offset(zone)?)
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
    let hours = two(0);
    let minutes = two(2);
    let exists = hours <= 24 && minutes < 60 && hours + minutes > 0;
    exists.then_some(sign * (hours * 3600 + minutes * 60))
}

/// Formats a time in seconds since 1970 as in RFC 3339.
pub(crate) fn format_rfc3339(seconds: i64) -> String {
    format!("{}Z", EPOCH.saturating_add(SignedDuration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(tag: Tag, text: &str) -> Option<i64> {
        seconds(tag, text.as_bytes())
    }

    #[test]
    fn dates_are_read_as_go_reads_them() {
        let utc = |text| time(Tag::UtcTime, text);
        assert_eq!(utc("700101000000Z"), Some(0));
        assert_eq!(utc("491231235959Z"), Some(2_524_607_999));
        assert_eq!(utc("500101000000Z"), Some(-631_152_000));
        assert_eq!(utc("7001010001Z"), Some(60));
        assert_eq!(utc("700101010000+0100"), Some(0));
        let general = |text| time(Tag::GeneralizedTime, text);
        assert_eq!(general("20000229120000Z"), Some(951_825_600));
        assert_eq!(general("20261223055241Z"), Some(1_798_005_161));
        assert_eq!(general("99991231235959Z"), Some(253_402_300_799));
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
            assert_eq!(time(Tag::GeneralizedTime, &text), Some(seconds), "{text}");
        }
    }
}
