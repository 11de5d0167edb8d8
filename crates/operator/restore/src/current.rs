//! The data that a restore would replace. Reading it must never hold up the restore.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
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
        let current = self.clone();
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().spawn(move || {
            // An abandoned connection would delay the member's shutdown.
            let result = block_on(async { Ok(timeout(READ_TIMEOUT, read(&current)).await?) });
            let _ = result.map(|value| sender.send(value));
        })?;
        let result = receiver.recv_timeout(READ_TIMEOUT).ok();
        result.with_context(|| format!("reading takes more than {READ_TIMEOUT:?}"))?
    }
}
