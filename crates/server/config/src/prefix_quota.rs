//! The value of `--prefix-quota`.

/// Limit for the live keys and values below a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixQuota {
    /// Not empty.
    pub prefix: String,
    /// Size from which new keys are refused.
    pub bytes: u64,
}

const UNITS: [(&str, u64); 8] = [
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
    /// The syntax, for error messages.
    pub const FORM: &str = "a list of PREFIX=SIZE, such as /registry/events/=1GiB,/jobs/=50MB";

    /// Returns `None` unless the text has that form, or is empty.
    pub fn parse_list(text: &str) -> Option<Vec<PrefixQuota>> {
        let parse = |item: &str| {
            let (prefix, size) = item.rsplit_once('=').filter(|(prefix, _)| !prefix.is_empty())?;
            let (number, unit) = size.split_at(size.bytes().take_while(u8::is_ascii_digit).count());
            let (_, factor) = UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
            Some(PrefixQuota {
                prefix: prefix.to_owned(),
                bytes: number.parse::<u64>().ok()?.checked_mul(*factor)?,
            })
        };
        text.split_terminator(',').map(parse).collect()
    }
}
