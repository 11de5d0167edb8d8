//! Finds the code, links and anchors in a Markdown document.

use std::sync::LazyLock;

use regex::Regex;

static LINK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?:\]\(|^\[[^^\]]+\]: | (?:src|srcset|href)=")([^ )"]+)"#).expect("valid pattern")
});

/// A part of a document.
pub(super) struct Excerpt {
    /// The line on which it starts, counted from 1.
    pub(super) line: usize,
    pub(super) text: String,
}

/// The parts of a document that cite something or can be cited.
#[derive(Default)]
pub(super) struct Document {
    /// Inline code, and the command lines of shell blocks.
    pub(super) code: Vec<Excerpt>,
    /// The targets of links and images.
    pub(super) links: Vec<Excerpt>,
    /// The anchors that GitHub derives from the headings.
    pub(super) anchors: Vec<String>,
}

/// Parses a document. Inline code must not span lines.
pub(super) fn parse(text: &str) -> Document {
    let mut document = Document::default();
    let mut block_language = None;
    let mut lines = (1..).zip(text.lines().map(str::trim));
    while let Some((line, text)) = lines.next() {
        if let Some(language) = text.strip_prefix("```") {
            block_language = block_language.is_none().then_some(language);
            continue;
        }

        match block_language {
            None => document.add_prose(line, text),
            Some("console") if !text.starts_with("$ ") => {}
            Some("sh" | "bash" | "shell" | "console") => {
                let mut text = text.trim_start_matches("$ ").to_owned();
                while let Some(start) = text.strip_suffix('\\')
                    && let Some((_, continuation)) = lines.next()
                {
                    text = format!("{start}{continuation}");
                }
                document.code.push(Excerpt { line, text });
            }
            Some(_) => {}
        }
    }
    document
}

impl Document {
    fn add_prose(&mut self, line: usize, text: &str) {
        if text.starts_with('#') {
            self.add_anchor(text.trim_start_matches('#').trim());
        }

        for code in text.split('`').skip(1).step_by(2) {
            // Tables need this escape even in code.
            self.code.push(Excerpt { line, text: code.replace("\\|", "|") });
        }

        let prose: String = text.split('`').step_by(2).collect();
        for link in LINK.captures_iter(&prose) {
            self.links.push(Excerpt { line, text: link[1].to_owned() });
        }
    }

    fn add_anchor(&mut self, heading: &str) {
        let mut base = heading.to_lowercase().replace(' ', "-");
        base.retain(|c| c.is_alphanumeric() || "-_".contains(c));

        let mut anchor = base.clone();
        let mut repetition = 0;
        while self.anchors.contains(&anchor) {
            repetition += 1;
            anchor = format!("{base}-{repetition}");
        }
        self.anchors.push(anchor);
    }
}
