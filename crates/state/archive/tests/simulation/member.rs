//! A member with the production WAL and state machine. The simulation stands in for Raft.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use mainstay_apply::quota::Quota;
use mainstay_apply::{StateMachine, StateMachineOptions};
use mainstay_archive::{ArchiveCheckpoint, ArchiveSource, ArchiveSourceError, DatabaseImage};
use mainstay_backend::BackendOptions;
use mainstay_env::{Clock as _, Disk};
use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_raft::{ConfState, Entry, HardState};
use mainstay_types::{ClusterId, Index, MemberId};
use mainstay_wal::{SnapshotRecord, TailReader, Wal, WalMetadata, WalOptions};
use parking_lot::Mutex;

pub(crate) const CLUSTER_ID: ClusterId = ClusterId(7);
const WAL_DIR: &str = "/wal";

pub(crate) fn state_machine_options() -> StateMachineOptions {
    let quota = Quota::from_flag(-1);
    StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota,
        persist_lease_checkpoints: false,
        allow_auth: true,
    }
}

pub(crate) fn new_state_machine(disk: Arc<dyn Disk>) -> StateMachine {
    let open_options = BackendOptions { no_sync: true, checksums: None };
    StateMachine::open(disk, Path::new("/db"), open_options, state_machine_options())
        .expect("the simulated disk does not fail")
}

pub(crate) fn apply_entry(state_machine: &mut StateMachine, entry: &Entry) {
    let outcome = state_machine.apply(entry, |_| false).expect("the entry is valid");
    let batch = outcome.batch.expect("every entry produces a batch");
    state_machine.backend().append(batch);
}

/// The committed entries of one cluster.
pub(crate) type CommittedLog = Arc<Mutex<Vec<Entry>>>;

pub(crate) struct MemberState {
    pub(crate) wal: Wal,
    state_machine: StateMachine,
    reader: TailReader,
    /// Number of committed entries that are in the WAL or were replaced by a snapshot.
    written_count: usize,
    checkpoints: Vec<ArchiveCheckpoint>,
    pub(crate) latest_checkpoint: ArchiveCheckpoint,
    /// The times at which the member had applied all committed entries, in Unix milliseconds.
    pub(crate) complete_times: BTreeSet<u64>,
    pub(crate) is_partitioned: bool,
    /// Plants a bug: every read of the WAL omits its first entry.
    pub(crate) omits_first_entry: bool,
}

pub(crate) struct SimMember {
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) state: Mutex<MemberState>,
    log: CommittedLog,
    clock: Arc<SimClock>,
    takeover_rank: u32,
    member_count: u32,
}

impl SimMember {
    pub(crate) fn new(
        log: &CommittedLog,
        clock: &Arc<SimClock>,
        takeover_rank: u32,
        member_count: u32,
    ) -> SimMember {
        let disk = Arc::new(SimDisk::new(1));
        let metadata = WalMetadata { member: MemberId(1), cluster: CLUSTER_ID };
        let wal_options = WalOptions { segment_bytes: 4096, ..WalOptions::default() };

        let state = Mutex::new(MemberState {
            wal: Wal::create_with(disk.clone(), Path::new(WAL_DIR), metadata, wal_options)
                .expect("the simulated disk does not fail"),
            state_machine: new_state_machine(disk.clone()),
            reader: TailReader::new(Path::new(WAL_DIR)),
            written_count: 0,
            checkpoints: Vec::new(),
            latest_checkpoint: ArchiveCheckpoint::default(),
            complete_times: BTreeSet::new(),
            is_partitioned: false,
            omits_first_entry: false,
        });
        SimMember {
            disk,
            state,
            log: Arc::clone(log),
            clock: Arc::clone(clock),
            takeover_rank,
            member_count,
        }
    }

    /// Applies all committed entries, even if they are not in the WAL yet, as a leader may.
    pub(crate) fn apply_committed(&self) {
        let state = &mut *self.state.lock();
        for entry in &self.log.lock()[state.latest_checkpoint.index as usize..] {
            apply_entry(&mut state.state_machine, entry);
            let revision = state.state_machine.view().revision();
            let time = self.clock.wall().as_millis() as u64;
            state.checkpoints.push(state.latest_checkpoint);
            state.latest_checkpoint =
                ArchiveCheckpoint { index: entry.index.0, revision, time, complete_until: 0 };
        }
        let now_ms = self.clock.wall().as_millis() as u64;
        state.latest_checkpoint.complete_until = now_ms;
        state.complete_times.insert(now_ms);
    }

    /// Writes the committed entries to the WAL, followed by entries that will never commit. The
    /// stored commit index only covers the entries of earlier calls.
    pub(crate) fn write_wal(&self, uncommitted: &[Entry]) {
        let state = &mut *self.state.lock();
        let log = self.log.lock();
        let entries = [&log[state.written_count..], uncommitted].concat();
        let Some(last_entry) = entries.last() else { return };

        let hard_state = HardState {
            term: last_entry.term,
            vote: MemberId::NONE,
            commit: Index(state.written_count as u64),
        };
        state
            .wal
            .save(Some(&hard_state), &entries, true)
            .expect("the simulated disk does not fail");
        state.written_count = log.len();
    }

    /// Installs a snapshot from the leader in place of the entries missing from the WAL.
    pub(crate) fn install_snapshot(&self) {
        self.apply_committed();
        let state = &mut *self.state.lock();
        let log = self.log.lock();
        let Some(last_entry) = log.last().filter(|_| state.written_count < log.len()) else {
            return;
        };

        let conf_state = Some(ConfState::default());
        state
            .wal
            .save_snapshot(&SnapshotRecord {
                index: last_entry.index,
                term: last_entry.term,
                conf_state,
            })
            .expect("the simulated disk does not fail");

        let hard_state =
            HardState { term: last_entry.term, vote: MemberId::NONE, commit: last_entry.index };
        state.wal.save(Some(&hard_state), &[], true).expect("the simulated disk does not fail");
        state.written_count = log.len();
    }

    /// Discards the in-memory state that a process restart would lose.
    pub(crate) fn restart(&self) {
        let state = &mut *self.state.lock();
        state.checkpoints.clear();
        state.latest_checkpoint.time = self.clock.wall().as_millis() as u64;
        state.reader = TailReader::new(Path::new(WAL_DIR));
    }
}

impl ArchiveSource for SimMember {
    fn latest_checkpoint(&self) -> ArchiveCheckpoint {
        self.state.lock().latest_checkpoint
    }

    fn take_checkpoints(&self) -> Vec<ArchiveCheckpoint> {
        std::mem::take(&mut self.state.lock().checkpoints)
    }

    fn entries(
        &self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ArchiveSourceError> {
        let state = &mut *self.state.lock();
        // A small size limit makes some log objects end between checkpoints.
        let entries = state.reader.read(
            &*self.disk,
            first,
            last,
            state.state_machine.last_applied(),
            max_bytes.min(2000),
        )?;

        let committed_entries = &self.log.lock()[first.0 as usize - 1..][..entries.len()];
        assert_eq!(entries, committed_entries, "the reader returns only committed entries");
        Ok(entries.into_iter().skip(usize::from(state.omits_first_entry)).collect())
    }

    fn catch_up(&self) -> Result<(), ArchiveSourceError> {
        if self.state.lock().is_partitioned {
            return Err(ArchiveSourceError::Unavailable("no leader".into()));
        }
        self.apply_committed();
        Ok(())
    }

    fn database(&self) -> Result<DatabaseImage, ArchiveSourceError> {
        let state = self.state.lock();
        state.state_machine.backend().commit().expect("the simulated disk does not fail");

        let image = state.state_machine.backend().snapshot().reader().export_db();
        let mut bytes = vec![0; image.len() as usize];
        image.read_at(0, &mut bytes).expect("the simulated disk does not fail");
        Ok(DatabaseImage {
            index: state.state_machine.last_applied().0,
            len: image.len(),
            reader: Box::new(Cursor::new(bytes)),
        })
    }

    fn takeover_rank(&self) -> u32 {
        self.takeover_rank
    }

    fn member_count(&self) -> u32 {
        self.member_count
    }
}
