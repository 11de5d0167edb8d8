//! S3, Google Cloud Storage and Azure Blob Storage, through `object_store`.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use mainstay_archive::{ArchiveStore, ArchiveStoreError, ListedObject};
use mainstay_env_os::{FileStamp, contain_panic, contain_panics_on_thread, threads};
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

/// Size of the chunks in which a large object is uploaded or downloaded.
const CHUNK_BYTES: u64 = 8 << 20;
/// Size of the first read of an object. It is smaller because the caller may only need the header.
const FIRST_CHUNK_BYTES: u64 = 1 << 20;
/// Timeout for a request without a body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest supported transfer rate. A request's timeout grows with its body at this rate.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// How long to wait before retrying settings that were rejected.
const SETTINGS_RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
enum CloudProvider {
    Aws,
    Google,
    Azure,
}

/// A cloud store whose client is created on first use, and again when the settings file changes.
pub(crate) struct RemoteStore {
    cloud: CloudProvider,
    /// The URL without its path.
    bucket: String,
    prefix: String,
    config_path: Option<PathBuf>,
    active_settings: Mutex<Option<ActiveSettings>>,
}

/// The client for the settings currently in effect.
struct ActiveSettings {
    connection: Arc<StoreConnection>,
    /// Metadata of the settings file when it was last read, used to detect changes.
    file_stamp: Option<FileStamp>,
    /// When the settings file was rejected, if the last attempt to apply it failed.
    rejected_at: Option<Instant>,
}

struct StoreConnection {
    store: Box<dyn ObjectStore>,
    runtime: Runtime,
}

impl RemoteStore {
    pub(crate) fn new(
        scheme: &str,
        location: &str,
        config_path: Option<&std::path::Path>,
    ) -> Option<RemoteStore> {
        let cloud = match scheme {
            "s3" => CloudProvider::Aws,
            "gs" => CloudProvider::Google,
            "az" => CloudProvider::Azure,
            _ => return None,
        };
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() {
            return None;
        }

        Some(RemoteStore {
            cloud,
            bucket: format!("{scheme}://{bucket}"),
            prefix: prefix.to_owned(),
            config_path: config_path.map(Into::into),
            active_settings: Mutex::default(),
        })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    /// Returns the client. New settings replace working ones only after a request with them has
    /// succeeded, because a bad edit of the file would otherwise affect all members simultaneously.
    fn connection(&self) -> io::Result<Arc<StoreConnection>> {
        let file_stamp = self.config_path.as_deref().and_then(FileStamp::from_path);
        let mut settings_guard = self.active_settings.lock();
        let active_settings = match &mut *settings_guard {
            Some(active_settings) => active_settings,
            None => settings_guard.insert(ActiveSettings {
                connection: self.connect()?,
                file_stamp,
                rejected_at: None,
            }),
        };
        let is_retry_due = active_settings
            .rejected_at
            .is_some_and(|time| time.elapsed() > SETTINGS_RETRY_INTERVAL);
        if active_settings.file_stamp != file_stamp || is_retry_due {
            let result = self.reconnect(&active_settings.connection);
            active_settings.file_stamp = file_stamp;
            active_settings.rejected_at = result.is_err().then(Instant::now);
            match result {
                Ok(connection) => active_settings.connection = connection,
                Err(error) => {
                    tracing::warn!(%error, "the previous archive settings stay in use")
                }
            }
        }
        Ok(Arc::clone(&active_settings.connection))
    }

    /// Connects with the latest settings. Rejects them if they fail while `old_connection` works.
    fn reconnect(&self, old_connection: &StoreConnection) -> io::Result<Arc<StoreConnection>> {
        let new_connection = self.connect()?;
        match self.probe_connection(&new_connection) {
            Err(error) if self.probe_connection(old_connection).is_ok() => Err(error),
            _ => Ok(new_connection),
        }
    }

    /// Checks that `connection` works by listing the root of the archive.
    fn probe_connection(&self, connection: &StoreConnection) -> io::Result<()> {
        let root = self.path("");
        let request = connection.store.list_with_delimiter(Some(&root));
        connection.run_request(0, request)?.map_err(io::Error::other)?;
        Ok(())
    }

    fn connect(&self) -> io::Result<Arc<StoreConnection>> {
        let store = contain_panic("store", || self.build_client()).map_err(io::Error::other)??;
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .thread_name("archive-store")
            .on_thread_start(contain_panics_on_thread);
        Ok(Arc::new(StoreConnection { store, runtime: builder.enable_all().build()? }))
    }

    /// Builds a client from the environment and the settings file.
    fn build_client(&self) -> io::Result<Box<dyn ObjectStore>> {
        // Retry only briefly: the archiver has its own retries, and must notice a failure quickly.
        let retry_timeout = Duration::from_secs(5);
        let retry = RetryConfig { max_retries: 2, retry_timeout, ..RetryConfig::default() };

        macro_rules! build {
            ($builder:ty, $prefix:literal) => {{
                let mut builder = <$builder>::from_env().with_url(&self.bucket).with_retry(retry);
                // `object_store` uses one timeout for all requests. Set it so high that it never
                // fires, because `run_request` applies a timeout that depends on the body size.
                let timeout_key =
                    ClientConfigKey::Timeout.as_ref().parse().map_err(io::Error::other)?;
                builder = builder.with_config(timeout_key, "1h");

                for setting in settings::read_settings($prefix, self.config_path.as_deref())? {
                    match (setting.name.parse(), setting.line) {
                        (Ok(name), _) => builder = builder.with_config(name, setting.value),
                        // An unknown environment variable may be meant for another tool.
                        (Err(_), None) => {}
                        (Err(_), Some(line)) => {
                            return Err(io::Error::other(format!(
                                "{line} is not a valid setting for this store"
                            )));
                        }
                    }
                }
                Box::new(builder.build().map_err(io::Error::other)?)
            }};
        }

        Ok(match self.cloud {
            CloudProvider::Aws => build!(AmazonS3Builder, "AWS_"),
            CloudProvider::Google => build!(GoogleCloudStorageBuilder, "GOOGLE_"),
            CloudProvider::Azure => build!(MicrosoftAzureBuilder, "AZURE_"),
        })
    }
}

impl StoreConnection {
    /// Runs a request with a timeout that depends on `body_len`, in bytes. `object_store` panics on
    /// some settings and responses, and such a panic fails only this request.
    fn run_request<T>(&self, body_len: u64, request: impl Future<Output = T>) -> io::Result<T> {
        let timeout = REQUEST_TIMEOUT + Duration::from_secs(body_len / BYTES_PER_SECOND_MIN);
        let request = async { tokio::time::timeout(timeout, request).await };
        let run = || self.runtime.block_on(threads::until_canceled(request));
        let result =
            contain_panic("store", run).map_err(io::Error::other)?.map_err(io::Error::other)?;
        result.map_err(|_| io::Error::other(format!("the store has not responded in {timeout:?}")))
    }
}

fn to_store_error(error: Error) -> ArchiveStoreError {
    match error {
        Error::AlreadyExists { .. } | Error::Precondition { .. } => ArchiveStoreError::Exists,
        other => ArchiveStoreError::Failed(io::Error::other(other)),
    }
}

impl ArchiveStore for RemoteStore {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveStoreError> {
        let connection = self.connection()?;
        let path = self.path(name);
        let len = bytes.len() as u64;
        let request = connection.store.put_opts(&path, bytes.into(), PutMode::Create.into());
        connection.run_request(len, request)?.map(drop).map_err(to_store_error)
    }

    fn upload(&self, name: &str, reader: &mut dyn Read) -> Result<(), ArchiveStoreError> {
        let mut read_next_chunk = || {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
            reader.take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| Bytes::from(chunk))
        };
        let mut chunk = read_next_chunk()?;
        if (chunk.len() as u64) < CHUNK_BYTES {
            return self.create(name, chunk);
        }

        let connection = self.connection()?;
        let path = self.path(name);
        let mut upload = connection
            .run_request(0, connection.store.put_multipart(&path))?
            .map_err(to_store_error)?;
        let upload_chunks = || {
            while !chunk.is_empty() {
                let request = async { upload.put_part(chunk.into()).await };
                connection.run_request(CHUNK_BYTES, request)?.map_err(to_store_error)?;
                chunk = read_next_chunk()?;
            }
            connection
                .run_request(CHUNK_BYTES, upload.complete())?
                .map(drop)
                .map_err(to_store_error)
        };

        let result = upload_chunks();
        if result.is_err() {
            // If the abort fails too, the uploaded chunks remain until a bucket lifecycle rule
            // removes them.
            let _ = connection.run_request(0, upload.abort());
        }
        result
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, ArchiveStoreError> {
        let connection = self.connection()?;
        let path = self.path(name);
        let mut reader = ObjectReader { connection, path, chunk: Bytes::new(), offset: 0, len: 0 };
        match reader.fetch_chunk(FIRST_CHUNK_BYTES)? {
            Ok(()) => {}
            Err(Error::NotFound { .. }) => return Err(ArchiveStoreError::Missing),
            // For cold storage, S3 responds with 403 and Azure with 409.
            Err(error @ (Error::PermissionDenied { .. } | Error::AlreadyExists { .. })) => {
                return Err(ArchiveStoreError::AccessDenied(io::Error::other(error)));
            }
            // Stores reject range requests for an empty object, so treat that error as empty
            // content.
            Err(_) if reader.is_empty() => {}
            Err(error) => return Err(io::Error::other(error).into()),
        }
        Ok(Box::new(reader))
    }

    fn list(
        &self,
        directory: &str,
        start_after: &str,
        limit: usize,
    ) -> Result<Vec<ListedObject>, ArchiveStoreError> {
        let connection = self.connection()?;
        let prefix = self.path(directory);
        let offset = self.path(&format!("{directory}/{start_after}"));
        let objects = match start_after {
            "" => connection.store.list(Some(&prefix)),
            _ => connection.store.list_with_offset(Some(&prefix), &offset),
        };
        let mut objects = objects.take(limit);

        let mut listing = Vec::new();
        while let Some(object) =
            connection.run_request(0, objects.next())?.transpose().map_err(to_store_error)?
        {
            let name = object.location.as_ref().get(prefix.as_ref().len() + 1..);
            listing.push(ListedObject {
                name: name.unwrap_or_default().to_owned(),
                bytes: object.size,
                created_at: object.last_modified.timestamp_millis().max(0).cast_unsigned(),
            });
        }

        listing.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(listing)
    }

    fn directories(&self) -> Result<Vec<String>, ArchiveStoreError> {
        let connection = self.connection()?;
        let prefix = self.path("");
        let listing =
            connection.run_request(0, connection.store.list_with_delimiter(Some(&prefix)))?;
        let directories = listing.map_err(to_store_error)?.common_prefixes;
        Ok(directories.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    fn delete(&self, name: &str) -> Result<(), ArchiveStoreError> {
        let connection = self.connection()?;
        match connection.run_request(0, connection.store.delete(&self.path(name)))? {
            Err(Error::NotFound { .. }) => Ok(()),
            result => result.map_err(to_store_error),
        }
    }
}

/// Reads a remote object with one range request per chunk.
struct ObjectReader {
    connection: Arc<StoreConnection>,
    path: Path,
    chunk: Bytes,
    /// Offset of the next chunk to download.
    offset: u64,
    len: u64,
}

impl ObjectReader {
    /// Fetches up to `max_len` bytes into `self.chunk`. The inner error is the store's response to
    /// the request, and the outer error is a timeout or a failed transfer.
    fn fetch_chunk(&mut self, max_len: u64) -> io::Result<Result<(), Error>> {
        let ObjectReader { connection, path, .. } = &*self;
        let options = GetOptions::new().with_range(Some(self.offset..self.offset + max_len));
        let response = match connection.run_request(0, connection.store.get_opts(path, options))? {
            Ok(response) => response,
            Err(error) => return Ok(Err(error)),
        };

        let object_len = response.meta.size;
        let chunk = connection
            .run_request(max_len.min(object_len), response.bytes())?
            .map_err(io::Error::other)?;
        self.offset += chunk.len() as u64;
        self.len = object_len;
        self.chunk = chunk;
        Ok(Ok(()))
    }

    fn is_empty(&self) -> bool {
        let result = self.connection.run_request(0, self.connection.store.head(&self.path));
        matches!(result, Ok(Ok(metadata)) if metadata.size == 0)
    }
}

impl Read for ObjectReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() && self.offset < self.len {
            // Even an empty slice would keep the previous chunk in memory.
            self.chunk = Bytes::new();
            self.fetch_chunk(CHUNK_BYTES)?.map_err(io::Error::other)?;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
