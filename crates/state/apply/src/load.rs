//! Construction of the state machine from the rows of the database file.

use std::path::Path;
use std::sync::Arc;

use mainstay_auth::{self as auth, Auth};
use mainstay_backend::{Backend, BackendError, BackendView, Bucket, Meta, OpenOptions};
use mainstay_env::Disk;
use mainstay_lease::{Lease, LeaseTable};
use mainstay_membership::{Membership, RowError};
use mainstay_mvcc::{LoadedStore, MvccError, StoreLoader};
use mainstay_proto::{Message as _, leasepb};
use mainstay_types::{ETCD_VERSION, LeaseId, Version};

use crate::alarms::Alarms;
use crate::machine::{Machine, Options, Parts};

/// The reason why the state cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The database file cannot be opened or read.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The key space cannot be loaded.
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    /// The membership cannot be loaded.
    #[error(transparent)]
    Membership(#[from] RowError),
    /// The users and roles cannot be loaded.
    #[error(transparent)]
    Auth(#[from] auth::RowError),
    /// A row of another bucket cannot be decoded.
    #[error("row {key:02x?} of bucket {bucket} cannot be read: {why}")]
    Row {
        /// The name of the bucket.
        bucket: &'static str,
        /// The key of the row.
        key: Vec<u8>,
        /// The reason.
        why: String,
    },
    /// A newer etcd wrote the data.
    #[error("invalid downgrade: the {what} is {found}, above the {ours} that this member supports")]
    TooNew {
        /// The name of the version, such as "cluster version".
        what: &'static str,
        /// The version in the data.
        found: Version,
        /// The version of this member.
        ours: Version,
    },
    /// Authentication is enabled, but the caller does not authenticate clients, so the data would
    /// be accessible to everyone ([`Options::allow_auth`]).
    #[error(
        "authentication is enabled in this data directory, which this version of Mainstay does not support yet; disable it with etcd first (etcdctl auth disable)"
    )]
    AuthEnabled,
}

impl Machine {
    /// Opens or creates the database file and loads all state from its rows. Opening the file
    /// already reads bucket `key` once, and no second pass is necessary.
    ///
    /// # Errors
    /// When the file cannot be opened, a row cannot be decoded, or a newer etcd wrote the data.
    /// Also when authentication is enabled without [`Options::allow_auth`].
    pub fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        file: OpenOptions,
        options: Options,
    ) -> Result<Machine, LoadError> {
        let mut loading = StoreLoader::default();
        let backend = Backend::open(disk, path, file, &mut |revision, tombstone, value| {
            loading.row(revision, tombstone, value);
        })?;
        Machine::load(backend, loading, options)
    }

    /// Loads all state from the rows of an open database file. The caller must have passed every
    /// row of bucket `key` to `loading`.
    ///
    /// # Errors
    /// As [`Machine::open`].
    pub fn load(
        backend: Backend,
        loading: StoreLoader,
        options: Options,
    ) -> Result<Machine, LoadError> {
        let meta = backend.meta()?;
        let storage_version = check_storage_version(&meta)?;
        let auth = load_auth(&backend)?;
        if auth.is_enabled() && !options.allow_auth {
            return Err(LoadError::AuthEnabled);
        }
        let membership = load_membership(&backend.snapshot())?;
        let alarms = load_alarms(&backend)?;
        let LoadedStore { store, attached } = loading.finish(&backend)?;
        let mut leases = load_leases(&backend, options.lease_ttl_min)?;
        for (key, lease) in attached {
            // A key whose lease does not exist is kept, as in etcd. No revocation will delete it.
            leases.attach(lease, &key);
        }
        let applied = (meta.applied, meta.term);
        Ok(Machine::from_parts(
            options,
            Parts { backend, store, leases, auth, membership, alarms, applied, storage_version },
        ))
    }

    /// Replaces the database file with that of a snapshot from the leader, and reloads all state
    /// from its rows. Clones of the backend use the new file, too.
    ///
    /// # Errors
    /// As [`Machine::open`]. After an error the member must stop.
    pub fn install(&mut self, received: &Path) -> Result<(), LoadError> {
        let backend = self.backend.clone();
        let mut loading = StoreLoader::default();
        backend.replace_db(received, &mut |revision, tombstone, value| {
            loading.row(revision, tombstone, value);
        })?;
        *self = Machine::load(backend, loading, self.options)?;
        Ok(())
    }
}

fn check_storage_version(meta: &Meta) -> Result<Option<Version>, LoadError> {
    let Some(text) = &meta.storage_version else { return Ok(None) };
    let text = String::from_utf8_lossy(text);
    let version: Version =
        text.parse().map_err(|error| row_error("meta", b"storageVersion", format!("{error}")))?;
    check_version("storage version", version)?;
    Ok(Some(version.without_patch()))
}

fn check_version(what: &'static str, found: Version) -> Result<(), LoadError> {
    if found.without_patch() > ETCD_VERSION.without_patch() {
        return Err(LoadError::TooNew { what, found, ours: ETCD_VERSION });
    }
    Ok(())
}

fn load_auth(backend: &Backend) -> Result<Auth, LoadError> {
    Ok(Auth::load(auth::Rows {
        auth: backend.rows_of(Bucket::Auth)?,
        users: backend.rows_of(Bucket::AuthUsers)?,
        roles: backend.rows_of(Bucket::AuthRoles)?,
    })?)
}

pub(crate) fn load_membership(view: &BackendView) -> Result<Membership, LoadError> {
    let mut membership = Membership::default();
    for (key, value) in view.rows_of(Bucket::Members)? {
        membership.load_member(&key, &value)?;
    }
    for (key, _) in view.rows_of(Bucket::MembersRemoved)? {
        membership.load_removed(&key)?;
    }
    for (key, value) in view.rows_of(Bucket::Cluster)? {
        match key.as_ref() {
            b"clusterVersion" => membership.load_version(&value)?,
            b"downgrade" => membership.load_downgrade(&value)?,
            _ => {}
        }
    }
    if let Some(version) = membership.version() {
        check_version("cluster version", version)?;
    }
    Ok(membership)
}

fn load_alarms(backend: &Backend) -> Result<Alarms, LoadError> {
    let mut alarms = Alarms::default();
    for (key, _) in backend.rows_of(Bucket::Alarm)? {
        alarms.load(key.clone()).map_err(|error| row_error("alarm", &key, error.to_string()))?;
    }
    Ok(alarms)
}

fn load_leases(backend: &Backend, ttl_min: i64) -> Result<LeaseTable, LoadError> {
    let mut leases = Vec::new();
    for (key, value) in backend.rows_of(Bucket::Lease)? {
        let row = leasepb::Lease::decode(value)
            .map_err(|error| row_error("lease", &key, error.to_string()))?;
        leases.push(Lease { id: LeaseId(row.id), ttl: row.ttl, remaining: row.remaining_ttl });
    }
    Ok(LeaseTable::load(ttl_min, leases))
}

fn row_error(bucket: &'static str, key: &[u8], why: String) -> LoadError {
    LoadError::Row { bucket, key: key.to_vec(), why }
}
