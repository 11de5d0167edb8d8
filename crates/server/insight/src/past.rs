//! The last day of a member: periods, writers, slow requests, delays and events.

use std::collections::VecDeque;
use std::sync::mpsc::Receiver;

use mainstay_events::EventKind;
use mainstay_proto::Message as _;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_EVENTS_MAX, INSIGHT_PERIOD_BYTES_MAX, INSIGHT_ROWS_MAX, INSIGHT_SLOW_MAX,
    INSIGHT_TIERS, INSIGHT_WRITERS_MAX,
};

use crate::period::{encode, merge, trim};
use crate::traffic::{Stripe, Writer, keep_slowest};

/// Milliseconds within which equal events count as one.
const REPEAT_MILLIS: i64 = 60_000;
/// Most periods of a response.
const PERIODS_MAX: u32 = 120;
/// A period that is not closed yet may be this many times larger than a closed one.
const OPEN_FACTOR: usize = 4;

/// A period that has ended, encoded so that its size has a limit.
struct Closed {
    start: i64,
    end: i64,
    revision: i64,
    bytes: Box<[u8]>,
}

/// Periods of one length.
struct Tier {
    millis: i64,
    periods_max: usize,
    closed: VecDeque<Closed>,
    open: Option<pb::Period>,
}

impl Tier {
    fn push(&mut self, period: pb::Period) {
        let mut open = merge(self.open.take().into_iter().chain([period]));
        let start = open.start;
        let end = open.end;
        let revision = open.revision;
        // A clock that was set back closes the period too.
        if (1..self.millis).contains(&(end - start)) {
            trim(&mut open, OPEN_FACTOR * INSIGHT_PERIOD_BYTES_MAX);
            self.open = Some(open);
            return;
        }
        let bytes = encode(open, INSIGHT_PERIOD_BYTES_MAX);
        push_bounded(&mut self.closed, Closed { start, end, revision, bytes }, self.periods_max);
    }

    fn start(&self) -> i64 {
        self.closed
            .front()
            .map(|it| it.start)
            .or(self.open.as_ref().map(|it| it.start))
            .unwrap_or(i64::MAX)
    }
}

fn push_bounded<T>(items: &mut VecDeque<T>, item: T, most: usize) {
    if items.len() == most {
        items.pop_front();
    }
    items.push_back(item);
}

/// Everything that a member remembers.
pub struct Past {
    /// The finest first.
    tiers: [Tier; 3],
    /// The requests since the last period, with the member's state at the end of that one.
    current: pb::Period,
    current_slow: Vec<pb::SlowRequest>,
    writers: VecDeque<Writer>,
    slow: VecDeque<pb::SlowRequest>,
    delays: VecDeque<pb::Delay>,
    events: VecDeque<pb::Event>,
    waiting_events: Receiver<pb::Event>,
    has_incident: bool,
}

impl Past {
    pub(crate) fn new(waiting_events: Receiver<pb::Event>, now: i64) -> Past {
        let tier = |(seconds, periods_max): (i64, usize)| Tier {
            // A period may end a little early.
            millis: seconds * 1000 - 500,
            periods_max,
            closed: VecDeque::new(),
            open: None,
        };
        Past {
            tiers: INSIGHT_TIERS.map(tier),
            current: pb::Period { start: now, ..pb::Period::default() },
            current_slow: Vec::new(),
            writers: VecDeque::new(),
            slow: VecDeque::new(),
            delays: VecDeque::new(),
            events: VecDeque::new(),
            waiting_events,
            has_incident: false,
        }
    }

    pub(crate) fn take_in(&mut self, stripes: impl Iterator<Item = Stripe>) {
        let mut counted = Vec::new();
        for mut stripe in stripes {
            stripe
                .writers
                .drain(..)
                .for_each(|it| push_bounded(&mut self.writers, it, INSIGHT_WRITERS_MAX));
            self.current_slow.append(&mut stripe.slow);
            counted.extend(stripe.into_period());
        }
        keep_slowest(&mut self.current_slow);
        self.current = merge(counted.into_iter().chain([std::mem::take(&mut self.current)]));
        trim(&mut self.current, OPEN_FACTOR * INSIGHT_PERIOD_BYTES_MAX);
        for event in Vec::from_iter(self.waiting_events.try_iter().take(INSIGHT_EVENTS_MAX)) {
            self.add_event(event);
        }
    }

    fn add_event(&mut self, event: pb::Event) {
        let kind = EventKind::from_name(&event.kind);
        self.has_incident |= kind.is_incident();
        let mut recent =
            self.events.iter_mut().rev().take_while(|it| event.time - it.time < REPEAT_MILLIS);
        // Which peer is lost matters, and the duration of a sync does not.
        let is_repeat = |first: &&mut pb::Event| {
            kind != EventKind::Setting && first.text == event.text && first.subject == event.subject
        };
        match recent.find(is_repeat) {
            Some(first) => first.repeats += 1,
            None => push_bounded(&mut self.events, event, INSIGHT_EVENTS_MAX),
        }
    }

    /// Ends a period. `state` has its times, and all that requests do not tell.
    pub fn close_period(&mut self, state: pb::Period, delays: impl IntoIterator<Item = pb::Delay>) {
        let pb::Period {
            end,
            revision,
            db_bytes,
            db_bytes_in_use,
            resident_bytes,
            watchers,
            is_leader,
            ..
        } = state;
        let next = pb::Period {
            start: end,
            revision,
            db_bytes,
            db_bytes_in_use,
            resident_bytes,
            watchers,
            is_leader,
            ..pb::Period::default()
        };
        let pb::Period { reads, writes, groups, keys, .. } =
            std::mem::replace(&mut self.current, next);
        let period = pb::Period { reads, writes, groups, keys, ..state };
        self.tiers.iter_mut().for_each(|tier| tier.push(period.clone()));
        self.has_incident |= !self.current_slow.is_empty();
        self.current_slow.sort_by_key(|slow| slow.start);
        self.current_slow
            .drain(..)
            .for_each(|it| push_bounded(&mut self.slow, it, INSIGHT_SLOW_MAX));
        delays.into_iter().for_each(|it| push_bounded(&mut self.delays, it, INSIGHT_EVENTS_MAX));
    }

    /// Returns whether something has happened since the last call that should outlive a crash.
    pub fn take_incident(&mut self) -> bool {
        std::mem::take(&mut self.has_incident)
    }

    /// Returns periods, slow requests, delays and events.
    pub fn activity(&self, request: &pb::ActivityRequest, now: i64) -> pb::ActivityResponse {
        let until = if request.until > 0 { request.until.min(now) } else { now };
        let recent = until - i64::from(request.event_seconds) * 1000..=until;
        let slow = self.slow.iter().chain(&self.current_slow);
        pb::ActivityResponse {
            until,
            periods: self.periods(request, until, now),
            slow: slow.filter(|it| recent.contains(&it.start)).cloned().collect(),
            delays: self
                .delays
                .iter()
                .filter(|it| it.end >= *recent.start() && it.start <= until)
                .copied()
                .collect(),
            events: self.events.iter().filter(|it| recent.contains(&it.time)).cloned().collect(),
            ..pb::ActivityResponse::default()
        }
    }

    fn periods(&self, request: &pb::ActivityRequest, until: i64, now: i64) -> Vec<pb::Period> {
        let span = i64::from(request.seconds) * 1000;
        let from = until - span;
        // The finest tier that reaches back far enough, or else the one that reaches furthest.
        let reach = |tier: &&Tier| tier.start().max(from + tier.millis.min(span / 20));
        let tier = self
            .tiers
            .iter()
            .find(|it| reach(it) > it.start())
            .or(self.tiers.iter().min_by_key(|it| it.start()));
        let tier = tier.expect("there are tiers");
        let is_within = |start: i64, end: i64| end > from && start <= until;
        let closed = tier.closed.iter().filter(|it| is_within(it.start, it.end));
        let closed = closed.filter_map(|it| pb::Period::decode(&*it.bytes).ok());
        let open =
            tier.open.clone().into_iter().chain([pb::Period { end: now, ..self.current.clone() }]);
        let mut all = closed.chain(open.filter(|it| is_within(it.start, it.end))).peekable();
        // Steps lie on multiples of their length, so that a chart keeps its shape between two requests.
        let step = (span / i64::from(request.periods.clamp(1, PERIODS_MAX))).max(1);
        let mut merged = Vec::new();
        while let Some(first) = all.peek().map(|it| it.start.div_euclid(step)) {
            let mut period =
                merge(std::iter::from_fn(|| all.next_if(|it| it.start.div_euclid(step) == first)));
            trim(&mut period, OPEN_FACTOR * INSIGHT_PERIOD_BYTES_MAX);
            merged.push(period);
        }
        merged
    }

    /// Returns the client and the time of each revision, as far as they are known.
    pub fn writers(&self, revisions: &[i64]) -> Vec<pb::Writer> {
        let mut wanted = revisions[..revisions.len().min(INSIGHT_ROWS_MAX)].to_vec();
        wanted.sort_unstable();
        wanted.dedup();
        let unnamed = |revision: &i64| pb::Writer {
            revision: *revision,
            time: self.time_of(*revision),
            client: String::new(),
        };
        let mut found: Vec<pb::Writer> = wanted.iter().map(unnamed).collect();
        for (revision, time, client) in &self.writers {
            if let Ok(at) = wanted.binary_search(revision) {
                (found[at].time, found[at].client) = (*time, client.to_string());
            }
        }
        found
    }

    /// Returns the end of the shortest period in which the member has reached a revision, or 0.
    fn time_of(&self, revision: i64) -> i64 {
        let in_tier = |tier: &Tier| {
            let at = tier.closed.partition_point(|it| it.revision < revision);
            let before = tier.closed.get(at.checked_sub(1)?)?;
            let this = tier.closed.get(at)?;
            // While the member was down, other members may have reached it at any time.
            (this.start - before.end < 1000).then_some(this.end)
        };
        self.tiers.iter().find_map(in_tier).unwrap_or(0)
    }

    /// Returns what a restart should not forget: the events, and the last five minutes.
    pub fn save(&self, now: i64) -> Vec<u8> {
        let request =
            pb::ActivityRequest { until: 0, seconds: 300, periods: 30, event_seconds: 7 * 86_400 };
        let mut saved = self.activity(&request, now);
        saved.periods.iter_mut().for_each(|period| trim(period, INSIGHT_PERIOD_BYTES_MAX));
        saved.encode_to_vec()
    }

    /// Takes in the bytes of [`Past::save`], before the first period. Other bytes are ignored.
    pub fn load(&mut self, bytes: &[u8]) {
        let Some(saved) = pb::ActivityResponse::decode(bytes).ok() else { return };
        for tier in &mut self.tiers[1..] {
            saved.periods.iter().for_each(|period| tier.push(period.clone()));
            // The time without a process belongs to no period.
            if let Some(open) = tier.open.take() {
                let closed = Closed {
                    start: open.start,
                    end: open.end,
                    revision: open.revision,
                    bytes: encode(open, INSIGHT_PERIOD_BYTES_MAX),
                };
                push_bounded(&mut tier.closed, closed, tier.periods_max);
            }
        }
        saved.slow.into_iter().for_each(|it| push_bounded(&mut self.slow, it, INSIGHT_SLOW_MAX));
        saved
            .delays
            .into_iter()
            .for_each(|it| push_bounded(&mut self.delays, it, INSIGHT_EVENTS_MAX));
        for event in saved.events.into_iter().chain(std::mem::take(&mut self.events)) {
            push_bounded(&mut self.events, event, INSIGHT_EVENTS_MAX);
        }
    }
}
