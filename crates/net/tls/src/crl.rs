//! Revocation lists: `--peer-crl-file` and `--client-crl-file`.
//!
//! As in etcd, a serial number in the file revokes certificates of every issuer, and the whole
//! chain is checked. Unlike in etcd:
//!
//! - The file may contain several lists as PEM.
//! - If the file becomes invalid, the last valid lists remain in effect.
//! - An open connection is closed within two seconds after its certificate is revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use mainstay_certificates::{Certificate, RevokedSerials, ValidityPeriod};
use mainstay_env_os::FileReloader;
use parking_lot::Mutex;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};

use super::errors::{CertificateRejection, CrlError};
use super::expiry::{TlsExpiryTracker, TlsFileKind, first_to_expire};

/// The revocation file, which is reloaded when it changes, and the open connections to check.
#[derive(Debug)]
pub(super) struct RevocationList {
    side: &'static str,
    path: PathBuf,
    expiry: Arc<TlsExpiryTracker>,
    /// Locked during a reload.
    file: Mutex<FileReloader>,
    /// Never locked while a file is read, because shards and the peer thread take this lock.
    state: Mutex<RevocationState>,
}

#[derive(Debug)]
struct RevocationState {
    serials: BTreeSet<Vec<u8>>,
    /// Open connections, keyed by a sequential ID.
    connections: BTreeMap<u64, OpenConnection>,
    next_connection_id: u64,
}

/// An open connection: the serial numbers of its certificates, and the handle that closes it.
#[derive(Debug)]
struct OpenConnection {
    serials: Vec<Vec<u8>>,
    cancel_flag: Arc<CancelFlag>,
}

#[derive(Debug, Default)]
struct CancelFlag {
    state: Mutex<CancelState>,
}

#[derive(Debug, Default)]
struct CancelState {
    is_cancelled: bool,
    waker: Option<Waker>,
}

impl CancelFlag {
    fn cancel(&self) {
        let mut state = self.state.lock();
        state.is_cancelled = true;
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }
}

/// Keeps a connection registered for revocation checks until dropped. Pass it to
/// [`run_until_revoked`] to close the connection when one of its certificates is revoked.
#[derive(Debug)]
pub struct RevocationGuard {
    connection_id: u64,
    crl: Arc<RevocationList>,
    cancel_flag: Arc<CancelFlag>,
}

impl Drop for RevocationGuard {
    fn drop(&mut self) {
        self.crl.state.lock().connections.remove(&self.connection_id);
    }
}

/// Runs `connection` to completion, or returns `None` if its certificate is revoked first. Must be
/// called in the connection's own task.
pub async fn run_until_revoked<T>(
    guard: Option<&RevocationGuard>,
    connection: impl Future<Output = T>,
) -> Option<T> {
    let Some(RevocationGuard { cancel_flag, .. }) = guard else { return Some(connection.await) };

    let mut connection = pin!(connection);
    poll_fn(|cx| {
        let mut state = cancel_flag.state.lock();
        if state.is_cancelled {
            return Poll::Ready(None);
        }
        // A connection moves to another task after its handshake.
        state.waker = Some(cx.waker().clone());
        drop(state);

        connection.as_mut().poll(cx).map(Some)
    })
    .await
}

impl RevocationList {
    /// Loads the file of `side` (`client` or `peer`).
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub(super) fn load(
        side: &'static str,
        path: &Path,
        expiry: &Arc<TlsExpiryTracker>,
    ) -> Result<Arc<RevocationList>, CrlError> {
        let file = Mutex::new(FileReloader::new([path]));
        let CrlFile { serials, validity } = CrlFile::read(path)?;
        let expiry = Arc::clone(expiry);
        expiry.update(side, TlsFileKind::Revocations, path, validity);

        let state =
            RevocationState { serials, connections: BTreeMap::new(), next_connection_id: 0 };
        Ok(Arc::new(RevocationList {
            side,
            path: path.to_owned(),
            expiry,
            file,
            state: Mutex::new(state),
        }))
    }

    /// Reloads the file if it has changed, and closes the connections whose certificates are now
    /// revoked. An invalid file changes nothing.
    pub(super) fn reload_if_changed(&self) {
        let mut file = self.file.lock();
        let crl_file = match file.reload(|| CrlFile::read(&self.path)) {
            None => return,
            Some(Ok(crl_file)) => crl_file,
            Some(Err(error)) => {
                self.expiry.record_reload_failure(self.side);
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "kept the previous certificate revocation list"
                );
                return;
            }
        };
        self.expiry.update(self.side, TlsFileKind::Revocations, &self.path, crl_file.validity);

        let revoked_count = crl_file.serials.len();
        let mut state = self.state.lock();
        state.serials = crl_file.serials;
        let mut closed_count = 0_usize;
        for connection in state.connections.values() {
            if connection.serials.iter().any(|serial| state.serials.contains(serial)) {
                connection.cancel_flag.cancel();
                closed_count += 1;
            }
        }
        drop(state);

        tracing::info!(
            path = %self.path.display(),
            revoked = revoked_count,
            "reloaded the certificate revocation list"
        );
        if closed_count > 0 {
            tracing::warn!(
                path = %self.path.display(),
                connections = closed_count,
                "closed connections whose certificates were revoked"
            );
        }
    }

    /// Checks that no certificate in `chain` is revoked.
    ///
    /// # Errors
    /// Fails with upstream's message if a certificate is revoked or malformed.
    pub(super) fn check(&self, chain: &[&CertificateDer<'_>]) -> Result<(), CertificateRejection> {
        let serials = parse_serials(chain)?;
        reject_revoked_serials(&self.state.lock(), &serials)
    }

    /// Registers a connection with these certificates, unless one of them is revoked.
    ///
    /// # Errors
    /// Fails under the same conditions as [`RevocationList::check`].
    pub(super) fn register_connection(
        self: &Arc<Self>,
        chain: &[CertificateDer<'_>],
    ) -> Result<RevocationGuard, CertificateRejection> {
        let serials = parse_serials(&chain.iter().collect::<Vec<_>>())?;
        let mut state = self.state.lock();
        reject_revoked_serials(&state, &serials)?;

        // The check and the registration share one lock, so that a later reload finds this
        // connection.
        let connection_id = state.next_connection_id;
        let cancel_flag = Arc::<CancelFlag>::default();
        state.next_connection_id += 1;
        state.connections.insert(
            connection_id,
            OpenConnection { serials, cancel_flag: Arc::clone(&cancel_flag) },
        );
        Ok(RevocationGuard { connection_id, crl: Arc::clone(self), cancel_flag })
    }
}

fn reject_revoked_serials(
    state: &RevocationState,
    serials: &[Vec<u8>],
) -> Result<(), CertificateRejection> {
    let Some(serial) = serials.iter().find(|serial| state.serials.contains(*serial)) else {
        return Ok(());
    };
    Err(CertificateRejection::Revoked(hex::encode(serial)))
}

fn parse_serials(chain: &[&CertificateDer<'_>]) -> Result<Vec<Vec<u8>>, CertificateRejection> {
    let parse_serial = |cert: &&CertificateDer<'_>| {
        Ok(strip_leading_zeros(Certificate::from_der(cert)?.serial()).to_vec())
    };
    chain.iter().map(parse_serial).collect()
}

/// Content of a revocation file.
struct CrlFile {
    serials: BTreeSet<Vec<u8>>,
    /// Validity of the list whose update is due first, or `None` if no list has a `nextUpdate`.
    validity: Option<ValidityPeriod>,
}

impl CrlFile {
    /// Reads one list in DER, or any number of lists in PEM.
    fn read(path: &Path) -> Result<CrlFile, CrlError> {
        let bytes = mainstay_env_os::read_file(path)?;
        let mut crl_file = CrlFile { serials: BTreeSet::new(), validity: None };
        let text = mainstay_user_files::text::decode_lossy(&bytes);
        if !text.trim_start().starts_with("-----BEGIN") {
            crl_file.add_list(&bytes)?;
            return Ok(crl_file);
        }

        let mut has_list = false;
        for list in CertificateRevocationListDer::pem_slice_iter(text.as_bytes()) {
            crl_file.add_list(&list?)?;
            has_list = true;
        }
        if has_list { Ok(crl_file) } else { Err(CrlError::Empty) }
    }

    fn add_list(&mut self, der: &[u8]) -> Result<(), CrlError> {
        let list =
            RevokedSerials::from_der(der).map_err(|error| CrlError::Malformed(error.into()))?;
        self.serials.extend(list.serials.iter().map(|serial| strip_leading_zeros(serial).to_vec()));
        if let Some(validity) = list.validity {
            self.validity = first_to_expire(self.validity, validity);
        }
        Ok(())
    }
}

/// Removes leading zeros, which only mark a number as positive.
fn strip_leading_zeros(mut serial: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = serial {
        serial = rest;
    }
    serial
}

#[cfg(test)]
mod tests {
    use mainstay_testing::ca::TestCa;
    use mainstay_testing::{TestDirectory, until};
    use mainstay_types::base64;

    use super::*;

    #[test]
    fn byte_order_mark_hides_no_revocation_list() {
        let directory = TestDirectory::new("crl-marks");
        let path = directory.path().join("crl");
        let saved_list = |serial: u8| {
            let body = base64::encode(&TestCa::new().issue_crl(&[&[serial]]));
            format!("\u{feff}-----BEGIN X509 CRL-----\r\n{body}\r\n-----END X509 CRL-----\r\n")
        };
        std::fs::write(&path, saved_list(1) + &saved_list(2)).unwrap();

        assert_eq!(CrlFile::read(&path).unwrap().serials, [vec![1], vec![2]].into());
    }

    #[test]
    fn blocked_crl_reload_does_not_block_connection_registration() {
        let directory = TestDirectory::new("crl-hangs");
        let path = directory.path().join("crl");
        let file = Mutex::new(FileReloader::new([&path]));
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let state = RevocationState {
            serials: BTreeSet::new(),
            connections: BTreeMap::new(),
            next_connection_id: 0,
        };
        let expiry = Arc::default();
        let state = Mutex::new(state);
        let list = Arc::new(RevocationList { side: "peer", path, expiry, file, state });

        std::thread::scope(|scope| {
            scope.spawn(|| list.reload_if_changed());
            // Opening the FIFO returns once the reload thread has opened it too. That thread then
            // blocks on reading, because nothing is written.
            let _writer = std::fs::File::create(&list.path).unwrap();
            let connection = scope.spawn(|| drop(list.register_connection(&[]).unwrap()));
            until("the connection is registered and dropped", || connection.is_finished());
        });
    }
}
