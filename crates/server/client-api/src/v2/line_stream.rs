//! A response body that is produced on demand, one line at a time.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::grpc::{LineSource, ResponseFrame};

/// Lines that a future writes, one at a time. The future runs only while the client reads.
pub(crate) struct LineStream {
    producer: Option<Pin<Box<dyn Future<Output = ()>>>>,
    line: Rc<RefCell<Option<ResponseFrame>>>,
}

/// The handle through which the producer passes lines to its [`LineStream`].
pub(super) struct LineSink(Rc<RefCell<Option<ResponseFrame>>>);

impl LineSink {
    /// Sends a line, after waiting until the previous one has been consumed.
    pub(super) async fn send(&self, line: ResponseFrame) {
        // No waker is needed, because the stream polls the producer whenever the slot is empty.
        poll_fn(|_| if self.0.borrow().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
        *self.0.borrow_mut() = Some(line);
    }
}

impl LineStream {
    pub(super) fn new<F: Future<Output = ()> + 'static>(
        start_producer: impl FnOnce(LineSink) -> F,
    ) -> LineStream {
        let line = Rc::default();
        let producer = start_producer(LineSink(Rc::clone(&line)));
        LineStream { producer: Some(Box::pin(producer)), line }
    }
}

impl LineSource for LineStream {
    fn is_finished(&self) -> bool {
        self.producer.is_none() && self.line.borrow().is_none()
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseFrame>> {
        if let Some(producer) = &mut self.producer
            && self.line.borrow().is_none()
            && producer.as_mut().poll(cx).is_ready()
        {
            self.producer = None;
        }

        match self.line.borrow_mut().take() {
            None if self.producer.is_some() => Poll::Pending,
            line => Poll::Ready(line),
        }
    }
}
