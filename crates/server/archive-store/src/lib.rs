//! Storage backends for archives, selected by URL: `file://`, `s3://`, `gs://` or `az://`.
//!
//! The backends store opaque objects, and leave the archive format to `mainstay-archive`. Start
//! reading at [`open`].

mod directory;
mod remote;
mod settings;
pub mod standby;

use std::path::Path;
use std::sync::Arc;

use mainstay_archive::{Archive, ArchiveStore};
use mainstay_encryption::EncryptionKeys;

pub use directory::MemberFiles;

/// Why an archive URL is invalid. The message omits the URL, because it may contain a password.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveUrlError {
    /// The scheme is unknown, or the bucket or path is missing.
    #[error(
        "an archive URL must be file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or \
         az://CONTAINER/PATH"
    )]
    Malformed,
    /// The URL may contain credentials, which would leak because flags are logged.
    #[error(
        "the URL of an archive must not contain a user or a query: put settings into \
         --archive-config"
    )]
    Credentials,
}

/// Opens the archive at `url`. This performs no I/O, so that a member can start while its store is
/// unavailable.
///
/// `config` is a file of `NAME=VALUE` settings for a remote store. Objects are unencrypted if
/// `keys` has no key file. `member_files` is `None` if the caller is a command-line tool.
///
/// # Errors
/// Fails if the URL is malformed or may contain credentials.
pub fn open(
    url: &str,
    config: Option<&Path>,
    keys: Arc<EncryptionKeys>,
    member_files: Option<MemberFiles>,
) -> Result<Archive, ArchiveUrlError> {
    let store: Arc<dyn ArchiveStore> =
        match url.split_once("://").ok_or(ArchiveUrlError::Malformed)? {
            ("file", path) if path.starts_with('/') => {
                Arc::new(directory::DirectoryStore { root: path.into(), member_files })
            }
            (_, location) if location.contains(['@', '?', '#']) => {
                return Err(ArchiveUrlError::Credentials);
            }
            (scheme, location) => Arc::new(
                remote::RemoteStore::new(scheme, location, config)
                    .ok_or(ArchiveUrlError::Malformed)?,
            ),
        };
    Ok(Archive::new(store, keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_rejects_invalid_archive_url_without_leaking_credentials() {
        let try_open = |url| {
            open(url, None, Arc::new(EncryptionKeys::new(None)), None)
                .map(drop)
                .map_err(|error| error.to_string())
        };
        for valid_url in ["file:///backup", "s3://bucket", "gs://bucket/a/b/", "az://container/a"] {
            assert_eq!(try_open(valid_url), Ok(()), "{valid_url}");
        }
        for invalid_url in
            ["/backup", "file://backup", "s3://", "ftp://a", "s3://me:secret@b", "s3://b?secret"]
        {
            assert!(
                try_open(invalid_url).is_err_and(|message| !message.contains("secret")),
                "{invalid_url}"
            );
        }
    }
}
