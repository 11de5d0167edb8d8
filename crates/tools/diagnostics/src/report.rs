//! The structure that all reports share, and its formatting as text and as JSON.

use bytes::Bytes;
use mainstay_kube_objects::{printable, printable_text};
use mainstay_proto::mainstaypb as pb;
use mainstay_types::format_bytes;
use mainstay_types::limits::INSIGHT_NAME_BYTES_MAX;
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr as _;

/// Width of the bar drawn for a [`ReportCell::Share`], in characters.
const BAR_WIDTH: usize = 16;
/// Maximum width of a column. Longer cells overflow instead of widening it.
const COLUMN_WIDTH_MAX: usize = 100;

/// A one-line summary, a table of details, and notes.
#[derive(Clone, Debug, Default)]
pub struct DiagnosticReport {
    /// The main result. Like the notes, it must be escaped with [`sanitize_line`] before display.
    pub summary: String,
    /// The details, with the most important row first.
    pub table: ReportTable,
    /// Remarks about missing data, and suggested next steps.
    pub notes: Vec<String>,
    /// The number of rows after those in the table, which were not fetched.
    pub unfetched_rows: u64,
}

/// The column headings and rows of a report.
#[derive(Clone, Debug, Default)]
pub struct ReportTable {
    /// Headings in lower case.
    pub columns: &'static [&'static str],
    /// Each row has one cell for each column.
    pub rows: Vec<Vec<ReportCell>>,
}

/// A value in a table. The variant determines its unit and formatting.
#[derive(Clone, Debug, PartialEq)]
pub enum ReportCell {
    /// The source does not know the value.
    Unknown,
    /// Free-form text.
    Text(String),
    /// A complete key, as opposed to a prefix.
    Key(Bytes),
    /// A key prefix, which may be empty.
    Prefix(Bytes),
    /// A count, shown with thousands separators.
    Count(u64),
    /// A revision, shown without separators so that it can be pasted into a command.
    Revision(i64),
    /// A size in bytes.
    Bytes(u64),
    /// A change in size, in bytes.
    Growth(i64),
    /// Events per second.
    Rate(f64),
    /// A duration in microseconds.
    Micros(u64),
    /// A fraction, shown as a percentage (1.0 is 100%).
    Percent(f64),
    /// A fraction, shown as a bar followed by a percentage.
    Share(f64),
    /// A time in milliseconds since the Unix epoch.
    Time(i64),
    /// The time that a request spent in each stage.
    Stages(Vec<pb::Stage>),
}

impl<T: Into<ReportCell>> From<Option<T>> for ReportCell {
    fn from(value: Option<T>) -> ReportCell {
        value.map_or(ReportCell::Unknown, Into::into)
    }
}

impl From<String> for ReportCell {
    fn from(text: String) -> ReportCell {
        if text.is_empty() { ReportCell::Unknown } else { ReportCell::Text(text) }
    }
}

impl From<&str> for ReportCell {
    fn from(text: &str) -> ReportCell {
        text.to_owned().into()
    }
}

impl ReportCell {
    /// Returns the cell for a key from the request statistics, which keep only its beginning.
    pub(crate) fn recorded_key(key: Bytes) -> ReportCell {
        let may_be_cut = key.len() >= INSIGHT_NAME_BYTES_MAX;
        if may_be_cut { ReportCell::Prefix(key) } else { ReportCell::Key(key) }
    }

    /// Formats the value as a single line with control characters escaped.
    pub fn to_text(&self) -> String {
        match self {
            ReportCell::Unknown => "-".to_owned(),
            ReportCell::Text(text) => sanitize_line(text),
            ReportCell::Prefix(prefix) if prefix.is_empty() => "(no prefix)".to_owned(),
            ReportCell::Key(key) | ReportCell::Prefix(key) => printable(key),
            ReportCell::Count(number) => format_count(*number),
            ReportCell::Revision(revision) => revision.to_string(),
            ReportCell::Bytes(bytes) => format_bytes(*bytes),
            ReportCell::Growth(bytes) => format!(
                "{}{}",
                if *bytes < 0 { '-' } else { '+' },
                format_bytes(bytes.unsigned_abs())
            ),
            ReportCell::Rate(rate) if *rate > 0.0 && *rate < 0.095 => {
                format!("{:.2}", rate.max(0.01))
            }
            ReportCell::Rate(rate) if *rate > 0.0 && *rate < 9.95 => format!("{rate:.1}"),
            ReportCell::Rate(rate) => format_count(rate.round() as u64),
            ReportCell::Micros(micros) => format_micros(*micros),
            ReportCell::Percent(fraction) => format!("{:.0} %", fraction * 100.0),
            ReportCell::Share(fraction) => {
                let filled_width = ((fraction * BAR_WIDTH as f64).round() as usize).min(BAR_WIDTH);
                format!(
                    "{}{} {:>3.0} %",
                    "█".repeat(filled_width),
                    "░".repeat(BAR_WIDTH - filled_width),
                    fraction * 100.0
                )
            }
            ReportCell::Time(millis) => format_local_time(*millis),
            ReportCell::Stages(stages) => {
                let total_micros: u64 = stages.iter().map(|stage| stage.micros).sum();
                let major_stages = stages.iter().filter(|stage| stage.micros >= total_micros / 10);
                major_stages
                    .map(|stage| {
                        format!(
                            "{} {}",
                            crate::slow::stage_name(stage),
                            format_micros(stage.micros)
                        )
                    })
                    .collect::<Vec<_>>()
                    .join(", ")
            }
        }
    }

    /// Returns the value by which a numeric column is sorted, or `None` for other cells.
    pub fn as_number(&self) -> Option<f64> {
        match self {
            ReportCell::Count(value) | ReportCell::Bytes(value) | ReportCell::Micros(value) => {
                Some(*value as f64)
            }
            ReportCell::Revision(value) | ReportCell::Growth(value) => Some(*value as f64),
            ReportCell::Rate(value) | ReportCell::Percent(value) => Some(*value),
            _ => None,
        }
    }

    fn to_json(&self) -> Value {
        match self {
            ReportCell::Unknown => Value::Null,
            ReportCell::Text(text) => json!(text),
            ReportCell::Key(key) | ReportCell::Prefix(key) => json!(printable(key)),
            ReportCell::Count(value) | ReportCell::Bytes(value) => json!(value),
            ReportCell::Revision(value) | ReportCell::Growth(value) => json!(value),
            ReportCell::Rate(value) | ReportCell::Percent(value) | ReportCell::Share(value) => {
                json!(value)
            }
            ReportCell::Micros(micros) => json!(*micros as f64 / 1e6),
            ReportCell::Time(millis) => json!(format_utc_time(*millis)),
            ReportCell::Stages(stages) => stages
                .iter()
                .map(|stage| (crate::slow::stage_name(stage), stage.micros as f64 / 1e6))
                .collect(),
        }
    }
}

/// How one column of a table is laid out on a terminal.
struct ColumnLayout {
    column: usize,
    width: usize,
    is_numeric: bool,
}

impl ReportTable {
    /// Returns whether a column contains numbers, and is therefore right-aligned.
    pub fn is_numeric(&self, column: usize) -> bool {
        self.rows.iter().any(|row| row[column].as_number().is_some())
    }

    /// Returns the indexes of the columns in which at least one row has a value.
    pub fn populated_columns(&self) -> Vec<usize> {
        (0..self.columns.len())
            .filter(|column| self.rows.iter().any(|row| row[*column] != ReportCell::Unknown))
            .collect()
    }

    /// Returns the width that a column needs on a terminal.
    pub fn column_width(&self, column: usize) -> usize {
        let widths = self.rows.iter().map(|row| row[column].to_text().width());
        widths.fold(self.columns[column].len(), usize::max).min(COLUMN_WIDTH_MAX)
    }

    /// Formats the headings and rows as aligned lines. An empty table yields no lines.
    pub fn lines(&self) -> Vec<String> {
        let layout: Vec<_> = self
            .populated_columns()
            .into_iter()
            .map(|column| ColumnLayout {
                column,
                width: self.column_width(column),
                is_numeric: self.is_numeric(column),
            })
            .collect();

        let format_line = |cell_text: &dyn Fn(usize) -> String| {
            let pad_cell = |ColumnLayout { column, width, is_numeric }: &ColumnLayout| {
                let text = cell_text(*column);
                let padding = " ".repeat(width.saturating_sub(text.width()));
                if *is_numeric { padding + &text } else { text + &padding }
            };
            layout.iter().map(pad_cell).collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };

        let headings = (!layout.is_empty()).then(|| format_line(&|column| self.heading(column)));
        headings
            .into_iter()
            .chain(self.rows.iter().map(|row| format_line(&|column| row[column].to_text())))
            .collect()
    }

    /// Returns the heading of a column for a terminal.
    pub fn heading(&self, column: usize) -> String {
        self.columns[column].to_uppercase().replace("/S", "/s")
    }
}

impl DiagnosticReport {
    /// Returns a report without rows.
    pub fn new(summary: impl Into<String>) -> DiagnosticReport {
        DiagnosticReport { summary: summary.into(), ..DiagnosticReport::default() }
    }

    pub(crate) fn with_rows(
        self,
        columns: &'static [&'static str],
        rows: impl IntoIterator<Item = Vec<ReportCell>>,
    ) -> DiagnosticReport {
        DiagnosticReport {
            table: ReportTable { columns, rows: rows.into_iter().collect() },
            ..self
        }
    }

    pub(crate) fn with_notes(
        mut self,
        notes: impl IntoIterator<Item = String>,
    ) -> DiagnosticReport {
        self.notes.extend(notes);
        self
    }

    /// Truncates the table to `max_rows`, and notes how many more rows exist. 0 means no limit.
    #[must_use]
    pub fn limit_rows(mut self, max_rows: usize) -> DiagnosticReport {
        let mut hidden_rows = std::mem::take(&mut self.unfetched_rows);
        if max_rows > 0 {
            hidden_rows += self.table.rows.len().saturating_sub(max_rows) as u64;
            self.table.rows.truncate(max_rows);
        }
        if hidden_rows > 0 {
            let subject = pluralize(hidden_rows, "more row is", "more rows are");
            self.notes.insert(0, format!("{subject} not shown."));
        }
        self
    }

    /// Formats the report for a terminal, with control characters escaped and no final newline.
    pub fn to_text(&self) -> String {
        let notes: Vec<_> = self.notes.iter().map(|note| sanitize_line(note)).collect();
        let sections =
            [sanitize_line(&self.summary), self.table.lines().join("\n"), notes.join("\n")];
        sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n\n")
    }

    /// Returns a JSON object with `summary`, `rows` and `notes`. Sizes are in bytes and durations
    /// in seconds.
    pub fn to_json(&self) -> Value {
        let field_names = || {
            self.table
                .columns
                .iter()
                .map(|heading| heading.replace("/s", " per second").replace(' ', "_"))
        };
        let rows: Vec<Value> = self
            .table
            .rows
            .iter()
            .map(|row| field_names().zip(row.iter().map(ReportCell::to_json)).collect())
            .collect();

        json!({ "summary": self.summary, "rows": rows, "notes": self.notes })
    }
}

/// Replaces newlines and tabs with spaces, and escapes other control characters.
pub fn sanitize_line(text: &str) -> String {
    printable_text(text).replace(['\n', '\t'], " ")
}

/// Formats a number with commas as thousands separators.
pub fn format_count(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", format_count(number / 1000), number % 1000)
    }
}

/// Formats `number` followed by the matching form of a phrase, such as `1 key` or `2 keys`.
pub fn pluralize(number: u64, singular_form: &str, plural_form: &str) -> String {
    format!("{} {}", format_count(number), if number == 1 { singular_form } else { plural_form })
}

/// Returns `part / total`. A total of 0 is treated as 1 to avoid dividing by zero.
pub(crate) fn fraction_of(part: u64, total: u64) -> f64 {
    part as f64 / total.max(1) as f64
}

/// Formats a duration in a unit that needs at most about three digits, such as `1.5 s`.
pub fn format_micros(micros: u64) -> String {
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

/// Formats Unix milliseconds as local time. The date is omitted if it is today.
pub fn format_local_time(millis: i64) -> String {
    let Ok(timestamp) = jiff::Timestamp::from_millisecond(millis) else { return "-".to_owned() };
    let local_time = timestamp.to_zoned_datetime(jiff::tz::TimeZone::system());
    let is_today = local_time.date() == jiff::ZonedDateTime::now().date();
    local_time.strftime(if is_today { "%T" } else { "%F %T" }).to_string()
}

/// Formats Unix milliseconds as in RFC 3339, which means the same on every machine.
pub fn format_utc_time(millis: i64) -> Option<String> {
    Some(jiff::Timestamp::from_millisecond(millis).ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_aligns_columns_and_escapes_control_characters() {
        let rows = [
            vec![
                ReportCell::Key("\x1b[2J".into()),
                ReportCell::Count(1_601_408),
                ReportCell::Unknown,
                "a\nb".into(),
            ],
            vec![
                ReportCell::Key("日本".into()),
                ReportCell::Count(7),
                ReportCell::Unknown,
                ReportCell::Unknown,
            ],
        ];
        let report = DiagnosticReport::new("\x07")
            .with_rows(&["key", "writes/s", "unknown", "client"], rows);

        assert_eq!(
            report.to_text(),
            "\\x07\n\nKEY       WRITES/s  CLIENT\n\\x1b[2J  1,601,408  a b\n日本             7  -"
        );
        assert_eq!(
            report.to_json()["rows"][1],
            json!({"key": "日本", "writes_per_second": 7, "unknown": null, "client": null})
        );
    }
}
