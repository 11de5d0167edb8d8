//! Large unary responses that are sent in chunks. Later chunks are read from the database while the
//! client receives earlier ones.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mainstay_connections::InFlightGuard;
use mainstay_env_os::threads;
use mainstay_grpc::Status;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of chunks that are built concurrently. Chunks take priority over other reads,
/// so they must not occupy all threads of the read pool.
const CHUNK_BUILDS_MAX: usize = 4;

/// Limits expensive work across all shards, so that one core stays free for small requests.
#[derive(Clone)]
pub(crate) struct BuildPermits {
    /// Permits for building a large response as a whole.
    pub(crate) responses: Arc<Semaphore>,
    /// Permits for building one chunk. If chunks shared the permits in `responses`, each chunk
    /// could have to wait until an entire large response is built.
    pub(crate) chunks: Arc<Semaphore>,
    /// The single permit for building an Insight report. A report scans the whole key index, so
    /// several would occupy all threads of the read pool.
    pub(crate) reports: Arc<Semaphore>,
}

impl Default for BuildPermits {
    fn default() -> BuildPermits {
        let usable_cores =
            std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1).max(1);
        BuildPermits {
            responses: Arc::new(Semaphore::new(usable_cores)),
            chunks: Arc::new(Semaphore::new(usable_cores.min(CHUNK_BUILDS_MAX))),
            reports: Arc::new(Semaphore::new(1)),
        }
    }
}

/// Sends the chunks of a response in order, or the error that aborts it.
pub(crate) type ChunkSender = mpsc::Sender<Result<Bytes, Status>>;

/// The unsent chunks of a response. Dropping this value aborts the task that reads them.
pub(crate) struct ResponseChunks {
    remaining_bytes: usize,
    receiver: mpsc::Receiver<Result<Bytes, Status>>,
    _task: AbortOnDropHandle<()>,
    in_flight: Option<InFlightGuard>,
}

impl ResponseChunks {
    /// Spawns a task that must send exactly `total_bytes`. At most one chunk is buffered.
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        total_bytes: usize,
        send_chunks: impl FnOnce(ChunkSender) -> F,
    ) -> ResponseChunks {
        let (sender, receiver) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(threads::spawn_local(send_chunks(sender)));
        ResponseChunks { remaining_bytes: total_bytes, receiver, _task: task, in_flight: None }
    }

    /// Counts the response as in flight until it is dropped. While the next chunk waits for the
    /// disk, the client's pings would otherwise look like those of an idle connection.
    pub(crate) fn count_in_flight(&mut self, guard: InFlightGuard) {
        self.in_flight = Some(guard);
    }

    pub(crate) fn remaining_bytes(&self) -> usize {
        self.remaining_bytes
    }

    /// Returns the next chunk, or `None` after the last one. The message is complete once the
    /// chunks add up to the announced length, so an error never follows a complete message.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        if self.remaining_bytes == 0 {
            return Poll::Ready(Ok(None));
        }

        let chunk = ready!(self.receiver.poll_recv(cx)).transpose()?;
        let Some(chunk) = chunk.filter(|chunk| chunk.len() <= self.remaining_bytes) else {
            return Poll::Ready(Err(Status::internal(
                "the response does not have the announced length",
            )));
        };

        self.remaining_bytes -= chunk.len();
        Poll::Ready(Ok(Some(chunk)))
    }
}
