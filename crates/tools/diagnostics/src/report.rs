//! The form of all reports, and their output as text and as JSON.

use bytes::Bytes;
use mainstay_kube_objects::{printable, printable_text};
use mainstay_proto::mainstaypb as pb;
use mainstay_types::format_bytes;
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr as _;

/// Width of the bar of a share, in characters.
const BAR_WIDTH: usize = 16;
/// A longer cell does not widen its column.
const COLUMN_WIDTH_MAX: usize = 100;

/// The answer to one question.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The answer in short. Like every text here, it needs [`one_line`] before it is shown.
    pub sentence: String,
    /// The details, the most important row first.
    pub table: Table,
    /// What the source lacks, and what to do next.
    pub notes: Vec<String>,
}

/// Rows of cells.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// Headings in lower case.
    pub columns: &'static [&'static str],
    /// Each row has one cell for each column.
    pub rows: Vec<Vec<Cell>>,
}

/// A value with its unit.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell {
    /// The source does not know the value.
    Unknown,
    /// Words.
    Text(String),
    /// A whole key.
    Key(Bytes),
    /// The beginning of keys.
    Prefix(Bytes),
    /// A number of things.
    Count(u64),
    /// A revision, which has no separators so that people can copy it.
    Revision(i64),
    /// A size.
    Bytes(u64),
    /// A change of size.
    Growth(i64),
    /// Events per second.
    Rate(f64),
    /// A duration.
    Micros(u64),
    /// A part of 1.
    Percent(f64),
    /// A part of 1, with a bar.
    Share(f64),
    /// Milliseconds since 1970.
    Time(i64),
    /// The parts of a request's duration.
    Stages(Vec<pb::Stage>),
}

impl<T: Into<Cell>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Cell {
        value.map_or(Cell::Unknown, Into::into)
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Cell {
        if text.is_empty() { Cell::Unknown } else { Cell::Text(text) }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Cell {
        text.to_owned().into()
    }
}

impl Cell {
    /// Returns one harmless line.
    pub fn text(&self) -> String {
        match self {
            Cell::Unknown => "-".to_owned(),
            Cell::Text(text) => one_line(text),
            Cell::Prefix(prefix) if prefix.is_empty() => "(no prefix)".to_owned(),
            Cell::Key(key) | Cell::Prefix(key) => printable(key),
            Cell::Count(number) => count(*number),
            Cell::Revision(revision) => revision.to_string(),
            Cell::Bytes(bytes) => format_bytes(*bytes),
            Cell::Growth(bytes) => format!(
                "{}{}",
                if *bytes < 0 { '-' } else { '+' },
                format_bytes(bytes.unsigned_abs())
            ),
            Cell::Rate(rate) if *rate > 0.0 && *rate < 0.095 => format!("{:.2}", rate.max(0.01)),
            Cell::Rate(rate) if *rate > 0.0 && *rate < 9.95 => format!("{rate:.1}"),
            Cell::Rate(rate) => count(rate.round() as u64),
            Cell::Micros(micros) => duration(*micros),
            Cell::Percent(part) => format!("{:.0} %", part * 100.0),
            Cell::Share(part) => {
                let full = ((part * BAR_WIDTH as f64).round() as usize).min(BAR_WIDTH);
                format!(
                    "{}{} {:>3.0} %",
                    "█".repeat(full),
                    "░".repeat(BAR_WIDTH - full),
                    part * 100.0
                )
            }
            Cell::Time(millis) => time(*millis),
            Cell::Stages(stages) => {
                let total: u64 = stages.iter().map(|it| it.micros).sum();
                let large = stages.iter().filter(|it| it.micros >= total / 10);
                large
                    .map(|it| format!("{} {}", crate::slow::stage_name(it), duration(it.micros)))
                    .collect::<Vec<_>>()
                    .join(", ")
            }
        }
    }

    /// Returns the value by which a column of numbers is sorted, or `None` for words.
    pub fn number(&self) -> Option<f64> {
        match self {
            Cell::Count(it) | Cell::Bytes(it) | Cell::Micros(it) => Some(*it as f64),
            Cell::Revision(it) | Cell::Growth(it) => Some(*it as f64),
            Cell::Rate(it) | Cell::Percent(it) => Some(*it),
            _ => None,
        }
    }

    fn json(&self) -> Value {
        match self {
            Cell::Unknown => Value::Null,
            Cell::Text(text) => json!(text),
            Cell::Key(key) | Cell::Prefix(key) => json!(printable(key)),
            Cell::Count(it) | Cell::Bytes(it) => json!(it),
            Cell::Revision(it) | Cell::Growth(it) => json!(it),
            Cell::Rate(it) | Cell::Percent(it) | Cell::Share(it) => json!(it),
            Cell::Micros(micros) => json!(*micros as f64 / 1e6),
            Cell::Time(millis) => {
                json!(jiff::Timestamp::from_millisecond(*millis).ok().map(|it| it.to_string()))
            }
            Cell::Stages(stages) => stages
                .iter()
                .map(|it| (crate::slow::stage_name(it), it.micros as f64 / 1e6))
                .collect(),
        }
    }
}

impl Table {
    /// Returns whether a column has numbers, which line up at the right.
    pub fn is_numeric(&self, column: usize) -> bool {
        self.rows.iter().any(|row| row[column].number().is_some())
    }

    /// Returns the numbers of the columns in which some row has a value.
    pub fn known_columns(&self) -> Vec<usize> {
        (0..self.columns.len())
            .filter(|at| self.rows.iter().any(|row| row[*at] != Cell::Unknown))
            .collect()
    }

    /// Returns the width that a column needs on a terminal.
    pub fn width(&self, column: usize) -> usize {
        let widths = self.rows.iter().map(|row| row[column].text().width());
        widths.fold(self.columns[column].len(), usize::max).min(COLUMN_WIDTH_MAX)
    }

    /// Returns the headings and the rows, or nothing without rows.
    pub fn lines(&self) -> Vec<String> {
        let layout: Vec<_> = self
            .known_columns()
            .into_iter()
            .map(|at| (at, self.width(at), self.is_numeric(at)))
            .collect();
        let line = |text: &dyn Fn(usize) -> String| {
            let padded = |(at, width, is_numeric): &(usize, usize, bool)| {
                let text = text(*at);
                let gap = " ".repeat(width.saturating_sub(text.width()));
                if *is_numeric { gap + &text } else { text + &gap }
            };
            layout.iter().map(padded).collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };
        let headings = (!layout.is_empty()).then(|| line(&|at| self.heading(at)));
        headings.into_iter().chain(self.rows.iter().map(|row| line(&|at| row[at].text()))).collect()
    }

    /// Returns the heading of a column for a terminal.
    pub fn heading(&self, column: usize) -> String {
        self.columns[column].to_uppercase().replace("/S", "/s")
    }
}

impl Report {
    /// Returns a report without rows.
    pub fn new(sentence: impl Into<String>) -> Report {
        Report { sentence: sentence.into(), ..Report::default() }
    }

    pub(crate) fn with_rows(
        self,
        columns: &'static [&'static str],
        rows: impl IntoIterator<Item = Vec<Cell>>,
    ) -> Report {
        Report { table: Table { columns, rows: rows.into_iter().collect() }, ..self }
    }

    pub(crate) fn with_notes(mut self, notes: impl IntoIterator<Item = String>) -> Report {
        self.notes.extend(notes);
        self
    }

    /// Keeps the first rows, and notes the number of the others. 0 keeps all.
    #[must_use]
    pub fn limit(mut self, rows: usize) -> Report {
        let hidden = self.table.rows.len().saturating_sub(rows);
        if rows > 0 && hidden > 0 {
            self.table.rows.truncate(rows);
            self.notes.insert(
                0,
                format!("{} not shown.", plural(hidden as u64, "more row is", "more rows are")),
            );
        }
        self
    }

    /// Returns harmless lines, without a newline at the end.
    pub fn text(&self) -> String {
        let notes: Vec<_> = self.notes.iter().map(|note| one_line(note)).collect();
        let parts = [one_line(&self.sentence), self.table.lines().join("\n"), notes.join("\n")];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n")
    }

    /// Returns `summary`, `rows` and `notes`. Sizes are bytes, and durations seconds.
    pub fn json(&self) -> Value {
        let names = || {
            self.table.columns.iter().map(|it| it.replace("/s", " per second").replace(' ', "_"))
        };
        let rows: Vec<Value> = self
            .table
            .rows
            .iter()
            .map(|row| names().zip(row.iter().map(Cell::json)).collect())
            .collect();
        json!({ "summary": self.sentence, "rows": rows, "notes": self.notes })
    }
}

/// Returns a text as one line without control characters.
pub fn one_line(text: &str) -> String {
    printable_text(text).replace(['\n', '\t'], " ")
}

/// Returns a number with a comma between its thousands.
pub fn count(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", count(number / 1000), number % 1000)
    }
}

pub(crate) fn plural(number: u64, one: &str, more: &str) -> String {
    format!("{} {}", count(number), if number == 1 { one } else { more })
}

/// Returns a part of a whole, which is 0 of nothing.
pub(crate) fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// Returns microseconds with two or three digits and a unit.
pub fn duration(micros: u64) -> String {
    let seconds = micros as f64 / 1e6;
    match micros / 1000 {
        0..10 => format!("{:.1} ms", seconds * 1e3),
        10..1000 => format!("{} ms", micros / 1000),
        1000..10_000 => format!("{seconds:.1} s"),
        10_000..120_000 => format!("{seconds:.0} s"),
        120_000..7_200_000 => format!("{:.0} min", seconds / 60.0),
        7_200_000..172_800_000 => format!("{:.0} h", seconds / 3600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Returns the local time, with the date unless it is today's.
pub fn time(millis: i64) -> String {
    let Ok(at) = jiff::Timestamp::from_millisecond(millis) else { return "-".to_owned() };
    let at = at.to_zoned_datetime(jiff::tz::TimeZone::system());
    let now = jiff::ZonedDateTime::now();
    at.strftime(if at.date() == now.date() { "%T" } else { "%F %T" }).to_string()
}

/// Returns a key as one harmless word for a shell, so that people can copy a command.
pub fn shell_word(key: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:+@".contains(byte);
    let escaped = |byte: &u8| {
        if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\x{byte:02x}") }
    };
    let word: String = key.iter().map(escaped).collect();
    let word =
        if key.iter().all(is_plain) && !key.is_empty() { word } else { format!("$'{word}'") };
    // Otherwise the key would be a flag.
    if key.starts_with(b"-") { format!("-- {word}") } else { word }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_lines_up_and_no_control_byte_leaves_it() {
        let rows = [
            vec![Cell::Key("\x1b[2J".into()), Cell::Count(1_601_408), Cell::Unknown, "a\nb".into()],
            vec![Cell::Key("日本".into()), Cell::Count(7), Cell::Unknown, Cell::Unknown],
        ];
        let report = Report::new("\x07").with_rows(&["key", "writes/s", "unknown", "client"], rows);
        assert_eq!(
            report.text(),
            "\\x07\n\nKEY       WRITES/s  CLIENT\n\\x1b[2J  1,601,408  a b\n日本             7  -"
        );
        assert_eq!(
            report.json()["rows"][1],
            json!({"key": "日本", "writes_per_second": 7, "unknown": null, "client": null})
        );
    }

    #[test]
    fn a_key_in_a_command_runs_nothing() {
        assert_eq!(shell_word(b"/registry/pods/"), "/registry/pods/");
        assert_eq!(shell_word(b"a';$(b)\n"), r"$'a\x27\x3b\x24\x28b\x29\x0a'");
        assert_eq!(shell_word(b"--reveal"), "-- --reveal");
    }
}
