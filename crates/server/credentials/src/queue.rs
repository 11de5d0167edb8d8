//! Fair queue for the password threads.
//!
//! Each origin has its own list of jobs, and the lists take turns. So a flood of logins from one
//! address does not delay the logins of others. When the queue is full, a job of the longest list
//! is refused.

use std::collections::{BTreeMap, VecDeque};

use mainstay_limits::Limit;
use parking_lot::{Condvar, Mutex};

use crate::origin::ClientOrigin;

/// Outcome for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobOutcome {
    /// The job may run now.
    Run,
    /// The queue is full.
    Refused,
}

/// Called once with the outcome. Does its work if it may run.
pub(crate) type Job = Box<dyn FnOnce(JobOutcome) + Send>;

/// Waiting jobs.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Default)]
struct State {
    /// Jobs of authenticated callers, which run before all others.
    priority: VecDeque<Job>,
    by_origin: BTreeMap<ClientOrigin, VecDeque<Job>>,
    /// Order of the origins. Each one with waiting jobs is in the list once.
    origin_order: VecDeque<ClientOrigin>,
    waiting: usize,
    closed: bool,
}

impl State {
    fn next(&mut self) -> Option<Job> {
        if let Some(job) = self.priority.pop_front() {
            return Some(job);
        }
        let origin = self.origin_order.pop_front()?;
        let jobs = self.by_origin.get_mut(&origin).expect("a lane has turns while it has jobs");
        let job = jobs.pop_front().expect("a lane has turns while it has jobs");
        if jobs.is_empty() {
            self.by_origin.remove(&origin);
        } else {
            self.origin_order.push_back(origin);
        }
        self.waiting -= 1;
        Some(job)
    }

    /// Removes the newest job of the longest list, if that list has more than `length` jobs.
    fn pop_from_longest(&mut self, length: usize) -> Option<Job> {
        let longest = self.by_origin.values_mut().max_by_key(|jobs| jobs.len())?;
        if longest.len() <= length {
            return None;
        }
        self.waiting -= 1;
        longest.pop_back()
    }
}

fn refuse(job: Job) {
    Limit::WaitingLogins.refuse("");
    job(JobOutcome::Refused);
}

impl Queue {
    /// Adds a job to the list of its origin. If the queue is full, refuses this job or one of a
    /// longer list.
    pub(crate) fn add(&self, from: ClientOrigin, job: Job) {
        let mut state = self.state.lock();
        let length = state.by_origin.get(&from).map_or(0, VecDeque::len);
        let mut refused = None;
        if state.waiting >= Limit::WaitingLogins.size() {
            match state.pop_from_longest(length + 1) {
                Some(other) => refused = Some(other),
                None => {
                    drop(state);
                    return refuse(job);
                }
            }
        }
        state.waiting += 1;
        let jobs = state.by_origin.entry(from).or_default();
        jobs.push_back(job);
        if jobs.len() == 1 {
            state.origin_order.push_back(from);
        }
        drop(state);
        self.arrived.notify_one();
        if let Some(refused) = refused {
            refuse(refused);
        }
    }

    /// Adds a job of an authenticated caller, which runs before all logins.
    pub(crate) fn add_priority(&self, job: Job) {
        let mut state = self.state.lock();
        if state.priority.len() >= Limit::WaitingLogins.size() {
            drop(state);
            return refuse(job);
        }
        state.priority.push_back(job);
        drop(state);
        self.arrived.notify_one();
    }

    /// Runs jobs until the queue is closed.
    pub(crate) fn run_jobs(&self) {
        loop {
            let mut state = self.state.lock();
            let job = loop {
                match state.next() {
                    Some(job) => break job,
                    None if state.closed => return,
                    None => self.arrived.wait(&mut state),
                }
            };
            drop(state);
            job(JobOutcome::Run);
        }
    }

    /// Closes the queue. The threads end after the last job.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.arrived.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstay_types::limits::PASSWORDS_WAITING_MAX;

    use super::*;

    fn origin(n: u8) -> ClientOrigin {
        ClientOrigin::V4([10, 0, 0, n])
    }

    type Log = Arc<Mutex<Vec<(u8, usize, JobOutcome)>>>;

    fn add(queue: &Queue, log: &Log, from: u8, n: usize) {
        let log = Arc::clone(log);
        queue.add(origin(from), Box::new(move |outcome| log.lock().push((from, n, outcome))));
    }

    #[test]
    fn a_flood_waits_for_itself_only() {
        let queue = Queue::default();
        let log = Log::default();
        for n in 0..2 * PASSWORDS_WAITING_MAX {
            add(&queue, &log, 1, n);
        }
        let refused = log.lock().len();
        assert_eq!(refused, PASSWORDS_WAITING_MAX, "what is too much of its own");
        add(&queue, &log, 2, 0);
        add(&queue, &log, 2, 1);
        assert_eq!(log.lock().len(), refused + 2, "others push it back");
        assert!(
            log.lock()
                .iter()
                .all(|(from, _, outcome)| (*from, *outcome) == (1, JobOutcome::Refused))
        );
        log.lock().clear();
        queue.close();
        queue.run_jobs();
        let log = log.lock();
        let run: Vec<_> = log.iter().map(|(from, n, _)| (*from, *n)).take(5).collect();
        assert_eq!(run, [(1, 0), (2, 0), (1, 1), (2, 1), (1, 2)], "they take turns");
        assert_eq!(log.len(), PASSWORDS_WAITING_MAX, "none is lost");
    }

    #[test]
    fn many_origins_share_the_room() {
        let queue = Queue::default();
        let log = Log::default();
        for n in 0..PASSWORDS_WAITING_MAX {
            for from in 0..8 {
                add(&queue, &log, from, n);
            }
        }
        queue.close();
        queue.run_jobs();
        let log = log.lock();
        for from in 0..8 {
            let run = log.iter().filter(|one| one.0 == from && one.2 == JobOutcome::Run).count();
            assert_eq!(run, PASSWORDS_WAITING_MAX / 8);
        }
    }

    #[test]
    fn own_jobs_come_first_and_are_bounded() {
        let queue = Queue::default();
        let log = Log::default();
        add(&queue, &log, 1, 0);
        for n in 0..PASSWORDS_WAITING_MAX + 1 {
            let log = Arc::clone(&log);
            queue.add_priority(Box::new(move |outcome| log.lock().push((0, n, outcome))));
        }
        assert_eq!(*log.lock(), [(0, PASSWORDS_WAITING_MAX, JobOutcome::Refused)]);
        queue.close();
        queue.run_jobs();
        let log = log.lock();
        assert_eq!(log.last(), Some(&(1, 0, JobOutcome::Run)));
    }
}
