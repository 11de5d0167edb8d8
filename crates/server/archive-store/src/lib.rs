//! Opens the archive at a URL: `file://`, `s3://`, `gs://` or `az://`.

mod directory;
mod remote;
mod settings;

use std::path::Path;
use std::sync::Arc;

use mainstay_archive::{Archive, Store};
use mainstay_encryption::Keys;

pub use directory::MemberFiles;

/// Reason why a URL names no archive. The URL is left out, because it may have a password.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// The scheme is unknown, or bucket or path are missing.
    #[error(
        "an archive URL must be file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or \
         az://CONTAINER/PATH"
    )]
    Form,
    /// The URL may have credentials, and flags are logged.
    #[error(
        "the URL of an archive must not contain a user or a query: put settings into \
         --archive-config"
    )]
    Credentials,
}

/// Returns the archive at a URL. No file is read and no request is made yet, so that a member also
/// starts while its store is away.
///
/// `config` has lines `NAME=VALUE` for a remote store. Without `keys`, objects are plain. A tool
/// has no `member`.
///
/// # Errors
/// The URL is invalid.
pub fn open(
    url: &str,
    config: Option<&Path>,
    keys: Arc<Keys>,
    member: Option<MemberFiles>,
) -> Result<Archive, UrlError> {
    let store: Arc<dyn Store> = match url.split_once("://").ok_or(UrlError::Form)? {
        ("file", path) if path.starts_with('/') => {
            Arc::new(directory::Directory { root: path.into(), member })
        }
        (_, rest) if rest.contains(['@', '?', '#']) => return Err(UrlError::Credentials),
        (scheme, rest) => {
            Arc::new(remote::Remote::new(scheme, rest, config).ok_or(UrlError::Form)?)
        }
    };
    Ok(Archive::new(store, keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_with_credentials_are_refused_without_being_quoted() {
        let open = |url| {
            open(url, None, Arc::new(Keys::new(None)), None).map(drop).map_err(|it| it.to_string())
        };
        for good in ["file:///backup", "s3://bucket", "gs://bucket/a/b/", "az://container/a"] {
            assert_eq!(open(good), Ok(()), "{good}");
        }
        for bad in
            ["/backup", "file://backup", "s3://", "ftp://a", "s3://me:secret@b", "s3://b?secret"]
        {
            assert!(open(bad).is_err_and(|why| !why.contains("secret")), "{bad}");
        }
    }
}
