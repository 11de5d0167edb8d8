//! Prepares a data directory, and checks the errors of a start after it is damaged.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use mainstay_interop::{Directory, Kind, Member, Start, free_ports};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, pause, until};

use crate::bad_input::raw::{RawClient, with_timeout};

/// Result of a failed start.
pub(crate) struct FailedStart {
    /// The exit status.
    pub(crate) code: Option<i32>,
    /// Standard error.
    pub(crate) log: String,
}

impl FailedStart {
    #[track_caller]
    pub(crate) fn assert_log_contains(&self, words: &[&str]) {
        assert!(
            self.code.is_some_and(|code| code != 0),
            "exit status {:?}: {}",
            self.code,
            self.log
        );
        for word in words {
            assert!(self.log.contains(word), "{word:?} is not in:\n{}", self.log);
        }
        assert!(!self.log.contains("panicked"), "{}", self.log);
    }
}

/// Starts a command that must end by itself.
///
/// # Panics
/// The command does not end.
pub(crate) fn refused(mut command: Command, log: &Path) -> FailedStart {
    let file = fs::File::create(log).expect("a log");
    let mut child = command.stdout(Stdio::null()).stderr(file).spawn().expect("our own program");
    let patience = Instant::now() + TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait().expect("our own child") {
            break status;
        }
        if Instant::now() > patience {
            child.kill().expect("our own child");
            panic!("it runs; it logged:\n{}", fs::read_to_string(log).unwrap_or_default());
        }
        pause();
    };
    FailedStart { code: status.code(), log: fs::read_to_string(log).expect("the log") }
}

/// Number of keys in the directory.
pub(crate) const KEYS: usize = 40;

/// Stopped member whose directory has [`KEYS`] keys and some snapshots.
pub(crate) struct StoppedMember {
    directory: Directory,
    start: Start,
}

impl StoppedMember {
    pub(crate) fn new(name: &str) -> StoppedMember {
        let directory = Directory::new(name);
        let start =
            Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--snapshot-count=10");
        let member = start.run().expect("ours is never missing");
        with_timeout(async {
            let raw = RawClient::connect(&member.endpoint()).await;
            for n in 0..KEYS {
                let key = format!("key-{n}").into();
                let value = vec![b'v'; 100].into();
                let put = pb::PutRequest { key, value, ..Default::default() };
                let _: pb::PutResponse = raw.request("/etcdserverpb.KV/Put", &put).await;
            }
        });
        until("a snapshot", || member.log().contains("saved snapshot"));
        member.stop();
        StoppedMember { directory, start }
    }

    /// Returns the path of a file in the member's directory.
    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.start.data_dir.join("member").join(below)
    }

    /// Returns the newest file in a directory of the member whose name ends with `end`.
    pub(crate) fn newest(&self, below: &str, end: &str) -> PathBuf {
        let entries = fs::read_dir(self.path(below)).expect("a directory");
        let paths = entries.map(|entry| entry.expect("listed").path());
        let named = |path: &PathBuf| path.to_string_lossy().ends_with(end);
        paths.filter(named).max().unwrap_or_else(|| panic!("no {end} in {below}"))
    }

    /// Checks that a start is refused with these words, and changes nothing.
    #[track_caller]
    pub(crate) fn assert_refused(&self, words: &[&str]) {
        let before = contents(&self.start.data_dir);
        let log = self.directory.path().join("refused.log");
        let command = self.next_start().command().expect("ours is never missing");
        let refusal = refused(command, &log);
        refusal.assert_log_contains(words);
        let after = contents(&self.start.data_dir);
        let names = |all: &BTreeMap<PathBuf, u64>| all.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&before), names(&after), "the same files");
        assert_eq!(before, after, "the same bytes");
    }

    /// Starts the member, and checks that every key is there.
    pub(crate) fn assert_serves(&self) -> Member {
        let member = self.next_start().run().expect("ours is never missing");
        with_timeout(async {
            let raw = RawClient::connect(&member.endpoint()).await;
            let key = "key-".into();
            let range_end = "key.".into();
            let all = pb::RangeRequest { key, range_end, ..Default::default() };
            let read: pb::RangeResponse = raw.request("/etcdserverpb.KV/Range", &all).await;
            assert_eq!(read.kvs.len(), KEYS);
        });
        member
    }

    /// Returns the settings for the next start, with new ports, because another program may use the
    /// old ones.
    fn next_start(&self) -> Start {
        Start { ports: free_ports(), ..self.start.clone() }
    }

    /// Returns the settings of the member.
    pub(crate) fn start(&self) -> &Start {
        &self.start
    }
}

/// Returns every file and directory below `root`, with a hash of the content. The file with the
/// page checksums is skipped: each start writes it anew if another program has changed the db.
fn contents(root: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    let mut todo = vec![root.to_owned()];
    while let Some(path) = todo.pop() {
        let sum = if path.is_dir() {
            let entries = fs::read_dir(&path).expect("a directory");
            todo.extend(entries.map(|entry| entry.expect("listed").path()));
            0
        } else if path.ends_with("mainstay/pages") {
            0
        } else {
            let bytes = fs::read(&path).expect("a file");
            let mut hasher = DefaultHasher::new();
            (bytes.len(), &bytes[..mainstay_wal::used_len(&bytes)]).hash(&mut hasher);
            hasher.finish()
        };
        found.insert(path, sum);
    }
    found
}
