//! A member's activity over the last day: traffic, writers, slow requests, delays and events.
//!
//! Traffic is stored as *periods* (`pb::Period`), each with the statistics of one time interval. A
//! period is *open* while counts are still added to it, and *closed* afterwards. Each
//! [`ResolutionTier`] stores the same traffic with a different interval length.

use std::collections::VecDeque;
use std::sync::mpsc::Receiver;

use mainstay_events::EventKind;
use mainstay_proto::Message as _;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_EVENTS_MAX, INSIGHT_PERIOD_BYTES_MAX, INSIGHT_ROWS_MAX, INSIGHT_SLOW_MAX,
    INSIGHT_TIERS, INSIGHT_WRITERS_MAX, RetentionTier,
};

use crate::period::{encode_period, merge_periods, trim_period};
use crate::traffic::{RevisionWriter, TrafficStripe, keep_slowest_requests};

/// Identical events within this many milliseconds are merged into one.
const REPEAT_WINDOW_MS: i64 = 60_000;
/// Maximum number of time intervals into which a request can divide its time range.
const PERIODS_MAX: u32 = 120;
/// How many times larger an interval's statistics may be while they are still being collected.
const OPEN_PERIOD_SIZE_FACTOR: usize = 4;

/// The statistics of a finished time interval, stored in encoded form to bound their memory use.
struct EncodedPeriodStats {
    start: i64,
    end: i64,
    revision: i64,
    bytes: Box<[u8]>,
}

/// A bounded time series of statistics, in which all intervals have the same length.
struct ResolutionTier {
    period_ms: i64,
    periods_max: usize,
    closed_periods: VecDeque<EncodedPeriodStats>,
    open_period: Option<pb::Period>,
}

impl ResolutionTier {
    fn push(&mut self, period: pb::Period) {
        let mut open_period = merge_periods(self.open_period.take().into_iter().chain([period]));
        let start_ms = open_period.start;
        let end_ms = open_period.end;
        let revision = open_period.revision;

        // Keep collecting until the interval has its full length, or the clock has jumped
        // backwards.
        if (1..self.period_ms).contains(&(end_ms - start_ms)) {
            trim_period(&mut open_period, OPEN_PERIOD_SIZE_FACTOR * INSIGHT_PERIOD_BYTES_MAX);
            self.open_period = Some(open_period);
            return;
        }

        let bytes = encode_period(open_period, INSIGHT_PERIOD_BYTES_MAX);
        push_bounded(
            &mut self.closed_periods,
            EncodedPeriodStats { start: start_ms, end: end_ms, revision, bytes },
            self.periods_max,
        );
    }

    fn oldest_start_ms(&self) -> i64 {
        self.closed_periods
            .front()
            .map(|period| period.start)
            .or(self.open_period.as_ref().map(|period| period.start))
            .unwrap_or(i64::MAX)
    }
}

fn push_bounded<T>(items: &mut VecDeque<T>, item: T, capacity: usize) {
    if items.len() == capacity {
        items.pop_front();
    }
    items.push_back(item);
}

/// The bounded history of a member's traffic, slow requests, delays and events.
pub struct ActivityHistory {
    /// The same traffic at three resolutions, finest first.
    tiers: [ResolutionTier; 3],
    /// The requests of the current time interval, and the member's state at the start of the
    /// interval.
    current_period: pb::Period,
    current_slow_requests: Vec<pb::SlowRequest>,
    writers: VecDeque<RevisionWriter>,
    slow_requests: VecDeque<pb::SlowRequest>,
    delays: VecDeque<pb::Delay>,
    events: VecDeque<pb::Event>,
    event_receiver: Receiver<pb::Event>,
    has_incident: bool,
}

impl ActivityHistory {
    pub(crate) fn new(event_receiver: Receiver<pb::Event>, now_ms: i64) -> ActivityHistory {
        let new_tier = |tier: RetentionTier| ResolutionTier {
            // Subtract half a second, because timer jitter can end an interval slightly early.
            period_ms: tier.interval_seconds * 1000 - 500,
            periods_max: tier.interval_count,
            closed_periods: VecDeque::new(),
            open_period: None,
        };
        ActivityHistory {
            tiers: INSIGHT_TIERS.map(new_tier),
            current_period: pb::Period { start: now_ms, ..pb::Period::default() },
            current_slow_requests: Vec::new(),
            writers: VecDeque::new(),
            slow_requests: VecDeque::new(),
            delays: VecDeque::new(),
            events: VecDeque::new(),
            event_receiver,
            has_incident: false,
        }
    }

    /// Merges the contents of `stripes` and the queued events into the history.
    pub(crate) fn collect_pending(&mut self, stripes: impl Iterator<Item = TrafficStripe>) {
        let mut stripe_periods = Vec::new();
        for mut stripe in stripes {
            for writer in stripe.writers.drain(..) {
                push_bounded(&mut self.writers, writer, INSIGHT_WRITERS_MAX);
            }
            self.current_slow_requests.append(&mut stripe.slow_requests);
            stripe_periods.extend(stripe.into_period());
        }

        keep_slowest_requests(&mut self.current_slow_requests);
        self.current_period = merge_periods(
            stripe_periods.into_iter().chain([std::mem::take(&mut self.current_period)]),
        );
        trim_period(&mut self.current_period, OPEN_PERIOD_SIZE_FACTOR * INSIGHT_PERIOD_BYTES_MAX);

        for event in Vec::from_iter(self.event_receiver.try_iter().take(INSIGHT_EVENTS_MAX)) {
            self.add_event(event);
        }
    }

    fn add_event(&mut self, event: pb::Event) {
        let kind = EventKind::from_name(&event.kind);
        self.has_incident |= kind.is_incident();

        let mut recent_events = self
            .events
            .iter_mut()
            .rev()
            .take_while(|old_event| event.time - old_event.time < REPEAT_WINDOW_MS);
        // Compare the subject (such as which peer was lost), but not details such as durations.
        let is_repeat = |old_event: &&mut pb::Event| {
            kind != EventKind::Setting
                && old_event.text == event.text
                && old_event.subject == event.subject
        };
        match recent_events.find(is_repeat) {
            Some(old_event) => old_event.repeats += 1,
            None => push_bounded(&mut self.events, event, INSIGHT_EVENTS_MAX),
        }
    }

    /// Finishes the statistics of the current time interval. `state` provides the start and end
    /// times, and all the fields that are not derived from requests.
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
        let next_period = pb::Period {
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
            std::mem::replace(&mut self.current_period, next_period);
        let period = pb::Period { reads, writes, groups, keys, ..state };
        for tier in &mut self.tiers {
            tier.push(period.clone());
        }

        self.has_incident |= !self.current_slow_requests.is_empty();
        self.current_slow_requests.sort_by_key(|request| request.start);
        for request in self.current_slow_requests.drain(..) {
            push_bounded(&mut self.slow_requests, request, INSIGHT_SLOW_MAX);
        }
        for delay in delays {
            push_bounded(&mut self.delays, delay, INSIGHT_EVENTS_MAX);
        }
    }

    /// Returns whether an incident or a slow request has occurred since the last call. If so, the
    /// history should be saved so that it survives a crash.
    pub fn take_incident(&mut self) -> bool {
        std::mem::take(&mut self.has_incident)
    }

    /// Returns the periods, slow requests, delays and events in the requested time range.
    pub fn activity(&self, request: &pb::ActivityRequest, now_ms: i64) -> pb::ActivityResponse {
        let end_ms = if request.until > 0 { request.until.min(now_ms) } else { now_ms };
        let event_window = end_ms - i64::from(request.event_seconds) * 1000..=end_ms;
        let slow_requests = self.slow_requests.iter().chain(&self.current_slow_requests);

        pb::ActivityResponse {
            until: end_ms,
            periods: self.query_periods(request, end_ms, now_ms),
            slow: slow_requests
                .filter(|call| event_window.contains(&call.start))
                .cloned()
                .collect(),
            delays: self
                .delays
                .iter()
                .filter(|delay| delay.end >= *event_window.start() && delay.start <= end_ms)
                .copied()
                .collect(),
            events: self
                .events
                .iter()
                .filter(|event| event_window.contains(&event.time))
                .cloned()
                .collect(),
            ..pb::ActivityResponse::default()
        }
    }

    fn query_periods(
        &self,
        request: &pb::ActivityRequest,
        end_ms: i64,
        now_ms: i64,
    ) -> Vec<pb::Period> {
        let span_ms = i64::from(request.seconds) * 1000;
        let start_ms = end_ms - span_ms;

        // Use the finest resolution that covers the requested time range, or else the one with the
        // oldest data.
        let covers_span = |tier: &&ResolutionTier| {
            let tolerance_ms = tier.period_ms.min(span_ms / 20);
            tier.oldest_start_ms() < start_ms + tolerance_ms
        };
        let tier = self
            .tiers
            .iter()
            .find(covers_span)
            .or(self.tiers.iter().min_by_key(|tier| tier.oldest_start_ms()))
            .expect("there is at least one tier");

        let overlaps_span = |start: i64, end: i64| end > start_ms && start <= end_ms;
        let closed_periods = tier
            .closed_periods
            .iter()
            .filter(|period| overlaps_span(period.start, period.end))
            .filter_map(|period| pb::Period::decode(&*period.bytes).ok());
        let open_periods = tier
            .open_period
            .clone()
            .into_iter()
            .chain([pb::Period { end: now_ms, ..self.current_period.clone() }])
            .filter(|period| overlaps_span(period.start, period.end));
        let mut periods = closed_periods.chain(open_periods).peekable();

        // Align steps to multiples of their length, so that a chart is stable between requests.
        let step_ms = (span_ms / i64::from(request.periods.clamp(1, PERIODS_MAX))).max(1);
        let step_index = |period: &pb::Period| period.start.div_euclid(step_ms);
        let mut merged_periods = Vec::new();
        while let Some(index) = periods.peek().map(step_index) {
            let periods_in_step =
                std::iter::from_fn(|| periods.next_if(|period| step_index(period) == index));
            let mut period = merge_periods(periods_in_step);
            trim_period(&mut period, OPEN_PERIOD_SIZE_FACTOR * INSIGHT_PERIOD_BYTES_MAX);
            merged_periods.push(period);
        }
        merged_periods
    }

    /// Returns which client wrote each revision and when, sorted by revision. An unknown client is
    /// empty, and an unknown time is 0.
    pub fn writers(&self, revisions: &[i64]) -> Vec<pb::Writer> {
        let mut sorted_revisions = revisions[..revisions.len().min(INSIGHT_ROWS_MAX)].to_vec();
        sorted_revisions.sort_unstable();
        sorted_revisions.dedup();

        let unknown_writer = |revision: &i64| pb::Writer {
            revision: *revision,
            time: self.estimate_revision_time(*revision),
            client: String::new(),
        };
        let mut writers: Vec<pb::Writer> = sorted_revisions.iter().map(unknown_writer).collect();

        for RevisionWriter { revision, time_ms, client } in &self.writers {
            if let Ok(index) = sorted_revisions.binary_search(revision) {
                writers[index].time = *time_ms;
                writers[index].client = client.to_string();
            }
        }
        writers
    }

    /// Estimates when `revision` was written, as the end of the shortest recorded time interval
    /// that contains the write. Returns 0 if the time is unknown.
    fn estimate_revision_time(&self, revision: i64) -> i64 {
        let search_tier = |tier: &ResolutionTier| {
            let index = tier.closed_periods.partition_point(|period| period.revision < revision);
            let previous_period = tier.closed_periods.get(index.checked_sub(1)?)?;
            let period = tier.closed_periods.get(index)?;
            // A gap between the intervals means that the member was down. The write may have
            // happened during the downtime, so its time is unknown.
            (period.start - previous_period.end < 1000).then_some(period.end)
        };
        self.tiers.iter().find_map(search_tier).unwrap_or(0)
    }

    /// Serializes what should survive a restart: events, slow requests, delays, and the last five
    /// minutes of traffic.
    pub fn save(&self, now_ms: i64) -> Vec<u8> {
        let request =
            pb::ActivityRequest { until: 0, seconds: 300, periods: 30, event_seconds: 7 * 86_400 };
        let mut activity = self.activity(&request, now_ms);
        for period in &mut activity.periods {
            trim_period(period, INSIGHT_PERIOD_BYTES_MAX);
        }
        activity.encode_to_vec()
    }

    /// Loads the output of [`ActivityHistory::save`]. Call this before closing the first period.
    /// Input that cannot be decoded is ignored.
    pub fn load(&mut self, bytes: &[u8]) {
        let Ok(activity) = pb::ActivityResponse::decode(bytes) else { return };

        for tier in &mut self.tiers[1..] {
            for period in &activity.periods {
                tier.push(period.clone());
            }
            // Finish the last loaded interval, so that it does not span the time when the member
            // was down.
            if let Some(open_period) = tier.open_period.take() {
                let closed_period = EncodedPeriodStats {
                    start: open_period.start,
                    end: open_period.end,
                    revision: open_period.revision,
                    bytes: encode_period(open_period, INSIGHT_PERIOD_BYTES_MAX),
                };
                push_bounded(&mut tier.closed_periods, closed_period, tier.periods_max);
            }
        }

        for request in activity.slow {
            push_bounded(&mut self.slow_requests, request, INSIGHT_SLOW_MAX);
        }
        for delay in activity.delays {
            push_bounded(&mut self.delays, delay, INSIGHT_EVENTS_MAX);
        }
        for event in activity.events.into_iter().chain(std::mem::take(&mut self.events)) {
            push_bounded(&mut self.events, event, INSIGHT_EVENTS_MAX);
        }
    }
}
