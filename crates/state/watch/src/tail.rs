//! The encoded events of one message, as a [`Buf`].

use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::response::Events;

/// The end of a message: its encoded events, one after the other. The memory is shared with other
/// messages. Each `Tail` has its own read position, and reading copies nothing. A tail that was
/// read to its end still keeps the reservation of its events.
#[derive(Clone, Debug)]
pub struct Tail(TailEvents);

#[derive(Clone, Debug)]
enum TailEvents {
    One(Bytes),
    /// Boxed to keep `Tail` small: most messages have one event, and thousands may be queued.
    Many(Box<EventRun>),
}

/// A part of a list of events.
#[derive(Clone, Debug)]
struct EventRun {
    events: Events,
    /// Position of the current event in the list.
    at: usize,
    /// Number of bytes read of the current event.
    read: usize,
    /// Number of unread bytes in all events.
    left: usize,
}

impl Tail {
    /// Creates a tail of `count` events from number `from` on.
    pub(crate) fn run(events: &Events, from: usize, count: usize) -> Tail {
        let left = events.as_slice()[from..from + count].iter().map(Bytes::len).sum();
        Tail(TailEvents::Many(Box::new(EventRun {
            events: events.clone(),
            at: from,
            read: 0,
            left,
        })))
    }
}

impl Default for Tail {
    /// Creates an empty tail.
    fn default() -> Tail {
        Bytes::new().into()
    }
}

impl From<Bytes> for Tail {
    fn from(bytes: Bytes) -> Tail {
        Tail(TailEvents::One(bytes))
    }
}

impl Buf for Tail {
    fn remaining(&self) -> usize {
        match &self.0 {
            TailEvents::One(bytes) => bytes.len(),
            TailEvents::Many(run) => run.left,
        }
    }

    fn chunk(&self) -> &[u8] {
        match &self.0 {
            TailEvents::One(bytes) => bytes,
            TailEvents::Many(run) if run.left == 0 => &[],
            TailEvents::Many(run) => &run.events.as_slice()[run.at][run.read..],
        }
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let TailEvents::Many(run) = &self.0 else {
            let some = self.has_remaining() && !out.is_empty();
            if some {
                out[0] = IoSlice::new(self.chunk());
            }
            return usize::from(some);
        };
        let mut left = run.left;
        let mut read = run.read;
        let mut filled = 0;
        for (event, slot) in run.events.as_slice()[run.at..].iter().zip(out) {
            if left == 0 {
                break;
            }
            *slot = IoSlice::new(&event[read..]);
            left -= event.len() - read;
            read = 0;
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        let run = match &mut self.0 {
            TailEvents::One(bytes) => return bytes.advance(count),
            TailEvents::Many(run) => run,
        };
        assert!(count <= run.left, "{count} of {} bytes", run.left);
        run.left -= count;
        while count > 0 {
            let rest = run.events.as_slice()[run.at].len() - run.read;
            if count < rest {
                run.read += count;
                return;
            }
            count -= rest;
            (run.at, run.read) = (run.at + 1, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_reads_the_same_in_steps_of_any_size() {
        let list = Events::Many(
            ["left out", "one", "three", "4", "not this"]
                .map(|event| Bytes::from_static(event.as_bytes()))
                .into(),
        );
        let run = || Tail::run(&list, 1, 3);
        for step in 1..12 {
            let mut tail = run();
            let mut seen = Vec::new();
            while tail.has_remaining() {
                let piece = tail.copy_to_bytes(step.min(tail.remaining()));
                seen.extend_from_slice(&piece);
            }
            assert_eq!(seen, b"onethree4");
            assert_eq!(tail.chunk(), b"");
        }
        let tail = run();
        for (has_capacity, expected) in [(0, ""), (1, "one"), (2, "onethree"), (9, "onethree4")] {
            let mut slices = [IoSlice::new(&[]); 9];
            let filled = tail.chunks_vectored(&mut slices[..has_capacity]);
            let seen: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).collect();
            assert_eq!(seen, expected.as_bytes());
        }
    }
}
