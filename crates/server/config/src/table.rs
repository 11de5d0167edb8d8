//! The table of all flags, which the parsers, help, docs and error messages use.
//!
//! A flag without a row does not exist. The rows are in `table/rows.rs`, in the order of `etcd
//! --help`. Renamed names of flags are in `old.rs`.

mod extensions;
mod rows;

/// Type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A boolean with the words of Go's `ParseBool`. On the command line, a value needs `=`.
    Bool,
    /// Any text.
    Text,
    /// Comma-separated words, in their order.
    Words,
    /// Comma-separated words, sorted and without duplicates.
    WordSet,
    /// Comma-separated URLs, sorted and without duplicates. See [`crate::Url`].
    Urls,
    /// `*`, or at least one URL like in [`Kind::Urls`].
    Origins,
    /// 64-bit unsigned number, with an optional base prefix (`0x10`, `0o17`, `1_000`).
    Uint,
    /// 32-bit unsigned number, with an optional base prefix.
    Uint32,
    /// 64-bit signed number, with an optional base prefix.
    Int,
    /// A Go duration (`1m30s`). In a configuration file, a whole number of nanoseconds.
    Duration,
    /// One word of a closed list.
    Choice(&'static [&'static str]),
    /// `Name=bool,...`; see [`crate::Gates`].
    Gates,
}

/// Effect of a flag in this release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The flag works.
    Works,
    /// Accepted without an effect, because the feature does not exist here. A value other than the
    /// default causes a warning.
    Unsupported,
    /// Accepted without an effect and without a warning, for this reason.
    NotNeeded(&'static str),
    /// Accepted and ignored, as in etcd.
    Ignored,
}

/// A row of the table.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// Name without dashes.
    pub name: &'static str,
    /// Type of the value.
    pub kind: Kind,
    /// Default, written as on the command line.
    pub default: &'static str,
    /// Dotted path in the configuration file. `None` if a file cannot set the flag.
    pub yaml: Option<&'static str>,
    /// Effect in this release.
    pub status: Status,
    /// Description for users, in one or two sentences.
    pub help: &'static str,
}

impl Flag {
    /// Returns the name of the flag's environment variable: `ETCD_`, upper case, `_` for `-`.
    pub fn variable(&self) -> String {
        variable_of(self.name)
    }
}

/// A group of flags with a title, as in `--help`.
#[derive(Debug, Clone, Copy)]
pub struct Section {
    /// Heading.
    pub title: &'static str,
    /// Rows in their order.
    pub flags: &'static [Flag],
}

/// All sections with all flags.
pub const SECTIONS: &[Section] = rows::SECTIONS;

/// Returns the row of `name` (without dashes).
pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// Returns whether only Mainstay has the flag `name`.
pub fn is_extension(name: &str) -> bool {
    extensions::OURS.iter().any(|flag| flag.name == name)
}

/// Returns all rows in their order.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    SECTIONS.iter().flat_map(|section| section.flags)
}

/// Returns the environment variable for the name of a flag.
pub fn variable_of(name: &str) -> String {
    format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Deprecated flags, and the warnings of etcd 3.7 for them. Tools search logs for the first one.
pub const DEPRECATED: &[(&str, &str)] = &[
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
         enforced, ignoring user input.",
    ),
];
