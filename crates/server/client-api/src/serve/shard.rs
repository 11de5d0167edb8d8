//! Shards: threads that each serve a share of the connections.

use std::rc::Rc;
use std::time::Duration;

use mainstay_connections::AcceptedConnection;
use mainstay_env_os::threads;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, LocalSet};

use super::connection;
use super::shard_context::ShardContext;

/// The channels over which a shard receives its connections and its shutdown grace period.
pub(crate) struct Shard {
    pub(crate) connections: mpsc::UnboundedReceiver<AcceptedConnection>,
    /// How long open connections may take to finish once shutdown has begun.
    pub(crate) drain_timeout: watch::Receiver<Duration>,
}

impl Shard {
    /// Serves connections on the current thread until the server shuts down.
    ///
    /// # Errors
    /// Fails if the Tokio runtime cannot be built.
    pub(crate) fn run(self, make_context: impl FnOnce() -> ShardContext) -> std::io::Result<()> {
        mainstay_env_os::never_wait_for_disk();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.spawn(mainstay_env_os::heap::collect_on_request());
        let local_set = LocalSet::new();
        let shard_future =
            local_set.run_until(async move { self.serve(Rc::new(make_context())).await });
        runtime.block_on(shard_future);
        Ok(())
    }

    /// Serves connections until the server shuts down. Must run in a `LocalSet`.
    pub(crate) async fn serve(mut self, context: Rc<ShardContext>) {
        // The spawned tasks are dropped with the shard's `LocalSet`, after the last connection.
        let member = context.http.member.clone();
        threads::spawn_local(async move { member.run_on_shard().await });

        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.connections.recv() => match accepted {
                    Some(accepted) => {
                        let task = connection::serve(Rc::clone(&context), accepted);
                        connections.spawn_local(threads::report_panic(task));
                    }
                    None => break,
                },
                Some(_) = connections.join_next() => {}
                () = context.shutdown.wait() => break,
            }
        }

        // Close queued connections immediately, so that their clients need not wait for shutdown.
        self.connections.close();
        while self.connections.try_recv().is_ok() {}

        let timeout = *self.drain_timeout.borrow();
        // Do not wait for Raft streams. They stay open until the peer closes them or the transport
        // stops, which happens only after the server has shut down.
        let raft_responses = &context.raft_responses;
        let drain_connections = async {
            while connections.len() > raft_responses.count()
                && connections.join_next().await.is_some()
            {}
        };
        if tokio::time::timeout(timeout, drain_connections).await.is_err() {
            tracing::debug!(left = connections.len(), "closing connections that are still open");
        }
    }
}
