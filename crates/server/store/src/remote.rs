//! S3, Google Cloud Storage and Azure Blob Storage, through `object_store`.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _};
use mainstay_archive::{Listed, Store, StoreError};
use mainstay_env_os::FileStamp;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

/// Bytes of one request for a large object. A request ends after 30 seconds.
const PART_BYTES: u64 = 8 << 20;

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
    connection: Mutex<Option<(Option<FileStamp>, Arc<Connection>)>>,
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
            connection: Mutex::default(),
        })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    fn connection(&self) -> io::Result<Arc<Connection>> {
        let (stamp, mut kept) =
            (self.config.as_deref().and_then(FileStamp::of), self.connection.lock());
        if let Some((_, connection)) = kept.as_ref().filter(|(known, _)| *known == stamp) {
            return Ok(Arc::clone(connection));
        }
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime =
            runtime.worker_threads(1).thread_name("archive-store").enable_all().build()?;
        let connection = Arc::new(Connection { store: self.build()?, runtime });
        Ok(Arc::clone(&kept.insert((stamp, connection)).1))
    }

    /// Makes a client from the environment and the file of settings.
    fn build(&self) -> io::Result<Box<dyn ObjectStore>> {
        // The archiver repeats by itself, and has to notice a failure within seconds.
        let retry_timeout = Duration::from_secs(5);
        let retry = RetryConfig { max_retries: 2, retry_timeout, ..RetryConfig::default() };
        macro_rules! build {
            ($builder:ty) => {{
                let mut builder = <$builder>::from_env().with_url(&self.bucket).with_retry(retry);
                for (line, name, value) in self.settings()? {
                    builder =
                        builder.with_config(name.parse().map_err(|_| self.unknown(line))?, value);
                }
                Box::new(builder.build().map_err(io::Error::other)?)
            }};
        }
        Ok(match self.cloud {
            Cloud::Aws => build!(AmazonS3Builder),
            Cloud::Google => build!(GoogleCloudStorageBuilder),
            Cloud::Azure => build!(MicrosoftAzureBuilder),
        })
    }

    /// Returns number, name in lower case and value of each line of the file of settings.
    fn settings(&self) -> io::Result<Vec<(usize, String, String)>> {
        let Some(path) = &self.config else { return Ok(Vec::new()) };
        let named = |error| io::Error::other(format!("{}: {error}", path.display()));
        let text =
            String::from_utf8_lossy(&mainstay_env_os::read_file(path).map_err(named)?).into_owned();
        let lines = (1..).zip(text.lines().map(str::trim));
        let setting = |(number, line): (usize, &str)| {
            let line = line.strip_prefix("export ").unwrap_or(line);
            let (name, value) = line.split_once('=').ok_or_else(|| self.unknown(number))?;
            Ok((
                number,
                name.trim().to_lowercase(),
                value.trim().trim_matches(['"', '\'']).to_owned(),
            ))
        };
        lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(setting).collect()
    }

    /// The line is not quoted, because it may have a secret.
    fn unknown(&self, line: usize) -> io::Error {
        let path = self.config.clone().unwrap_or_default();
        io::Error::other(format!("line {line} of {} is no setting of this store", path.display()))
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
        let (connection, path) = (self.connection()?, self.path(name));
        let put = connection.store.put_opts(&path, bytes.into(), PutMode::Create.into());
        connection.runtime.block_on(put).map(drop).map_err(error)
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
        connection.runtime.block_on(async {
            let mut upload =
                connection.store.put_multipart(&self.path(name)).await.map_err(error)?;
            let uploaded = async {
                while !part.is_empty() {
                    upload.put_part(part.into()).await.map_err(error)?;
                    part = next_part()?;
                }
                upload.complete().await.map(drop).map_err(error)
            };
            let uploaded = uploaded.await;
            if uploaded.is_err() {
                // A rule of the bucket has to remove the parts if this fails too.
                let _ = upload.abort().await;
            }
            uploaded
        })
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, StoreError> {
        let (connection, path) = (self.connection()?, self.path(name));
        let mut download = Download { connection, path, part: Bytes::new(), at: 0, len: 0 };
        match download.fetch() {
            Err(Error::NotFound { .. }) => return Err(StoreError::Missing),
            // An empty object has no range.
            Err(failure) if !download.is_empty() => return Err(error(failure)),
            _ => {}
        }
        Ok(Box::new(download))
    }

    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError> {
        let (connection, prefix) = (self.connection()?, self.path(directory));
        let objects = match after {
            "" => connection.store.list(Some(&prefix)),
            _ => connection
                .store
                .list_with_offset(Some(&prefix), &self.path(&format!("{directory}/{after}"))),
        };
        let listed = objects.take(limit).map_ok(|object| Listed {
            name: object
                .location
                .as_ref()
                .get(prefix.as_ref().len() + 1..)
                .unwrap_or_default()
                .to_owned(),
            bytes: object.size,
            created: object.last_modified.timestamp_millis().max(0).cast_unsigned(),
        });
        let mut listed: Vec<Listed> =
            connection.runtime.block_on(listed.try_collect()).map_err(error)?;
        listed.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    fn directories(&self) -> Result<Vec<String>, StoreError> {
        let (connection, prefix) = (self.connection()?, self.path(""));
        let listed =
            connection.runtime.block_on(connection.store.list_with_delimiter(Some(&prefix)));
        let directories = listed.map_err(error)?.common_prefixes;
        Ok(directories.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let connection = self.connection()?;
        match connection.runtime.block_on(connection.store.delete(&self.path(name))) {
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
    fn fetch(&mut self) -> Result<(), Error> {
        let options = GetOptions::new().with_range(Some(self.at..self.at + PART_BYTES));
        (self.len, self.part) = self.connection.runtime.block_on(async {
            let response = self.connection.store.get_opts(&self.path, options).await?;
            Ok::<_, Error>((response.meta.size, response.bytes().await?))
        })?;
        self.at += self.part.len() as u64;
        Ok(())
    }

    fn is_empty(&self) -> bool {
        let about = self.connection.runtime.block_on(self.connection.store.head(&self.path));
        about.is_ok_and(|about| about.size == 0)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() && self.at < self.len {
            self.fetch().map_err(io::Error::other)?;
        }
        (&mut self.part).reader().read(buffer)
    }
}
