//! A member with the real log and the real state machine. The simulation plays raft.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use mainstay_apply::quota::Quota;
use mainstay_apply::{Machine, Options};
use mainstay_archive::{Checkpoint, Database, Member, MemberError};
use mainstay_backend::OpenOptions;
use mainstay_env::{Clock as _, Disk};
use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_raft::{ConfState, Entry, HardState};
use mainstay_types::{ClusterId, Index, MemberId};
use mainstay_wal::{Metadata, SnapshotMark, TailReader, Wal, WalOptions};
use parking_lot::Mutex;

pub(crate) const CLUSTER: ClusterId = ClusterId(7);
const WAL: &str = "/wal";

pub(crate) fn options() -> Options {
    let quota = Quota::from_flag(-1);
    Options {
        lease_ttl_min: 2,
        learners_max: 1,
        quota,
        persist_checkpoints: false,
        allow_auth: true,
    }
}

pub(crate) fn new_machine(disk: Arc<dyn Disk>) -> Machine {
    let file = OpenOptions { no_sync: true, checksums: None };
    Machine::open(disk, Path::new("/db"), file, options()).expect("a sound disk")
}

pub(crate) fn apply(machine: &mut Machine, entry: &Entry) {
    let batch = machine.apply(entry, |_| false).expect("a valid entry").batch.expect("rows");
    machine.backend().append(batch);
}

/// The committed entries of one cluster.
pub(crate) type Log = Arc<Mutex<Vec<Entry>>>;

pub(crate) struct State {
    pub(crate) wal: Wal,
    machine: Machine,
    reader: TailReader,
    /// Number of committed entries that the log on the disk has, or that a snapshot has replaced.
    written: usize,
    checkpoints: Vec<Checkpoint>,
    applied: Checkpoint,
    pub(crate) is_cut_off: bool,
}

pub(crate) struct SimMember {
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) state: Mutex<State>,
    log: Log,
    clock: Arc<SimClock>,
    rank: (u32, u32),
}

impl SimMember {
    pub(crate) fn new(log: &Log, clock: &Arc<SimClock>, rank: (u32, u32)) -> SimMember {
        let disk = Arc::new(SimDisk::new(1));
        let owner = Metadata { member: MemberId(1), cluster: CLUSTER };
        let small = WalOptions { segment_bytes: 4096, ..WalOptions::default() };
        let state = Mutex::new(State {
            wal: Wal::create_with(disk.clone(), Path::new(WAL), owner, small)
                .expect("a sound disk"),
            machine: new_machine(disk.clone()),
            reader: TailReader::new(Path::new(WAL)),
            written: 0,
            checkpoints: Vec::new(),
            applied: Checkpoint::default(),
            is_cut_off: false,
        });
        SimMember { disk, state, log: Arc::clone(log), clock: Arc::clone(clock), rank }
    }

    /// Applies all committed entries. The log on the disk may lag behind that, as on a leader.
    pub(crate) fn apply(&self) {
        let state = &mut *self.state.lock();
        for entry in &self.log.lock()[state.applied.index as usize..] {
            apply(&mut state.machine, entry);
            let revision = state.machine.view().revision();
            let time = self.clock.wall().as_millis() as u64;
            state.checkpoints.push(state.applied);
            state.applied = Checkpoint { index: entry.index.0, revision, time, complete_until: 0 };
        }
        state.applied.complete_until = self.clock.wall().as_millis() as u64;
    }

    /// Writes the committed entries, and behind them those of a leader that is about to lose.
    /// The hard state only commits the entries of earlier writes.
    pub(crate) fn write(&self, uncommitted: &[Entry]) {
        let (state, log) = (&mut *self.state.lock(), self.log.lock());
        let entries = [&log[state.written..], uncommitted].concat();
        let Some(last) = entries.last() else { return };
        let hard = HardState {
            term: last.term,
            vote: MemberId::NONE,
            commit: Index(state.written as u64),
        };
        state.wal.save(Some(&hard), &entries, true).expect("a sound disk");
        state.written = log.len();
    }

    /// Takes a leader's snapshot in place of the entries that the log lacks.
    pub(crate) fn install_snapshot(&self) {
        self.apply();
        let (state, log) = (&mut *self.state.lock(), self.log.lock());
        let Some(last) = log.last().filter(|_| state.written < log.len()) else { return };
        let conf_state = Some(ConfState::default());
        state
            .wal
            .save_snapshot(&SnapshotMark { index: last.index, term: last.term, conf_state })
            .expect("a sound disk");
        let hard = HardState { term: last.term, vote: MemberId::NONE, commit: last.index };
        state.wal.save(Some(&hard), &[], true).expect("a sound disk");
        state.written = log.len();
    }

    /// Forgets what a process has in memory.
    pub(crate) fn restart(&self) {
        let state = &mut *self.state.lock();
        state.checkpoints.clear();
        state.applied.time = self.clock.wall().as_millis() as u64;
        state.reader = TailReader::new(Path::new(WAL));
    }
}

impl Member for SimMember {
    fn applied(&self) -> Checkpoint {
        self.state.lock().applied
    }

    fn take_checkpoints(&self) -> Vec<Checkpoint> {
        std::mem::take(&mut self.state.lock().checkpoints)
    }

    fn entries(&self, from: Index, to: Index, bytes: usize) -> Result<Vec<Entry>, MemberError> {
        let state = &mut *self.state.lock();
        // Small objects end between checkpoints.
        let entries =
            state.reader.read(&*self.disk, (from, to), state.machine.applied(), bytes.min(2000))?;
        let committed = &self.log.lock()[from.0 as usize - 1..][..entries.len()];
        assert_eq!(entries, committed, "the reader returns only committed entries");
        Ok(entries)
    }

    fn catch_up(&self) -> Result<(), MemberError> {
        if self.state.lock().is_cut_off {
            return Err(MemberError::Unavailable("no leader".into()));
        }
        self.apply();
        Ok(())
    }

    fn database(&self) -> Result<Database, MemberError> {
        let state = self.state.lock();
        state.machine.backend().commit().expect("a sound disk");
        let image = state.machine.backend().snapshot().reader().file_image();
        let mut bytes = vec![0; image.len() as usize];
        image.read_at(0, &mut bytes).expect("a sound disk");
        Ok(Database {
            index: state.machine.applied().0,
            len: image.len(),
            bytes: Box::new(Cursor::new(bytes)),
        })
    }

    fn rank(&self) -> (u32, u32) {
        self.rank
    }
}
