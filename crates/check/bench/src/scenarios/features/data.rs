//! The aged data on which the rows run. Each server writes its own, once, and members use copies.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::crc32c;
use tokio::task::JoinSet;

use crate::measure::fill::{FillPlan, fill_aged_keys, put_in_txn, random_value};
use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::loads::{fetch_revision, numbered_key};
use crate::measure::rng::LoadRng;
use crate::measure::servers::{ServerProcess, remove_data_dir};
use crate::measure::stats::Side;
use crate::scenarios::archive::wait_until_archived;
use crate::scenarios::compare::ComparisonConfig;
use crate::scenarios::features::clients::send_grpc_calls;
use crate::scenarios::features::requests::{self, Call};

/// A small input and one ten times as large, for small values and for those of a pod's size.
pub(crate) const DEFAULT_SHAPES: &str = "10000x256,100000x256,2000x4096,20000x4096";

pub(super) const PUTS_PER_TXN: u64 = 100;
/// The lease to which the keys of the history are attached.
pub(super) const LARGE_LEASE: i64 = 1;
/// A lease without keys.
pub(super) const EMPTY_LEASE: i64 = 2;
/// The value of the last write, by which a watcher knows that it has caught up.
pub(super) const LAST_VALUE: &str = "history-ends";
pub(super) const LAST_VALUE_BASE64: &str = "aGlzdG9yeS1lbmRz";

/// Must change with the contents of the data, so that directories of earlier runs are replaced.
const DATA_VERSION: u32 = 1;
const KEY_COUNT_MIN: u64 = 200;
const CONCURRENT_CALLS: usize = 64;

/// The size of the data.
///
/// Every key is written twice in random order, and the history is compacted. A tenth of the keys is
/// then written again, with [`LARGE_LEASE`]. There is a lease for every ten keys, and a user and a
/// role for every hundred.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Shape {
    pub(super) key_count: u64,
    pub(super) value_bytes: usize,
}

impl Shape {
    pub(super) fn compacted_revision(self) -> i64 {
        1 + 2 * self.key_count.div_ceil(PUTS_PER_TXN) as i64
    }

    pub(super) fn last_revision(self) -> i64 {
        self.compacted_revision() + (self.key_count / 10).div_ceil(PUTS_PER_TXN) as i64 + 1
    }

    pub(super) fn lease_count(self) -> i64 {
        self.key_count as i64 / 10
    }

    pub(super) fn total_value_bytes(self) -> u64 {
        self.key_count * self.value_bytes as u64
    }

    /// Returns the numbers of `count` different keys, in random order.
    pub(super) fn random_keys(self, count: u64) -> Vec<u64> {
        let mut numbers: Vec<u64> = (0..self.key_count).collect();
        LoadRng::new(count).shuffle(&mut numbers);
        numbers.truncate(count as usize);
        numbers
    }

    /// Returns a value of this shape's size.
    pub(super) fn value(self) -> Bytes {
        random_value(&mut LoadRng::new(0), self.value_bytes)
    }
}

impl FromStr for Shape {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Shape> {
        let (keys, bytes) = text.split_once('x').context("expected KEYSxBYTES, as in 10000x256")?;
        let shape = Shape { key_count: keys.parse()?, value_bytes: bytes.parse()? };
        ensure!(shape.key_count >= KEY_COUNT_MIN, "a shape needs at least {KEY_COUNT_MIN} keys");
        Ok(shape)
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.key_count, self.value_bytes)
    }
}

/// The files of one shape that one side has written.
#[derive(Clone)]
pub(super) struct AgedData {
    pub(super) side: Side,
    pub(super) shape: Shape,
    directory: PathBuf,
}

impl AgedData {
    /// Reuses the files of an earlier run if the same server wrote them with the same flags.
    pub(super) async fn open_or_create(
        config: &ComparisonConfig,
        side: Side,
        shape: Shape,
    ) -> anyhow::Result<AgedData> {
        let directory = config.directory.join(format!("{}-{shape}", side.name()));
        let data = AgedData { side, shape, directory };

        let spec = config.server_spec(side, None);
        let binary = fs::read(spec.binary).with_context(|| spec.binary.display().to_string())?;
        let origin = format!("{DATA_VERSION} {:08x} {:?}", crc32c(&binary), spec.flags);
        let origin_path = data.directory.join("origin");
        if fs::read_to_string(&origin_path).is_ok_and(|text| text == origin) {
            return Ok(data);
        }

        remove_data_dir(&data.directory)?;
        fs::create_dir(&data.directory)?;
        data.create(config).await.with_context(|| format!("{}: aging {shape}", side.name()))?;
        fs::write(origin_path, origin)?;
        Ok(data)
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.directory.join("member.etcd")
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.directory.join("latest.db")
    }

    /// Returns a snapshot from before the history, which differs in a tenth of the keys.
    pub(super) fn old_snapshot(&self) -> PathBuf {
        self.directory.join("old.db")
    }

    /// Returns Mainstay's archive. Its base is the old snapshot, and its log is the history.
    pub(super) fn archive_dir(&self) -> PathBuf {
        self.directory.join("archive")
    }

    /// Replaces `target` with a copy of the data directory.
    pub(super) fn copy_data_dir(&self, target: &Path) -> anyhow::Result<()> {
        remove_data_dir(target)?;
        let status =
            Command::new("cp").arg("--archive").arg(self.data_dir()).arg(target).status()?;
        ensure!(status.success(), "copying to {} failed", target.display());

        // Otherwise the server's first sync would have to write the whole copy.
        Ok(rustix::fs::syncfs(File::open(target)?)?)
    }

    async fn create(&self, config: &ComparisonConfig) -> anyhow::Result<()> {
        let shape = self.shape;
        let mut spec = config.server_spec(self.side, None);
        spec.data_dir = self.data_dir();

        let (server, _) = ServerProcess::start(&spec).await?;
        // With one client, both sides give each key the same revision.
        let plan = FillPlan {
            key_count: shape.key_count,
            random_key_bound: None,
            value_bytes: shape.value_bytes,
            batch_size: PUTS_PER_TXN,
            clients: 1,
            connections: 1,
        };
        fill_aged_keys(&server.endpoint, plan).await?;
        let revision = fetch_revision(&server.endpoint).await?;
        ensure!(revision == shape.compacted_revision(), "unexpected revision {revision}");
        add_leases_and_users(&server.endpoint, shape).await?;
        save_snapshot(&server.endpoint, &self.old_snapshot()).await?;
        server.stop();

        let has_archive = self.side == Side::Mainstay;
        if has_archive {
            spec.flags.push(format!("--archive-url=file://{}", self.archive_dir().display()));
        }
        let (server, _) = ServerProcess::start(&spec).await?;
        if has_archive {
            wait_until_archived(config, &self.archive_dir(), revision).await?;
        }
        write_history(&server.endpoint, shape).await?;
        if has_archive {
            wait_until_archived(config, &self.archive_dir(), shape.last_revision()).await?;
        }
        save_snapshot(&server.endpoint, &self.snapshot()).await?;
        server.stop();
        Ok(())
    }
}

async fn add_leases_and_users(endpoint: &Endpoint, shape: Shape) -> anyhow::Result<()> {
    let connection = Connection::open(endpoint).await?;
    let grants: Vec<Call> = (1..=shape.lease_count()).map(requests::grant_lease).collect();
    let mut tasks = JoinSet::new();
    for calls in grants.chunks(grants.len().div_ceil(CONCURRENT_CALLS)) {
        let connection = connection.clone();
        let calls = calls.to_vec();
        tasks.spawn(async move { send_grpc_calls(&connection, &calls).await });
    }
    tasks.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;

    for number in 0..shape.key_count / 100 {
        let name = format!("tenant-{number}");
        send_grpc_calls(&connection, &requests::add_user_with_role(&name, "")).await?;
    }
    Ok(())
}

async fn write_history(endpoint: &Endpoint, shape: Shape) -> anyhow::Result<()> {
    let connection = Connection::open(endpoint).await?;
    let mut rng = LoadRng::new(3);
    for numbers in shape.random_keys(shape.key_count / 10).chunks(PUTS_PER_TXN as usize) {
        let puts = numbers.iter().map(|&number| pb::PutRequest {
            key: numbered_key(number),
            value: random_value(&mut rng, shape.value_bytes),
            lease: LARGE_LEASE,
            ..Default::default()
        });
        put_in_txn(&connection, puts.collect()).await?;
    }

    let last_put = requests::put_request(numbered_key(0), LAST_VALUE.into());
    Ok(put_in_txn(&connection, vec![last_put]).await?)
}

async fn save_snapshot(endpoint: &Endpoint, path: &Path) -> anyhow::Result<()> {
    let request = requests::snapshot();
    let mut call = Connection::open(endpoint).await?.open_stream(request.grpc_path).await?;
    call.send(request.grpc_body, true)?;

    let mut file = File::create(path)?;
    while let Some(message) = call.next().await? {
        let response: pb::SnapshotResponse = prost::Message::decode(message)?;
        std::io::Write::write_all(&mut file, &response.blob)?;
    }
    Ok(())
}
