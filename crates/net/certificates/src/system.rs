//! The system's trusted CAs, loaded from the same locations as in Go.

use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::ca_pool::CaPool;

/// Locations of the system's CA bundle. Only the first readable file is used.
const CA_BUNDLE_PATHS: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Directories that contain additional CA certificates.
const CA_DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

impl CaPool {
    /// Loads the system's CAs. `SSL_CERT_FILE` and `SSL_CERT_DIR` override the default locations.
    /// Ignores certificates that cannot be parsed.
    pub fn from_system() -> CaPool {
        let non_empty_env_var =
            |variable: &str| std::env::var_os(variable).filter(|value| !value.is_empty());
        let bundles = match non_empty_env_var("SSL_CERT_FILE") {
            Some(file) => vec![PathBuf::from(file)],
            None => CA_BUNDLE_PATHS.map(PathBuf::from).to_vec(),
        };
        let directories = match non_empty_env_var("SSL_CERT_DIR") {
            Some(paths) => std::env::split_paths(&paths).collect(),
            None => CA_DIRECTORIES.map(PathBuf::from).to_vec(),
        };

        let mut pool = CaPool::default();
        if let Some(bytes) = bundles.iter().find_map(|file| mainstay_env_os::read_file(file).ok()) {
            add_pem_certificates(&mut pool, &bytes);
        }
        for directory in directories {
            let Ok(entries) = std::fs::read_dir(&directory) else { continue };
            for path in entries
                .flatten()
                .map(|entry| entry.path())
                .filter(|path| !is_same_directory_symlink(path))
            {
                if let Ok(bytes) = std::fs::read(path) {
                    add_pem_certificates(&mut pool, &bytes);
                }
            }
        }
        pool
    }
}

fn add_pem_certificates(pool: &mut CaPool, pem: &[u8]) {
    for certificate in CertificateDer::pem_slice_iter(pem).flatten() {
        pool.add_if_parsable(&certificate);
    }
}

/// Returns whether the path is a symbolic link to a file in the same directory.
fn is_same_directory_symlink(path: &Path) -> bool {
    std::fs::read_link(path).is_ok_and(|target| target.components().count() == 1)
}
