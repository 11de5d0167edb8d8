//! The simulated memory of the process, and its meter.

use std::sync::Arc;

use mainstay_limits::memory::MemoryMeter;
use parking_lot::Mutex;

/// Counts allocations. Freed memory stays resident until it is reused or purged.
#[derive(Clone, Debug)]
pub(super) struct Heap(Arc<Mutex<HeapState>>);

#[derive(Debug)]
struct HeapState {
    limit: usize,
    live_bytes: usize,
    freed_bytes: usize,
    peak_bytes: usize,
}

impl Heap {
    /// Creates the heap of a member that needs `base_bytes` for itself.
    pub(super) fn new(limit: usize, base_bytes: usize) -> Heap {
        let state = HeapState { limit, live_bytes: base_bytes, freed_bytes: 0, peak_bytes: 0 };
        Heap(Arc::new(Mutex::new(state)))
    }

    pub(super) fn allocate(&self, bytes: usize) -> Allocation {
        let mut allocation = Allocation { heap: self.clone(), bytes: 0 };
        allocation.grow(bytes);
        allocation
    }

    pub(super) fn live_bytes(&self) -> usize {
        self.0.lock().live_bytes
    }

    /// Returns the most memory that was ever resident.
    pub(super) fn peak_bytes(&self) -> usize {
        self.0.lock().peak_bytes
    }
}

impl MemoryMeter for Heap {
    fn used_bytes(&self) -> usize {
        let state = self.0.lock();
        state.live_bytes + state.freed_bytes
    }

    fn purge(&self) {
        self.0.lock().freed_bytes = 0;
    }

    fn refresh(&self) -> usize {
        self.purge();
        self.0.lock().limit
    }
}

/// Memory that is freed on drop.
pub(super) struct Allocation {
    heap: Heap,
    bytes: usize,
}

impl Allocation {
    pub(super) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        let mut state = self.heap.0.lock();
        state.live_bytes += bytes;
        // The rest of what was freed has another size, or belongs to another thread.
        state.freed_bytes = state.freed_bytes.saturating_sub(bytes / 2);
        state.peak_bytes = state.peak_bytes.max(state.live_bytes + state.freed_bytes);
    }

    pub(super) fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        let mut state = self.heap.0.lock();
        state.live_bytes -= bytes;
        state.freed_bytes += bytes;
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
