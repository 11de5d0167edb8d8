//! The private member of a trial, and its directory.
//!
//! The member listens only on sockets in a directory with the mode 0700. Its membership is new, so it
//! knows no address of the cluster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_backend::{Backend, Batch, Bucket, OpenOptions};
use mainstay_cli::etcdctl::Trial;
use mainstay_cli::progress;
use mainstay_client::{Client, Options, http_get};
use mainstay_env_os::OsDisk;
use mainstay_proto::{Message as _, leasepb};
use mainstay_snapshot_file::{InitialMembers, Restore};
use mainstay_types::limits::LEASE_TTL_SECONDS_MAX;
use tempfile::TempDir;

use super::outcome::End;
use super::resources::{MemoryLimit, at_low_priority};

/// Name of the snapshot in the private directory.
pub(super) const SNAPSHOT: &str = "snapshot.db";
/// Space for the member's log: five old segments, the current one and the next.
const LOG_BYTES: u64 = 7 * 64_000_000;
const NAME: &str = "trial";
/// The member's peer URL, which nothing dials.
const PEER_URL: &str = "http://127.0.0.1:1";
/// Removes the directory `$0` and its member once standard input ends, however this program exits.
const CLEANER: &str = r#"read -r _; kill -9 $(cat "$0/pid"); rm -rf -- "$0""#;

/// A running private member. Dropping it stops the member.
pub(super) struct Copy {
    pub(super) client: Client,
    pub(super) url: String,
    pub(super) options: Options,
    /// Time until upstream's etcd and Mainstay served the restored snapshot.
    pub(super) start_times: [Option<Duration>; 2],
    /// Whether authentication was on in the snapshot.
    pub(super) had_auth: bool,
    member: Member,
}

impl Copy {
    /// Starts `program` from the snapshot in `root`, after timing the startup of `upstream`.
    pub(super) async fn start(
        program: &Path,
        upstream: Option<&Path>,
        root: &Path,
        has_tls: bool,
        memory: MemoryLimit,
    ) -> Result<Copy> {
        let _waiting = progress::wait("starting the copy");
        let scheme = if has_tls { "unixs" } else { "unix" };
        let url = format!("{scheme}://{}", root.join("client").display());
        let options = Options {
            skip_verify: has_tls,
            send_bytes_max: i32::MAX as usize,
            ..Options::default()
        };
        let mut start_times = [None; 2];
        if let Some(upstream) = upstream {
            restore(root).await?;
            start_times[0] = Some(Member::start(upstream, &[], root, &url, &options).await?.1);
            let data = root.join("data");
            at_low_priority(|| fs::remove_dir_all(data).context("cannot remove etcd's copy"))
                .await?;
        }
        let had_auth = restore(root).await?;
        let snapshot = root.join(SNAPSHOT);
        at_low_priority(|| fs::remove_file(snapshot).context("cannot remove the snapshot")).await?;
        let flags = [
            &format!("--limits=memory-bytes={}", memory.member_bytes()),
            "--disk-reserve-megabytes=0",
        ];
        let (member, took) = Member::start(program, &flags, root, &url, &options).await?;
        start_times[1] = Some(took);
        let client = Client::connect(&url, &options).await.context("the copy does not respond")?;
        Ok(Copy { client, url, options, start_times, had_auth, member })
    }

    /// Fails if the member has exited.
    pub(super) fn check_health(&self) -> Result<()> {
        self.member.check_running()
    }

    /// Replaces the error of a call by the reason why the member has exited, if it has.
    pub(super) fn explain(&self, end: End) -> End {
        match end {
            End::Failed(_) => self.member.check_running().err().map_or(end, End::from),
            end => end,
        }
    }
}

/// Returns the path of Mainstay's `etcd` binary.
pub(super) fn own_program(line: &Trial) -> Result<PathBuf> {
    let beside = || std::env::current_exe().map(|program| program.with_file_name("etcd"));
    let program = line.program.clone().map_or_else(beside, Ok)?;
    let version = Command::new(&program).arg("--version").env_clear().output();
    let is_ours =
        version.is_ok_and(|told| String::from_utf8_lossy(&told.stdout).contains("Mainstay"));
    ensure!(
        is_ours,
        "{} is not Mainstay's etcd binary: specify its path with --program",
        program.display()
    );
    Ok(program)
}

/// Returns the disk space that a copy needs. The snapshot and the restored database exist at the
/// same time.
pub(super) fn disk_bytes(db_bytes: i64) -> u64 {
    2 * db_bytes.unsigned_abs() + LOG_BYTES
}

/// Restores the snapshot, for a member that asks for no login and lets no lease expire. Returns
/// whether authentication was on.
async fn restore(root: &Path) -> Result<bool> {
    let snapshot = root.join(SNAPSHOT);
    let data_dir = root.join("data");
    let work = move || {
        let members = BTreeMap::from([(NAME.to_owned(), vec![PEER_URL.to_owned()])]);
        let wanted = Restore {
            snapshot: &snapshot,
            data_dir: &data_dir,
            wal_dir: None,
            initial_members: &InitialMembers::new(&members, NAME, NAME)?,
            skip_hash_check: false,
            bump_revision: 0,
            revision_min: 0,
            drop_alarms: true,
            target_version: None,
            wal: Default::default(),
        };
        let disk: Arc<dyn mainstay_env::Disk> = Arc::new(OsDisk);
        mainstay_snapshot_file::restore(&disk, &wanted, &mut |_| {})?;
        let path = mainstay_types::DataDir::new(&data_dir).db;
        let db = Backend::open(disk, &path, OpenOptions::default(), &mut |_, _, _| {})?;
        let had_auth = db.rows_of(Bucket::Auth)?.contains(&("authEnabled".into(), vec![1].into()));
        let mut batch = Batch::new(db.applied());
        batch.put(Bucket::Auth, "authEnabled", vec![0]);
        for (key, value) in db.rows_of(Bucket::Lease)? {
            let id = leasepb::Lease::decode(value)?.id;
            let lease = leasepb::Lease { id, ttl: LEASE_TTL_SECONDS_MAX, remaining_ttl: 0 };
            batch.put(Bucket::Lease, key, lease.encode_to_vec());
        }
        db.append(batch);
        anyhow::Ok(db.commit().map(|_| had_auth)?)
    };
    at_low_priority(work).await.context("Mainstay cannot restore the snapshot")
}

/// The private directory, and the process that removes it if this program is killed.
pub(super) struct Directory {
    path: TempDir,
    cleaner: Option<Child>,
}

impl Directory {
    pub(super) fn new(parent: &Path) -> Result<Directory> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("etcd-trial-").permissions(fs::Permissions::from_mode(0o700));
        let path =
            builder.tempdir_in(parent).with_context(|| format!("--dir {}", parent.display()))?;
        std::os::unix::net::SocketAddr::from_pathname(path.path().join("client"))
            .context("the path of --dir is too long for a socket")?;

        let mut cleaner = Command::new("/bin/sh");
        cleaner.args(["-c", CLEANER]).arg(path.path()).process_group(0);
        // Without a shell, only an ordinary exit removes the directory.
        let cleaner =
            cleaner.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Ok(Directory { path, cleaner: cleaner.ok() })
    }

    pub(super) fn path(&self) -> &Path {
        self.path.path()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Waiting closes the cleaner's input.
        let _ = self.cleaner.as_mut().map(Child::wait);
    }
}

/// A process of `etcd` on the directory, which is killed when this is dropped.
struct Member {
    process: RefCell<Child>,
    root: PathBuf,
}

impl Member {
    /// Starts a member, and returns it with the time until it has served a linearizable read.
    async fn start(
        program: &Path,
        flags: &[&str],
        root: &Path,
        url: &str,
        options: &Options,
    ) -> Result<(Member, Duration)> {
        let mut command = Command::new(program);
        command.args(["--name", NAME, "--data-dir"]).arg(root.join("data")).args(flags);
        command.args(["--listen-client-urls", url, "--advertise-client-urls", PEER_URL]);
        command.arg(format!("--listen-peer-urls=unix://{}", root.join("peer").display()));
        command.args(options.skip_verify.then_some("--auto-tls"));
        // One transaction repeats a whole revision, such as the deletion of a large range.
        command.args(["--max-txn-ops=1000000000", "--max-request-bytes=268435456"]);
        command.args(["--quota-backend-bytes=-1", "--unsafe-no-fsync", "--log-level=error"]);
        // In its own process group it outlives Ctrl-C, for the last comparison.
        command.env_clear().process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
        let begun = Instant::now();
        let root = root.to_owned();
        let spawn = move || {
            let process = command.stderr(fs::File::create(root.join("log"))?).spawn()?;
            let member = Member { process: RefCell::new(process), root };
            fs::write(member.root.join("pid"), member.process.borrow().id().to_string())?;
            Ok(member)
        };
        let member = at_low_priority(spawn).await.with_context(|| program.display().to_string())?;
        let is_healthy =
            || tokio::time::timeout(Duration::from_secs(1), http_get(url, options, "/health"));
        while !is_healthy().await.is_ok_and(|answer| answer.is_ok()) {
            member.check_running()?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok((member, begun.elapsed()))
    }

    fn check_running(&self) -> Result<()> {
        let Some(status) = self.process.borrow_mut().try_wait()? else { return Ok(()) };
        let log = fs::read_to_string(self.root.join("log")).unwrap_or_default();
        let last = log.lines().rfind(|line| line.starts_with('{')).or(log.lines().next());
        bail!("the private member has exited ({status}): {}", last.unwrap_or_default())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // These fail only if the process or the file is gone. The id may soon be another process's.
        let _ = self.process.get_mut().kill();
        let _ = fs::remove_file(self.root.join("pid"));
        let _ = self.process.get_mut().wait();
    }
}
