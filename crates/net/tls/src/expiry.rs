//! Expiry of certificates and revocation lists, shown as metrics and logged as warnings in advance.
//! etcd has neither.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use mainstay_certificates::Certificate;
use mainstay_events::Events;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

/// The first warning comes this long before the end, or at [`WARNED_PART`] of the whole lifetime if
/// that is shorter. Certificates that last a day are renewed automatically, so an earlier warning
/// would always be logged.
const WARNED_SECONDS: i64 = 30 * DAY;
const WARNED_PART: i64 = 4;
/// Also the interval between two warnings.
const DAY: i64 = 24 * 3600;

/// Kinds of files that expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMaterial {
    /// The certificate of this member, with its chain.
    Certificate,
    /// Certificates of the trusted CAs.
    Authority,
    /// A revocation list, which should be replaced by its end.
    Revocations,
}

impl TlsMaterial {
    /// Returns the value for the label of the metric.
    pub fn name(self) -> &'static str {
        match self {
            TlsMaterial::Certificate => "certificate",
            TlsMaterial::Authority => "authority",
            TlsMaterial::Revocations => "crl",
        }
    }
}

/// Validity period, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) from: i64,
    pub(super) until: i64,
}

impl Validity {
    /// Returns the period that ends first.
    pub(super) fn first(known: Option<Validity>, other: Validity) -> Option<Validity> {
        Some(known.filter(|known| known.until <= other.until).unwrap_or(other))
    }

    /// Returns the period of the certificate that expires first. Expired CAs are left out
    /// while another one is valid, because files often keep old CAs beside the new ones.
    pub(super) fn of(certs: &[CertificateDer<'_>], what: TlsMaterial) -> Option<Validity> {
        let now = now();
        let mut terms: Vec<Validity> = certs.iter().filter_map(Validity::of_one).collect();
        if what == TlsMaterial::Authority && terms.iter().any(|term| term.until > now) {
            terms.retain(|term| term.until > now);
        }
        terms.into_iter().fold(None, Validity::first)
    }

    fn of_one(cert: &CertificateDer<'_>) -> Option<Validity> {
        let (from, until) = Certificate::read(cert).ok()?.validity();
        Some(Validity { from, until })
    }

    /// Returns how many seconds before the end the first warning is due.
    fn warned(self) -> i64 {
        WARNED_SECONDS.min(self.until.saturating_sub(self.from) / WARNED_PART)
    }
}

/// Side (`client` or `peer`), content and path of a file.
type Key = (&'static str, TlsMaterial, PathBuf);

/// Validity of one file, and the time of its last warning.
#[derive(Clone, Copy, Debug)]
struct TrackedFile {
    validity: Validity,
    warned: Option<i64>,
}

/// Expiry of all files that a member uses, for its listeners and its own connections.
#[derive(Debug, Default)]
pub struct Expiry {
    pub(crate) events: Events,
    files: Mutex<BTreeMap<Key, TrackedFile>>,
    /// Number of failed reloads for each side.
    failures: Mutex<BTreeMap<&'static str, u64>>,
}

/// Value of a file's metric.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiryEntry {
    /// `client` or `peer`.
    pub side: &'static str,
    /// Content of the file.
    pub material: TlsMaterial,
    /// Path of the file.
    pub path: PathBuf,
    /// End of validity, in seconds since 1970.
    pub expires_at: i64,
}

impl Expiry {
    /// Returns a tracker that reports expiring and reloaded files to `events`.
    pub fn new(events: Events) -> Expiry {
        Expiry { events, ..Expiry::default() }
    }

    /// Stores the validity of a file that was loaded.
    pub(super) fn update(
        &self,
        side: &'static str,
        what: TlsMaterial,
        path: &Path,
        term: Option<Validity>,
    ) {
        let mut known = self.files.lock();
        let key = (side, what, path.to_owned());
        match term {
            None => drop(known.remove(&key)),
            // If another listener has loaded the same file, its last warning still counts.
            Some(term) if known.get(&key).is_some_and(|before| before.validity == term) => {}
            Some(term) => drop(known.insert(key, TrackedFile { validity: term, warned: None })),
        }
        drop(known);
        self.failures.lock().entry(side).or_default();
    }

    /// Counts a failed reload.
    pub(super) fn count_failure(&self, side: &'static str) {
        *self.failures.lock().entry(side).or_default() += 1;
    }

    /// Returns the expiry of all files.
    pub fn all(&self) -> Vec<ExpiryEntry> {
        let ends = |(&(side, what, ref path), known): (&Key, &TrackedFile)| ExpiryEntry {
            side,
            material: what,
            path: path.clone(),
            expires_at: known.validity.until,
        };
        self.files.lock().iter().map(ends).collect()
    }

    /// Returns the number of failed reloads for each side.
    pub fn failures(&self) -> Vec<(&'static str, u64)> {
        self.failures.lock().iter().map(|(side, count)| (*side, *count)).collect()
    }

    /// Warns of files that expire soon, at most once a day for each file, and again when a file has
    /// expired.
    pub fn warn(&self) {
        for (side, what, path, left) in self.due(now()) {
            let shown = path.display();
            let seconds = left.max(0);
            let days = seconds / DAY;
            match (what, left > 0) {
                (TlsMaterial::Revocations, true) => mainstay_events::emit!(
                    self.events,
                    Certificate,
                    warn,
                    side = side,
                    path = %shown,
                    days = days,
                    seconds = seconds,
                    "certificate revocation list is due for an update soon"
                ),
                (TlsMaterial::Revocations, false) => mainstay_events::emit!(
                    self.events,
                    Certificate,
                    warn,
                    side = side,
                    path = %shown,
                    "certificate revocation list is overdue for an update; it remains in use"
                ),
                (_, true) => mainstay_events::emit!(
                    self.events,
                    Certificate,
                    warn,
                    side = side,
                    path = %shown,
                    kind = what.name(),
                    days = days,
                    seconds = seconds,
                    "certificate expires soon"
                ),
                (_, false) => mainstay_events::emit!(
                    self.events,
                    Certificate,
                    warn,
                    side = side,
                    path = %shown,
                    kind = what.name(),
                    "certificate has expired"
                ),
            }
        }
    }

    /// Returns the files to warn of now, with the seconds until they expire. Marks them as warned.
    fn due(&self, now: i64) -> Vec<(&'static str, TlsMaterial, PathBuf, i64)> {
        let mut due = Vec::new();
        for ((side, what, path), TrackedFile { validity: term, warned }) in
            self.files.lock().iter_mut()
        {
            let left = term.until.saturating_sub(now);
            let again = warned.is_none_or(|last| {
                let ended_since = last < term.until && now >= term.until;
                now.saturating_sub(last) >= DAY || ended_since
            });
            if left < term.warned().max(1) && again {
                *warned = Some(now);
                due.push((*side, *what, path.clone(), left));
            }
        }
        due
    }
}

/// Returns the seconds since 1970.
fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_warnings_come_daily_and_at_the_end() {
        let expiry = Expiry::default();
        let year = Validity { from: 0, until: 365 * DAY };
        expiry.update("client", TlsMaterial::Certificate, Path::new("a"), Some(year));
        let due = |now: i64| expiry.due(now).into_iter().map(|one| one.3).collect::<Vec<_>>();
        let end = year.until;
        assert_eq!(due(end - 30 * DAY), [0_i64; 0]);
        assert_eq!(due(end - 30 * DAY + 1), [30 * DAY - 1]);
        assert_eq!(due(end - 29 * DAY), [0_i64; 0], "told within a day");
        assert_eq!(due(end - 28 * DAY), [28 * DAY]);
        assert_eq!(due(end - 10), [10]);
        assert_eq!(due(end - 1), [0_i64; 0]);
        assert_eq!(due(end), [0], "its end is told at once");
        assert_eq!(due(end + 1), [0_i64; 0]);
        // The same file, loaded for another listener, causes no new warning. A new certificate
        // does.
        expiry.update("client", TlsMaterial::Certificate, Path::new("a"), Some(year));
        assert_eq!(due(end + 2), [0_i64; 0]);
        let day = Validity { from: end, until: end + DAY };
        expiry.update("client", TlsMaterial::Certificate, Path::new("a"), Some(day));
        assert_eq!(due(end + DAY / 2), [0_i64; 0], "a short life has a short warning");
        assert_eq!(due(end + DAY - 1), [1]);
    }

    #[test]
    fn the_first_end_counts() {
        let early = Validity { from: 0, until: 5 };
        let late = Validity { from: 1, until: 7 };
        assert_eq!(Validity::first(None, late), Some(late));
        assert_eq!(Validity::first(Some(late), early), Some(early));
        assert_eq!(Validity::first(Some(early), late), Some(early));
    }
}
