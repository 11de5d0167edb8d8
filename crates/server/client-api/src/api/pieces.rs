//! The rest of a unary response, which is read while the client receives its start.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mainstay_grpc::Status;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::response_budget::ResponseReservation;

/// Takes the pieces of a response in order, or the error that ends it.
pub(crate) type PieceSender = mpsc::Sender<Result<Bytes, Status>>;

/// The unsent pieces of a message. Dropping them ends the task that reads them.
pub(crate) struct ResponsePieces {
    bytes_left: usize,
    reservation: Arc<ResponseReservation>,
    receiver: mpsc::Receiver<Result<Bytes, Status>>,
    _task: AbortOnDropHandle<()>,
}

impl ResponsePieces {
    /// Starts a task that has to send `bytes` in all. One piece may wait for the connection.
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        bytes: usize,
        reservation: Arc<ResponseReservation>,
        task: impl FnOnce(PieceSender) -> F,
    ) -> ResponsePieces {
        let (sender, receiver) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(tokio::task::spawn_local(task(sender)));
        ResponsePieces { bytes_left: bytes, reservation, receiver, _task: task }
    }

    pub(crate) fn reservation(&self) -> Arc<ResponseReservation> {
        Arc::clone(&self.reservation)
    }

    pub(crate) fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Returns the next piece, or `None` after the last one. The message is complete only if the
    /// pieces have the announced length, so an error never follows a complete message.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        if self.bytes_left == 0 {
            return Poll::Ready(Ok(None));
        }
        let piece = ready!(self.receiver.poll_recv(cx)).transpose()?;
        let Some(piece) = piece.filter(|piece| piece.len() <= self.bytes_left) else {
            return Poll::Ready(Err(Status::internal(
                "the response does not have the announced length",
            )));
        };
        self.bytes_left -= piece.len();
        Poll::Ready(Ok(Some(piece)))
    }
}
