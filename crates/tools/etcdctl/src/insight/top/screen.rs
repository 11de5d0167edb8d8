//! Rendering and key bindings of `etcdctl top`.

use mainstay_diagnostics::{
    DiagnosticReport, Error, ReportCell, ReportTable, TopView, format_local_time, sanitize_line,
};
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{self, Paragraph, Row, Sparkline, TableState, Wrap};

use super::{DetailView, ScreenQuery};

const HELP_TEXT: &str = "Enter open  Esc back  / filter  s sort  space pause  ←→ time  q quit";
/// Number of spaces between two columns.
const COLUMN_GAP: u16 = 2;

/// The data fetched for a [`ScreenQuery`].
pub(super) struct ScreenData {
    pub(super) members: DiagnosticReport,
    pub(super) list: DiagnosticReport,
    /// Requests per second, oldest first.
    pub(super) trend: Vec<u64>,
}

pub(super) struct TopScreen {
    pub(super) query: ScreenQuery,
    pub(super) is_paused: bool,
    data: ScreenData,
    /// The error of the last refresh. If set, `data` is stale.
    error: Option<String>,
    /// The label of the selected row. Unlike an index, it stays valid when rows are reordered.
    selected_label: Option<String>,
    table_state: TableState,
    filter: String,
    is_editing_filter: bool,
    sort_column: Option<usize>,
    accent_style: Style,
}

/// Joins the cells that identify a row, leaving out measurements, which change on refresh.
fn row_label(row: &[ReportCell]) -> String {
    let identifying_cells = row.iter().filter(|cell| {
        matches!(
            cell,
            ReportCell::Text(_)
                | ReportCell::Key(_)
                | ReportCell::Prefix(_)
                | ReportCell::Time(_)
                | ReportCell::Revision(_)
        )
    });
    identifying_cells.map(ReportCell::to_text).collect::<Vec<_>>().join(" ")
}

impl TopScreen {
    pub(super) fn new(query: ScreenQuery, data: ScreenData, has_colors: bool) -> TopScreen {
        let accent_style = if has_colors { Style::new().fg(Color::Cyan) } else { Style::new() };
        TopScreen {
            query,
            is_paused: false,
            data,
            error: None,
            selected_label: None,
            table_state: TableState::default(),
            filter: String::new(),
            is_editing_filter: false,
            sort_column: None,
            accent_style,
        }
    }

    pub(super) fn update(&mut self, result: Result<ScreenData, Error>) {
        match result {
            Ok(data) => {
                self.data = data;
                self.error = None;
            }
            Err(error) => self.error = Some(sanitize_line(&error.to_string())),
        }
    }

    /// Returns the filtered and sorted table, and the index of the selected row.
    fn visible_table(&self) -> (ReportTable, usize) {
        let mut table = self.data.list.table.clone();
        table.rows.retain(|row| row_label(row).contains(&self.filter));
        if let Some(column) = self.sort_column {
            let sort_value = |row: &[ReportCell]| {
                row.get(column).and_then(ReportCell::as_number).unwrap_or_default()
            };
            table.rows.sort_by(|a, b| sort_value(b).total_cmp(&sort_value(a)));
        }

        let selected_index =
            table.rows.iter().position(|row| self.selected_label.as_ref() == Some(&row_label(row)));
        (table, selected_index.unwrap_or_default())
    }

    /// Handles a key press. Returns `false` if the key quits `etcdctl top`.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> bool {
        let (table, selected_index) = self.visible_table();
        let previous_view = self.query.view;
        let previous_depth = self.query.detail_stack.len();
        let mut select_row = |index: usize| {
            self.selected_label =
                table.rows.get(index).or(table.rows.last()).map(|row| row_label(row));
        };
        let views = TopView::ALL.map(|(view, _)| view);

        match key.code {
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return false,
            KeyCode::Char(letter) if self.is_editing_filter => self.filter.push(letter),
            KeyCode::Backspace if self.is_editing_filter => {
                self.filter.pop();
            }
            KeyCode::Enter if self.is_editing_filter => self.is_editing_filter = false,
            KeyCode::Esc if self.is_editing_filter || !self.filter.is_empty() => {
                self.is_editing_filter = false;
                self.filter.clear();
            }
            KeyCode::Char('q') => return false,
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Char(' ') => self.is_paused = !self.is_paused,
            KeyCode::Char('s') => {
                let next_column = self.sort_column.map_or(0, |column| column + 1);
                self.sort_column =
                    (next_column..table.columns.len()).find(|column| table.is_numeric(*column));
            }
            KeyCode::Char(digit @ '1'..='8') => {
                self.query.view = views[digit as usize - '1' as usize];
                self.query.detail_stack.clear();
            }
            KeyCode::Tab => {
                self.query.view = views[(self.query.view as usize + 1) % views.len()];
                self.query.detail_stack.clear();
            }
            KeyCode::Down | KeyCode::Char('j') => select_row(selected_index + 1),
            KeyCode::Up | KeyCode::Char('k') => select_row(selected_index.saturating_sub(1)),
            KeyCode::PageDown => select_row(selected_index + 10),
            KeyCode::PageUp => select_row(selected_index.saturating_sub(10)),
            KeyCode::Left => self.shift_time_span(-1),
            KeyCode::Right => self.shift_time_span(1),
            KeyCode::Esc => {
                self.query.detail_stack.pop();
            }
            KeyCode::Enter => {
                let mut cells = table.rows.get(selected_index).into_iter().flatten();
                let detail_view = cells.find_map(|cell| match cell {
                    ReportCell::Key(key) => Some(DetailView::Key(key.clone())),
                    ReportCell::Prefix(prefix) => Some(DetailView::Prefix(prefix.clone())),
                    _ => None,
                });
                self.query.detail_stack.extend(detail_view);
            }
            _ => {}
        }

        if self.query.view != previous_view || self.query.detail_stack.len() != previous_depth {
            self.selected_label = None;
            self.sort_column = None;
            self.filter.clear();
            self.data.list = DiagnosticReport::new("Reading...");
        }
        true
    }

    /// Moves the time span by `steps` times its length. Reaching the present resumes live mode.
    fn shift_time_span(&mut self, steps: i64) {
        let span = &mut self.query.span;
        let now_ms = mainstay_insight::unix_now_ms();
        let end_ms = if span.until == 0 { now_ms } else { span.until };
        let new_end_ms = end_ms + steps * i64::from(span.seconds) * 1000;
        span.until = if new_end_ms >= now_ms { 0 } else { new_end_ms };
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let notes: Vec<Line<'_>> = self
            .data
            .list
            .notes
            .iter()
            .take(3)
            .map(|note| Line::from(sanitize_line(note)).dim())
            .collect();

        let members_height = self.data.members.table.rows.len().min(7) + 2;
        let upper_heights =
            [1, 1, members_height, 1, 2].map(|height| Constraint::Length(height as u16));
        let lower_heights =
            [Constraint::Fill(1), Constraint::Length(notes.len() as u16), Constraint::Length(1)];
        let [
            title_area,
            trend_area,
            members_area,
            tabs_area,
            summary_area,
            list_area,
            notes_area,
            footer_area,
        ] = Layout::vertical(upper_heights.into_iter().chain(lower_heights)).areas(frame.area());

        let title = Line::from(vec![
            Span::styled("etcdctl top  ", self.accent_style.bold()),
            sanitize_line(&self.data.members.summary).into(),
        ]);
        frame.render_widget(title, title_area);
        self.draw_trend(frame, trend_area);

        let members_widget = build_table_widget(&self.data.members.table, members_area, None);
        frame.render_widget(members_widget, members_area);
        frame.render_widget(self.tab_line(), tabs_area);

        let summary =
            Paragraph::new(sanitize_line(&self.data.list.summary)).wrap(Wrap { trim: true });
        frame.render_widget(summary, summary_area);

        let (table, selected_index) = self.visible_table();
        self.table_state.select(Some(selected_index));
        let list_widget = build_table_widget(&table, list_area, self.sort_column)
            .row_highlight_style(Style::new().reversed());
        frame.render_stateful_widget(list_widget, list_area, &mut self.table_state);
        frame.render_widget(Paragraph::new(notes), notes_area);

        let footer = if self.is_editing_filter || !self.filter.is_empty() {
            Line::from(format!("/{}", self.filter))
        } else {
            Line::from(HELP_TEXT).dim()
        };
        frame.render_widget(footer, footer_area);
    }

    /// Draws the request rate sparkline, with the refresh status to its right.
    fn draw_trend(&self, frame: &mut Frame<'_>, area: Rect) {
        let [label_area, sparkline_area, status_area] = Layout::horizontal([
            Constraint::Length(13),
            Constraint::Length(self.data.trend.len() as u16),
            Constraint::Fill(1),
        ])
        .areas(area);

        let sparkline = Sparkline::default().data(&self.data.trend).style(self.accent_style);
        frame.render_widget(Line::from("requests").dim(), label_area);
        frame.render_widget(sparkline, sparkline_area);
        frame.render_widget(self.status_line().right_aligned(), status_area);
    }

    fn status_line(&self) -> Line<'static> {
        match &self.error {
            Some(error) => Line::from(format!("stale: {error}")).bold(),
            None if self.is_paused => Line::from("paused").bold(),
            None if self.query.span.until > 0 => {
                Line::from(format!("at {}", format_local_time(self.query.span.until))).bold()
            }
            None => Line::from("live").dim(),
        }
    }

    fn tab_line(&self) -> Line<'static> {
        if let Some(DetailView::Key(name) | DetailView::Prefix(name)) =
            self.query.detail_stack.last()
        {
            return Line::styled(
                ReportCell::Prefix(name.clone()).to_text(),
                self.accent_style.bold(),
            );
        }

        let render_tab = |(number, (view, name)): (u8, (TopView, &str))| {
            Span::styled(
                format!(" {number} {name} "),
                if view == self.query.view {
                    self.accent_style.reversed()
                } else {
                    self.accent_style
                },
            )
        };
        (1..).zip(TopView::ALL).map(render_tab).collect()
    }
}

/// Fits a table into `area`. If the table is too wide, every column but the last is limited to
/// two fifths of the width, and trailing columns that still do not fit are dropped.
fn build_table_widget(
    table: &ReportTable,
    area: Rect,
    sort_column: Option<usize>,
) -> widgets::Table<'static> {
    let mut columns: Vec<(usize, u16)> = table
        .populated_columns()
        .into_iter()
        .map(|column| {
            (column, table.column_width(column) as u16 + u16::from(sort_column == Some(column)))
        })
        .collect();

    let is_table_too_wide =
        columns.iter().map(|(_, width)| width + COLUMN_GAP).sum::<u16>() > area.width + COLUMN_GAP;
    let mut remaining_width = area.width;
    let last_column = columns.last().map(|(column, _)| *column);
    columns.retain_mut(|(column, width)| {
        let desired_width = if is_table_too_wide && Some(*column) != last_column {
            (*width).min(area.width * 2 / 5)
        } else {
            *width
        };
        *width = desired_width.min(remaining_width);
        remaining_width = remaining_width.saturating_sub(desired_width + COLUMN_GAP);
        // Text may be cut off, but a partial number would be misleading.
        *width == desired_width || (!table.is_numeric(*column) && *width >= 10)
    });

    let align_text = |column: usize, text: String| {
        if table.is_numeric(column) { Line::from(text).right_aligned() } else { Line::from(text) }
    };
    let render_heading = |(column, _): &(usize, u16)| {
        align_text(
            *column,
            table.heading(*column) + if sort_column == Some(*column) { "▼" } else { "" },
        )
    };
    let render_row = |row: &Vec<ReportCell>| {
        Row::new(columns.iter().map(|(column, width)| {
            align_text(*column, truncate_key_cell(&row[*column], usize::from(*width)))
        }))
    };

    let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
    widgets::Table::new(table.rows.iter().map(render_row), widths)
        .header(Row::new(columns.iter().map(render_heading)).bold())
        .column_spacing(COLUMN_GAP)
}

/// Returns the cell's text. A long key is truncated on the left, since keys often share a prefix.
fn truncate_key_cell(cell: &ReportCell, width: usize) -> String {
    let text = cell.to_text();
    match (cell, text.chars().count().saturating_sub(width)) {
        (ReportCell::Key(_) | ReportCell::Prefix(_), excess_chars @ 1..) => {
            "…".chars().chain(text.chars().skip(excess_chars + 1)).collect()
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn screen_data(rows: &[(&'static str, f64)]) -> ScreenData {
        let to_row = |(key, rate): &(&'static str, f64)| {
            vec![
                ReportCell::Key((*key).into()),
                ReportCell::Rate(*rate),
                "a client with a long name, at a long address".into(),
            ]
        };
        let table = ReportTable {
            columns: &["key", "requests/s", "client"],
            rows: rows.iter().map(to_row).collect(),
        };

        ScreenData {
            members: DiagnosticReport::new("1 member is up."),
            list: DiagnosticReport { table, ..DiagnosticReport::new("\x1b[2J") },
            trend: vec![0, 5, 9],
        }
    }

    fn screen_with_rows(rows: &[(&'static str, f64)]) -> TopScreen {
        TopScreen::new(
            ScreenQuery {
                view: TopView::Keys,
                span: mainstay_diagnostics::ReportSpan::ending_now(10, 1),
                detail_stack: Vec::new(),
            },
            screen_data(rows),
            false,
        )
    }

    #[test]
    fn top_screen_truncates_long_keys_and_escapes_control_characters() {
        let mut screen = screen_with_rows(&[
            ("/registry/a-resource-with-a-very-long-name/production/last", 840.0),
            ("\x1b]0;x\x07", 2.0),
        ]);

        for (width, height) in [(1, 1), (20, 5), (80, 24)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| screen.draw(frame)).unwrap();

            let output = terminal.backend().to_string();
            assert!(!output.contains(['\x1b', '\x07']), "{output}");
            if width >= 80 {
                assert!(output.contains("name/production/last         840  a client"), "{output}");
            }
        }
    }

    #[test]
    fn top_screen_keeps_selected_key_when_rows_are_reordered() {
        let mut screen = screen_with_rows(&[("a", 3.0), ("b", 2.0), ("c", 1.0)]);
        screen.handle_key(KeyCode::Down.into());
        screen.update(Ok(screen_data(&[("c", 3.0), ("a", 2.0), ("b", 1.0)])));
        screen.handle_key(KeyCode::Enter.into());
        assert_eq!(screen.query.detail_stack, [DetailView::Key("b".into())]);

        // Esc closes the key, and `q` quits.
        assert!(screen.handle_key(KeyCode::Esc.into()));
        assert!(screen.query.detail_stack.is_empty());
        assert!(!screen.handle_key(KeyCode::Char('q').into()));
    }
}
