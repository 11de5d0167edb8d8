//! Defragmentation: shrinks the db file while it is in use, or rewrites it.

use std::io;

use mainstay_bolt::{Bolt, Goal, Options, ShrinkProgress, write_compacted};
use mainstay_failpoints::{fail_point, fail_value};

use super::{Backend, BackendError, CommitStats, bolt_options, directory_of, fail, key_bucket};

/// The temporary name of a rewritten file, as in etcd.
const REWRITTEN_FILE: &str = "db.tmp.0";

impl Backend {
    /// Starts to shrink the file while it is in use, in place of any earlier pass. Each
    /// [`Backend::commit_moving`] continues the pass.
    ///
    /// # Errors
    /// When another file replaced the db and could not be opened.
    pub fn shrink(&self, goal: Goal) -> Result<(), BackendError> {
        self.open_writer(&mut self.0.writer.lock())?.shrink(goal);
        Ok(())
    }

    /// Cuts the unused end of the file as far as possible, and returns the progress of shrinking.
    ///
    /// # Errors
    /// When the disk fails. No further commit is possible then.
    pub fn shrink_progress(&self) -> Result<ShrinkProgress, BackendError> {
        Ok(self.open_writer(&mut self.0.writer.lock())?.shrink_progress()?)
    }

    /// Returns about the size that [`Backend::defragment`] would leave, between the end of the walk
    /// of a pass that packs leaves and the end of that pass.
    pub fn rewritten_size(&self) -> Option<u64> {
        self.0.writer.lock().as_ref()?.rewritten_size()
    }

    /// Returns, once, the error of the damaged page that ended shrinking early. The page stays
    /// where it is, and reads report it.
    pub fn take_shrink_error(&self) -> Option<BackendError> {
        self.0.writer.lock().as_mut()?.take_shrink_error().map(BackendError::Bolt)
    }

    /// Commits like [`Backend::commit`]. While the file is being shrunk, also moves about `bytes`
    /// of pages, and may write even if nothing was appended.
    ///
    /// # Errors
    /// As [`Backend::commit`].
    pub fn commit_moving(&self, bytes: u64) -> Result<CommitStats, BackendError> {
        let mut writer = self.0.writer.lock();
        self.commit_locked(self.open_writer(&mut writer)?, bytes)
    }

    /// Rewrites the file without its free pages and continues with the new file. Appends and reads
    /// continue meanwhile, but commits wait. Existing views keep reading the old file. So
    /// [shrinking](Backend::shrink) comes first under load.
    ///
    /// # Errors
    /// When the disk fails. Before the rename, the old file stays in use. After it, no further
    /// commit is possible, because commits to the old file would be lost.
    pub fn defragment(&self) -> Result<(), BackendError> {
        let mut writer = self.0.writer.lock();
        let bolt = self.open_writer(&mut writer)?;
        self.commit_locked(bolt, 0)?;
        let reader = bolt.reader();
        let inner = &*self.0;
        let next = inner.path.with_file_name(REWRITTEN_FILE);
        if inner.disk.metadata(&next).map_err(|e| fail("look for", &next, e))?.is_some() {
            inner.disk.remove_file(&next).map_err(|e| fail("remove", &next, e))?;
        }
        // Injected failures are reported like a full disk, and the old file stays in use.
        let injected =
            |text| fail("write", &next, io::Error::new(io::ErrorKind::StorageFull, text));
        if let Some(text) = fail_value!("defragOpenFileError") {
            return Err(injected(text));
        }
        fail_point!("defragBeforeCopy");
        let options = Options { page_size: reader.page_size(), ..bolt_options(&inner.options) };
        if let Err(error) = write_compacted(&reader, &*inner.disk, &next, options) {
            // Best effort: the file would take space until the next start.
            let _ = inner.disk.remove_file(&next);
            return Err(error.into());
        }
        if let Some(text) = fail_value!("defragdbFail") {
            return Err(injected(text));
        }
        fail_point!("defragBeforeRename");
        inner.remove_checksums()?;
        inner.disk.rename(&next, &inner.path).map_err(|e| fail("rename", &next, e))?;
        // The old file has lost its name, so no further commit may go there.
        *writer = None;
        let directory = directory_of(&inner.path);
        inner.disk.sync_dir(directory).map_err(|e| fail("sync", directory, e))?;
        let options = bolt_options(&inner.options);
        let checksums = inner.options.checksum_location(&inner.disk);
        let visit = &mut |_: &[u8], _: &[u8]| {};
        let bolt =
            Bolt::open_with_checksums(&*inner.disk, &inner.path, options, checksums, b"", visit)?;
        inner.register_damage_callback(&bolt);
        let reader = bolt.reader();
        let keys = key_bucket(&reader)?;
        inner.sizes.set(&reader);
        let mut front = inner.shared.lock();
        front.reader = reader;
        front.keys = keys;
        front.lineage = bolt.lineage();
        *writer = Some(bolt);
        Ok(())
    }
}
