//! The value of `--prefix-quota`.

/// Limit on the total size of the live keys and values under a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixQuota {
    /// The key prefix. Never empty.
    pub prefix: String,
    /// Total size in bytes at which new keys are rejected.
    pub bytes: u64,
}

const SIZE_UNITS: [(&str, u64); 8] = [
    ("", 1),
    ("B", 1),
    ("kB", 1000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];

impl PrefixQuota {
    /// Description of the syntax, for error messages.
    pub const SYNTAX: &str = "a list of PREFIX=SIZE, such as /registry/events/=1GiB,/jobs/=50MB";

    /// Parses a possibly empty list of `PREFIX=SIZE` entries. Returns `None` if it is malformed.
    pub fn parse_list(text: &str) -> Option<Vec<PrefixQuota>> {
        let parse_entry = |entry: &str| {
            let (prefix, size) = entry.rsplit_once('=').filter(|(prefix, _)| !prefix.is_empty())?;
            let digit_count = size.bytes().take_while(u8::is_ascii_digit).count();
            let (number, unit) = size.split_at(digit_count);
            let (_, unit_bytes) =
                SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
            Some(PrefixQuota {
                prefix: prefix.to_owned(),
                bytes: number.parse::<u64>().ok()?.checked_mul(*unit_bytes)?,
            })
        };
        text.split_terminator(',').map(parse_entry).collect()
    }
}
