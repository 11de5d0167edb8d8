//! A populated data directory for tests to damage, and assertions about the next startup.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, free_ports};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, block_on_with_timeout};
use mainstay_testing::{EtcdProcess, until};

/// The exit code and log of a member that refused to start.
pub(crate) struct StartupFailure {
    /// Exit code, or `None` if a signal killed the process.
    pub(crate) code: Option<i32>,
    /// Standard error.
    pub(crate) log: String,
}

impl StartupFailure {
    /// Checks that the process failed without a panic, and logged all `messages`.
    #[track_caller]
    pub(crate) fn assert_log_contains(&self, messages: &[&str]) {
        assert!(
            self.code.is_some_and(|code| code != 0),
            "exit status {:?}: {}",
            self.code,
            self.log
        );
        for message in messages {
            assert!(self.log.contains(message), "{message:?} is not in:\n{}", self.log);
        }
        assert!(!self.log.contains("panicked"), "{}", self.log);
    }
}

/// Runs a member that is expected to exit during startup, with stderr written to `log_path`.
///
/// # Panics
/// Panics if the process does not exit in time.
pub(crate) fn run_failing_startup(command: Command, log_path: &Path) -> StartupFailure {
    let process = EtcdProcess::spawn_with_log_file(command, log_path);
    let status = process.wait_for_exit();
    StartupFailure { code: status.code(), log: process.log() }
}

/// Number of keys that [`StoppedMember::new`] writes.
pub(crate) const KEY_COUNT: usize = 40;

/// Stopped member whose directory has [`KEY_COUNT`] keys and some snapshots.
pub(crate) struct StoppedMember {
    directory: TestDirectory,
    spec: LaunchSpec,
}

impl StoppedMember {
    pub(crate) fn new(name: &str) -> StoppedMember {
        let directory = TestDirectory::new(name);
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
            .flag("--snapshot-count=10");
        let member = spec.run();

        block_on_with_timeout(async {
            let client = GrpcClient::connect(&member.endpoint()).await;
            for n in 0..KEY_COUNT {
                let key = format!("key-{n}").into();
                let value = vec![b'v'; 100].into();
                let put = pb::PutRequest { key, value, ..Default::default() };
                let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.ok();
            }
        });

        until("a snapshot", || member.log().contains("saved snapshot"));
        member.stop();
        StoppedMember { directory, spec }
    }

    /// Returns the path of a file in the member's directory.
    pub(crate) fn path(&self, relative_path: &str) -> PathBuf {
        self.spec.data_dir.join("member").join(relative_path)
    }

    /// Returns the file in `relative_path` that ends with `suffix` and sorts last by name.
    pub(crate) fn find_newest_file(&self, relative_path: &str, suffix: &str) -> PathBuf {
        let entries = fs::read_dir(self.path(relative_path)).expect("the directory is accessible");
        let paths = entries.map(|entry| entry.expect("the entry is readable").path());
        let has_suffix = |path: &PathBuf| path.to_string_lossy().ends_with(suffix);
        paths.filter(has_suffix).max().unwrap_or_else(|| panic!("no {suffix} in {relative_path}"))
    }

    /// Checks that startup fails with all `messages`, and leaves the data directory unchanged.
    #[track_caller]
    pub(crate) fn assert_startup_fails(&self, messages: &[&str]) {
        let hashes_before = hash_files(&self.spec.data_dir);
        let log_path = self.directory.path().join("refused.log");
        let command = self.spec_with_new_ports().command();
        let failure = run_failing_startup(command, &log_path);
        failure.assert_log_contains(messages);

        let hashes_after = hash_files(&self.spec.data_dir);
        let list_paths =
            |hashes: &BTreeMap<PathBuf, u64>| hashes.keys().cloned().collect::<Vec<_>>();
        assert_eq!(
            list_paths(&hashes_before),
            list_paths(&hashes_after),
            "files were added or removed"
        );
        assert_eq!(hashes_before, hashes_after, "files were modified");
    }

    /// Starts the member, and checks that all keys exist.
    pub(crate) fn start_and_verify_keys(&self) -> StandaloneMember {
        let member = self.spec_with_new_ports().run();
        block_on_with_timeout(async {
            let client = GrpcClient::connect(&member.endpoint()).await;
            let key = "key-".into();
            let range_end = "key.".into();
            let request = pb::RangeRequest { key, range_end, ..Default::default() };
            let response: pb::RangeResponse =
                client.call("/etcdserverpb.KV/Range", &request).await.ok();
            assert_eq!(response.kvs.len(), KEY_COUNT);
        });
        member
    }

    /// Returns the member's settings with new ports, because another process may have taken the
    /// old ones.
    fn spec_with_new_ports(&self) -> LaunchSpec {
        LaunchSpec { ports: free_ports(), ..self.spec.clone() }
    }

    pub(crate) fn spec(&self) -> &LaunchSpec {
        &self.spec
    }
}

/// Maps every path under `root` to a hash of its content. The page checksum file is not hashed,
/// because startup rewrites it whenever another process has changed the db.
fn hash_files(root: &Path) -> BTreeMap<PathBuf, u64> {
    let mut hashes = BTreeMap::new();
    let mut pending_paths = vec![root.to_owned()];
    while let Some(path) = pending_paths.pop() {
        let content_hash = if path.is_dir() {
            let entries = fs::read_dir(&path).expect("the directory is accessible");
            pending_paths.extend(entries.map(|entry| entry.expect("the entry is readable").path()));
            0
        } else if path.ends_with("mainstay/pages") {
            0
        } else {
            let bytes = fs::read(&path).expect("the file is accessible");
            let mut hasher = DefaultHasher::new();
            (bytes.len(), &bytes[..mainstay_wal::used_len(&bytes)]).hash(&mut hasher);
            hasher.finish()
        };
        hashes.insert(path, content_hash);
    }
    hashes
}
