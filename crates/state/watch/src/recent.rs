//! The newest batches, kept only while some watcher lags.
//!
//! With them, a watcher that has almost caught up becomes live without another history read, even
//! if new revisions arrive quickly.

use std::collections::VecDeque;

use mainstay_types::limits::{
    WATCH_CATCHUP_BYTES_MAX, WATCH_CATCHUP_REVISIONS_MAX, WATCH_RECENT_BYTES_MAX,
    WATCH_RECENT_REVISIONS_MAX,
};

use crate::event::Shared;

/// Batches of consecutive revisions, up to the newest.
#[derive(Default)]
pub(crate) struct Recent {
    batches: VecDeque<Shared>,
    bytes: usize,
}

impl Recent {
    /// Returns the first available revision.
    pub(crate) fn oldest(&self) -> Option<i64> {
        self.batches.front().map(|shared| shared.batch.revision)
    }

    /// Adds the newest batch, and drops the oldest ones beyond the limits.
    pub(crate) fn push(&mut self, shared: Shared) {
        if let Some(last) = self.batches.back() {
            assert_eq!(last.batch.revision + 1, shared.batch.revision, "revisions are consecutive");
        }
        self.bytes += shared.bytes();
        self.batches.push_back(shared);
        self.trim();
    }

    /// Drops the oldest batches beyond the limits.
    fn trim(&mut self) {
        while self.batches.len() > WATCH_RECENT_REVISIONS_MAX || self.bytes > WATCH_RECENT_BYTES_MAX
        {
            let Some(oldest) = self.batches.pop_front() else { break };
            self.bytes -= oldest.bytes();
        }
    }

    /// Drops all batches.
    pub(crate) fn clear(&mut self) {
        if !self.batches.is_empty() {
            *self = Recent::default();
        }
    }

    /// Passes one slice from revision `from` on to `serve`. That revision must be available.
    /// `prepare` reads the previous values of a batch, which count for the size of the slice.
    pub(crate) fn with_slice<P: ?Sized>(
        &mut self,
        from: i64,
        port: &mut P,
        mut prepare: impl FnMut(&mut Shared, &mut P),
        serve: impl FnOnce(&mut [Shared], &mut P),
    ) {
        let oldest = self.oldest().expect("the caller has seen that it is at hand");
        let first = usize::try_from(from - oldest).expect("not before the oldest");
        let batches = &mut self.batches.make_contiguous()[first..];
        let mut count = 0;
        let mut bytes = 0;
        for shared in batches.iter_mut().take(WATCH_CATCHUP_REVISIONS_MAX) {
            self.bytes -= shared.bytes();
            prepare(shared, port);
            (count, bytes) = (count + 1, bytes + shared.bytes());
            if bytes >= WATCH_CATCHUP_BYTES_MAX {
                break;
            }
        }
        serve(&mut batches[..count], port);
        self.bytes += batches[..count].iter().map(Shared::bytes).sum::<usize>();
        self.trim();
    }
}
