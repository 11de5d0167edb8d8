//! Runs the program of one client library, and turns its output into [`Symptom`]s.
//!
//! A program takes the arguments `NAME ENDPOINT[,ENDPOINT]... [PASSWORD OF ROOT]`. It holds a lease
//! and a lock on keys that start with `held/NAME/`, and watches the keys `busy` and `quiet`. Twice
//! per second, it reads `busy` and puts a new key under `writes/NAME/`, with deadlines on both sides
//! of the member's request timeout. It repeats nothing by itself, and prints these lines:
//!
//! | Line | Meaning |
//! | --- | --- |
//! | `watching WATCH` | The watch was created. Its label starts with its key. |
//! | `ready` | Everything has started. |
//! | `succeeded CALL` | A `put`, `get` or `renew` has succeeded. |
//! | `failed ERROR` | One has failed. |
//! | `event WATCH VERSION` | The watch has delivered this version of its key. |
//! | `noticed TEXT` | The library has reported something unusual about a watch. |
//! | `ended TEXT` | A watch, lease or lock has ended for good. |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use mainstay_end_to_end::InteractiveProcess;
use regex::Regex;

use super::INTENDED_DIFFERENCES;
use super::library::Program;

pub(super) const REPEATED_PUT: &str = "a put was executed twice";

/// Something that a client would not have seen on a healthy cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    /// A request has failed with this kind of error, or was executed twice.
    Request(String),
    /// Something has happened to a watch, a lease, a lock or the program itself.
    Session(String),
}

/// A running program.
pub(super) struct Session {
    pub(super) name: String,
    process: InteractiveProcess,
    pub(super) is_ready: bool,
    /// Whether the program can no longer do all its work, and has to be replaced.
    pub(super) has_ended: bool,
    /// The last version that each watch has delivered.
    versions: BTreeMap<String, Option<i64>>,
    /// The calls that have not succeeded since [`Session::expect_calls`].
    missing_calls: BTreeSet<&'static str>,
    pub(super) symptoms: BTreeSet<Symptom>,
}

impl Session {
    pub(super) fn start(program: &Program, name: String, args: &[&str]) -> Session {
        let process = InteractiveProcess::start(program.command().arg(&name).args(args));
        Session {
            name,
            process,
            is_ready: false,
            has_ended: false,
            versions: BTreeMap::new(),
            missing_calls: BTreeSet::new(),
            symptoms: BTreeSet::new(),
        }
    }

    /// Processes the lines that the program has printed so far.
    pub(super) fn read_output(&mut self) {
        let (lines, has_exited) = self.process.take_stdout_lines();
        for line in lines {
            self.process_line(&line);
        }

        if has_exited && !self.has_ended {
            eprintln!("{} has exited: {}", self.name, self.process.take_stderr());
            self.record_end("the program has exited");
        }
    }

    fn process_line(&mut self, line: &str) {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("watching", watch) => {
                self.versions.insert(watch.to_owned(), None);
            }
            ("ready", _) => self.is_ready = true,
            ("succeeded", call) => self.missing_calls.retain(|missing| *missing != call),
            ("failed", error) => self.record(Symptom::Request(classify_error(error))),
            ("event", event) => self.process_event(event),
            ("noticed", text) => self.record(session_symptom(text)),
            ("ended", _) => self.record_end(line),
            _ => panic!("{} has printed: {line}", self.name),
        }
    }

    fn process_event(&mut self, event: &str) {
        let (watch, version) = event.split_once(' ').expect("an event has a watch and a version");
        let version: i64 = version.parse().expect("a version is a number");
        let Some(Some(last_version)) = self.versions.insert(watch.to_owned(), Some(version)) else {
            return;
        };

        if version != last_version + 1 {
            let fault = if version <= last_version { "repeated" } else { "skipped" };
            self.record(Symptom::Session(format!("the watch of {watch} {fault} events")));
        }
    }

    pub(super) fn record(&mut self, symptom: Symptom) {
        self.symptoms.insert(symptom);
    }

    pub(super) fn record_end(&mut self, text: &str) {
        self.record(session_symptom(text));
        self.has_ended = true;
    }

    /// Makes [`Session::find_unfinished_work`] wait for each of `calls` to succeed once more.
    pub(super) fn expect_calls(&mut self, calls: &[&'static str]) {
        self.read_output();
        self.missing_calls = calls.iter().copied().collect();
    }

    /// Describes a call that has not succeeded, or a watch that lacks the version of its key.
    pub(super) fn find_unfinished_work(&self, versions: &[(&str, i64)]) -> Option<String> {
        let is_behind = |watch: &str, last_version: Option<i64>| {
            versions
                .iter()
                .any(|(key, version)| watch.starts_with(key) && last_version < Some(*version))
        };
        let silent_watch =
            self.versions.iter().find(|(watch, version)| is_behind(watch, **version));
        match silent_watch {
            Some((watch, _)) => Some(format!("the watch of {watch} stays silent")),
            None => self.missing_calls.first().map(|call| format!("no {call} succeeds")),
        }
    }
}

/// Returns the symptom for `TEXT` or `TEXT: ERROR`.
fn session_symptom(text: &str) -> Symptom {
    Symptom::Session(match text.split_once(": ") {
        Some((event, error)) => format!("{event}: {}", classify_error(error)),
        None => text.to_owned(),
    })
}

/// Returns the kind of an error.
///
/// A server's text is kept, except for its numbers. The many words of libraries for a deadline or
/// a broken connection are not, because they only say at which step it happened.
fn classify_error(error: &str) -> String {
    const BROKEN_CONNECTION: &str = "(?i)^.*(connect|econn|transport|socket|goaway|eof\
                                     |io exception|(network|channel) closed|broken pipe).*$";
    static KINDS: LazyLock<[(Regex, &str); 3]> = LazyLock::new(|| {
        [
            ("(?i)^(.*(etcdserver|mainstay|member is unavailable|cluster).*)$", "$1"),
            ("(?i)^.*deadline[ _]?exceeded.*$", "deadline exceeded"),
            (BROKEN_CONNECTION, "broken connection"),
        ]
        .map(|(pattern, kind)| (Regex::new(pattern).expect("valid pattern"), kind))
    });

    if let Some((_, kind)) = INTENDED_DIFFERENCES.iter().find(|(text, _)| error.contains(text)) {
        return (*kind).to_owned();
    }
    let kind = match KINDS.iter().find(|(pattern, _)| pattern.is_match(error)) {
        Some((pattern, kind)) => pattern.replace(error, *kind),
        None => error.into(),
    };
    kind.replace(|character: char| character.is_ascii_digit(), "")
}
