//! Reserved disk space: a file whose blocks are returned to the file system when the member's own
//! writes find no space.
//!
//! `member/mainstay/reserve` has a header of one block, and a body without meaning. A missing body
//! means that the reserve is used up. The header also records whether this member has raised
//! NOSPACE for its disk, so that this member clears the alarm, even after a restart. The header
//! names cluster and member, and has a checksum. A damaged header, or one of another member, is
//! ignored and written anew.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Disk, File, FsStats, OpenMode};
use mainstay_types::limits::{RESERVE_DISK_DIVISOR, RESERVE_HEADER_BYTES};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::request::Identity;

/// First word of the header: the format and its version.
const FORMAT: &str = "mainstay-reserve-1";

/// A member's reserve. Clones share it.
#[derive(Clone)]
pub struct Reserve(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    identity: Identity,
    /// `--disk-reserve-megabytes` in bytes; 0 means no reserve and no low-water mark.
    configured_bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    file: Option<Box<dyn File>>,
    /// Length of the file in bytes.
    len: u64,
    /// Whether NOSPACE is raised for the disk, as the header says.
    nospace_raised: bool,
}

/// Watermarks of the free bytes on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// Below this mark the member refuses writes that make the store grow.
    pub low: u64,
    /// From this mark on the member accepts them again.
    pub high: u64,
}

#[derive(Serialize, Deserialize)]
struct HeaderJson {
    cluster: String,
    member: String,
    raised: bool,
}

impl Reserve {
    /// Opens the reserve of the member with this `member/` folder, and fills it if there is space.
    /// Errors are only logged, because a member starts without a reserve, too.
    pub fn open(
        disk: &Arc<dyn Disk>,
        member_dir: &Path,
        identity: Identity,
        wanted: u64,
    ) -> Reserve {
        let path = member_dir.join("mainstay").join("reserve");
        let disk = Arc::clone(disk);
        let inner =
            Inner { disk, path, identity, configured_bytes: wanted, state: Mutex::default() };
        let reserve = Reserve(Arc::new(inner));
        if let Err(error) = reserve.0.open() {
            let path = reserve.0.path.display();
            tracing::warn!(%path, %error, "no reserve on the disk for when it is full");
        }
        reserve
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns how many bytes [`Reserve::release`] would free.
    pub fn reserved_bytes(&self) -> u64 {
        self.0.state.lock().len.saturating_sub(RESERVE_HEADER_BYTES)
    }

    /// Returns whether a reserve is configured but used up.
    pub fn is_used_up(&self) -> bool {
        self.0.configured_bytes > 0 && self.reserved_bytes() == 0
    }

    /// Returns the blocks to the file system. The result is the number of freed bytes.
    pub fn release(&self) -> u64 {
        self.0.release()
    }

    /// Fills the reserve, if enough other space stays free for the member to accept writes. Returns
    /// whether the reserve is filled now.
    pub fn refill(&self, fs_stats: FsStats) -> bool {
        self.0.refill(fs_stats)
    }

    /// Returns the watermarks for this file system, or `None` without a reserve.
    pub fn watermarks(&self, fs_stats: FsStats) -> Option<Watermarks> {
        let size = self.0.size(fs_stats);
        (size > 0).then_some(Watermarks { low: size, high: size.saturating_mul(2) })
    }

    /// Returns whether this member has raised NOSPACE for its disk and not cleared it.
    pub fn has_raised_nospace(&self) -> bool {
        self.0.state.lock().nospace_raised
    }

    /// Records whether this member has raised NOSPACE for its disk. If that fails, the alarm may
    /// have to be disarmed by hand after a restart.
    pub fn set_nospace_raised(&self, raised: bool) {
        let mut state = self.0.state.lock();
        if std::mem::replace(&mut state.nospace_raised, raised) != raised
            && let Err(error) = self.0.write_header(&mut state)
        {
            tracing::warn!(path = %self.0.path.display(), %error, "failed to note why NOSPACE is raised");
        }
    }
}

impl Inner {
    /// Returns the size of the reserve: as configured, but only a share of a small file system.
    fn size(&self, fs_stats: FsStats) -> u64 {
        self.configured_bytes.min(fs_stats.total / RESERVE_DISK_DIVISOR)
    }

    fn open(&self) -> io::Result<()> {
        let disk = &*self.disk;
        let found = disk.metadata(&self.path)?;
        if self.configured_bytes == 0 {
            return if found.is_some() { disk.remove_file(&self.path) } else { Ok(()) };
        }
        let folder = self.path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let mut state = self.state.lock();
        if found.is_some() {
            let file = disk.open(&self.path, OpenMode::ReadWrite)?;
            state.len = file.len()?;
            match read_header(&*file, self.identity) {
                Ok(raised) => state.nospace_raised = raised,
                Err(why) => {
                    tracing::info!(path = %self.path.display(), %why, "the reserve's header is written anew");
                }
            }
            state.file = Some(file);
        } else {
            disk.create_dir_all(folder)?;
            state.file = Some(disk.open(&self.path, OpenMode::CreateNew)?);
            self.write_header(&mut state)?;
            disk.sync_dir(folder)?;
        }
        drop(state);
        let fs_stats = disk.fs_stats(folder)?;
        self.shrink_to(self.size(fs_stats))?;
        if !self.refill(fs_stats) {
            tracing::warn!(
                path = %self.path.display(),
                "free-bytes" = fs_stats.free,
                "wanted-bytes" = self.size(fs_stats),
                "not enough space on the disk for the reserve"
            );
        }
        Ok(())
    }

    /// Shrinks the reserve when the flag or the file system has become smaller.
    fn shrink_to(&self, size: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let len = RESERVE_HEADER_BYTES + size;
        if let Some(file) = state.file.as_ref().filter(|_| state.len > len) {
            file.set_len(len)?;
            state.len = len;
        }
        Ok(())
    }

    fn release(&self) -> u64 {
        let mut state = self.state.lock();
        let freed = state.len.saturating_sub(RESERVE_HEADER_BYTES);
        let Some(file) = state.file.as_ref().filter(|_| freed > 0) else { return 0 };
        // The sync makes the file system free the blocks now.
        match file.set_len(RESERVE_HEADER_BYTES).and_then(|()| file.sync()) {
            Ok(()) => {
                state.len = RESERVE_HEADER_BYTES;
                freed
            }
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "failed to give the reserve up");
                0
            }
        }
    }

    fn refill(&self, fs_stats: FsStats) -> bool {
        let mut state = self.state.lock();
        let size = self.size(fs_stats);
        if size == 0 {
            return false;
        }
        if state.len >= RESERVE_HEADER_BYTES + size {
            return true;
        }
        // The free space must stay above the high-water mark, or the reserve would be given up
        // again soon.
        let held = state.len.saturating_sub(RESERVE_HEADER_BYTES);
        let needed = size.saturating_mul(3).saturating_sub(held);
        let Some(file) = state.file.as_ref().filter(|_| fs_stats.free >= needed) else {
            return false;
        };
        let made = file.allocate(RESERVE_HEADER_BYTES + size).and_then(|()| file.sync());
        if let Err(error) = made {
            tracing::debug!(path = %self.path.display(), %error, "the reserve cannot be made yet");
            // Blocks that were allocated are returned; best effort.
            let _ = file.set_len(RESERVE_HEADER_BYTES);
            state.len = RESERVE_HEADER_BYTES;
            return false;
        }
        state.len = RESERVE_HEADER_BYTES + size;
        true
    }

    /// Writes the header in place. The checksum reveals a torn write.
    fn write_header(&self, state: &mut State) -> io::Result<()> {
        let Some(file) = &state.file else { return Ok(()) };
        let line = HeaderJson {
            cluster: self.identity.cluster.to_string(),
            member: self.identity.member.to_string(),
            raised: state.nospace_raised,
        };
        let json = serde_json::to_string(&line)?;
        let mut block =
            format!("{FORMAT} {:08x} {json}\n", crc32c::crc32c(json.as_bytes())).into_bytes();
        block.resize(RESERVE_HEADER_BYTES as usize, 0);
        file.write_at(0, &block)?;
        file.sync()?;
        state.len = state.len.max(RESERVE_HEADER_BYTES);
        Ok(())
    }
}

/// Returns whether NOSPACE is raised, or why the header is not usable.
fn read_header(file: &dyn File, identity: Identity) -> Result<bool, String> {
    let mut block = vec![0; RESERVE_HEADER_BYTES as usize];
    file.read_exact_at(0, &mut block).map_err(|error| error.to_string())?;
    let end = block.iter().position(|byte| *byte == b'\n').ok_or("the header has no end")?;
    let text = std::str::from_utf8(&block[..end]).map_err(|error| error.to_string())?;
    let mut words = text.splitn(3, ' ');
    if words.next() != Some(FORMAT) {
        return Err(format!("the header does not begin with {FORMAT}"));
    }
    let stored = words.next().and_then(|sum| u32::from_str_radix(sum, 16).ok());
    let json = words.next().unwrap_or_default();
    let found = crc32c::crc32c(json.as_bytes());
    if stored != Some(found) {
        return Err(format!("the header's checksum is not {found:08x}"));
    }
    let line: HeaderJson = serde_json::from_str(json).map_err(|error| error.to_string())?;
    let me = (identity.cluster.to_string(), identity.member.to_string());
    if (&line.cluster, &line.member) != (&me.0, &me.1) {
        return Err(format!(
            "the file belongs to member {} of cluster {}",
            line.member, line.cluster
        ));
    }
    Ok(line.raised)
}
