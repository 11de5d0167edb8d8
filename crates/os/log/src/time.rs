//! Formats times as text. All times are in UTC, except for names of rotated files, which may
//! contain local time.

use std::fmt::Write as _;

/// Appends a time in microseconds since 1970, in the form `2006-01-02T15:04:05.000000Z`.
pub fn push_timestamp(out: &mut String, micros: i64) {
    let c = civil(micros);
    let (y, mo, d, h, mi, s) = (c.year, c.month, c.day, c.hour, c.minute, c.second);
    let us = c.micros;
    // Writing to a String cannot fail.
    let _ = write!(out, "{y:04}-{mo:02}-{d:02}T{h:02}:{mi:02}:{s:02}.{us:06}Z");
}

/// Returns the time for the name of a rotated file, in the form `2006-01-02T15-04-05.000`.
pub(crate) fn file_stamp(micros: i64) -> String {
    let c = civil(micros);
    let (y, mo, d, h, mi, s) = (c.year, c.month, c.day, c.hour, c.minute, c.second);
    let ms = c.micros / 1000;
    format!("{y:04}-{mo:02}-{d:02}T{h:02}-{mi:02}-{s:02}.{ms:03}")
}

/// Returns by how many microseconds the machine's local time is ahead of UTC at this time.
pub(crate) fn local_offset_micros(micros: i64) -> i64 {
    let Ok(at) = jiff::Timestamp::from_microsecond(micros) else { return 0 };
    i64::from(jiff::tz::TimeZone::system().to_offset(at).seconds()) * 1_000_000
}

struct Civil {
    year: i64,
    month: i64,
    day: i64,
    hour: i64,
    minute: i64,
    second: i64,
    micros: i64,
}

/// Returns the calendar date and time. Computed in eras of 400 years that start in March, so that
/// the leap day is the last day of a year.
fn civil(micros: i64) -> Civil {
    let (days, rest) = (micros.div_euclid(DAY_MICROS), micros.rem_euclid(DAY_MICROS));
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted.div_euclid(146_097), shifted.rem_euclid(146_097));
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let march_month = (5 * day_of_year + 2) / 153;
    let month = if march_month < 10 { march_month + 3 } else { march_month - 9 };
    let seconds = rest / 1_000_000;
    Civil {
        year: era * 400 + year_of_era + i64::from(month <= 2),
        month,
        day: day_of_year - (153 * march_month + 2) / 5 + 1,
        hour: seconds / 3600,
        minute: seconds / 60 % 60,
        second: seconds % 60,
        micros: rest % 1_000_000,
    }
}

const DAY_MICROS: i64 = 86_400_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_fall_where_the_calendar_has_them() {
        for (micros, text) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400_000_001, "2000-02-29T00:00:00.000001Z"),
            (1_709_251_199_999_999, "2024-02-29T23:59:59.999999Z"),
            (1_709_251_200_000_000, "2024-03-01T00:00:00.000000Z"),
            (4_107_542_399_000_000, "2100-02-28T23:59:59.000000Z"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000000Z"),
        ] {
            let mut out = String::new();
            push_timestamp(&mut out, micros);
            assert_eq!(out, text);
        }
        assert_eq!(file_stamp(951_782_400_012_000), "2000-02-29T00-00-00.012");
    }
}
