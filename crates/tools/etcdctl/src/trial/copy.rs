//! Runs the private member that holds a trial's copy of the data, and manages its directory.
//!
//! The member listens only on Unix sockets in a directory with mode 0700. It is restored with a
//! new membership, so it has no address of the source cluster and cannot contact it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_backend::{Backend, BackendOptions, Batch, Bucket};
use mainstay_cli::etcdctl::TrialArgs;
use mainstay_cli::progress;
use mainstay_client::{Client, ClientOptions, http_get};
use mainstay_env_os::{GuardedDisk, OpenDirectory, OsDisk};
use mainstay_proto::{Message as _, leasepb};
use mainstay_snapshot_file::{AlarmPolicy, InitialMembers, RestoreOptions};
use mainstay_types::limits::LEASE_TTL_SECONDS_MAX;
use tempfile::TempDir;

use super::outcome::{SideBySide, TrialError};
use super::resources::{MemoryLimit, run_at_low_priority};

/// Name of the snapshot in the private directory.
pub(super) const SNAPSHOT_FILE_NAME: &str = "snapshot.db";
/// Disk space for the member's WAL: five old segments, the current one and the next.
const WAL_BYTES: u64 = 7 * 64_000_000;
const MEMBER_NAME: &str = "trial";
/// A placeholder peer URL that is never dialed.
const PEER_URL: &str = "http://127.0.0.1:1";
/// Waits for standard input to close, which happens no matter how etcdctl exits. Then kills the
/// member and removes the current directory, whose name is `$0`.
const CLEANUP_SCRIPT: &str = r#"read -r _; kill -9 $(cat pid); rm -rf ./*; rmdir "../$0""#;

/// A running private member. Dropping it stops the member.
pub(super) struct TrialCopy {
    pub(super) client: Client,
    pub(super) url: String,
    pub(super) options: ClientOptions,
    /// How long each binary took to start serving the restored snapshot.
    pub(super) startup_times: SideBySide<Option<Duration>>,
    /// Whether authentication was enabled in the snapshot.
    pub(super) had_auth: bool,
    member: MemberProcess,
}

impl TrialCopy {
    /// Starts `binary` from the snapshot in `trial_dir`. First times the startup of
    /// `upstream_binary` on the same snapshot, if one is given.
    pub(super) async fn start(
        binary: &Path,
        upstream_binary: Option<&Path>,
        trial_dir: &Path,
        has_tls: bool,
        memory_limit: MemoryLimit,
    ) -> Result<TrialCopy> {
        let _spinner = progress::start_spinner("starting the copy");
        let scheme = if has_tls { "unixs" } else { "unix" };
        let url = format!("{scheme}://{}", trial_dir.join("client").display());
        let options = ClientOptions {
            skip_verify: has_tls,
            send_bytes_max: i32::MAX as usize,
            // The member runs at a low priority, so a busy host can delay its response to a ping.
            // A local socket closes when the member exits.
            keepalive_timeout: Duration::from_hours(1),
            ..ClientOptions::default()
        };

        let mut startup_times = SideBySide::default();
        if let Some(upstream_binary) = upstream_binary {
            restore_snapshot(trial_dir).await?;
            let (member, startup_time) =
                MemberProcess::start(upstream_binary, &[], trial_dir, &url, &options).await?;
            drop(member);
            startup_times.upstream = Some(startup_time);

            let data_dir = trial_dir.join("data");
            run_at_low_priority(|| {
                fs::remove_dir_all(data_dir).context("cannot remove etcd's copy")
            })
            .await?;
        }

        let had_auth = restore_snapshot(trial_dir).await?;
        let snapshot_path = trial_dir.join(SNAPSHOT_FILE_NAME);
        run_at_low_priority(|| {
            fs::remove_file(snapshot_path).context("cannot remove the snapshot")
        })
        .await?;

        let flags = [
            &format!("--limits=memory-bytes={}", memory_limit.member_budget_bytes()),
            "--disk-reserve-megabytes=0",
        ];
        let (member, startup_time) =
            MemberProcess::start(binary, &flags, trial_dir, &url, &options).await?;
        startup_times.mainstay = Some(startup_time);

        let client = Client::connect(&url, &options).await.context("the copy does not respond")?;
        Ok(TrialCopy { client, url, options, startup_times, had_auth, member })
    }

    /// Fails if the member has exited.
    pub(super) fn check_health(&self) -> Result<()> {
        self.member.check_running()
    }

    /// If the member has exited, replaces the error of a failed call with the cause of the exit.
    pub(super) fn explain_failure(&self, error: TrialError) -> TrialError {
        match error {
            TrialError::Failed(_) => {
                self.member.check_running().err().map_or(error, TrialError::from)
            }
            error => error,
        }
    }
}

/// Returns the path of Mainstay's `etcd` binary.
pub(super) fn find_mainstay_binary(args: &TrialArgs) -> Result<PathBuf> {
    let find_sibling_binary =
        || std::env::current_exe().map(|binary| binary.with_file_name("etcd"));
    let binary = args.program.clone().map_or_else(find_sibling_binary, Ok)?;

    let version_output = Command::new(&binary).arg("--version").env_clear().output();
    let is_mainstay = version_output
        .is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("Mainstay"));
    ensure!(
        is_mainstay,
        "{} is not Mainstay's etcd binary: specify its path with --program",
        binary.display()
    );
    Ok(binary)
}

/// Returns the disk space that a copy needs. The snapshot and the restored database exist at the
/// same time.
pub(super) fn required_disk_bytes(db_bytes: i64) -> u64 {
    2 * db_bytes.unsigned_abs() + WAL_BYTES
}

/// Restores the snapshot with authentication disabled and all leases set to the maximum TTL, so
/// that none expires. Returns whether authentication was enabled.
async fn restore_snapshot(trial_dir: &Path) -> Result<bool> {
    let snapshot_path = trial_dir.join(SNAPSHOT_FILE_NAME);
    let data_dir = trial_dir.join("data");
    let restore_and_patch = move || {
        let members = BTreeMap::from([(MEMBER_NAME.to_owned(), vec![PEER_URL.to_owned()])]);
        let restore_options = RestoreOptions {
            snapshot: &snapshot_path,
            data_dir: &data_dir,
            wal_dir: None,
            initial_members: &InitialMembers::new(&members, MEMBER_NAME, MEMBER_NAME)?,
            skip_hash_check: false,
            bump_revision: 0,
            revision_min: 0,
            alarms: AlarmPolicy::Drop,
            target_version: None,
            wal: Default::default(),
        };
        let disk: Arc<dyn mainstay_env::Disk> = Arc::new(OsDisk);
        mainstay_snapshot_file::restore(&disk, &restore_options, &mut |_| {})?;

        let db_path = mainstay_types::DataDir::new(&data_dir).db;
        let db = Backend::open(disk, &db_path, BackendOptions::default(), &mut |_, _, _| {})?;
        let had_auth =
            db.read_bucket(Bucket::Auth)?.contains(&("authEnabled".into(), vec![1].into()));

        let mut batch = Batch::new(db.applied_position());
        batch.put(Bucket::Auth, "authEnabled", vec![0]);
        for (key, value) in db.read_bucket(Bucket::Lease)? {
            let id = leasepb::Lease::decode(value)?.id;
            let lease = leasepb::Lease { id, ttl: LEASE_TTL_SECONDS_MAX, remaining_ttl: 0 };
            batch.put(Bucket::Lease, key, lease.encode_to_vec());
        }

        db.append(batch);
        db.commit()?;
        anyhow::Ok(had_auth)
    };

    run_at_low_priority(restore_and_patch).await.context("Mainstay cannot restore the snapshot")
}

/// A private temporary directory. A helper process removes it even if this process is killed.
///
/// The owner of its parent can replace it at any time, so it is used only through its descriptor.
pub(super) struct TrialDir {
    _temp_dir: TempDir,
    /// Keeps the path of `_temp_dir` valid, and must therefore be dropped after it.
    _parent: OpenDirectory,
    directory: OpenDirectory,
    cleanup_process: Option<Child>,
}

impl TrialDir {
    pub(super) fn new(parent: &Path) -> Result<TrialDir> {
        let flag = || format!("--dir {}", parent.display());
        let pinned_parent = GuardedDisk.pin(parent).with_context(flag)?;
        let open_parent = OpenDirectory::open(pinned_parent.path()).with_context(flag)?;
        let mut builder = tempfile::Builder::new();
        builder.prefix("etcd-trial-").permissions(fs::Permissions::from_mode(0o700));
        let temp_dir = builder.tempdir_in(open_parent.path()).with_context(flag)?;
        let name = temp_dir.path().file_name().expect("a temporary directory has a name");
        std::os::unix::net::SocketAddr::from_pathname(parent.join(name).join("client"))
            .context("the path of --dir is too long for a socket")?;

        let directory = open_parent.open_subdirectory(name).with_context(flag)?;
        let metadata = directory.as_file().metadata()?;
        let is_ours = metadata.uid() == rustix::process::geteuid().as_raw()
            && metadata.mode() & 0o022 == 0
            && fs::read_dir(directory.path())?.next().is_none();
        ensure!(
            is_ours,
            "another user controls {}: choose another --dir",
            parent.join(name).display()
        );

        let mut command = Command::new("/bin/sh");
        command.args(["-c", CLEANUP_SCRIPT]).arg(name);
        command.current_dir(directory.path()).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // If there is no shell, the directory is still removed on a normal exit.
        let cleanup_process = command.spawn().ok();
        Ok(TrialDir { _temp_dir: temp_dir, _parent: open_parent, directory, cleanup_process })
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for TrialDir {
    fn drop(&mut self) {
        if let Some(process) = &mut self.cleanup_process {
            // `wait` closes the script's standard input, which triggers the cleanup.
            let _ = process.wait();
        }
    }
}

/// An `etcd` process that runs in the trial directory and is killed on drop.
struct MemberProcess {
    process: RefCell<Child>,
    trial_dir: PathBuf,
}

impl MemberProcess {
    /// Starts a member. Also returns how long it took to serve its first linearizable read.
    async fn start(
        binary: &Path,
        flags: &[&str],
        trial_dir: &Path,
        url: &str,
        options: &ClientOptions,
    ) -> Result<(MemberProcess, Duration)> {
        let mut command = Command::new(binary);
        command.args(["--name", MEMBER_NAME, "--data-dir"]).arg(trial_dir.join("data")).args(flags);
        command.args(["--listen-client-urls", url, "--advertise-client-urls", PEER_URL]);
        command.arg(format!("--listen-peer-urls=unix://{}", trial_dir.join("peer").display()));
        command.args(options.skip_verify.then_some("--auto-tls"));
        // Raise the request limits: one transaction replays a whole revision, which may delete
        // a large number of keys.
        command.args(["--max-txn-ops=1000000000", "--max-request-bytes=268435456"]);
        command.args(["--quota-backend-bytes=-1", "--unsafe-no-fsync", "--log-level=error"]);
        // A separate process group lets the member survive Ctrl-C for the final comparison.
        command.env_clear().process_group(0).stdin(Stdio::null()).stdout(Stdio::null());

        let start_time = Instant::now();
        let trial_dir = trial_dir.to_owned();
        let spawn_member = move || {
            let process = command.stderr(fs::File::create(trial_dir.join("log"))?).spawn()?;
            let member = MemberProcess { process: RefCell::new(process), trial_dir };
            fs::write(member.trial_dir.join("pid"), member.process.borrow().id().to_string())?;
            Ok(member)
        };
        let member = run_at_low_priority(spawn_member)
            .await
            .with_context(|| binary.display().to_string())?;

        let request_health =
            || tokio::time::timeout(Duration::from_secs(1), http_get(url, options, "/health"));
        while !request_health().await.is_ok_and(|response| response.is_ok()) {
            member.check_running()?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok((member, start_time.elapsed()))
    }

    fn check_running(&self) -> Result<()> {
        let Some(status) = self.process.borrow_mut().try_wait()? else { return Ok(()) };
        let log = fs::read_to_string(self.trial_dir.join("log")).unwrap_or_default();
        let error_line = log.lines().rfind(|line| line.starts_with('{')).or(log.lines().next());
        bail!("the private member has exited ({status}): {}", error_line.unwrap_or_default())
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        // Errors only mean that the process or file is already gone. Remove the PID file before
        // reaping the process, so that the cleanup script cannot kill a reused PID.
        let _ = self.process.get_mut().kill();
        let _ = fs::remove_file(self.trial_dir.join("pid"));
        let _ = self.process.get_mut().wait();
    }
}
