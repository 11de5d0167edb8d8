//! `static_kuberesources_TIME.tar.gz`: the newest revision of each static pod, as directories
//! `static-pod-resources/NAME-pod-N`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

const DIRECTORY: &str = "static-pod-resources";
/// Maximum size of the archive without compression. Real ones have about a megabyte.
const BYTES_MAX: u64 = 1 << 30;

/// Writes the archive with these directories of `resources`, and syncs it.
pub(super) fn pack(resources: &Path, revisions: &[String], to: &Path) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(
        mainstay_env_os::create_private_file(to)?,
        Compression::default(),
    ));
    archive.follow_symlinks(false);
    for name in revisions {
        archive.append_dir_all(Path::new(DIRECTORY).join(name), resources.join(name))?;
    }
    archive.into_inner()?.finish()?.sync_all()
}

/// An archive in memory. Its file may lie in a directory that a restore moves.
pub(super) struct Resources {
    tar: Vec<u8>,
    files: Vec<Resource>,
}

/// A file of the archive.
pub(super) struct Resource {
    /// Path below `/etc/kubernetes`.
    pub(super) path: String,
    pub(super) bytes: Vec<u8>,
}

impl Resources {
    pub(super) fn read(path: &Path) -> anyhow::Result<Resources> {
        let mut tar = Vec::new();
        MultiGzDecoder::new(File::open(path)?).take(BYTES_MAX).read_to_end(&mut tar)?;
        ensure!((tar.len() as u64) < BYTES_MAX, "it unpacks to more than {BYTES_MAX} bytes");
        let mut files = Vec::new();
        for entry in tar::Archive::new(&tar[..]).entries()? {
            let mut entry = entry?;
            let mut bytes = Vec::new();
            if entry.header().entry_type().is_file() {
                entry.read_to_end(&mut bytes)?;
                files.push(Resource { path: entry.path()?.display().to_string(), bytes });
            }
        }
        Ok(Resources { tar, files })
    }

    /// Returns the files with this name in the revisions of a pod.
    pub(super) fn find(&self, pod: &str, name: &str) -> Vec<&Resource> {
        let prefix = format!("{DIRECTORY}/{pod}-pod-");
        let is_wanted = |file: &&Resource| {
            let parts = file.path.strip_prefix(&prefix).and_then(|rest| rest.split_once('/'));
            parts.is_some_and(|(revision, rest)| revision.parse::<u64>().is_ok() && rest == name)
        };
        self.files.iter().filter(is_wanted).collect()
    }

    /// Returns the one manifest of a pod.
    pub(super) fn manifest(&self, pod: &str) -> anyhow::Result<&Resource> {
        let found = self.find(pod, &format!("{pod}-pod.yaml"));
        let count = found.len();
        ensure!(count == 1, "it has {count} manifests of {pod}, and must have exactly one");
        Ok(found[0])
    }

    /// Unpacks one directory of the archive into `kubernetes`, with its owners and modes.
    pub(super) fn unpack(&self, directory: &Path, kubernetes: &Path) -> anyhow::Result<()> {
        let mut archive = tar::Archive::new(&self.tar[..]);
        archive.set_preserve_ownerships(rustix::process::geteuid().is_root());
        for entry in archive.entries()? {
            let mut entry = entry?;
            if entry.path()?.starts_with(directory) {
                entry.unpack_in(kubernetes).with_context(|| directory.display().to_string())?;
            }
        }
        Ok(())
    }
}
