//! Parser and evaluation of gofail's terms.

use std::time::Duration;

/// Effect of a term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Off,
    Panic,
    Sleep(Duration),
    Return(String),
}

/// Condition for a term to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    Always,
    /// Number of times that the term still applies.
    Times(u64),
    /// Probability, in parts of 100,000.
    Chance(u32),
}

/// One term of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ChainStep {
    when: When,
    action: Action,
}

/// A chain of terms, of which the first one whose condition holds is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    terms: Vec<ChainStep>,
}

/// Unit of probabilities: `P%` may have three decimals.
const CHANCE_SCALE: u32 = 100_000;

impl Chain {
    /// Parses terms. Returns `None` if they are invalid.
    pub(crate) fn parse(text: &str) -> Option<Chain> {
        let terms: Option<Vec<ChainStep>> =
            text.split("->").map(|term| ChainStep::parse(term.trim())).collect();
        Some(Chain { terms: terms? })
    }

    /// Returns the action to apply now. `rng` is a random number.
    pub(crate) fn next(&mut self, rng: u64) -> Option<Action> {
        for term in &mut self.terms {
            let wants = match &mut term.when {
                When::Always => true,
                When::Times(0) => false,
                When::Times(left) => {
                    *left -= 1;
                    true
                }
                When::Chance(cases) => (rng % u64::from(CHANCE_SCALE)) < u64::from(*cases),
            };
            if wants {
                return Some(term.action.clone());
            }
        }
        None
    }
}

impl ChainStep {
    fn parse(text: &str) -> Option<ChainStep> {
        // Only the part before the value is searched, because the value may contain `*` or `%` too.
        let head = text.split(['(', '"']).next().unwrap_or("");
        let (when, action) = if let Some(at) = head.find('*') {
            (When::Times(head[..at].parse().ok()?), &text[at + 1..])
        } else if let Some(at) = head.find('%') {
            let percent: f64 = head[..at].parse().ok()?;
            let valid = (0.0..=100.0).contains(&percent);
            (
                When::Chance(valid.then_some((percent * f64::from(CHANCE_SCALE) / 100.0) as u32)?),
                &text[at + 1..],
            )
        } else {
            (When::Always, text)
        };
        Some(ChainStep { when, action: Action::parse(action)? })
    }
}

impl Action {
    fn parse(text: &str) -> Option<Action> {
        let (name, value) = match text.split_once('(') {
            Some((name, rest)) => (name, Some(rest.strip_suffix(')')?)),
            None => (text, None),
        };
        let quoted = |value: &str| Some(value.strip_prefix('"')?.strip_suffix('"')?.to_owned());
        match (name, value) {
            ("off", None) => Some(Action::Off),
            ("panic", None | Some(_)) => Some(Action::Panic),
            ("return", None | Some("")) => Some(Action::Return(String::new())),
            ("return", Some(value)) => {
                Some(Action::Return(quoted(value).unwrap_or_else(|| value.to_owned())))
            }
            ("sleep", Some(value)) => Some(Action::Sleep(match quoted(value) {
                Some(text) => go_duration(&text)?,
                None => Duration::from_millis(value.parse().ok()?),
            })),
            _ => None,
        }
    }
}

/// Parses a duration in Go's notation: `1s`, `1.5h`, `2m30s`, `100ms`.
fn go_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        let after = &rest[digits..];
        let end = after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len());
        let seconds = match &after[..end] {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };
        total += Duration::try_from_secs_f64(number * seconds).ok()?;
        rest = &after[end..];
    }
    (!text.is_empty()).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(text: &str, times: usize) -> Vec<Option<Action>> {
        let mut chain = Chain::parse(text).unwrap();
        (0..times).map(|_| chain.next(99_999)).collect()
    }

    #[test]
    fn chains_do_one_thing_after_another() {
        let sleep = Some(Action::Sleep(Duration::from_millis(5)));
        let panic = Some(Action::Panic);
        let off = Some(Action::Off);
        assert_eq!(actions("2*sleep(5)->panic", 3), [sleep.clone(), sleep.clone(), panic]);
        assert_eq!(actions("1*off->1*sleep(5)", 3), [off, sleep, None]);
        assert_eq!(actions("1%panic->off", 1), [Some(Action::Off)]);
        assert_eq!(actions("100%panic", 1), [Some(Action::Panic)]);
        assert_eq!(Chain::parse("50%panic").unwrap().next(49_999), Some(Action::Panic));
        let text = Some(Action::Return("a*b%c".into()));
        assert_eq!(actions("return(\"a*b%c\")", 1), [text]);
        assert_eq!(actions("return(7)", 1), [Some(Action::Return("7".into()))]);
    }

    #[test]
    fn times_as_go_writes_them() {
        let shown =
            [("1s", 1_000), ("100ms", 100), ("1.5s", 1_500), ("2m30s", 150_000), ("1h", 3_600_000)];
        for (text, millis) in shown {
            assert_eq!(go_duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "1", "s", "1x", "1.2.3s"] {
            assert_eq!(go_duration(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_terms_are_refused() {
        for text in ["", "boom", "x*panic", "101%panic", "sleep", "sleep(x)", "panic->", "sleep(1"]
        {
            assert_eq!(Chain::parse(text), None, "{text}");
        }
    }
}
