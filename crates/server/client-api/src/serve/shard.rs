//! Shards: threads that each serve a share of the connections.

use std::rc::Rc;
use std::time::Duration;

use mainstay_connections::Accepted;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, LocalSet};

use super::connection;
use super::shard_context::ShardContext;
use crate::member::MemberApi;

/// Channels of a new shard.
pub(crate) struct Shard {
    pub(crate) accepted: mpsc::UnboundedReceiver<Accepted>,
    /// Time that connections have to end after the server begins to shut down.
    pub(crate) drain_timeout: watch::Receiver<Duration>,
}

impl Shard {
    /// Serves connections on the current thread until the server shuts down.
    ///
    /// # Errors
    /// The runtime could not be built.
    pub(crate) fn run<M: MemberApi>(
        self,
        make_context: impl FnOnce() -> ShardContext<M>,
    ) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let local = LocalSet::new();
        let served = local.run_until(async move { self.serve(Rc::new(make_context())).await });
        runtime.block_on(served);
        Ok(())
    }

    /// Serves connections until the server shuts down. Must run in a `LocalSet`.
    pub(crate) async fn serve<M: MemberApi>(mut self, context: Rc<ShardContext<M>>) {
        // The spawned tasks end with the shard's `LocalSet`, after the last connection.
        let member = context.http.member.clone();
        tokio::task::spawn_local(async move { member.run_on_shard().await });
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.accepted.recv() => match accepted {
                    Some(accepted) => {
                        connections.spawn_local(connection::serve(Rc::clone(&context), accepted));
                    }
                    None => break,
                },
                Some(_) = connections.join_next() => {}
                () = context.shutdown.wait() => break,
            }
        }
        // Connections that are still in the channel are closed at once. Their clients do not have
        // to wait for the shutdown.
        self.accepted.close();
        while self.accepted.try_recv().is_ok() {}
        let timeout = *self.drain_timeout.borrow();
        // Raft streams end only with the other member or with the transport, which stops after the
        // server. So the shard does not wait for them.
        let raft = &context.raft_responses;
        let ended = async {
            while connections.len() > raft.count() && connections.join_next().await.is_some() {}
        };
        if tokio::time::timeout(timeout, ended).await.is_err() {
            tracing::debug!(left = connections.len(), "closing connections that are still open");
        }
    }
}
