//! Keeps an untrusted connection within its reservations while its credentials are checked.
//!
//! On a member that lags, the check takes seconds. A client with a valid token would fill the memory
//! for untrusted connections meanwhile, and be closed for it.

use std::rc::Rc;

use super::Admission;

/// While a pause exists, an untrusted connection beyond its reservations is not read.
pub struct ReadPause(Rc<Admission>);

impl ReadPause {
    /// Begins a pause, which ends on drop.
    pub fn begin(admission: &Rc<Admission>) -> ReadPause {
        admission.pauses.set(admission.pauses.get() + 1);
        ReadPause(Rc::clone(admission))
    }
}

impl Drop for ReadPause {
    fn drop(&mut self) {
        self.0.pauses.set(self.0.pauses.get() - 1);
        self.0.wake();
    }
}
