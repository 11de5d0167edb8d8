//! The archive in the life of the process: before the member boots, while it serves, and at its end.

mod claim;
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
use mainstay_config::{ArchiveConfig, Config};
use mainstay_driver::{ArchiveLink, Handle, Options};
use mainstay_env::{Clock, Disk};
use mainstay_env_os::OsDisk;
use mainstay_keys::Keys;
use signal_hook::consts::{SIGINT, SIGTERM};
use tokio::runtime::Runtime;

use claim::Claim;
use threads::Threads;

/// Time between two looks whether a lone member may still serve.
const CLAIM_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which the first start of a member waits for a base, before it accepts clients.
const FIRST_BASE_PATIENCE: Duration = Duration::from_secs(3);

/// The archive of `--archive-url`.
pub(crate) struct Archiving {
    archive: Archive,
    config: ArchiveConfig,
    link: Arc<ArchiveLink>,
    /// The member's clock.
    clock: Arc<dyn Clock>,
    claim: Option<Claim>,
    threads: Option<Threads>,
}

impl Archiving {
    /// Checks the URL. Store and keys may still be missing: the member serves without them.
    pub(crate) fn open(
        config: &Config,
        options: &Options,
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<Option<Archiving>> {
        let Some((config, link)) = config.archive.clone().zip(options.archive.clone()) else {
            return Ok(None);
        };
        link.hold_leases(config.restore.is_some());
        let keys = Arc::new(Keys::new(config.keys.as_deref()));
        let archive = mainstay_store::open(&config.url, config.config.as_deref(), keys);
        let archive = archive.map_err(|error| anyhow::anyhow!("--archive-url: {error}"))?;
        let archive = archive.for_requests_up_to(options.max_request_bytes);
        if config.keys.is_none() && !config.url.starts_with("file:") {
            tracing::warn!(url = %config.url, "the archive is not encrypted: set --archive-keys");
        }
        Ok(Some(Archiving { archive, config, link, clock, claim: None, threads: None }))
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
        mainstay_driver::refuse_without_log(&(Arc::new(OsDisk) as Arc<dyn Disk>), options)?;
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
                let claim = self.start_claim(config, false)?;
                runtime.block_on(claim.held());
                if let Err(error) = restore::newest(&self.archive, config, how) {
                    claim.release();
                    return Err(error);
                }
                self.claim = Some(claim);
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

    fn start_claim(&self, config: &Config, has_member: bool) -> anyhow::Result<Claim> {
        let directory = restore::directory(config)?;
        Claim::start(
            (&self.archive, &self.config),
            (&directory, has_member),
            &self.link,
            &self.clock,
        )
    }

    /// Starts the archive of a member that has published itself, and returns when it may serve.
    pub(crate) async fn start(
        &mut self,
        config: &Config,
        handle: &Handle,
        is_new: bool,
    ) -> anyhow::Result<()> {
        let is_restored = self.claim.is_some();
        if self.config.restore.is_some() && handle.membership().members().count() > 1 {
            tracing::warn!("--archive-restore has no effect in a cluster of several members");
        } else if self.config.restore.is_some() && self.claim.is_none() {
            self.claim = Some(self.start_claim(config, true)?);
        }
        if let Some(claim) = &self.claim {
            tokio::select! {
                biased;
                why = self.lost(handle) => return Err(why),
                () = claim.may_serve() => {}
            }
        }
        let guard = |claim: &Claim| {
            claim.guard(&self.archive, Arc::clone(&self.clock), self.config.interval)
        };
        let archive = self.claim.as_ref().map_or_else(|| self.archive.clone(), guard);
        let threads = Threads::start(&archive, &self.config, handle, is_restored);
        self.threads = Some(threads.context("failed to start the threads of the archive")?);
        // Nothing before the first base can be restored. For a member that came from the archive,
        // the next start depends on that.
        if let Some(threads) = self.threads.as_ref().filter(|_| is_restored || is_new) {
            tokio::select! {
                why = self.lost(handle) => return Err(why),
                () = threads.first_base((!is_restored).then_some(FIRST_BASE_PATIENCE)) => {}
            }
        }
        handle.start_leases();
        Ok(())
    }

    /// Returns when a lone member must not serve any more, with the reason.
    pub(crate) async fn lost(&self, handle: &Handle) -> anyhow::Error {
        let Some(claim) = &self.claim else { return std::future::pending().await };
        loop {
            if let Some(why) = claim.loss(self.threads.is_some()) {
                return why;
            }
            if handle.check_fence().is_err() {
                return anyhow::anyhow!(
                    "--archive-fence: the claim to the archive was not renewed in time"
                );
            }
            tokio::time::sleep(CLAIM_CHECK_INTERVAL).await;
        }
    }

    /// Archives the rest, and lets a newcomer take over. Call when no client is served any more.
    pub(crate) fn finish(self, handle: &Handle) {
        let is_lost = self.claim.as_ref().is_some_and(|claim| claim.loss(true).is_some());
        if is_lost || handle.check_fence().is_err() {
            return;
        }
        self.threads.into_iter().for_each(Threads::finish);
        self.claim.into_iter().for_each(Claim::release);
    }
}
