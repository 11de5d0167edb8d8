//! Parses and evaluates gofail terms: expressions such as `3*sleep(100)->panic`, which say what a
//! failpoint does when it is reached.

use std::time::Duration;

use mainstay_types::number::parse_duration;

/// What a failpoint does when it triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Off,
    Panic,
    Sleep(Duration),
    Return(String),
}

/// The condition under which a failpoint's action is triggered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TermCondition {
    Always,
    /// How many more times the action is triggered.
    Times(u64),
    /// Probability as a fraction of [`CHANCE_SCALE`].
    Chance(u32),
}

/// One gofail term, such as `3*sleep(100)`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GofailTerm {
    condition: TermCondition,
    action: Action,
}

/// Gofail terms joined by `->`. The first term whose condition holds is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermChain {
    terms: Vec<GofailTerm>,
}

/// The denominator of probabilities, which allows three decimal places in `P%`.
const CHANCE_SCALE: u32 = 100_000;

impl TermChain {
    /// Parses terms. Returns `None` if they are invalid.
    pub(crate) fn parse(text: &str) -> Option<TermChain> {
        let terms: Option<Vec<GofailTerm>> =
            text.split("->").map(|term| GofailTerm::parse(term.trim())).collect();
        Some(TermChain { terms: terms? })
    }

    /// Returns the action for the next hit. `random_value` decides whether `P%` terms apply.
    pub(crate) fn next_action(&mut self, random_value: u64) -> Option<Action> {
        for term in &mut self.terms {
            let should_apply = match &mut term.condition {
                TermCondition::Always => true,
                TermCondition::Times(0) => false,
                TermCondition::Times(remaining_hits) => {
                    *remaining_hits -= 1;
                    true
                }
                TermCondition::Chance(threshold) => {
                    (random_value % u64::from(CHANCE_SCALE)) < u64::from(*threshold)
                }
            };
            if should_apply {
                return Some(term.action.clone());
            }
        }
        None
    }
}

impl GofailTerm {
    fn parse(text: &str) -> Option<GofailTerm> {
        // Look for the condition only before the action's argument, which may contain `*` or `%`.
        let head = text.split(['(', '"']).next().unwrap_or("");
        let (condition, action) = if let Some(offset) = head.find('*') {
            (TermCondition::Times(head[..offset].parse().ok()?), &text[offset + 1..])
        } else if let Some(offset) = head.find('%') {
            let percent: f64 = head[..offset].parse().ok()?;
            if !(0.0..=100.0).contains(&percent) {
                return None;
            }
            let threshold = (percent * f64::from(CHANCE_SCALE) / 100.0) as u32;
            (TermCondition::Chance(threshold), &text[offset + 1..])
        } else {
            (TermCondition::Always, text)
        };

        Some(GofailTerm { condition, action: Action::parse(action)? })
    }
}

impl Action {
    fn parse(text: &str) -> Option<Action> {
        let (name, value) = match text.split_once('(') {
            Some((name, rest)) => (name, Some(rest.strip_suffix(')')?)),
            None => (text, None),
        };
        let unquote = |value: &str| Some(value.strip_prefix('"')?.strip_suffix('"')?.to_owned());

        match (name, value) {
            ("off", None) => Some(Action::Off),
            ("panic", None | Some(_)) => Some(Action::Panic),
            ("return", None | Some("")) => Some(Action::Return(String::new())),
            ("return", Some(value)) => {
                Some(Action::Return(unquote(value).unwrap_or_else(|| value.to_owned())))
            }
            ("sleep", Some(value)) => Some(Action::Sleep(match unquote(value) {
                Some(text) => Duration::from_nanos(parse_duration(&text).ok()?.try_into().ok()?),
                None => Duration::from_millis(value.parse().ok()?),
            })),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate_chain(text: &str, hit_count: usize) -> Vec<Option<Action>> {
        let mut chain = TermChain::parse(text).unwrap();
        (0..hit_count).map(|_| chain.next_action(99_999)).collect()
    }

    #[test]
    fn failpoint_chain_applies_first_term_whose_condition_holds() {
        let sleep = Some(Action::Sleep(Duration::from_millis(5)));
        let panic = Some(Action::Panic);
        let off = Some(Action::Off);
        assert_eq!(evaluate_chain("2*sleep(5)->panic", 3), [sleep.clone(), sleep.clone(), panic]);
        assert_eq!(evaluate_chain("1*off->1*sleep(5)", 3), [off, sleep, None]);

        assert_eq!(evaluate_chain("1%panic->off", 1), [Some(Action::Off)]);
        assert_eq!(evaluate_chain("100%panic", 1), [Some(Action::Panic)]);
        assert_eq!(TermChain::parse("50%panic").unwrap().next_action(49_999), Some(Action::Panic));

        let return_action = Some(Action::Return("a*b%c".into()));
        assert_eq!(evaluate_chain("return(\"a*b%c\")", 1), [return_action]);
        assert_eq!(evaluate_chain("return(7)", 1), [Some(Action::Return("7".into()))]);
    }

    #[test]
    fn sleep_accepts_quoted_duration_unless_it_is_negative_or_has_no_unit() {
        let sleep = Action::Sleep(Duration::from_secs(150));
        assert_eq!(Action::parse("sleep(\"2m30s\")"), Some(sleep));
        assert_eq!(Action::parse("sleep(\"-1s\")"), None);
        assert_eq!(Action::parse("sleep(\"1\")"), None);
    }

    #[test]
    fn parse_rejects_invalid_failpoint_terms() {
        for text in ["", "boom", "x*panic", "101%panic", "sleep", "sleep(x)", "panic->", "sleep(1"]
        {
            assert_eq!(TermChain::parse(text), None, "{text}");
        }
    }
}
