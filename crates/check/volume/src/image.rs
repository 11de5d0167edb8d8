//! A FUSE file system that consists of a single file, the image behind a volume's loop device.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::delay::DelayQueue;

/// Number of operations that may overlap. FUSE's default of 12 would make the others queue up.
const OVERLAPPING_OPERATIONS_MAX: u16 = 1024;
/// The attributes never change, so the kernel may cache them for long.
const ATTRIBUTES_TTL: Duration = Duration::from_secs(24 * 3600);

/// The image. It is the root of its file system, so it must be mounted on a regular file.
pub(crate) struct Image {
    contents: File,
    size_bytes: u64,
    queue: DelayQueue,
}

impl Image {
    /// Creates an image of zeros, whose reads and writes wait in `queue`.
    pub(crate) fn new(size_bytes: u64, queue: DelayQueue) -> io::Result<Image> {
        let contents = File::from(memfd_create("volume", MemfdFlags::CLOEXEC)?);
        contents.set_len(size_bytes)?;
        Ok(Image { contents, size_bytes, queue })
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl Filesystem for Image {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config.set_max_background(OVERLAPPING_OPERATIONS_MAX).expect("only zero is invalid");
        config.set_congestion_threshold(OVERLAPPING_OPERATIONS_MAX).expect("only zero is invalid");
        Ok(())
    }

    fn getattr(&self, _request: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino: inode,
            size: self.size_bytes,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 0,
            flags: 0,
        };
        reply.attr(&ATTRIBUTES_TTL, &attributes);
    }

    fn open(&self, _request: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
        reply.opened(FileHandle(0), flags);
    }

    fn read(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; size as usize];
        match self.contents.read_at(&mut data, offset) {
            Ok(length) => self.queue.begin(move || reply.data(&data[..length])),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = data.len() as u32;
        match self.contents.write_all_at(data, offset) {
            Ok(()) => self.queue.begin(move || reply.written(length)),
            Err(error) => reply.error(error.into()),
        }
    }
}
