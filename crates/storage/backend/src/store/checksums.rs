//! Page checksums of the db: their state, and scrubbing.

use std::sync::Arc;

use mainstay_bolt::{Bolt, ChecksumLocation, ChecksumState, OnDamage, Scrubbed};
use mainstay_env::Disk;

use super::{Backend, BackendError, ChecksumConfig, Inner, OpenOptions, directory_of, fail};

impl OpenOptions {
    pub(super) fn checksum_location(&self, disk: &Arc<dyn Disk>) -> Option<ChecksumLocation> {
        let location = self.checksums.as_ref()?;
        Some(ChecksumLocation {
            disk: Arc::clone(disk),
            path: location.path.clone(),
            cluster: location.cluster.0,
            member: location.member.0,
            seed: location.seed,
        })
    }
}

impl Inner {
    /// Removes the checksum file durably, before another file replaces the db. A rewritten db
    /// counts its transactions from the start, so the checksums of an earlier one could seem to
    /// match.
    pub(super) fn remove_checksums(&self) -> Result<(), BackendError> {
        let Some(ChecksumConfig { path, .. }) = &self.options.checksums else { return Ok(()) };
        if self.disk.metadata(path).map_err(|e| fail("look for", path, e))?.is_none() {
            return Ok(());
        }
        self.disk.remove_file(path).map_err(|e| fail("remove", path, e))?;
        let directory = directory_of(path);
        self.disk.sync_dir(directory).map_err(|e| fail("sync", directory, e))
    }
}

impl Inner {
    pub(super) fn register_damage_callback(&self, bolt: &Bolt) {
        if let Some(callback) = self.on_damage.get() {
            bolt.on_damage(Arc::clone(callback));
        }
    }
}

impl Backend {
    /// Sets the callback for damaged pages. Called on the thread that read the page, with the error
    /// that the reader gets. The callback must not call the backend. Only the first call of this
    /// function has an effect.
    pub fn on_damage(&self, callback: OnDamage) {
        // An error means that a callback is already set.
        let _ = self.0.on_damage.set(callback);
        if let Some(bolt) = self.0.writer.lock().as_ref() {
            self.0.register_damage_callback(bolt);
        }
    }

    /// Returns the state of the page checksums when the file was last opened.
    pub fn checksum_state(&self) -> ChecksumState {
        let writer = self.0.writer.lock();
        writer.as_ref().map(|bolt| bolt.checksum_state().clone()).unwrap_or_default()
    }

    /// Returns, once, the last error while checksums were stored. The db is not affected. A
    /// restart before [`Backend::retry_checksums`] has succeeded drops the checksums.
    pub fn take_checksum_error(&self) -> Option<String> {
        self.0.writer.lock().as_mut()?.take_checksum_error()
    }

    /// Stores the checksums again, if that has failed. Returns whether they are stored now.
    pub fn retry_checksums(&self) -> bool {
        self.0.writer.lock().as_mut().is_none_or(|bolt| bolt.retry_checksums())
    }

    /// Returns the page size in bytes.
    pub fn page_bytes(&self) -> u64 {
        self.snapshot().reader.page_size() as u64
    }

    /// Verifies the checksums of at most `most` pages from `from` on, while the db is in use.
    ///
    /// # Errors
    /// When the disk fails, or for the first damaged page.
    pub fn scrub(&self, from: u64, most: u64) -> Result<Scrubbed, BackendError> {
        Ok(self.snapshot().reader.scrub(from, most)?)
    }
}
