//! S3, Google Cloud Storage and Azure Blob Storage, through `object_store`.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use mainstay_archive::{Listed, Store, StoreError};
use mainstay_env_os::{FileStamp, contain, contain_thread};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{
    ClientConfigKey, Error, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig,
};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::settings;

/// Bytes of one request for a large object.
const PART_BYTES: u64 = 8 << 20;
/// Bytes of the first request that reads an object, of which only the head may be wanted.
const FIRST_PART_BYTES: u64 = 1 << 20;
/// Time for a request without a body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a body for which a request gets another second: the slowest link that works.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// Time between two trials of settings that have failed.
const TRIAL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
enum Cloud {
    Aws,
    Google,
    Azure,
}

/// A store that is set up at its first request, and again when its file of settings changes.
pub(crate) struct Remote {
    cloud: Cloud,
    /// The URL without its path.
    bucket: String,
    prefix: String,
    config: Option<PathBuf>,
    current: Mutex<Option<Current>>,
}

/// The settings in force.
struct Current {
    connection: Arc<Connection>,
    /// The file of settings when it was last read.
    stamp: Option<FileStamp>,
    /// When that file was refused.
    refused: Option<Instant>,
}

struct Connection {
    store: Box<dyn ObjectStore>,
    runtime: Runtime,
}

impl Remote {
    pub(crate) fn new(
        scheme: &str,
        rest: &str,
        config: Option<&std::path::Path>,
    ) -> Option<Remote> {
        let cloud = match scheme {
            "s3" => Cloud::Aws,
            "gs" => Cloud::Google,
            "az" => Cloud::Azure,
            _ => return None,
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        (!bucket.is_empty()).then(|| Remote {
            cloud,
            bucket: format!("{scheme}://{bucket}"),
            prefix: prefix.to_owned(),
            config: config.map(Into::into),
            current: Mutex::default(),
        })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    /// Returns the client. Changed settings replace working ones only after a request with them has
    /// succeeded, because one edit of the file reaches all members at once.
    fn connection(&self) -> io::Result<Arc<Connection>> {
        let (stamp, mut slot) =
            (self.config.as_deref().and_then(FileStamp::of), self.current.lock());
        let current = match &mut *slot {
            Some(current) => current,
            None => slot.insert(Current { connection: self.connect()?, stamp, refused: None }),
        };
        if current.stamp != stamp || current.refused.is_some_and(|at| at.elapsed() > TRIAL_INTERVAL)
        {
            let try_out = |it: &Connection| {
                it.run(0, it.store.list_with_delimiter(Some(&self.path(""))))
                    .and_then(|listed| listed.map(drop).map_err(io::Error::other))
            };
            let changed = self.connect().and_then(|new| match try_out(&new) {
                Err(error) if try_out(&current.connection).is_ok() => Err(error),
                _ => Ok(new),
            });
            (current.stamp, current.refused) = (stamp, changed.is_err().then(Instant::now));
            match changed {
                Ok(new) => current.connection = new,
                Err(error) => {
                    tracing::warn!(%error, "the previous archive settings stay in use")
                }
            }
        }
        Ok(Arc::clone(&current.connection))
    }

    fn connect(&self) -> io::Result<Arc<Connection>> {
        let store = contain("store", || self.build()).map_err(io::Error::other)??;
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).thread_name("archive-store").on_thread_start(contain_thread);
        Ok(Arc::new(Connection { store, runtime: runtime.enable_all().build()? }))
    }

    /// Makes a client from the environment and the file of settings.
    fn build(&self) -> io::Result<Box<dyn ObjectStore>> {
        // The archiver repeats by itself, and has to notice a failure within seconds.
        let retry_timeout = Duration::from_secs(5);
        let retry = RetryConfig { max_retries: 2, retry_timeout, ..RetryConfig::default() };
        macro_rules! build {
            ($builder:ty, $prefix:literal) => {{
                let mut builder = <$builder>::from_env().with_url(&self.bucket).with_retry(retry);
                // The library has one timeout for all requests. `Connection::run` has the real ones.
                let timeout = ClientConfigKey::Timeout.as_ref().parse().map_err(io::Error::other)?;
                builder = builder.with_config(timeout, "1h");
                for setting in settings::read($prefix, self.config.as_deref())? {
                    match (setting.name.parse(), setting.line) {
                        (Ok(name), _) => builder = builder.with_config(name, setting.value),
                        (Err(_), None) => {}
                        (Err(_), Some(line)) => {
                            return Err(io::Error::other(format!("{line} is not a valid setting for this store")));
                        }
                    }
                }
                Box::new(builder.build().map_err(io::Error::other)?)
            }};
        }
        Ok(match self.cloud {
            Cloud::Aws => build!(AmazonS3Builder, "AWS_"),
            Cloud::Google => build!(GoogleCloudStorageBuilder, "GOOGLE_"),
            Cloud::Azure => build!(MicrosoftAzureBuilder, "AZURE_"),
        })
    }
}

impl Connection {
    /// Runs a request whose body has this many bytes. The library panics on some settings and
    /// responses, which fails only the request.
    fn run<T>(&self, bytes: u64, request: impl Future<Output = T>) -> io::Result<T> {
        let timeout = REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let request = async { tokio::time::timeout(timeout, request).await };
        let result =
            contain("store", || self.runtime.block_on(request)).map_err(io::Error::other)?;
        result.map_err(|_| io::Error::other(format!("the store has not responded in {timeout:?}")))
    }
}

fn error(error: Error) -> StoreError {
    match error {
        Error::AlreadyExists { .. } | Error::Precondition { .. } => StoreError::Exists,
        other => StoreError::Failed(io::Error::other(other)),
    }
}

impl Store for Remote {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        let connection = self.connection()?;
        let path = self.path(name);
        let len = bytes.len() as u64;
        let put = connection.store.put_opts(&path, bytes.into(), PutMode::Create.into());
        connection.run(len, put)?.map(drop).map_err(error)
    }

    fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        let mut next_part = || {
            let mut part = Vec::new();
            from.take(PART_BYTES).read_to_end(&mut part).map(|_| Bytes::from(part))
        };
        let mut part = next_part()?;
        if (part.len() as u64) < PART_BYTES {
            return self.create(name, part);
        }
        let connection = self.connection()?;
        let path = self.path(name);
        let mut upload =
            connection.run(0, connection.store.put_multipart(&path))?.map_err(error)?;
        let put_all = || {
            while !part.is_empty() {
                let put = async { upload.put_part(part.into()).await };
                connection.run(PART_BYTES, put)?.map_err(error)?;
                part = next_part()?;
            }
            connection.run(PART_BYTES, upload.complete())?.map(drop).map_err(error)
        };
        let uploaded = put_all();
        if uploaded.is_err() {
            // A rule of the bucket has to remove the parts if this fails too.
            let _ = connection.run(0, upload.abort());
        }
        uploaded
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, StoreError> {
        let connection = self.connection()?;
        let path = self.path(name);
        let mut download = Download { connection, path, part: Bytes::new(), at: 0, len: 0 };
        match download.fetch(FIRST_PART_BYTES)? {
            Ok(()) => {}
            Err(Error::NotFound { .. }) => return Err(StoreError::Missing),
            // For cold storage, S3 responds with 403 and Azure with 409.
            Err(why @ (Error::PermissionDenied { .. } | Error::AlreadyExists { .. })) => {
                return Err(StoreError::Withheld(io::Error::other(why)));
            }
            // An empty object has no range.
            Err(_) if download.is_empty() => {}
            Err(failure) => return Err(io::Error::other(failure).into()),
        }
        Ok(Box::new(download))
    }

    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError> {
        let connection = self.connection()?;
        let prefix = self.path(directory);
        let offset = self.path(&format!("{directory}/{after}"));
        let objects = match after {
            "" => connection.store.list(Some(&prefix)),
            _ => connection.store.list_with_offset(Some(&prefix), &offset),
        };
        let mut objects = objects.take(limit);
        let mut listed = Vec::new();
        while let Some(object) = connection.run(0, objects.next())?.transpose().map_err(error)? {
            let name = object.location.as_ref().get(prefix.as_ref().len() + 1..);
            listed.push(Listed {
                name: name.unwrap_or_default().to_owned(),
                bytes: object.size,
                created: object.last_modified.timestamp_millis().max(0).cast_unsigned(),
            });
        }
        listed.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    fn directories(&self) -> Result<Vec<String>, StoreError> {
        let connection = self.connection()?;
        let prefix = self.path("");
        let listed = connection.run(0, connection.store.list_with_delimiter(Some(&prefix)))?;
        let directories = listed.map_err(error)?.common_prefixes;
        Ok(directories.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let connection = self.connection()?;
        match connection.run(0, connection.store.delete(&self.path(name)))? {
            Err(Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(error),
        }
    }
}

/// Reads an object part by part.
struct Download {
    connection: Arc<Connection>,
    path: Path,
    part: Bytes,
    /// Offset of the next part.
    at: u64,
    len: u64,
}

impl Download {
    fn fetch(&mut self, bytes: u64) -> io::Result<Result<(), Error>> {
        let Download { connection, path, .. } = &*self;
        let options = GetOptions::new().with_range(Some(self.at..self.at + bytes));
        let response = match connection.run(0, connection.store.get_opts(path, options))? {
            Ok(response) => response,
            Err(error) => return Ok(Err(error)),
        };
        let len = response.meta.size;
        let part = connection.run(bytes.min(len), response.bytes())?.map_err(io::Error::other)?;
        (self.at, self.len, self.part) = (self.at + part.len() as u64, len, part);
        Ok(Ok(()))
    }

    fn is_empty(&self) -> bool {
        let about = self.connection.run(0, self.connection.store.head(&self.path));
        matches!(about, Ok(Ok(about)) if about.size == 0)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() && self.at < self.len {
            self.fetch(PART_BYTES)?.map_err(io::Error::other)?;
        }
        (&mut self.part).reader().read(buffer)
    }
}
