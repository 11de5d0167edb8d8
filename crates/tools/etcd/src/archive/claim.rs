//! The thread `archive-claim`, which runs with `--archive-restore`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use anyhow::anyhow;
use mainstay_archive::{Archive, Directory, Owner, Ownership};
use mainstay_config::ArchiveConfig;
use mainstay_driver::ArchiveLink;
use mainstay_env::{Clock, Rng as _};
use mainstay_env_os::OsRng;
use tokio::sync::watch;

use super::failures::{Failures, RETRY_INTERVAL};
use super::number_file;

/// Multiples of `--archive-interval`: between two claims, until `--archive-fence` ends a member,
/// and until a newcomer takes over. The last two differ by more than clocks do.
const RENEWAL: u32 = 5;
const FENCE: u32 = 20;
const TIMEOUT: u32 = 30;
/// Time for which a member with data waits for a store that does not answer, at its start and end.
const PATIENCE: Duration = Duration::from_secs(3);

/// What the thread knows.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Unknown,
    Waiting,
    /// With the monotonic time and the time of day at which the last successful step began.
    Held(Duration, Duration),
    Lost,
}

/// The claim of a lone member to its archive.
pub(super) struct Claim {
    state: watch::Receiver<State>,
    /// The file with the random number of the data directory.
    path: PathBuf,
    has_fence: bool,
    /// Dropping it releases the claim.
    stop: Sender<()>,
    /// Closes when the thread has ended.
    ended: Receiver<()>,
}

impl Claim {
    /// Starts the thread. `clock` is the member's.
    pub(super) fn start(
        (archive, config): (&Archive, &ArchiveConfig),
        (directory, has_member): (&Path, bool),
        link: &Arc<ArchiveLink>,
        clock: &Arc<dyn Clock>,
    ) -> anyhow::Result<Claim> {
        let (path, mut rng) = (directory.join("owner"), OsRng::new());
        let known = number_file::read(&path)?;
        let past = match (has_member, known) {
            (false, _) => Directory::Empty,
            (true, None) => Directory::Unclaimed,
            (true, Some(_)) => Directory::Claimed,
        };
        // A number that is left over may belong to a copy of the directory that runs.
        let id = known.filter(|_| has_member).unwrap_or_else(|| rng.next_u64() | 1);
        let mut owner = Owner::new(
            archive.clone(),
            Arc::clone(clock),
            (id, past),
            config.interval * TIMEOUT,
            &mut rng,
        );
        owner.is_exclusive = config.fence;
        let (state, seen) = watch::channel(State::Unknown);
        let ((stop, stopped), (alive, ended)) = (mpsc::channel(), mpsc::channel::<()>());
        let thread = Thread {
            state,
            unsaved: (known != Some(id)).then(|| (path.clone(), id)),
            link: Arc::clone(link),
            clock: Arc::clone(clock),
            config: config.clone(),
        };
        std::thread::Builder::new().name("archive-claim".into()).spawn(move || {
            thread.run(owner, &stopped);
            drop(alive);
        })?;
        Ok(Claim { state: seen, path, has_fence: config.fence, stop, ended })
    }

    /// Returns the archive, which refuses writes while a newcomer could have taken over. They would
    /// make the old timeline look like the newer one.
    pub(super) fn guard(
        &self,
        archive: &Archive,
        clock: Arc<dyn Clock>,
        interval: Duration,
    ) -> Archive {
        let (state, valid) = (self.state.clone(), interval * FENCE);
        archive.guarded(move || {
            matches!(*state.borrow(), State::Held(now, wall) if clock.now() < now + valid && clock.wall() < wall + valid)
        })
    }

    /// Waits until the member holds the claim.
    pub(super) async fn held(&self) {
        if self.state.clone().wait_for(|state| matches!(state, State::Held(..))).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until a member with data may serve. Without a fence it serves while the store is away.
    pub(super) async fn may_serve(&self) {
        let is_late = tokio::time::timeout(PATIENCE, self.held()).await.is_err();
        if is_late && (self.has_fence || *self.state.borrow() != State::Unknown) {
            self.held().await;
        }
    }

    /// Returns why a member has to end, if another one owns the archive.
    pub(super) fn loss(&self, is_serving: bool) -> Option<anyhow::Error> {
        match *self.state.borrow() {
            State::Lost => Some(anyhow!(
                "another member has taken over the archive, so the data of this one is old: remove \
                 the data directory to start from the archive, or {} to serve the old data",
                self.path.display()
            )),
            State::Waiting if is_serving => Some(anyhow!("another member owns the archive")),
            _ => None,
        }
    }

    /// Waits a bounded time for the release.
    pub(super) fn release(self) {
        drop(self.stop);
        // Without the release, a newcomer only waits longer.
        let _ = self.ended.recv_timeout(PATIENCE);
    }
}

struct Thread {
    state: watch::Sender<State>,
    /// File and number of the data directory, until they are written.
    unsaved: Option<(PathBuf, u64)>,
    link: Arc<ArchiveLink>,
    clock: Arc<dyn Clock>,
    config: ArchiveConfig,
}

impl Thread {
    fn run(mut self, mut owner: Owner, stopped: &Receiver<()>) {
        let mut failures =
            Failures::new(Some(Arc::clone(&self.link)), "failed to claim the archive");
        let mut waits =
            Failures::new(None, "waiting for another member to stop writing the archive");
        loop {
            let (now, wall, interval) = (self.clock.now(), self.clock.wall(), self.config.interval);
            let mut pause = interval.min(RETRY_INTERVAL);
            match failures.note(owner.step()) {
                Some(Ownership::Held) if failures.note(self.save()).is_some() => {
                    if self.config.fence {
                        self.link.fence_at(now + interval * FENCE, wall + interval * FENCE);
                    }
                    pause = interval * RENEWAL;
                    self.state.send_replace(State::Held(now, wall));
                }
                Some(Ownership::Waiting(left)) => {
                    waits.add(&format_args!("it has {left:.0?} left to write again"));
                    self.state.send_replace(State::Waiting);
                }
                Some(Ownership::Lost) => {
                    self.state.send_replace(State::Lost);
                    return;
                }
                _ => {}
            }
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                // Closes the guard, in case the archiver still runs.
                self.state.send_replace(State::Unknown);
                failures.note(owner.release());
                return;
            }
        }
    }

    fn save(&mut self) -> io::Result<()> {
        let Some((path, id)) = &self.unsaved else { return Ok(()) };
        number_file::write(path, *id)?;
        self.unsaved = None;
        Ok(())
    }
}
