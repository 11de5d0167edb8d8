//! Memory limit for incomplete messages, shared by all peers.
//!
//! A message may be large, and any client with a certificate can begin one on every connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_types::limits::PEER_UNFINISHED_BYTES_MAX;

/// Bytes of incomplete messages on all connections; cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageBudget(Arc<AtomicUsize>);

/// Share of one connection, returned when dropped.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    budget: MessageBudget,
    bytes: usize,
}

/// The limit is reached.
#[derive(Debug)]
pub(crate) struct BudgetExceeded;

impl MessageBudget {
    /// Returns the share of a new connection, with 0 bytes.
    pub(crate) fn share(&self) -> BudgetShare {
        BudgetShare { budget: self.clone(), bytes: 0 }
    }
}

impl BudgetShare {
    /// Sets the number of incomplete bytes on this connection.
    ///
    /// # Errors
    /// When the limit of all connections is exceeded. Then the connection must be closed.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        let all = &self.budget.0;
        if bytes <= self.bytes {
            all.fetch_sub(self.bytes - bytes, Ordering::Relaxed);
        } else {
            let more = bytes - self.bytes;
            let before = all.fetch_add(more, Ordering::Relaxed);
            if before + more > PEER_UNFINISHED_BYTES_MAX {
                all.fetch_sub(more, Ordering::Relaxed);
                return Err(BudgetExceeded);
            }
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_parts_have_one_bound() {
        let all = MessageBudget::default();
        let (mut one, mut other) = (all.share(), all.share());
        one.set(PEER_UNFINISHED_BYTES_MAX - 10).expect("room");
        other.set(11).expect_err("no room");
        other.set(10).expect("room");
        one.set(0).expect("less");
        other.set(500).expect("room again");
        drop((one, other));
        assert_eq!(all.0.load(Ordering::Relaxed), 0);
    }
}
