//! Finds the time that a backup tool or an administrator has put into a file's name.

use std::sync::LazyLock;

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use regex::Regex;

/// A date with an optional time of day, as in `2027-01-04_053946` and `20270104T0539Z`.
const DATE_PATTERN: &str = r"(?x)
    (?:^|[^0-9]) (20[0-9]{2}) [-_.]? ([0-9]{2}) [-_.]? ([0-9]{2})
    (?: [-_.T\ ]? ([0-9]{2}) [-_.:]? ([0-9]{2}) (?: [-_.:]? ([0-9]{2}) (?:\.[0-9]+)? )? (Z)? )?
    (?:[^0-9]|$)";
/// Unix seconds between 2017 and 2033, as in k3s' `etcd-snapshot-node-1799041186`.
const UNIX_TIME_PATTERN: &str = r"(?:^|[^0-9])(1[5-9][0-9]{8})(?:[^0-9]|$)";

/// The time in a name.
pub(crate) struct TimeInName {
    /// The time, with no more precision than the name has, and with a zone only if it has one.
    pub(crate) text: String,
    /// The instant, if the name has a zone.
    pub(crate) timestamp: Option<Timestamp>,
}

pub(crate) fn find_time_in_name(name: &str) -> Option<TimeInName> {
    find_date(name).or_else(|| find_unix_time(name))
}

fn find_date(name: &str) -> Option<TimeInName> {
    static DATE: LazyLock<Regex> = LazyLock::new(|| compile(DATE_PATTERN));
    let groups = DATE.captures(name)?;
    let number = |index| groups.get(index)?.as_str().parse::<i8>().ok();
    let date = Date::new(groups[1].parse().ok()?, number(2)?, number(3)?).ok()?;
    let parse_time = || Time::new(number(4)?, number(5)?, number(6).unwrap_or(0), 0).ok();
    let Some(time) = parse_time() else {
        return Some(TimeInName { text: date.to_string(), timestamp: None });
    };

    let format = if number(6).is_some() { "%H:%M:%S" } else { "%H:%M" };
    let text = format!("{date} {}", time.strftime(format));
    if groups.get(7).is_none() {
        return Some(TimeInName { text, timestamp: None });
    }
    let timestamp = format!("{date}T{time}Z").parse().ok();
    Some(TimeInName { text: format!("{text} UTC"), timestamp })
}

fn find_unix_time(name: &str) -> Option<TimeInName> {
    static UNIX_TIME: LazyLock<Regex> = LazyLock::new(|| compile(UNIX_TIME_PATTERN));
    let timestamp = Timestamp::from_second(UNIX_TIME.captures(name)?[1].parse().ok()?).ok()?;
    let text = timestamp.strftime("%Y-%m-%d %H:%M:%S UTC").to_string();
    Some(TimeInName { text, timestamp: Some(timestamp) })
}

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_has_precision_and_zone_of_name() {
        for (name, expected_text) in [
            ("snapshot_2027-01-04_053946.db", Some("2027-01-04 05:39:46")),
            ("replaced-20270104T054101.732Z", Some("2027-01-04 05:41:01 UTC")),
            ("etcd-2027-01-04T05:39:46Z.db", Some("2027-01-04 05:39:46 UTC")),
            ("etcd1-202701040539.db", Some("2027-01-04 05:39")),
            ("20270104.db", Some("2027-01-04")),
            ("etcd-snapshot-node-1-1799041186", Some("2027-01-04 05:39:46 UTC")),
            ("etcd.db", None),
            ("revision-20279999.db", None),
            ("revision-120270104.db", None),
        ] {
            let text = find_time_in_name(name).map(|time| time.text);
            assert_eq!(text.as_deref(), expected_text, "{name}");
        }
    }
}
