//! The `migrate` command, which changes the storage version of a data directory (disk.md 9).

use bytes::Bytes;
use mainstay_backend::bolt::{BoltReader, WriteBatch};
use mainstay_backend::{Bucket, meta};
use mainstay_cli::etcdutl::MigrateArgs;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_proto::{etcdserverpb, lenient, versions};
use mainstay_raft::EntryKind;
use mainstay_snapshot_file::parse_target_version;
use mainstay_types::{ETCD_VERSION, Version};

use crate::configuration::RaftConfiguration;
use crate::data_dir::{
    DataDir, lock_db, open_db, open_member_db_for_changes, read_newest_snapshot_record,
    reject_arguments, to_failure,
};
use crate::{EtcdutlContext, EtcdutlFailure};

const V3_5: Version = Version::major_minor(3, 5);
/// The first schema that records its storage version in the database.
const V3_6: Version = Version::major_minor(3, 6);

/// Changes the storage version to `--target-version`.
pub(crate) fn run(
    args: &MigrateArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    reject_arguments("migrate", &args.extra)?;
    let target = parse_target_version(args.target_version.as_str())
        .map_err(|error| EtcdutlFailure::bad_args(error.to_string()))?;
    let dir = DataDir::new(&args.data_dir);
    let lock = lock_db(context, &dir.db)?;
    let reader = open_db(context, &dir.db)?;

    let current_version = detect_storage_version(&reader).inspect_err(|_| {
        context.error(
            "failed to detect storage version. Please make sure you are using data dir from etcd v3.5 and older",
            JsonObjectBuilder::default(),
        );
    })?;
    if current_version == target {
        let version = format!("{}.{}", current_version.major, current_version.minor);
        let fields = JsonObjectBuilder::default().text("storage-version", &version);
        context.info("storage version up-to-date", fields);
        return Ok(());
    }

    let required_version = min_version_for_log(context, &dir).inspect_err(|failure| {
        let fields = JsonObjectBuilder::default().text("error", &failure.message);
        context.error("Failed to finalize config", fields);
    })?;

    // `--force` overrides all of these checks.
    let migration = plan_migration(current_version, target).and_then(|steps| {
        check_downgrade(current_version, target, required_version)?;
        check_upgrade(context, &dir, current_version)?;
        Ok(steps)
    });
    let steps = match migration {
        Ok(steps) => Some(steps),
        Err(failure) if args.force => {
            let fields = JsonObjectBuilder::default().text("error", &failure.message);
            context.info("normal migrate failed, trying with force", fields);
            None
        }
        Err(failure) => return Err(failure),
    };

    drop(reader);
    drop(lock);
    write_storage_version(context, &dir, target)?;
    let Some(steps) = steps else {
        log_forced_version(context, target);
        return Ok(());
    };
    for step in steps {
        let fields = JsonObjectBuilder::default().text("new-storage-version", &step.to_string());
        context.info("updated storage version", fields);
    }
    Ok(())
}

fn log_forced_version(context: &mut EtcdutlContext<'_>, target: Version) {
    let fields = JsonObjectBuilder::default();
    if target < V3_6 {
        context.warn("forcefully cleared storage version", fields);
    } else {
        let version = format!("{}.{}", target.major, target.minor);
        context.warn("forcefully set storage version", fields.text("storage-version", &version));
    }
}

/// Returns the storage version of a database. etcd 3.5 records none, but does record a term.
pub(crate) fn detect_storage_version(reader: &BoltReader) -> Result<Version, EtcdutlFailure> {
    let read_meta_row = |key| reader.get(Bucket::Meta.name(), key).map_err(to_failure);
    if let Some(text) = read_meta_row(meta::STORAGE_VERSION)?
        && let Some(version) = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok())
    {
        return Ok(version);
    }

    match read_meta_row(meta::TERM)? {
        Some(term) if term.iter().any(|byte| *byte != 0) => Ok(V3_5),
        _ => Err(EtcdutlFailure::error("missing term information")),
    }
}

/// Returns each minor version after `current_version` on the way to `target`, including `target`.
fn plan_migration(
    current_version: Version,
    target: Version,
) -> Result<Vec<Version>, EtcdutlFailure> {
    if current_version.major != target.major {
        return Err(EtcdutlFailure::error(
            "cannot create migration plan: changing major storage version is not supported",
        ));
    }

    let max_minor = current_version.minor.max(target.minor);
    if max_minor > ETCD_VERSION.minor {
        // The error reports the first unsupported version along the way.
        let unsupported_minor = if current_version.minor > target.minor {
            current_version.minor
        } else {
            current_version.minor.max(ETCD_VERSION.minor) + 1
        };
        let version = Version::major_minor(current_version.major, unsupported_minor);
        return Err(EtcdutlFailure::error(format!(
            "cannot create migration plan: version \"{version}\" is not supported"
        )));
    }

    let with_minor = |minor| Version::major_minor(current_version.major, minor);
    Ok(if current_version.minor < target.minor {
        (current_version.minor + 1..=target.minor).map(with_minor).collect()
    } else {
        (target.minor..current_version.minor).rev().map(with_minor).collect()
    })
}

/// Rejects a 3.5 database with outdated member rows, because later versions trust those rows.
fn check_upgrade(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    current_version: Version,
) -> Result<(), EtcdutlFailure> {
    if current_version != V3_5 {
        return Ok(());
    }

    let db = crate::repair::read_db_state(context, dir)?;
    let snapshot_record = read_newest_snapshot_record(context, dir)?;
    let entries =
        mainstay_wal::read(&*context.disk, &dir.wal, &snapshot_record).map_err(to_failure)?.entries;
    let conf_state =
        RaftConfiguration::read(context, dir, &db, &snapshot_record, &entries)?.conf_state;

    if conf_state.voters != db.membership.voters()
        || conf_state.learners != db.membership.learners()
    {
        return Err(EtcdutlFailure::error(
            "cannot upgrade storage: etcd 3.5 left outdated membership data; start this \
             member once with Mainstay, which corrects it",
        ));
    }
    Ok(())
}

fn check_downgrade(
    current_version: Version,
    target: Version,
    required_version: Option<Version>,
) -> Result<(), EtcdutlFailure> {
    match required_version {
        Some(required_version) if target < current_version && target < required_version => {
            Err(EtcdutlFailure::error(format!(
                "cannot downgrade storage, WAL contains newer entries, as the target version \
             ({target}) is lower than the version ({required_version}) detected from WAL logs"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the oldest etcd version that can read the entries after the newest snapshot, or `None`
/// if none of them is a v3 request.
fn min_version_for_log(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
) -> Result<Option<Version>, EtcdutlFailure> {
    let snapshot_record = read_newest_snapshot_record(context, dir).map_err(|error| {
        to_failure(format!("failed to get the lastest snapshot: {}", error.message))
    })?;
    let replay = mainstay_wal::read(&*context.disk, &dir.wal, &snapshot_record)
        .map_err(|error| to_failure(format!("failed to read wal: {error}")))?;

    let normal_entries = replay.entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
    Ok(normal_entries.filter_map(|entry| min_version_for_request(&entry.data)).max())
}

/// Returns the oldest etcd version that can apply a request. Returns `None` if it is not an
/// `InternalRaftRequest`: it is then a v2 request, which every supported target can read.
fn min_version_for_request(data: &Bytes) -> Option<Version> {
    let version = versions::required_version::<etcdserverpb::InternalRaftRequest>(data);
    version.max(declared_test_version(data))
}

/// Returns the version in the request with which etcd's tests imitate an entry of that version.
fn declared_test_version(data: &Bytes) -> Option<Version> {
    let request: etcdserverpb::InternalRaftRequest = lenient::decode(data.clone()).ok()?;
    let etcdserverpb::DowngradeVersionTestRequest { ver } = request.downgrade_version_test?;
    ver.parse().ok()
}

fn write_storage_version(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
    target: Version,
) -> Result<(), EtcdutlFailure> {
    context.start_progress("checking every page of the database", &dir.db, 1);
    let mut bolt = open_member_db_for_changes(context, &dir.db)?;

    let mut batch = WriteBatch::new();
    let key = Bytes::from_static(meta::STORAGE_VERSION);
    if target < V3_6 {
        batch.delete(Bucket::Meta.name(), key);
    } else {
        batch.put(Bucket::Meta.name(), key, Bytes::from(target.to_string()));
    }
    bolt.commit(batch).map_err(to_failure)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_proto::Message as _;

    use super::*;

    fn v3(minor: u64) -> Version {
        Version::major_minor(3, minor)
    }

    #[test]
    fn migration_plan_steps_through_each_minor_version() {
        assert_eq!(plan_migration(v3(5), v3(7)), Ok(vec![v3(6), v3(7)]));
        assert_eq!(plan_migration(v3(7), v3(5)), Ok(vec![v3(6), v3(5)]));
    }

    #[test]
    fn migration_plan_rejects_unsupported_versions() {
        let plan_error =
            |from, to| plan_migration(from, to).expect_err("the migration is unsupported").message;
        let expected = "cannot create migration plan: version \"3.8.0\" is not supported";

        assert_eq!(plan_error(v3(5), v3(9)), expected);
        assert_eq!(plan_error(v3(8), v3(5)), expected);
        assert!(plan_error(v3(5), Version::major_minor(4, 0)).contains("major"));
    }

    #[test]
    fn request_needs_newer_of_its_field_versions_and_its_declared_version() {
        for (declared_version, expected_version) in [("3.5.0", v3(6)), ("3.7.0", v3(7))] {
            let version_test =
                etcdserverpb::DowngradeVersionTestRequest { ver: declared_version.to_owned() };
            let request = etcdserverpb::InternalRaftRequest {
                downgrade_version_test: Some(version_test),
                ..Default::default()
            };
            let data = request.encode_to_vec().into();
            assert_eq!(min_version_for_request(&data), Some(expected_version));
        }
    }
}
