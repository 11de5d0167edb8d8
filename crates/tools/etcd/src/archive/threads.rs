//! The threads `archive`, `archive-keeper` and `archive-reads`. They are never joined, because a
//! store may hang. After a panic a thread begins anew, as after a restart.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use mainstay_archive::{Archive, ArchiveError, Archiver, Keeper, Member, Position};
use mainstay_config::ArchiveConfig;
use mainstay_env::{Clock, Disk};
use mainstay_env_os::{OsClock, OsDisk, OsRng, contain};
use mainstay_member_runtime::{ArchiveLink, Handle};

use super::failures::{Failures, RETRY_INTERVAL};

/// Longest time between two steps of the archiver.
const STEP_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Time between two linearizable reads, which is the precision of the restorable time.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two steps of the keeper.
const KEEPER_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two looks while the first base is awaited.
const FIRST_BASE_INTERVAL: Duration = Duration::from_millis(20);
/// Time in which a lone member that stops archives the rest.
const FINISH_TIMEOUT_ALONE: Duration = Duration::from_secs(5);
/// The same for one of several members, of which another may continue.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Threads {
    /// Dropping it stops the archiver.
    stop: Sender<()>,
    /// Gets whether the archiver has ended with everything archived.
    ended: Receiver<bool>,
    handle: Handle,
    link: Arc<ArchiveLink>,
}

impl Threads {
    /// Starts the threads for a member that has published itself. `is_unserved` promises that the
    /// member accepts no client before [`Threads::first_base`].
    pub(super) fn start(
        archive: &Archive,
        config: &ArchiveConfig,
        handle: &Handle,
        is_unserved: bool,
    ) -> anyhow::Result<Threads> {
        let link = handle.options().archive.clone();
        let (link, (member, settings)) = link
            .zip(handle.for_archive(config.interval, config.retention))
            .context("the member has no archive")?;
        let (disk, clock): (Arc<dyn Disk>, Arc<dyn Clock>) =
            (Arc::new(OsDisk), Arc::new(OsClock::new()));
        let position = Arc::new(ArcSwapOption::empty());
        let (stop, stopped) = mpsc::channel();
        let (result, ended) = mpsc::channel();
        let pause = (config.interval / 10).min(STEP_INTERVAL_MAX);
        let staging = handle.options().layout().archive_base();
        let log_failures = Failures::of_member(handle, "failed to write the archive");
        let keeper_failures = Failures::of_member(
            handle,
            "failed to write a base of the archive, or to maintain the archive",
        );
        let shared = || (archive.clone(), Arc::clone(&member), Arc::clone(&clock));
        let seen = Arc::downgrade(&position);
        let (_, reader, wall) = shared();
        spawn("archive-reads", &link, log_failures.clone(), move |link| {
            confirm(&*reader, &*wall, link, &seen)
        })?;
        let seen = Arc::downgrade(&position);
        let (store, source, time) = shared();
        spawn("archive-keeper", &link, log_failures.clone(), move |link| {
            let place = (Arc::clone(&disk), Arc::clone(&time));
            let keeper =
                Keeper::new(store.clone(), source.clone(), place, settings, staging.clone());
            keep(keeper, link, keeper_failures.clone(), &seen);
        })?;
        let (store, source, time) = shared();
        spawn("archive", &link, log_failures.clone(), move |link| {
            let rng = &mut OsRng::new();
            let mut archiver =
                Archiver::new(store.clone(), source.clone(), time.clone(), settings, rng);
            archiver.is_unserved = is_unserved;
            // Nobody waits after the timeout.
            let _ = result.send(write(
                archiver,
                link,
                log_failures.clone(),
                &position,
                pause,
                &stopped,
            ));
        })?;
        Ok(Threads { stop, ended, handle: handle.clone(), link })
    }

    /// Waits until the timeline has a base, for at most `patience`, and no longer than to a failure.
    /// Without `patience`, waits for ever.
    pub(super) async fn first_base(&self, patience: Option<Duration>) {
        let begun = Instant::now();
        let stats = &self.link.stats;
        let gives_up = || patience.is_some_and(|it| begun.elapsed() > it || stats.errors.get() > 0);
        while stats.base.get() == 0 && !gives_up() {
            tokio::time::sleep(FIRST_BASE_INTERVAL).await;
        }
    }

    /// Waits a bounded time for the archive to get the rest.
    pub(super) fn finish(self) {
        drop(self.stop);
        let is_alone = self.handle.membership().members().count() == 1;
        let timeout = if is_alone { FINISH_TIMEOUT_ALONE } else { FINISH_TIMEOUT };
        if self.ended.recv_timeout(timeout) != Ok(true) {
            tracing::warn!("the archive may lack the last entries until a member runs again");
        }
    }
}

/// Starts a thread that runs `work`, and again after each panic.
fn spawn(
    name: &'static str,
    link: &Arc<ArchiveLink>,
    mut failures: Failures,
    work: impl Fn(&Arc<ArchiveLink>) + Send + 'static,
) -> std::io::Result<()> {
    let link = Arc::clone(link);
    let run = move || {
        while failures.note(contain(name, || work(&link))).is_none() {
            std::thread::sleep(RETRY_INTERVAL);
        }
    };
    std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
}

/// Notes up to which time this member has every acknowledged write, until the archiver has ended.
/// A member that is cut off, or is catching up, applies entries long after their time.
fn confirm(
    member: &dyn Member,
    clock: &dyn Clock,
    link: &ArchiveLink,
    position: &Weak<ArcSwapOption<Position>>,
) {
    while position.strong_count() > 0 {
        let begun = clock.wall();
        if member.catch_up().is_ok() {
            link.confirm(begun);
        }
        std::thread::sleep(READ_INTERVAL);
    }
}

/// Runs the archiver until it is stopped, and returns whether it has archived everything.
fn write(
    mut archiver: Archiver,
    link: &Arc<ArchiveLink>,
    mut failures: Failures,
    position: &ArcSwapOption<Position>,
    pause: Duration,
    stopped: &Receiver<()>,
) -> bool {
    let started = Instant::now();
    loop {
        archiver.is_unserved &= link.stats.base.get() == 0;
        let step = archiver.step();
        link.update(&archiver);
        if position.load().as_deref() != archiver.position() {
            position.store(archiver.position().cloned().map(Arc::new));
        }
        let pause = match failures.note(step) {
            Some(true) => Duration::ZERO,
            Some(false) if archiver.position().is_some() => pause,
            Some(false) if started.elapsed() < RETRY_INTERVAL => STEP_INTERVAL_MAX,
            Some(false) | None => RETRY_INTERVAL,
        };
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    // Only the store and the own log may get better in time. The process ends at its timeout.
    loop {
        match archiver.finish() {
            Ok(true) => return true,
            Ok(false) | Err(ArchiveError::Store { .. }) => std::thread::sleep(STEP_INTERVAL_MAX),
            Err(_) => return false,
        }
    }
}

/// Runs the keeper until the archiver has ended.
fn keep(
    mut keeper: Keeper,
    link: &Arc<ArchiveLink>,
    mut failures: Failures,
    position: &Weak<ArcSwapOption<Position>>,
) {
    while let Some(position) = position.upgrade().map(|position| position.load_full()) {
        let step = position.map_or(Ok(()), |position| keeper.step(&position));
        link.update_bases(&keeper);
        let pause = if link.stats.base.get() == 0 { FIRST_BASE_INTERVAL } else { KEEPER_INTERVAL };
        std::thread::sleep(failures.note(step).map_or(RETRY_INTERVAL, |()| pause));
    }
}
