//! The place of an archive, and its encryption.

use std::io::{self, Read, Write};

use bytes::Bytes;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Name within its directory.
    pub name: String,
    /// Stored size.
    pub bytes: u64,
    /// Time of its creation on the store's clock, in milliseconds since 1970.
    pub created: u64,
}

/// Reason why a request to a store has failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// An object with this name exists.
    #[error("the object already exists")]
    Exists,
    /// No object has this name.
    #[error("the object is missing")]
    Missing,
    /// The store refuses to hand out this object, as it does in cold storage.
    #[error(transparent)]
    Withheld(io::Error),
    /// The store is away, full, or refuses the request. The request may still take effect.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Objects by name. Names have slashes between their parts. All calls block.
///
/// An object is visible whole or not at all, also to listings, as soon as its creation returns.
#[expect(clippy::missing_errors_doc, reason = "`StoreError` has the errors of all calls")]
pub trait Store: Send + Sync {
    /// Creates an object, unless its name exists. Of two concurrent calls at most one succeeds.
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), StoreError>;

    /// Creates a large object, whose name nobody else uses for other content.
    fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError>;

    /// Opens an object for reading.
    fn open(&self, name: &str) -> Result<Box<dyn Read>, StoreError>;

    /// Returns the first `limit` objects of a directory whose names sort behind `after`, sorted.
    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError>;

    /// Returns the names of the directories at the top.
    fn directories(&self) -> Result<Vec<String>, StoreError>;

    /// Deletes an object. A missing one is no error.
    fn delete(&self, name: &str) -> Result<(), StoreError>;

    /// Fails if the objects would be lost together with the member, or earlier.
    fn check_place(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Encrypts and authenticates whole objects.
pub trait Cipher: Send + Sync {
    /// Writes to `to` the encrypted form of what `fill` writes.
    ///
    /// # Errors
    /// No key is available, or a write fails.
    fn encrypt(
        &self,
        to: &mut dyn Write,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()>;

    /// Returns a reader of the plain bytes, which fails where they were changed.
    ///
    /// # Errors
    /// `InvalidData` for an object that is damaged, and `PermissionDenied` for one that no key
    /// opens. Other kinds may pass.
    fn decrypt<'a>(&self, from: Box<dyn Read + 'a>) -> io::Result<Box<dyn Read + 'a>>;

    /// Returns the names of the keys for new objects; none if they are plain.
    ///
    /// # Errors
    /// No key is available.
    fn key_names(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns the names of the keys, any of which opens the object that begins with these bytes.
    fn key_names_in(&self, _start: &[u8]) -> Vec<String> {
        Vec::new()
    }
}

/// No encryption.
#[derive(Clone, Copy, Debug)]
pub struct Plain;

impl Cipher for Plain {
    fn encrypt(
        &self,
        to: &mut dyn Write,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        fill(to)
    }

    fn decrypt<'a>(&self, from: Box<dyn Read + 'a>) -> io::Result<Box<dyn Read + 'a>> {
        Ok(from)
    }
}
