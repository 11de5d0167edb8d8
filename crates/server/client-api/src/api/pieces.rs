//! The rest of a unary response, which is read while the client receives its start.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mainstay_grpc::Status;
use mainstay_limits::memory::Reservation;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

/// Most pieces that are built at the same time. They overtake other reads, so they must not occupy
/// all threads of the read pool.
const PIECE_BUILDS_MAX: usize = 4;

/// Permits of all shards for long work, which leave a core to small requests.
#[derive(Clone)]
pub(crate) struct BuildPermits {
    pub(crate) responses: Arc<Semaphore>,
    /// Pieces would otherwise wait for a whole response each.
    pub(crate) pieces: Arc<Semaphore>,
    /// One report waits for the background thread, which also reads each piece of a snapshot.
    pub(crate) reports: Arc<Semaphore>,
}

impl Default for BuildPermits {
    fn default() -> BuildPermits {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1).max(1);
        let [responses, pieces, reports] =
            [cores, cores.min(PIECE_BUILDS_MAX), 1].map(|count| Arc::new(Semaphore::new(count)));
        BuildPermits { responses, pieces, reports }
    }
}

/// Takes the pieces of a response in order, or the error that ends it.
pub(crate) type PieceSender = mpsc::Sender<Result<Bytes, Status>>;

/// The unsent pieces of a message. Dropping them ends the task that reads them.
pub(crate) struct ResponsePieces {
    bytes_left: usize,
    reservation: Arc<Reservation>,
    receiver: mpsc::Receiver<Result<Bytes, Status>>,
    _task: AbortOnDropHandle<()>,
}

impl ResponsePieces {
    /// Starts a task that has to send `bytes` in all. One piece may wait for the connection.
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        bytes: usize,
        reservation: Arc<Reservation>,
        task: impl FnOnce(PieceSender) -> F,
    ) -> ResponsePieces {
        let (sender, receiver) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(tokio::task::spawn_local(task(sender)));
        ResponsePieces { bytes_left: bytes, reservation, receiver, _task: task }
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
        Poll::Ready(Ok(Some(super::bytes_with_source(piece, Arc::clone(&self.reservation)))))
    }
}
