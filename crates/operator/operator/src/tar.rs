//! Writer of the archive of a backup, because the operator's image has no `tar`.

use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;

const BLOCK: usize = 512;
/// Longest name in a header of the format ustar (POSIX.1-1988) without a prefix.
const NAME_MAX: usize = 100;

/// Returns a `.tar.gz` of files that only root may read. `time` is in seconds since the Unix epoch.
pub(crate) fn pack(files: &[(String, Vec<u8>)], time: u64) -> io::Result<Vec<u8>> {
    let mut out = GzEncoder::new(Vec::new(), Compression::default());
    for (name, bytes) in files {
        if name.len() > NAME_MAX {
            return Err(io::Error::other(format!("{name} is too long for tar: rename the file")));
        }
        let mut header = [0; BLOCK];
        let (size, sum) = (bytes.len(), " ".repeat(8));
        let numbers = format!("{:07o}\0{1:07}\0{1:07}\0{size:011o}\0{time:011o}\0{sum}0", 0o600, 0);
        for (at, text) in [(0, &**name), (NAME_MAX, &numbers), (257, "ustar"), (263, "00")] {
            header[at..at + text.len()].copy_from_slice(text.as_bytes());
        }
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        out.write_all(&header)?;
        out.write_all(bytes)?;
        out.write_all(&[0; BLOCK][..size.next_multiple_of(BLOCK) - size])?;
    }
    out.write_all(&[0; 2 * BLOCK])?;
    out.finish()
}
