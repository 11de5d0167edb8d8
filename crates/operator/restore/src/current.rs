//! The data that a restore would replace. Reading it must never hold up the restore.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use mainstay_client::ClientOptions;
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_local_host::process::block_on;
use tokio::time::timeout;

use crate::MemberDir;

/// How long a restore waits for something that it reads from the current data.
const READ_TIMEOUT: Duration = Duration::from_mins(1);

/// Where the current data can be read.
#[derive(Clone, Debug)]
pub enum CurrentData {
    /// A running member, which need not have a quorum.
    Member {
        /// Its client URL.
        endpoint: String,
        /// How to connect to it.
        options: Box<ClientOptions>,
    },
    /// The files of a member that does not answer.
    Directory(MemberDir),
}

impl CurrentData {
    /// Returns the member at `endpoint`, or `dir` if that member is down, requires a password or has
    /// other data.
    pub async fn locate(endpoint: &str, options: ClientOptions, dir: &MemberDir) -> CurrentData {
        let state = EtcdClientPool::new(options.clone()).read_local_state(endpoint).await;
        let cluster_id = state.ok().and_then(|(keys, _)| Some(keys.header?.cluster_id));
        if cluster_id.is_none() || cluster_id != dir.cluster_id() {
            return CurrentData::Directory(dir.clone());
        }
        CurrentData::Member { endpoint: endpoint.to_owned(), options: Box::new(options) }
    }

    /// Calls `read` on a thread of its own, which is abandoned if it takes too long. No timeout can
    /// interrupt a read from a dead disk.
    pub(crate) fn read_in_time<T: Send + 'static>(
        &self,
        read: impl AsyncFnOnce(&CurrentData) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_within(READ_TIMEOUT, read)
    }

    fn read_within<T: Send + 'static>(
        &self,
        limit: Duration,
        read: impl AsyncFnOnce(&CurrentData) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let describe_timeout = move || anyhow!("reading takes more than {limit:?}");
        let current = self.clone();
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().spawn(move || {
            // An abandoned connection would delay the member's shutdown.
            let result = block_on(async {
                timeout(limit, read(&current)).await.map_err(|_| describe_timeout())?
            });
            // This fails only if the thread has been abandoned.
            let _ = sender.send(result);
        })?;
        match receiver.recv_timeout(limit) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => Err(describe_timeout()),
            Err(RecvTimeoutError::Disconnected) => bail!("reading has crashed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(10);

    fn unread_data() -> CurrentData {
        CurrentData::Directory(MemberDir::new(Path::new("unread")))
    }

    #[test]
    fn read_that_blocks_its_thread_is_abandoned() {
        let (_sender, receiver) = mpsc::channel::<()>();
        let result = unread_data().read_within(LIMIT, async move |_| Ok(receiver.recv()?));
        assert_eq!(result.unwrap_err().to_string(), "reading takes more than 10ms");
    }

    #[test]
    fn read_that_awaits_forever_gives_up_its_connection() {
        let (connection, peer) = mpsc::channel::<()>();
        let result = unread_data().read_within(LIMIT, async move |_| {
            std::future::pending::<()>().await;
            Ok(connection.send(())?)
        });
        assert_eq!(result.unwrap_err().to_string(), "reading takes more than 10ms");
        assert_eq!(peer.recv_timeout(READ_TIMEOUT), Err(RecvTimeoutError::Disconnected));
    }

    #[test]
    fn crash_is_not_reported_as_timeout() {
        let result: Result<()> = unread_data().read_in_time(async |_| panic!("a bug"));
        assert_eq!(result.unwrap_err().to_string(), "reading has crashed");
    }
}
