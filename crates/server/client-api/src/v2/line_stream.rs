//! Response body that is written while its client reads.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::grpc::{Frame, Lines};

/// Lines that a future writes, one at a time. The future runs only while the client reads.
pub(crate) struct LineStream {
    writing: Option<Pin<Box<dyn Future<Output = ()>>>>,
    line: Rc<RefCell<Option<Frame>>>,
}

/// Sink for the lines.
pub(super) struct LineSink(Rc<RefCell<Option<Frame>>>);

impl LineSink {
    /// Sends a line. Waits until the previous line was taken.
    pub(super) async fn send(&self, line: Frame) {
        // No waker is needed, because the reader polls the writer again after it takes a line.
        poll_fn(|_| if self.0.borrow().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
        *self.0.borrow_mut() = Some(line);
    }
}

impl LineStream {
    pub(super) fn new<F: Future<Output = ()> + 'static>(
        write: impl FnOnce(LineSink) -> F,
    ) -> LineStream {
        let line = Rc::default();
        let writing = write(LineSink(Rc::clone(&line)));
        LineStream { writing: Some(Box::pin(writing)), line }
    }
}

impl Lines for LineStream {
    fn has_ended(&self) -> bool {
        self.writing.is_none() && self.line.borrow().is_none()
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        if let Some(writing) = &mut self.writing
            && self.line.borrow().is_none()
            && writing.as_mut().poll(cx).is_ready()
        {
            self.writing = None;
        }
        match self.line.borrow_mut().take() {
            None if self.writing.is_some() => Poll::Pending,
            line => Poll::Ready(line),
        }
    }
}
