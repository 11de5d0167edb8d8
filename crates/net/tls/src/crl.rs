//! Revocation lists: `--peer-crl-file` and `--client-crl-file`.
//!
//! As in etcd, a serial number in the file revokes certificates of every issuer, and the whole
//! chain is checked. Beyond etcd:
//!
//! - The file may contain several lists as PEM.
//! - If the file becomes invalid, the last valid lists stay in force.
//! - An open connection is closed within two seconds after its certificate is revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use mainstay_certificates::{Certificate, RevokedSerials};
use mainstay_env_os::ReloadedFiles;
use parking_lot::Mutex;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};

use super::errors::{CrlError, Rejection};
use super::expiry::{Expiry, TlsMaterial, Validity};

/// The revocation file, which is reloaded when it changes, and the open connections to check.
#[derive(Debug)]
pub(super) struct RevocationList {
    side: &'static str,
    path: PathBuf,
    expiry: Arc<Expiry>,
    /// Locked during a reload.
    file: Mutex<ReloadedFiles>,
    /// Never locked while a file is read, because shards and the peer thread take this lock.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    serials: BTreeSet<Vec<u8>>,
    /// Open connections, by a running number.
    connections: BTreeMap<u64, OpenConnection>,
    next: u64,
}

/// An open connection: the serial numbers of its certificates, and the handle that closes it.
#[derive(Debug)]
struct OpenConnection {
    serials: Vec<Vec<u8>>,
    cancel: Arc<CancelFlag>,
}

#[derive(Debug, Default)]
struct CancelFlag {
    cancelled: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl CancelFlag {
    fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
        if let Some(waker) = self.waker.lock().take() {
            waker.wake();
        }
    }
}

/// Registration of a connection, until dropped. If the connection runs in [`run_until_revoked`], it
/// ends when its certificate is revoked.
#[derive(Debug)]
pub struct RevocationGuard {
    number: u64,
    revoked: Arc<RevocationList>,
    cancel: Arc<CancelFlag>,
}

impl Drop for RevocationGuard {
    fn drop(&mut self) {
        self.revoked.state.lock().connections.remove(&self.number);
    }
}

/// Runs a connection to its end. Returns `None` if its certificate was revoked before. Must be
/// called in the connection's own task.
pub async fn run_until_revoked<T>(
    let_in: Option<&RevocationGuard>,
    connection: impl Future<Output = T>,
) -> Option<T> {
    let Some(RevocationGuard { cancel: cut, .. }) = let_in else { return Some(connection.await) };
    let mut connection = pin!(connection);
    let mut known = false;
    poll_fn(|cx| {
        if !known {
            // Registers the waker once, because a task has only one. Later polls check a flag.
            known = true;
            *cut.waker.lock() = Some(cx.waker().clone());
        }
        if cut.cancelled.load(Ordering::Acquire) {
            return Poll::Ready(None);
        }
        connection.as_mut().poll(cx).map(Some)
    })
    .await
}

impl RevocationList {
    /// Loads the file of `side` (`client` or `peer`).
    ///
    /// # Errors
    /// The reason why the file is invalid.
    pub(super) fn load(
        side: &'static str,
        path: &Path,
        expiry: &Arc<Expiry>,
    ) -> Result<Arc<RevocationList>, CrlError> {
        let file = Mutex::new(ReloadedFiles::new([path]));
        let CrlFile { serials, validity: term } = CrlFile::read(path)?;
        let expiry = Arc::clone(expiry);
        expiry.update(side, TlsMaterial::Revocations, path, term);
        let state = State { serials, connections: BTreeMap::new(), next: 0 };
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
        let lists = match file.reload(|| CrlFile::read(&self.path)) {
            None => return,
            Some(Ok(lists)) => lists,
            Some(Err(error)) => {
                self.expiry.count_failure(self.side);
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "kept the previous certificate revocation list"
                );
                return;
            }
        };
        self.expiry.update(self.side, TlsMaterial::Revocations, &self.path, lists.validity);
        let revoked = lists.serials.len();
        let mut state = self.state.lock();
        state.serials = lists.serials;
        let serials = &state.serials;
        let is_revoked =
            |open: &&OpenConnection| open.serials.iter().any(|one| serials.contains(one));
        let ended =
            state.connections.values().filter(is_revoked).map(|open| open.cancel.cancel()).count();
        drop(state);
        tracing::info!(path = %self.path.display(), revoked, "reloaded the certificate revocation list");
        if ended > 0 {
            tracing::warn!(
                path = %self.path.display(),
                connections = ended,
                "closed connections whose certificates were revoked"
            );
        }
    }

    /// Checks a chain of certificates.
    ///
    /// # Errors
    /// One of the certificates is revoked. The text is Go's.
    pub(super) fn check(&self, shown: &[&CertificateDer<'_>]) -> Result<(), Rejection> {
        let serials = serials_of(shown)?;
        check_serials(&self.state.lock(), &serials)
    }

    /// Registers a connection with these certificates, unless one of them is revoked.
    ///
    /// # Errors
    /// As for [`RevocationList::check`].
    pub(super) fn register_connection(
        self: &Arc<Self>,
        shown: &[CertificateDer<'_>],
    ) -> Result<RevocationGuard, Rejection> {
        let serials = serials_of(&shown.iter().collect::<Vec<_>>())?;
        let mut state = self.state.lock();
        check_serials(&state, &serials)?;
        // The check and the registration share one lock, so that a later reload finds this
        // connection.
        let number = state.next;
        let cut = Arc::<CancelFlag>::default();
        state.next += 1;
        state.connections.insert(number, OpenConnection { serials, cancel: Arc::clone(&cut) });
        Ok(RevocationGuard { number, revoked: Arc::clone(self), cancel: cut })
    }
}

fn check_serials(state: &State, serials: &[Vec<u8>]) -> Result<(), Rejection> {
    let Some(serial) = serials.iter().find(|one| state.serials.contains(*one)) else {
        return Ok(());
    };
    Err(Rejection::Revoked(hex::encode(serial)))
}

fn serials_of(shown: &[&CertificateDer<'_>]) -> Result<Vec<Vec<u8>>, Rejection> {
    let serial = |cert: &&CertificateDer<'_>| Ok(plain(Certificate::read(cert)?.serial()).to_vec());
    shown.iter().map(serial).collect()
}

/// Content of a revocation file.
struct CrlFile {
    serials: BTreeSet<Vec<u8>>,
    /// Validity of the list that is due first. `None` if no list has an end.
    validity: Option<Validity>,
}

impl CrlFile {
    /// Reads one list in DER, or any number of lists in PEM.
    fn read(path: &Path) -> Result<CrlFile, CrlError> {
        let bytes = mainstay_env_os::read_file(path)?;
        let mut lists = CrlFile { serials: BTreeSet::new(), validity: None };
        if !bytes.trim_ascii_start().starts_with(b"-----BEGIN") {
            lists.add(&bytes)?;
            return Ok(lists);
        }
        let mut found = false;
        for list in CertificateRevocationListDer::pem_slice_iter(&bytes) {
            lists.add(&list?)?;
            found = true;
        }
        if found { Ok(lists) } else { Err(CrlError::Empty) }
    }

    fn add(&mut self, der: &[u8]) -> Result<(), CrlError> {
        let list = RevokedSerials::read(der).map_err(|error| CrlError::Malformed(error.into()))?;
        self.serials.extend(list.serials.iter().map(|serial| plain(serial).to_vec()));
        if let Some((from, until)) = list.validity {
            self.validity = Validity::first(self.validity, Validity { from, until });
        }
        Ok(())
    }
}

/// Removes leading zeros, which only mark a number as positive.
fn plain(mut serial: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = serial {
        serial = rest;
    }
    serial
}

#[cfg(test)]
mod tests {
    use mainstay_testing::{Directory, until};

    use super::*;

    #[test]
    fn connections_begin_and_end_while_the_file_hangs() {
        let directory = Directory::new("crl-hangs");
        let path = directory.path().join("crl");
        let file = Mutex::new(ReloadedFiles::new([&path]));
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let state = State { serials: BTreeSet::new(), connections: BTreeMap::new(), next: 0 };
        let expiry = Arc::default();
        let state = Mutex::new(state);
        let list = Arc::new(RevocationList { side: "peer", path, expiry, file, state });
        std::thread::scope(|scope| {
            scope.spawn(|| list.reload_if_changed());
            // The pipe opens once the reload reads it, and that read then hangs.
            let _writer = std::fs::File::create(&list.path).unwrap();
            let connection = scope.spawn(|| drop(list.register_connection(&[]).unwrap()));
            until("the connection has ended", || connection.is_finished());
        });
    }
}
