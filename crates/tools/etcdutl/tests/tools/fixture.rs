//! Generator for data directories, and the output of commands on them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use indicatif::{ProgressDrawTarget, TermLike};
use mainstay_backend::{Backend, Batch, Bucket, KeyRow, OpenOptions, meta};
use mainstay_env::Disk;
use mainstay_env_os::OsDisk;
use mainstay_etcdutl::{Context, Failure};
use mainstay_membership::{Member, Membership};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb, raftpb};
use mainstay_raft::{ConfState, Entry, EntryKind, HardState, Snapshot};
use mainstay_types::{ClusterId, Index, MemberId, Revision, Term, Version};
use mainstay_wal::{Metadata, SnapshotMark, Wal, WalOptions, snap};

/// Temporary directory, removed at the end of a test.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new() -> Directory {
        let path = mainstay_testing::temp_path("etcdutl");
        fs::create_dir_all(&path).expect("a directory");
        Directory(path)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // A directory that stays behind in the temporary one is harmless.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Output and result of a command.
pub(crate) struct CommandResult {
    pub(crate) out: String,
    pub(crate) log: String,
    pub(crate) result: Result<(), Failure>,
}

impl CommandResult {
    pub(crate) fn ok(self) -> String {
        let CommandResult { out, log, result } = self;
        assert_eq!(result, Ok(()), "{out}{log}");
        out
    }

    /// Returns exit code, message and output of a command that must fail.
    pub(crate) fn failed(self) -> (u8, String, String) {
        let failure = self.result.expect_err(&self.out);
        (failure.code, failure.message, self.out)
    }
}

/// Runs a command line, in which `$D` is the directory and `$S` its db.
pub(crate) fn run(dir: &Path, line: &str) -> CommandResult {
    run_as("etcdutl", dir, line)
}

pub(crate) fn run_as(called: &str, dir: &Path, line: &str) -> CommandResult {
    run_on(Arc::new(OsDisk::new()), called, dir, line)
}

pub(crate) fn run_on(disk: Arc<dyn Disk>, called: &str, dir: &Path, line: &str) -> CommandResult {
    run_with_screen(None, disk, called, dir, line)
}

/// A terminal that records all text, and ignores movements of the cursor.
#[derive(Clone, Debug, Default)]
pub(crate) struct Screen(pub(crate) Arc<Mutex<String>>);

impl TermLike for Screen {
    fn width(&self) -> u16 {
        120
    }
    fn write_str(&self, text: &str) -> io::Result<()> {
        self.0.lock().expect("nobody panics with it").push_str(text);
        Ok(())
    }
    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(text)
    }
    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r")
    }
    fn move_cursor_up(&self, _: usize) -> io::Result<()> {
        Ok(())
    }
    fn move_cursor_down(&self, _: usize) -> io::Result<()> {
        Ok(())
    }
    fn move_cursor_right(&self, _: usize) -> io::Result<()> {
        Ok(())
    }
    fn move_cursor_left(&self, _: usize) -> io::Result<()> {
        Ok(())
    }
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a command. With a `screen`, progress is shown as on a terminal.
pub(crate) fn run_with_screen(
    screen: Option<Screen>,
    disk: Arc<dyn Disk>,
    called: &str,
    dir: &Path,
    line: &str,
) -> CommandResult {
    let root = dir.to_string_lossy();
    let words = line
        .split_whitespace()
        .map(|word| word.replace("$D", &root).replace("$S", &format!("{root}/member/snap/db")));
    let args: Vec<OsString> = words.map(OsString::from).collect();
    let mut out = Vec::new();
    let mut log = Vec::new();
    let mut run = Context::new(disk, &mut out, &mut log);
    if let Some(screen) = screen {
        let terminal = move || ProgressDrawTarget::term_like(Box::new(screen.clone()));
        run.show_progress(Box::new(terminal), Duration::ZERO);
    }
    let result = mainstay_etcdutl::run(called.as_ref(), &args, &mut run);
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    CommandResult { out: text(out), log: text(log), result }
}

/// Returns every file of a directory with its bytes.
pub(crate) fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            match path.is_dir() {
                true => open.push(path),
                false => {
                    let bytes = fs::read(&path).expect("a file");
                    files.insert(path.strip_prefix(dir).expect("inside").to_owned(), bytes);
                }
            }
        }
    }
    files
}

/// Description of a directory to make.
#[derive(Clone, Debug)]
pub(crate) struct DirSpec {
    /// Number of log entries. Each one from index 2 on puts a key.
    pub(crate) entries: u64,
    /// Number of entries that the db has applied.
    pub(crate) applied: u64,
    pub(crate) snapshots: Vec<u64>,
    pub(crate) voters: u64,
    /// Id of the member that the directory belongs to.
    pub(crate) me: u64,
    /// Storage version; `None` for 3.5.
    pub(crate) storage: Option<Version>,
    pub(crate) value_bytes: usize,
    /// Request that replaces the last entry.
    pub(crate) last: Option<pb::InternalRaftRequest>,
}

impl Default for DirSpec {
    fn default() -> DirSpec {
        DirSpec {
            entries: 40,
            applied: 40,
            snapshots: Vec::new(),
            voters: 1,
            me: 1,
            storage: None,
            value_bytes: 50,
            last: None,
        }
    }
}

const TERM: Term = Term(2);

fn member(id: u64) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://127.0.0.1:{}", 1000 + id)],
        is_learner: false,
        name: format!("m{id}"),
        client_urls: Vec::new(),
    }
}

impl DirSpec {
    /// Returns a directory that a restore has created, so that its log cannot recreate its db.
    pub(crate) fn restored() -> DirSpec {
        DirSpec { snapshots: vec![1], ..DirSpec::default() }
    }

    fn conf_state(&self) -> ConfState {
        ConfState { voters: (1..=self.voters).map(MemberId).collect(), ..Default::default() }
    }

    fn membership(&self) -> Membership {
        Membership::new((1..=self.voters).map(member))
    }

    fn entry(&self, index: u64) -> Entry {
        if index <= self.voters {
            let change = raftpb::ConfChange {
                id: Some(0),
                r#type: Some(0),
                node_id: Some(index),
                context: Some(member(index).to_json().into()),
            };
            let data = change.encode_to_vec().into();
            return Entry { term: Term(1), index: Index(index), kind: EntryKind::ConfChange, data };
        }
        let request = match &self.last {
            Some(last) if index == self.entries => last.clone(),
            _ => pb::InternalRaftRequest {
                header: Some(pb::RequestHeader { id: index, ..Default::default() }),
                put: Some(pb::PutRequest {
                    key: key(index),
                    value: vec![b'v'; self.value_bytes].into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
        };
        let data = request.encode_to_vec().into();
        Entry { term: TERM, index: Index(index), kind: EntryKind::Normal, data }
    }

    /// Creates the directory.
    pub(crate) fn make(&self, dir: &Path) {
        let disk = Arc::new(OsDisk::new());
        let wal_dir = dir.join("member/wal");
        let snap_dir = dir.join("member/snap");
        fs::create_dir_all(&snap_dir).expect("a directory");
        let metadata = Metadata { member: MemberId(self.me), cluster: ClusterId(7) };
        let options = WalOptions { segment_bytes: 16 << 10, sync: false };
        let mut wal = Wal::create_with(disk.clone(), &wal_dir, metadata, options).expect("a log");
        for index in 1..=self.entries {
            let entry = self.entry(index);
            let state = HardState { term: entry.term, vote: MemberId(1), commit: Index(index) };
            wal.save(Some(&state), &[entry], true).expect("saved");
            if self.snapshots.contains(&index) {
                let conf_state = self.conf_state();
                let data = self.membership().to_v2_json();
                let mark = SnapshotMark {
                    index: Index(index),
                    term: state.term,
                    conf_state: Some(conf_state.clone()),
                };
                let snapshot = Snapshot {
                    data: data.into(),
                    index: Index(index),
                    term: state.term,
                    conf_state,
                };
                snap::save(&*disk, &snap_dir, &snapshot).expect("saved");
                wal.save_snapshot(&mark).expect("saved");
            }
        }
        wal.close().expect("closed");
        self.db(&disk, &snap_dir.join("db"));
    }

    fn db(&self, disk: &Arc<OsDisk>, path: &Path) {
        let open = Backend::open(disk.clone(), path, OpenOptions::default(), &mut |_, _, _| {});
        let backend = open.expect("a db");
        for index in 1..=self.applied {
            let entry = self.entry(index);
            let mut batch = Batch::new((entry.index, entry.term));
            if index <= self.voters {
                let one = member(index);
                batch.put(Bucket::Members, Bytes::from(one.id.to_string()), one.to_json());
                let ids: Vec<String> = (1..=index).map(|id| id.to_string()).collect();
                let json = format!("{{\"voters\":[{}],\"auto_leave\":false}}", ids.join(","));
                batch.put(Bucket::Meta, Bytes::from_static(meta::CONF_STATE), json);
                if let Some(version) = self.storage {
                    let key = Bytes::from_static(meta::STORAGE_VERSION);
                    batch.put(Bucket::Meta, key, version.to_string());
                }
            } else {
                batch.put_revision(self.row(index));
            }
            backend.append(batch);
            if index.is_multiple_of(8) {
                backend.commit().expect("committed");
            }
        }
        backend.commit().expect("committed");
    }

    /// Returns the row of an entry. The first revision is 2.
    fn row(&self, index: u64) -> KeyRow {
        let revision = Revision::new((index - self.voters) as i64 + 1, 0);
        let value = mvccpb::KeyValue {
            key: key(index),
            create_revision: revision.main,
            mod_revision: revision.main,
            version: 1,
            value: vec![b'v'; self.value_bytes].into(),
            lease: 0,
        };
        KeyRow { revision, tombstone: false, value: value.encode_to_vec().into() }
    }
}

fn key(index: u64) -> Bytes {
    Bytes::from(format!("key{index:05}"))
}

/// Returns the segments of the log, sorted. A small log has one.
pub(crate) fn segments(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir.join("member/wal")).expect("a log");
    let mut all: Vec<PathBuf> = all.map(|entry| entry.expect("an entry").path()).collect();
    all.retain(|path| path.extension().is_some_and(|e| e == "wal"));
    all.sort();
    all
}

/// Returns the position of `what` in a file.
pub(crate) fn find(path: &Path, what: &[u8]) -> Option<usize> {
    let bytes = fs::read(path).expect("a file");
    bytes.windows(what.len()).position(|window| window == what)
}

/// Flips one bit of a file.
pub(crate) fn flip(path: &Path, at: usize, bit: u8) {
    let mut bytes = fs::read(path).expect("a file");
    bytes[at] ^= 1 << bit;
    fs::write(path, bytes).expect("written");
}

/// Overwrites a part of a file.
pub(crate) fn overwrite(path: &Path, at: usize, with: &[u8]) {
    let mut bytes = fs::read(path).expect("a file");
    bytes[at..at + with.len()].copy_from_slice(with);
    fs::write(path, bytes).expect("written");
}

/// Makes a directory whose db has a damaged page of rows.
pub(crate) fn damaged() -> Directory {
    let directory = Directory::new();
    DirSpec { entries: 100, applied: 100, value_bytes: 300, ..DirSpec::restored() }
        .make(&directory.0);
    let pages = run(&directory.0, "bbolt pages $S").ok();
    let leaf = pages.lines().find(|line| line.contains("leaf")).expect("a leaf");
    let page: usize = leaf.split(' ').next().expect("an id").parse().expect("a number");
    flip(&directory.0.join("member/snap/db"), page * 4096, 3);
    directory
}
