//! Defragmentation, either by shrinking the database file in place or by rewriting it.
//!
//! A *shrink pass* is one traversal of the tree that moves pages toward the start of the file, a
//! few with each commit, so that the end of the file can be truncated.

use std::io;

use mainstay_bolt::{Bolt, BoltOptions, ShrinkGoal, ShrinkProgress, write_compacted};
use mainstay_failpoints::{fail_point, fail_value};

use super::{
    Backend, BackendError, CommitStats, bolt_options, disk_error, open_key_bucket, parent_directory,
};

/// The temporary name of a rewritten file, as in etcd.
const DEFRAG_TEMP_FILE: &str = "db.tmp.0";

impl Backend {
    /// Starts a pass that shrinks the file while it is in use, replacing any earlier pass. Each
    /// call to [`Backend::commit_and_shrink`] advances it.
    ///
    /// # Errors
    /// Returns `ReplaceFailed` if the database was replaced by a file that could not be opened.
    pub fn start_shrinking(&self, goal: ShrinkGoal) -> Result<(), BackendError> {
        self.require_writer(&mut self.inner.writer.lock())?.start_shrinking(goal);
        Ok(())
    }

    /// Truncates unused space at the end of the file, and returns the progress of the shrink pass.
    ///
    /// # Errors
    /// Fails on an I/O error, after which no further commit is possible.
    pub fn shrink_progress(&self) -> Result<ShrinkProgress, BackendError> {
        Ok(self.require_writer(&mut self.inner.writer.lock())?.shrink_progress()?)
    }

    /// Estimates the file size in bytes after [`Backend::defragment`]. The estimate is available
    /// only during a shrink pass that merges sparse leaves, once it has traversed the whole tree.
    pub fn estimated_defragmented_size(&self) -> Option<u64> {
        self.inner.writer.lock().as_ref()?.estimated_defragmented_size()
    }

    /// Takes the error for the damaged page that aborted the shrink pass, if any. The page stays in
    /// place, and reads continue to report it.
    pub fn take_shrink_error(&self) -> Option<BackendError> {
        self.inner.writer.lock().as_mut()?.take_shrink_error().map(BackendError::Bolt)
    }

    /// Commits like [`Backend::commit`]. If the file is being shrunk, also relocates about
    /// `relocation_bytes` of pages, so it may write even if nothing was appended.
    ///
    /// # Errors
    /// Fails in the same cases as [`Backend::commit`].
    pub fn commit_and_shrink(&self, relocation_bytes: u64) -> Result<CommitStats, BackendError> {
        let mut writer = self.inner.writer.lock();
        self.commit_locked(self.require_writer(&mut writer)?, relocation_bytes)
    }

    /// Rewrites the file without its free pages and switches to the new file. Existing views keep
    /// reading the old one. Appends and reads continue in the meantime, but commits are blocked, so
    /// [shrinking](Backend::start_shrinking) is preferable under load.
    ///
    /// # Errors
    /// Fails on an I/O error. If that happens before the rename, the old file stays in use.
    /// Afterwards, no further commit is possible, because commits to the old file would be lost.
    pub fn defragment(&self) -> Result<(), BackendError> {
        let mut writer = self.inner.writer.lock();
        let bolt = self.require_writer(&mut writer)?;
        self.commit_locked(bolt, 0)?;
        let reader = bolt.reader();

        let inner = &*self.inner;
        let temp_path = inner.path.with_file_name(DEFRAG_TEMP_FILE);
        if inner
            .disk
            .metadata(&temp_path)
            .map_err(|error| disk_error("look for", &temp_path, error))?
            .is_some()
        {
            inner
                .disk
                .remove_file(&temp_path)
                .map_err(|error| disk_error("remove", &temp_path, error))?;
        }

        // Injected failures are reported like a full disk, and the old file stays in use.
        let injected_error = |message| {
            disk_error("write", &temp_path, io::Error::new(io::ErrorKind::StorageFull, message))
        };
        if let Some(message) = fail_value!("defragOpenFileError") {
            return Err(injected_error(message));
        }

        fail_point!("defragBeforeCopy");
        let options = BoltOptions { page_size: reader.page_size(), ..bolt_options(&inner.options) };
        if let Err(error) = write_compacted(&reader, &*inner.disk, &temp_path, options) {
            // Ignore a failure to remove the temporary file, because the next startup removes it.
            let _ = inner.disk.remove_file(&temp_path);
            return Err(error.into());
        }
        if let Some(message) = fail_value!("defragdbFail") {
            return Err(injected_error(message));
        }

        fail_point!("defragBeforeRename");
        inner.remove_checksums()?;
        inner
            .disk
            .rename(&temp_path, &inner.path)
            .map_err(|error| disk_error("rename", &temp_path, error))?;
        // The rename has unlinked the old file, so no further commit may go there.
        *writer = None;
        let directory = parent_directory(&inner.path);
        inner.disk.sync_dir(directory).map_err(|error| disk_error("sync", directory, error))?;

        let options = bolt_options(&inner.options);
        let checksums = inner.options.checksum_location(&inner.disk);
        let ignore_row = &mut |_: &[u8], _: &[u8]| {};
        let bolt = Bolt::open_with_checksums(
            &*inner.disk,
            &inner.path,
            options,
            checksums,
            b"",
            ignore_row,
        )?;
        inner.register_damage_callback(&bolt);

        let reader = bolt.reader();
        let key_bucket = open_key_bucket(&reader)?;
        inner.sizes.update(&reader);
        let mut state = inner.shared.lock();
        state.reader = reader;
        state.key_bucket = key_bucket;
        state.lineage = bolt.lineage();
        *writer = Some(bolt);
        Ok(())
    }
}
