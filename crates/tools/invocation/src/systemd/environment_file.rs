//! The syntax of a file that `EnvironmentFile=` names, as systemd.exec(5) describes it.

const BLANKS: [char; 2] = [' ', '\t'];
const LINE_ENDS: [char; 2] = ['\n', '\r'];

/// An assignment, or a line that is neither one nor a comment.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    /// The number of its first line.
    pub(crate) line: usize,
    /// The entry as it is written.
    pub(crate) source: &'a str,
    /// The text before the `=`, which need not be a valid name.
    pub(crate) name: &'a str,
    /// The value, unless there is no `=`.
    pub(crate) value: Option<String>,
    /// Why the entry may not mean what it seems to.
    pub(crate) doubt: Option<&'static str>,
}

pub(crate) fn parse(text: &str) -> Vec<Entry<'_>> {
    let mut entries = Vec::new();
    let mut rest = text;
    let mut line = 1;
    let mut is_comment_continued = false;
    while !rest.is_empty() {
        let start = rest.trim_start_matches(BLANKS);
        let (first_line, after_line) = split_line(start);
        rest = after_line;

        let is_comment = first_line.starts_with(['#', ';']);
        if !is_comment && !first_line.is_empty() {
            let mut entry = parse_entry(start, line);
            if is_comment_continued {
                entry.doubt = Some("systemd 253 and older continue the comment above on this line");
            }
            rest = &start[entry.source.len()..];
            line += entry.source.matches('\n').count();
            entries.push(entry);
        }

        is_comment_continued = is_comment && ends_with_escape(first_line) && rest.starts_with('\n');
        line += usize::from(rest.starts_with('\n'));
        rest = rest.strip_prefix(LINE_ENDS).unwrap_or(rest);
    }
    entries
}

/// Splits `text` before its first line ending.
fn split_line(text: &str) -> (&str, &str) {
    text.split_at(text.find(LINE_ENDS).unwrap_or(text.len()))
}

/// Returns whether a line ends with a backslash that is not itself escaped.
pub(super) fn ends_with_escape(line: &str) -> bool {
    (line.len() - line.trim_end_matches('\\').len()) % 2 == 1
}

/// Parses the entry at the start of `text`.
fn parse_entry(text: &str, line: usize) -> Entry<'_> {
    let (first_line, _) = split_line(text);
    let Some((name, _)) = first_line.split_once('=').filter(|(name, _)| !name.is_empty()) else {
        return Entry { line, source: first_line, name: first_line, value: None, doubt: None };
    };

    let mut parser = ValueParser { rest: &text[name.len() + 1..], value: String::new() };
    let is_complete = parser.read_value().is_some();
    Entry {
        line,
        source: &text[..text.len() - parser.rest.len()],
        name: name.trim_end_matches(BLANKS),
        value: Some(parser.value),
        doubt: (!is_complete).then_some("a quote is not closed, and takes the rest of the file"),
    }
}

struct ValueParser<'a> {
    rest: &'a str,
    value: String,
}

impl ValueParser<'_> {
    fn next_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next_char = chars.next();
        self.rest = chars.as_str();
        next_char
    }

    /// Reads any number of quoted parts, and then the rest of the line. Returns `None` if the text
    /// ends within quotes.
    fn read_value(&mut self) -> Option<()> {
        loop {
            self.rest = self.rest.trim_start_matches(BLANKS);
            if !self.rest.starts_with(['\'', '"']) {
                self.read_unquoted();
                return Some(());
            }
            let quote = self.next_char()?;
            self.read_quoted(quote)?;
        }
    }

    fn read_quoted(&mut self, quote: char) -> Option<()> {
        loop {
            match self.next_char()? {
                c if c == quote => return Some(()),
                '\\' if quote == '"' => match self.next_char()? {
                    '\n' => {}
                    c @ ('"' | '\\' | '`' | '$') => self.value.push(c),
                    c => self.value.extend(['\\', c]),
                },
                c => self.value.push(c),
            }
        }
    }

    fn read_unquoted(&mut self) {
        let mut len_without_blanks = self.value.len();
        while !self.rest.starts_with(LINE_ENDS)
            && let Some(c) = self.next_char()
        {
            if c == '\\' {
                let escaped_char = self.next_char().filter(|c| !LINE_ENDS.contains(c));
                self.value.extend(escaped_char);
            } else {
                self.value.push(c);
            }
            if !BLANKS.contains(&c) {
                len_without_blanks = self.value.len();
            }
        }
        self.value.truncate(len_without_blanks);
    }
}
