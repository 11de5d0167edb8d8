//! The binaries that are installed on the hosts.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use aws_lc_rs::digest;

pub(super) const OPERATOR: &str = "mainstay-operator";
pub(super) const BINARY_NAMES: [&str; 4] = [OPERATOR, "etcd", "etcdctl", "etcdutl"];
/// Each set of binaries has its own subdirectory here, so installing one affects no member.
pub(super) const INSTALL_ROOT: &str = "/opt/mainstay";
/// The length of a digest, in hexadecimal digits.
pub(super) const DIGEST_LEN: usize = 16;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct BinariesArgs {
    /// Unpacked release tarball for the hosts' architecture (default: this program's directory).
    #[arg(long, value_name = "DIR")]
    pub(super) binaries: Option<PathBuf>,
}

pub(super) struct Binaries {
    pub(super) local_dir: PathBuf,
    pub(super) host_dir: String,
}

impl Binaries {
    pub(super) fn find(args: &BinariesArgs) -> Result<Binaries> {
        let local_dir = match &args.binaries {
            Some(dir) => dir.clone(),
            None => std::env::current_exe()?.with_file_name(""),
        };

        let mut digests = String::new();
        for name in BINARY_NAMES {
            let path = local_dir.join(name);
            digests += &digest_file(&path).with_context(|| {
                let path = path.display();
                format!("cannot read {path}. Pass the unpacked release tarball as --binaries")
            })?;
        }
        Ok(Binaries {
            local_dir,
            host_dir: format!("{INSTALL_ROOT}/{}/bin", digest_text(&digests)),
        })
    }
}

pub(super) fn digest_text(text: &str) -> String {
    abbreviate(digest::digest(&digest::SHA256, text.as_bytes()))
}

fn digest_file(path: &Path) -> io::Result<String> {
    let mut reader = BufReader::with_capacity(1 << 20, File::open(path)?);
    let mut context = digest::Context::new(&digest::SHA256);
    while !reader.fill_buf()?.is_empty() {
        context.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    Ok(abbreviate(context.finish()))
}

fn abbreviate(digest: digest::Digest) -> String {
    hex::encode(&digest.as_ref()[..DIGEST_LEN / 2])
}
