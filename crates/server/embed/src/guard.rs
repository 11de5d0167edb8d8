//! [`MemberGuard`], which stops a member that its host no longer refers to.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_config::Config;
use mainstay_env_os::threads::ThreadGroup;
use parking_lot::Mutex;

use crate::error::{ShutdownError, StartError};
use crate::lifecycle::{Lifecycle, ShutdownRequest};

/// How long the host waits for a member's threads to exit.
const JOIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The members of this process that were told to stop, and may still use their data directories.
///
/// The host has no handle to a member that it has dropped or whose startup it has canceled, so the
/// next member in that directory waits for it. File locks are not enough, because a new directory
/// has none.
static STOPPING_MEMBERS: Mutex<Vec<StoppingMember>> = Mutex::new(Vec::new());

#[derive(Clone)]
struct StoppingMember {
    data_dir: PathBuf,
    threads: ThreadGroup,
}

/// Owns a starting or running member. Dropping it requests a shutdown, and never blocks.
pub(crate) struct MemberGuard {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) threads: ThreadGroup,
    data_dir: PathBuf,
}

impl MemberGuard {
    pub(crate) fn new(config: &Config) -> MemberGuard {
        MemberGuard {
            lifecycle: Arc::default(),
            // At the highest level, the span is enabled whenever one of the member's events is.
            threads: ThreadGroup::new(tracing::error_span!("etcd", name = config.name)),
            data_dir: config.data_dir.clone(),
        }
    }

    pub(crate) fn is_shutdown_requested(&self) -> bool {
        self.lifecycle.state().shutdown_request.is_some()
    }

    /// Tells the member to stop, and returns immediately. Only the first request has an effect.
    pub(crate) fn request_shutdown(&self, request: ShutdownRequest) {
        if self.is_shutdown_requested() {
            return;
        }
        self.lifecycle.request_shutdown(request);

        // A startup can wait indefinitely, so interrupt it. If it succeeds anyway, the member sees
        // the request before it accepts clients or starts archiving.
        if !self.lifecycle.state().has_started {
            self.threads.cancel();
        }

        let member =
            StoppingMember { data_dir: self.data_dir.clone(), threads: self.threads.clone() };
        STOPPING_MEMBERS.lock().push(member);
        forget_stopped_members();
    }

    /// Requests a shutdown, and blocks until the member's threads have exited.
    pub(crate) fn stop_and_join(&self) -> Result<(), ShutdownError> {
        self.request_shutdown(ShutdownRequest::default());
        join(&self.threads)
    }
}

impl Drop for MemberGuard {
    fn drop(&mut self) {
        self.request_shutdown(ShutdownRequest::default());
    }
}

/// Blocks until the members of this process that are stopping have released `data_dir`.
pub(crate) fn wait_for_stopping_members(data_dir: &Path) -> Result<(), StartError> {
    let members = STOPPING_MEMBERS.lock().clone();
    for member in members.iter().filter(|member| member.data_dir == data_dir) {
        join(&member.threads).map_err(|error| {
            let message =
                format!("the previous member in {} is still stopping: {error}", data_dir.display());
            StartError::DataDirInUse(message.into())
        })?;
    }
    Ok(())
}

fn join(threads: &ThreadGroup) -> Result<(), ShutdownError> {
    threads.join(JOIN_TIMEOUT).map_err(ShutdownError::StuckThreads)?;
    forget_stopped_members();
    Ok(())
}

fn forget_stopped_members() {
    STOPPING_MEMBERS.lock().retain(|member| member.threads.join(Duration::ZERO).is_err());
}
