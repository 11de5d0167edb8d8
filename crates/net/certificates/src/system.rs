//! Trusted CAs of this machine, from the files that Go uses.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::ca_pool::CaPool;

/// Files with all CAs. Only the first existing file is used.
const BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Directories with further files.
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

impl CaPool {
    /// Loads the CAs of this machine, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    /// Ignores certificates that cannot be parsed.
    pub fn of_system() -> CaPool {
        let named = |variable: &str| std::env::var_os(variable).filter(|value| !value.is_empty());
        let bundles = named("SSL_CERT_FILE").map(|file| vec![PathBuf::from(file)]);
        let bundles = bundles.unwrap_or_else(|| BUNDLES.map(PathBuf::from).to_vec());
        let directories = named("SSL_CERT_DIR")
            .map(|directories: OsString| std::env::split_paths(&directories).collect());
        let directories: Vec<PathBuf> =
            directories.unwrap_or_else(|| DIRECTORIES.map(PathBuf::from).to_vec());
        let mut all = CaPool::default();
        if let Some(bytes) = bundles.iter().find_map(|file| mainstay_env_os::read_file(file).ok()) {
            add(&mut all, &bytes);
        }
        for directory in directories {
            let Ok(entries) = std::fs::read_dir(&directory) else { continue };
            for path in entries.flatten().map(|entry| entry.path()).filter(|path| !is_alias(path)) {
                if let Ok(bytes) = std::fs::read(path) {
                    add(&mut all, &bytes);
                }
            }
        }
        all
    }
}

fn add(all: &mut CaPool, pem: &[u8]) {
    for certificate in CertificateDer::pem_slice_iter(pem).flatten() {
        all.add_readable(&certificate);
    }
}

/// Returns whether the path is a symbolic link to a file in the same directory.
fn is_alias(path: &Path) -> bool {
    std::fs::read_link(path).is_ok_and(|target| target.components().count() == 1)
}
