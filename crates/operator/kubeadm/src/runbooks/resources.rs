//! Reads and writes `static_kuberesources_TIME.tar.gz`, which contains the newest revision of each
//! static pod in a directory `static-pod-resources/NAME-pod-N`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

const ARCHIVE_ROOT_DIR: &str = "static-pod-resources";
/// Maximum uncompressed size of the archive. A typical archive is about one megabyte.
const UNPACKED_BYTES_MAX: u64 = 1 << 30;

/// Packs the `revisions` subdirectories of `resources_dir` into `destination`, and syncs the file.
pub(super) fn pack_revisions(
    resources_dir: &Path,
    revisions: &[String],
    destination: &Path,
) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(
        mainstay_env_os::create_private_file(destination)?,
        Compression::default(),
    ));
    archive.follow_symlinks(false);
    for name in revisions {
        archive.append_dir_all(Path::new(ARCHIVE_ROOT_DIR).join(name), resources_dir.join(name))?;
    }
    archive.into_inner()?.finish()?.sync_all()
}

/// A resource archive, held in memory because a restore may move the directory that contains it.
pub(super) struct ResourceArchive {
    tar: Vec<u8>,
    files: Vec<ResourceFile>,
}

/// A regular file in the archive.
pub(super) struct ResourceFile {
    /// Path relative to `/etc/kubernetes`.
    pub(super) path: String,
    pub(super) bytes: Vec<u8>,
}

impl ResourceArchive {
    pub(super) fn read(path: &Path) -> anyhow::Result<ResourceArchive> {
        let mut tar = Vec::new();
        MultiGzDecoder::new(File::open(path)?).take(UNPACKED_BYTES_MAX).read_to_end(&mut tar)?;
        ensure!(
            (tar.len() as u64) < UNPACKED_BYTES_MAX,
            "it unpacks to more than {UNPACKED_BYTES_MAX} bytes"
        );

        let mut files = Vec::new();
        for entry in tar::Archive::new(&tar[..]).entries()? {
            let mut entry = entry?;
            let mut bytes = Vec::new();
            if entry.header().entry_type().is_file() {
                entry.read_to_end(&mut bytes)?;
                files.push(ResourceFile { path: entry.path()?.display().to_string(), bytes });
            }
        }
        Ok(ResourceArchive { tar, files })
    }

    /// Returns the files called `name` in all revisions of `pod`.
    pub(super) fn find_files(&self, pod: &str, name: &str) -> Vec<&ResourceFile> {
        let prefix = format!("{ARCHIVE_ROOT_DIR}/{pod}-pod-");
        let is_match = |file: &&ResourceFile| {
            let parts = file.path.strip_prefix(&prefix).and_then(|rest| rest.split_once('/'));
            parts.is_some_and(|(revision, file_name)| {
                revision.parse::<u64>().is_ok() && file_name == name
            })
        };
        self.files.iter().filter(is_match).collect()
    }

    /// Returns the manifest of `pod`. Fails unless the archive contains exactly one.
    pub(super) fn manifest(&self, pod: &str) -> anyhow::Result<&ResourceFile> {
        let manifests = self.find_files(pod, &format!("{pod}-pod.yaml"));
        let count = manifests.len();
        ensure!(count == 1, "it has {count} manifests of {pod}, and must have exactly one");
        Ok(manifests[0])
    }

    /// Unpacks one directory of the archive into `kubernetes_dir`, with its owners and modes.
    pub(super) fn unpack(&self, directory: &Path, kubernetes_dir: &Path) -> anyhow::Result<()> {
        let mut archive = tar::Archive::new(&self.tar[..]);
        archive.set_preserve_ownerships(rustix::process::geteuid().is_root());
        for entry in archive.entries()? {
            let mut entry = entry?;
            if entry.path()?.starts_with(directory) {
                entry.unpack_in(kubernetes_dir).with_context(|| directory.display().to_string())?;
            }
        }
        Ok(())
    }
}
