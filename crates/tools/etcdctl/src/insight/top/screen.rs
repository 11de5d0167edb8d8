//! The screen of `etcdctl top`, and what its keys do.

use mainstay_diagnostics::{Cell, Error, Report, Table, View, one_line, time};
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{self, Paragraph, Row, Sparkline, TableState, Wrap};

use super::{Opened, Question};

const HELP: &str = "Enter open  Esc back  / filter  s sort  space pause  ←→ time  q quit";
/// Space between two columns.
const GAP: u16 = 2;

/// One answer to the screen's question.
pub(super) struct Data {
    pub(super) members: Report,
    pub(super) list: Report,
    /// Requests per second, oldest first.
    pub(super) trend: Vec<u64>,
}

pub(super) struct Screen {
    pub(super) question: Question,
    pub(super) is_paused: bool,
    data: Data,
    /// Why the data is old.
    error: Option<String>,
    /// The words of the selected row, which stays selected when the order changes.
    selected: Option<String>,
    position: TableState,
    filter: String,
    is_typing: bool,
    sorted_by: Option<usize>,
    accent: Style,
}

fn words(row: &[Cell]) -> String {
    let names = row.iter().filter(|cell| {
        matches!(
            cell,
            Cell::Text(_) | Cell::Key(_) | Cell::Prefix(_) | Cell::Time(_) | Cell::Revision(_)
        )
    });
    names.map(Cell::text).collect::<Vec<_>>().join(" ")
}

impl Screen {
    pub(super) fn new(question: Question, data: Data, has_colors: bool) -> Screen {
        let accent = if has_colors { Style::new().fg(Color::Cyan) } else { Style::new() };
        let (position, filter) = Default::default();
        Screen {
            question,
            is_paused: false,
            data,
            error: None,
            selected: None,
            position,
            filter,
            is_typing: false,
            sorted_by: None,
            accent,
        }
    }

    pub(super) fn update(&mut self, data: Result<Data, Error>) {
        self.error =
            data.map(|data| self.data = data).err().map(|error| one_line(&error.to_string()));
    }

    /// Returns the rows as they are shown, and the number of the selected one.
    fn table(&self) -> (Table, usize) {
        let mut table = self.data.list.table.clone();
        table.rows.retain(|row| words(row).contains(&self.filter));
        if let Some(column) = self.sorted_by {
            let number = |row: &[Cell]| row.get(column).and_then(Cell::number).unwrap_or_default();
            table.rows.sort_by(|a, b| number(b).total_cmp(&number(a)));
        }
        let selected =
            table.rows.iter().position(|row| self.selected.as_ref() == Some(&words(row)));
        (table, selected.unwrap_or_default())
    }

    /// Returns false for a key that ends the program.
    pub(super) fn press(&mut self, key: KeyEvent) -> bool {
        let (table, at) = self.table();
        let before = (self.question.view, self.question.opened.len());
        let mut select = |at: usize| {
            self.selected = table.rows.get(at).or(table.rows.last()).map(|row| words(row))
        };
        let views = View::ALL.map(|it| it.0);
        match key.code {
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return false,
            KeyCode::Char(letter) if self.is_typing => self.filter.push(letter),
            KeyCode::Backspace if self.is_typing => _ = self.filter.pop(),
            KeyCode::Enter if self.is_typing => self.is_typing = false,
            KeyCode::Esc if self.is_typing || !self.filter.is_empty() => {
                (self.is_typing, self.filter) = Default::default()
            }
            KeyCode::Char('q') => return false,
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Char(' ') => self.is_paused = !self.is_paused,
            KeyCode::Char('s') => {
                self.sorted_by = (self.sorted_by.map_or(0, |it| it + 1)..table.columns.len())
                    .find(|it| table.is_numeric(*it))
            }
            KeyCode::Char(digit @ '1'..='8') => {
                (self.question.view, self.question.opened) =
                    (views[digit as usize - '1' as usize], Vec::new())
            }
            KeyCode::Tab => {
                (self.question.view, self.question.opened) =
                    (views[(self.question.view as usize + 1) % views.len()], Vec::new())
            }
            KeyCode::Down | KeyCode::Char('j') => select(at + 1),
            KeyCode::Up | KeyCode::Char('k') => select(at.saturating_sub(1)),
            KeyCode::PageDown => select(at + 10),
            KeyCode::PageUp => select(at.saturating_sub(10)),
            KeyCode::Left => self.shift(-1),
            KeyCode::Right => self.shift(1),
            KeyCode::Esc => drop(self.question.opened.pop()),
            KeyCode::Enter => self.question.opened.extend(
                table.rows.get(at).into_iter().flatten().find_map(|cell| match cell {
                    Cell::Key(key) => Some(Opened::Key(key.clone())),
                    Cell::Prefix(prefix) => Some(Opened::Prefix(prefix.clone())),
                    _ => None,
                }),
            ),
            _ => {}
        }
        if before != (self.question.view, self.question.opened.len()) {
            (self.selected, self.sorted_by, self.filter) = Default::default();
            self.data.list = Report::new("Reading...");
        }
        true
    }

    /// Moves by the length of the span, up to the present.
    fn shift(&mut self, steps: i64) {
        let span = &mut self.question.span;
        let now = mainstay_insight::now();
        let until =
            if span.until == 0 { now } else { span.until } + steps * i64::from(span.seconds) * 1000;
        span.until = if until >= now { 0 } else { until };
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let notes: Vec<Line<'_>> = self
            .data
            .list
            .notes
            .iter()
            .take(3)
            .map(|note| Line::from(one_line(note)).dim())
            .collect();
        let heights = [1, 1, self.data.members.table.rows.len().min(7) + 2, 1, 2]
            .map(|it| Constraint::Length(it as u16));
        let rest =
            [Constraint::Fill(1), Constraint::Length(notes.len() as u16), Constraint::Length(1)];
        let [title, trend, members, tabs, sentence, list, below, help] =
            Layout::vertical(heights.into_iter().chain(rest)).areas(frame.area());
        frame.render_widget(
            Line::from(vec![
                Span::styled("etcdctl top  ", self.accent.bold()),
                one_line(&self.data.members.sentence).into(),
            ]),
            title,
        );
        let [label, line, state] = Layout::horizontal([
            Constraint::Length(13),
            Constraint::Length(self.data.trend.len() as u16),
            Constraint::Fill(1),
        ])
        .areas(trend);
        frame.render_widget(Line::from("requests").dim(), label);
        frame.render_widget(Sparkline::default().data(&self.data.trend).style(self.accent), line);
        frame.render_widget(self.state().right_aligned(), state);
        frame.render_widget(widget(&self.data.members.table, members, None), members);
        frame.render_widget(self.tabs(), tabs);
        frame.render_widget(
            Paragraph::new(one_line(&self.data.list.sentence)).wrap(Wrap { trim: true }),
            sentence,
        );
        let (table, selected) = self.table();
        self.position.select(Some(selected));
        frame.render_stateful_widget(
            widget(&table, list, self.sorted_by).row_highlight_style(Style::new().reversed()),
            list,
            &mut self.position,
        );
        frame.render_widget(Paragraph::new(notes), below);
        let is_filtered = self.is_typing || !self.filter.is_empty();
        frame.render_widget(
            if is_filtered {
                Line::from(format!("/{}", self.filter))
            } else {
                Line::from(HELP).dim()
            },
            help,
        );
    }

    fn state(&self) -> Line<'static> {
        match &self.error {
            Some(error) => Line::from(format!("stale: {error}")).bold(),
            None if self.is_paused => Line::from("paused").bold(),
            None if self.question.span.until > 0 => {
                Line::from(format!("at {}", time(self.question.span.until))).bold()
            }
            None => Line::from("live").dim(),
        }
    }

    fn tabs(&self) -> Line<'static> {
        if let Some(Opened::Key(name) | Opened::Prefix(name)) = self.question.opened.last() {
            return Line::styled(Cell::Prefix(name.clone()).text(), self.accent.bold());
        }
        let tab = |(number, (view, name)): (u8, (View, &str))| {
            Span::styled(
                format!(" {number} {name} "),
                if view == self.question.view { self.accent.reversed() } else { self.accent },
            )
        };
        (1..).zip(View::ALL).map(tab).collect()
    }
}

/// Lays a table out. Long names get at most two fifths of a narrow screen, and the last columns go.
fn widget(table: &Table, area: Rect, sorted_by: Option<usize>) -> widgets::Table<'static> {
    let mut columns: Vec<(usize, u16)> = table
        .known_columns()
        .into_iter()
        .map(|at| (at, table.width(at) as u16 + u16::from(sorted_by == Some(at))))
        .collect();
    let is_narrow = columns.iter().map(|(_, width)| width + GAP).sum::<u16>() > area.width + GAP;
    let mut left = area.width;
    let last = columns.last().map(|it| it.0);
    columns.retain_mut(|(at, width)| {
        let wanted =
            if is_narrow && Some(*at) != last { (*width).min(area.width * 2 / 5) } else { *width };
        *width = wanted.min(left);
        left = left.saturating_sub(wanted + GAP);
        *width == wanted || !table.is_numeric(*at) && *width >= 10
    });
    let aligned = |at: usize, text: String| {
        if table.is_numeric(at) { Line::from(text).right_aligned() } else { Line::from(text) }
    };
    let heading = |(at, _): &(usize, u16)| {
        aligned(*at, table.heading(*at) + if sorted_by == Some(*at) { "▼" } else { "" })
    };
    let row = |row: &Vec<Cell>| {
        Row::new(
            columns.iter().map(|(at, width)| aligned(*at, fitted(&row[*at], usize::from(*width)))),
        )
    };
    let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
    widgets::Table::new(table.rows.iter().map(row), widths)
        .header(Row::new(columns.iter().map(heading)).bold())
        .column_spacing(GAP)
}

/// Cuts a key at its beginning, which it shares with others.
fn fitted(cell: &Cell, width: usize) -> String {
    let text = cell.text();
    match (cell, text.chars().count().saturating_sub(width)) {
        (Cell::Key(_) | Cell::Prefix(_), surplus @ 1..) => {
            "…".chars().chain(text.chars().skip(surplus + 1)).collect()
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn data(rows: &[(&'static str, f64)]) -> Data {
        let row = |(key, rate): &(&'static str, f64)| {
            vec![
                Cell::Key((*key).into()),
                Cell::Rate(*rate),
                "a client with a long name, at a long address".into(),
            ]
        };
        let table = Table {
            columns: &["key", "requests/s", "client"],
            rows: rows.iter().map(row).collect(),
        };
        Data {
            members: Report::new("1 member is up."),
            list: Report { table, ..Report::new("\x1b[2J") },
            trend: vec![0, 5, 9],
        }
    }

    fn screen(rows: &[(&'static str, f64)]) -> Screen {
        Screen::new(
            Question {
                view: View::Keys,
                span: mainstay_diagnostics::Span::last(10, 1),
                opened: Vec::new(),
            },
            data(rows),
            false,
        )
    }

    #[test]
    fn long_and_hostile_keys_fit_a_small_terminal() {
        let mut screen = screen(&[
            ("/registry/a-resource-with-a-very-long-name/production/last", 840.0),
            ("\x1b]0;x\x07", 2.0),
        ]);
        for (width, height) in [(1, 1), (20, 5), (80, 24)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| screen.draw(frame)).unwrap();
            let shown = terminal.backend().to_string();
            assert!(
                !shown.contains(['\x1b', '\x07'])
                    && (width < 80 || shown.contains("name/production/last         840  a client")),
                "{shown}"
            );
        }
    }

    #[test]
    fn the_selection_follows_its_row_and_enter_opens_it() {
        let mut screen = screen(&[("a", 3.0), ("b", 2.0), ("c", 1.0)]);
        screen.press(KeyCode::Down.into());
        screen.update(Ok(data(&[("c", 3.0), ("a", 2.0), ("b", 1.0)])));
        screen.press(KeyCode::Enter.into());
        assert_eq!(screen.question.opened, [Opened::Key("b".into())]);
        assert!(
            screen.press(KeyCode::Esc.into())
                && screen.question.opened.is_empty()
                && !screen.press(KeyCode::Char('q').into())
        );
    }
}
