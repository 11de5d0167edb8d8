//! The archive in the life of the process: before the member boots, while it serves, and at its end.

mod failures;
mod number_file;
mod restore;
mod standby;
mod threads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use mainstay_archive::Archive;
use mainstay_archive_store::MemberFiles;
use mainstay_config::{ArchiveConfig, Config};
use mainstay_encryption::Keys;
use mainstay_env::{Clock, Disk};
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{Handle, Options};
use signal_hook::consts::{SIGINT, SIGTERM};
use tokio::runtime::Runtime;

use threads::Threads;

/// Time for which the first start of a member waits for a base, before it accepts clients.
const FIRST_BASE_PATIENCE: Duration = Duration::from_secs(3);

/// The archive of `--archive-url`.
pub(crate) struct Archiving {
    archive: Archive,
    config: ArchiveConfig,
    /// The member's clock.
    clock: Arc<dyn Clock>,
    /// Whether this process has made the member with `--archive-restore`.
    is_restored: bool,
    threads: Option<Threads>,
}

impl Archiving {
    /// Checks the URL. Store and keys may still be missing: the member serves without them.
    pub(crate) fn open(
        config: &Config,
        options: &Options,
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<Option<Archiving>> {
        let note = options.layout().archive_location();
        let files = Some(MemberFiles { data_dir: config.data_dir.clone(), note });
        let Some(config) = config.archive.clone() else { return Ok(None) };
        let keys = Arc::new(Keys::new(config.keys.as_deref()));
        let archive =
            mainstay_archive_store::open(&config.url, config.config.as_deref(), keys, files);
        let archive = archive.map_err(|error| anyhow::anyhow!("--archive-url: {error}"))?;
        let archive = archive
            .for_requests_up_to(options.max_request_bytes)
            .with_events(options.events.clone());
        if config.keys.is_none() && !config.url.starts_with("file:") {
            tracing::warn!(url = %config.url, "the archive is not encrypted: set --archive-keys");
        }
        Ok(Some(Archiving { archive, config, clock, is_restored: false, threads: None }))
    }

    /// Returns whether the member has to come from the archive.
    pub(crate) fn is_source(&self, config: &Config, options: &Options) -> anyhow::Result<bool> {
        if !self.config.follow && self.config.restore.is_none() {
            return Ok(false);
        }
        // A crash of a restore can leave the log of --wal-dir without its db.
        if mainstay_wal::exists(&OsDisk, &options.wal_path())? && !restore::is_interrupted(config) {
            // The replay may be the only copy of a db that was lost.
            if options.db_path().exists() {
                restore::remove_replay(config);
            }
            return Ok(false);
        }
        // A db without its log may have more than the archive.
        mainstay_member_runtime::refuse_without_log(&(Arc::new(OsDisk) as Arc<dyn Disk>), options)?;
        restore::check_flags(config).map(|()| true)
    }

    /// Makes the member from the archive. This waits for a promotion, or for an old member to end.
    pub(crate) fn make_member(&mut self, config: &Config, runtime: &Runtime) -> anyhow::Result<()> {
        // The first process of a container would ignore these signals.
        let is_waiting = Arc::new(AtomicBool::new(std::process::id() == 1));
        for signal in [SIGINT, SIGTERM].into_iter().filter(|_| is_waiting.load(Ordering::Relaxed)) {
            signal_hook::flag::register_conditional_shutdown(signal, 0, Arc::clone(&is_waiting))?;
        }
        match self.config.restore.filter(|_| !self.config.follow) {
            Some(how) => {
                restore::newest(&self.archive, config, (how, self.config.interval))?;
                self.is_restored = true;
            }
            None => runtime.block_on(standby::run(
                self.archive.clone(),
                config,
                self.config.interval,
                Arc::clone(&self.clock),
            ))?,
        }
        is_waiting.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Starts the archive of a member that has published itself, and returns when it may serve.
    pub(crate) async fn start(&mut self, handle: &Handle, is_new: bool) -> anyhow::Result<()> {
        let threads = Threads::start(&self.archive, &self.config, handle, self.is_restored);
        let threads = self.threads.insert(threads.context("failed to start the archive threads")?);
        // Nothing before the first base can be restored. For a member that came from the archive,
        // the next start depends on that.
        if self.is_restored || is_new {
            threads.first_base((!self.is_restored).then_some(FIRST_BASE_PATIENCE)).await;
        }
        Ok(())
    }

    /// Archives the rest. Call when no client is served any more.
    pub(crate) fn finish(self) {
        self.threads.into_iter().for_each(Threads::finish);
    }
}
