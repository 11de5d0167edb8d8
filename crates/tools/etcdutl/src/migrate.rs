//! Command `migrate`: changes the storage version of a data directory (disk.md 9).

use bytes::Bytes;
use mainstay_backend::bolt::{Reader, WriteBatch};
use mainstay_backend::{Bucket, meta};
use mainstay_cli::etcdutl::Migrate;
use mainstay_cli::json::Object;
use mainstay_cli::quote::quote;
use mainstay_proto::{Message as _, etcdserverpb};
use mainstay_raft::EntryKind;
use mainstay_types::{ETCD_VERSION, Version};

use crate::configuration::Configuration;
use crate::data_dir::{
    DataDir, lock_db, newest_mark, no_arguments, open_db, open_member_db_for_changes, to_failure,
};
use crate::{Context, Failure};

const V3_5: Version = Version::major_minor(3, 5);
/// First schema that stores its version.
const V3_6: Version = Version::major_minor(3, 6);

/// Changes the storage version.
pub(crate) fn run(line: &Migrate, run: &mut Context<'_>) -> Result<(), Failure> {
    no_arguments("migrate", &line.surplus)?;
    let target = target_version(line.target_version.as_str())?;
    let dir = DataDir::new(&line.data_dir);
    let lock = lock_db(run, &dir.db)?;
    let reader = open_db(run, &dir.db)?;
    let current = detect(&reader).inspect_err(|_| {
        run.error(
            "failed to detect storage version. Please make sure you are using data dir from etcd v3.5 and older",
            Object::default(),
        );
    })?;
    if current == target {
        let version = format!("{}.{}", current.major, current.minor);
        let fields = Object::default().text("storage-version", &version);
        run.info("storage version up-to-date", fields);
        return Ok(());
    }
    let needed = version_of_log(run, &dir).inspect_err(|failure| {
        let fields = Object::default().text("error", &failure.message);
        run.error("Failed to finalize config", fields);
    })?;
    // Check the migration, which `--force` can override, step by step.
    let migration = plan(current, target)
        .and_then(|steps| may_go_down(current, target, needed).map(|()| steps))
        .and_then(|steps| may_go_up(run, &dir, current).map(|()| steps));
    let steps = match migration {
        Ok(steps) => steps,
        Err(failure) if line.force => {
            let fields = Object::default().text("error", &failure.message);
            run.info("normal migrate failed, trying with force", fields);
            vec![target]
        }
        Err(failure) => return Err(failure),
    };
    drop((reader, lock));
    write_version(run, &dir, target)?;
    for step in steps {
        let fields = Object::default().text("new-storage-version", &step.to_string());
        run.info("updated storage version", fields);
    }
    Ok(())
}

/// Parses `X.Y`, from 3.5 on.
fn target_version(text: &str) -> Result<Version, Failure> {
    if text.matches('.').count() != 1 {
        let text = quote(text.as_bytes());
        let what = format!("wrong target version format, expected \"X.Y\", got {text}");
        return Err(Failure::bad_args(what));
    }
    let version: Version = text
        .parse()
        .map_err(|e| Failure::bad_args(format!("failed to parse target version: {e}")))?;
    if version < V3_5 {
        let major = version.major;
        let minor = version.minor;
        let what = format!("target version \"{major}.{minor}\" not supported. Minimal \"3.5\"");
        return Err(Failure::bad_args(what));
    }
    Ok(version)
}

/// Returns the storage version of a db.
pub(crate) fn detect(reader: &Reader) -> Result<Version, Failure> {
    let get = |key| reader.get(Bucket::Meta.name(), key).map_err(to_failure);
    if let Some(text) = get(meta::STORAGE_VERSION)?
        && let Some(version) = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok())
    {
        return Ok(version);
    }
    match get(meta::TERM)? {
        Some(term) if term.iter().any(|byte| *byte != 0) => Ok(V3_5),
        _ => Err(Failure::error("missing term information")),
    }
}

/// Returns the versions from `current` to `target`, without the first.
fn plan(current: Version, target: Version) -> Result<Vec<Version>, Failure> {
    if current.major != target.major {
        return Err(Failure::error(
            "cannot create migration plan: changing major storage version is not supported",
        ));
    }
    let highest = current.minor.max(target.minor);
    if highest > ETCD_VERSION.minor {
        // The error names the first unknown step.
        let unknown = match current.minor > target.minor {
            true => current.minor,
            false => current.minor.max(ETCD_VERSION.minor) + 1,
        };
        let version = Version::major_minor(current.major, unknown);
        return Err(Failure::error(format!(
            "cannot create migration plan: version \"{version}\" is not supported"
        )));
    }
    let line = |minor| Version::major_minor(current.major, minor);
    Ok(match current.minor < target.minor {
        true => (current.minor + 1..=target.minor).map(line).collect(),
        false => (target.minor..current.minor).rev().map(line).collect(),
    })
}

/// Refuses a db of 3.5 with outdated rows of members, which later versions believe.
fn may_go_up(run: &Context<'_>, dir: &DataDir, current: Version) -> Result<(), Failure> {
    if current != V3_5 {
        return Ok(());
    }
    let db = crate::repair::describe(run, dir)?;
    let mark = newest_mark(run, dir)?;
    let entries = mainstay_wal::read(&*run.disk, &dir.wal, &mark).map_err(to_failure)?.entries;
    let logged = Configuration::read(run, dir, &db, &mark, &entries)?.conf_state;
    if logged.voters != db.membership.voters() || logged.learners != db.membership.learners() {
        return Err(Failure::error(
            "cannot upgrade storage: etcd 3.5 left outdated membership data; start this \
             member once with Mainstay, which corrects it",
        ));
    }
    Ok(())
}

fn may_go_down(current: Version, target: Version, needed: Option<Version>) -> Result<(), Failure> {
    match needed {
        Some(needed) if target < current && target < needed => Err(Failure::error(format!(
            "cannot downgrade storage, WAL contains newer entries, as the target version \
             ({target}) is lower than the version ({needed}) detected from WAL logs"
        ))),
        _ => Ok(()),
    }
}

/// Returns the oldest etcd version that understands the entries behind the newest snapshot; `None`
/// if 3.5, the oldest target, does.
fn version_of_log(run: &Context<'_>, dir: &DataDir) -> Result<Option<Version>, Failure> {
    let mark = newest_mark(run, dir)
        .map_err(|e| to_failure(format!("failed to get the lastest snapshot: {}", e.message)))?;
    let replay = mainstay_wal::read(&*run.disk, &dir.wal, &mark)
        .map_err(|e| to_failure(format!("failed to read wal: {e}")))?;
    let mut newest = None;
    for entry in replay.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
        // Data that is not an InternalRaftRequest is a request of 3.5's v2 store, which 3.5 reads.
        let Ok(request) = etcdserverpb::InternalRaftRequest::decode(entry.data.clone()) else {
            continue;
        };
        // Only this request is unknown to 3.5.
        if let Some(test) = request.downgrade_version_test {
            let declared = test.ver.parse::<Version>().unwrap_or(V3_6);
            newest = newest.max(Some(declared.max(V3_6)));
        }
    }
    Ok(newest)
}

fn write_version(run: &mut Context<'_>, dir: &DataDir, target: Version) -> Result<(), Failure> {
    run.start_progress("checking every page of the database", &dir.db, 1);
    let mut bolt = open_member_db_for_changes(run, &dir.db)?;
    let mut batch = WriteBatch::new();
    let key = Bytes::from_static(meta::STORAGE_VERSION);
    match target < V3_6 {
        true => batch.delete(Bucket::Meta.name(), key),
        false => batch.put(Bucket::Meta.name(), key, Bytes::from(target.to_string())),
    }
    bolt.commit(batch).map_err(to_failure)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_go_one_minor_at_a_time() {
        let line = |minor| Version::major_minor(3, minor);
        assert_eq!(plan(line(5), line(7)), Ok(vec![line(6), line(7)]));
        assert_eq!(plan(line(7), line(5)), Ok(vec![line(6), line(5)]));
        let declared = |from, to| plan(from, to).expect_err("refused").message;
        let unknown = "cannot create migration plan: version \"3.8.0\" is not supported";
        assert_eq!(declared(line(5), line(9)), unknown);
        assert_eq!(declared(line(8), line(5)), unknown);
        assert!(declared(line(5), Version::major_minor(4, 0)).contains("major"));
    }
}
