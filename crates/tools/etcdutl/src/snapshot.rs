//! Commands `snapshot status` and `snapshot restore`, which etcdctl also offers.

mod next_steps;
mod peers;

use std::path::{Path, PathBuf};

use mainstay_cli::etcdutl::{self, SnapshotFile};
use mainstay_cli::json::{Json, Object};
use mainstay_cli::table::table;
use mainstay_snapshot_file::{
    BackupError, Event, InitialMembers, Restore, Restored, SnapshotStatus, target_version,
};
use mainstay_types::{DataDir, Version, format_bytes};
use mainstay_wal::WalOptions;

use crate::context::OutputFormat;
use crate::data_dir::{check_damage_marker, compare_pages};
use crate::encryption::Plain;
use crate::{Context, Failure};

/// Prints hash, revision, keys and size of a snapshot file.
///
/// # Errors
/// The file cannot be read or is damaged, or the form of output is not supported.
pub fn status(line: &SnapshotFile, run: &mut Context<'_>) -> Result<(), Failure> {
    let [file] = line.args.as_slice() else {
        return Err(Failure::bad_args("snapshot status requires exactly one argument"));
    };
    let path = Path::new(file);
    // Errors come in etcd's order: file, form, content.
    match run.disk.metadata(path) {
        Ok(Some(_)) => {}
        Ok(None) => {
            return Err(Failure::error(format!(
                "stat {}: no such file or directory",
                path.display()
            )));
        }
        Err(source) => {
            let error = BackupError::Disk { context: "stat", path: path.to_owned(), source };
            return Err(Failure::error(error.to_string()));
        }
    }
    run.refuse_protobuf()?;
    let plain = Plain::of(path, line.encryption_provider_config.as_deref())?;
    let path = &*plain.path;
    run.start_progress("checking every page and counting every key", path, 2);
    let wrong = |error: BackupError| Failure::error(error.to_string());
    print_status(&mainstay_snapshot_file::status(&*run.disk, path).map_err(wrong)?, run);
    run.start_progress("comparing the checksum", path, 1);
    if mainstay_snapshot_file::checksum_fits(&*run.disk, path).map_err(wrong)? == Some(false) {
        // etcd does not check the checksum here. The warning tells users of a damaged backup before
        // they need it.
        run.print_error(&format!(
            "warning: {} is damaged: its contents do not match its checksum, so a restore \
             will reject it",
            file.display()
        ));
    }
    Ok(())
}

fn print_status(status: &SnapshotStatus, run: &mut Context<'_>) {
    let short = [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_keys.to_string(),
        format_bytes(status.total_size),
        status.version.clone(),
    ];
    match run.format {
        OutputFormat::Simple | OutputFormat::Protobuf => run.print_line(&short.join(", ")),
        OutputFormat::Table => {
            let head = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
            run.print_line(&table(&head, &[short.to_vec()]));
        }
        OutputFormat::Json => {
            let object = Object::default()
                .number("hash", status.hash)
                .number("revision", status.revision)
                .number("totalKey", status.total_keys)
                .number("totalSize", status.total_size)
                .text("version", &status.version);
            run.print_line(&object.end().line());
        }
        OutputFormat::Fields => {
            run.print_line(&format!("\"Hash\" : {}", status.hash));
            run.print_line(&format!("\"Revision\" : {}", status.revision));
            run.print_line(&format!("\"Keys\" : {}", status.total_keys));
            run.print_line(&format!("\"Size\" : {}", status.total_size));
            run.print_line(&format!("\"Version\" : {}", status.version));
        }
    }
}

/// Creates a data directory from a snapshot file.
///
/// # Errors
/// The flags contradict each other, a directory exists already, or the file is damaged.
pub fn restore(line: &etcdutl::Restore, run: &mut Context<'_>) -> Result<(), Failure> {
    let asked = RestoreFlags::read(line)?;
    let initial_members = peers::initial_members(
        line.name.as_str(),
        line.initial_advertise_peer_urls.as_str(),
        line.initial_cluster.as_str(),
        line.initial_cluster_token.as_str(),
    )
    .map_err(|why| Failure::error(why.to_string()))?;
    let plain = Plain::of(&asked.file, line.file.encryption_provider_config.as_deref())?;
    if line.skip_hash_check {
        // The restored member would take a damaged page as it is, and serve it.
        check_damage_marker(run, &plain.path)?;
        compare_pages(run, &plain.path).map_err(|error| {
            Failure::error(format!(
                "{error}; keep this file, and restore a backup instead, or stop the member and \
                 run `etcdutl repair`"
            ))
        })?;
    }
    let data_dir: PathBuf = asked.data_dir.components().collect();
    // The restore compares the two paths as text, to learn whether the log lies in the directory.
    let wal_dir = match resolved(&asked.wal_dir).strip_prefix(resolved(&data_dir)) {
        Ok(below) => data_dir.join(below),
        Err(_) if asked.wal_dir.iter().any(|name| name == "..") => resolved(&asked.wal_dir),
        Err(_) => asked.wal_dir.components().collect(),
    };
    let wanted = Restore {
        snapshot: &plain.path,
        data_dir: &data_dir,
        wal_dir: Some(&wal_dir),
        initial_members: &initial_members,
        skip_hash_check: line.skip_hash_check,
        bump_revision: asked.bump_revision,
        revision_min: 0,
        drop_alarms: false,
        target_version: asked.target,
        wal: WalOptions::default(),
    };
    let disk = run.disk.clone();
    let restored = mainstay_snapshot_file::restore(&disk, &wanted, &mut |event| {
        log(run, event, &initial_members, &asked);
    });
    let restored = restored.map_err(|error| Failure::error(error.to_string()))?;
    run.info("restored snapshot", asked.fields());
    next_steps::print(run, &asked.data_dir, &restored);
    Ok(())
}

/// Returns an absolute path, without `..`, and without symbolic links in the part that exists.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.iter().fold(PathBuf::new(), |above, name| {
        let next = match above.parent() {
            Some(parent) if name == ".." => parent.to_owned(),
            _ => above.join(name),
        };
        next.canonicalize().unwrap_or(next)
    })
}

/// Values of the flags, checked before the disk is read.
struct RestoreFlags {
    file: PathBuf,
    data_dir: PathBuf,
    wal_dir: PathBuf,
    bump_revision: u64,
    target: Option<Version>,
    memory_map_size: u64,
}

impl RestoreFlags {
    fn read(line: &etcdutl::Restore) -> Result<RestoreFlags, Failure> {
        let [file] = line.file.args.as_slice() else {
            return Err(Failure::bad_args("snapshot restore requires exactly one argument"));
        };
        let bump_revision = line.bump_revision;
        if (bump_revision > 0) != line.mark_compacted {
            return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
        }
        let target = match line.target_version.as_str() {
            "" => None,
            text => {
                let target = target_version(text);
                Some(target.map_err(|error| Failure::bad_args(error.to_string()))?)
            }
        };
        let given = |path: &PathBuf| Some(path.clone()).filter(|path| path != Path::new(""));
        let usual = || PathBuf::from(format!("{}.etcd", line.name));
        let data_dir = given(&line.data_dir).unwrap_or_else(usual);
        let wal_dir = given(&line.wal_dir).unwrap_or_else(|| DataDir::new(&data_dir).wal);
        let file = PathBuf::from(file);
        let memory_map_size = line.initial_memory_map_size;
        Ok(RestoreFlags { file, data_dir, wal_dir, bump_revision, target, memory_map_size })
    }

    /// Returns the fields of etcd's log lines.
    fn fields(&self) -> Object {
        let path = |path: &Path| path.display().to_string();
        Object::default()
            .text("path", &path(&self.file))
            .text("wal-dir", &path(&self.wal_dir))
            .text("data-dir", &path(&self.data_dir))
            .text("snap-dir", &path(&DataDir::new(&self.data_dir).snap))
            .number("initial-memory-map-size", self.memory_map_size)
    }
}

/// Logs the lines that etcd's restore logs.
fn log(
    run: &mut Context<'_>,
    event: Event,
    initial_members: &InitialMembers,
    asked: &RestoreFlags,
) {
    match event {
        Event::Begun => {
            run.info("restoring snapshot", asked.fields());
            run.start_progress("copying the snapshot", &asked.file, 1);
        }
        Event::Rewriting => {
            run.info("Trimming membership information from the backend...", Object::default());
            run.start_progress("checking every page and every revision", &asked.file, 3);
        }
        Event::Rewritten(restored) => log_exchanged(run, &restored, asked.bump_revision),
        Event::Logged => {
            for member in initial_members.members() {
                let urls = member.peer_urls.iter().cloned().map(Json::Text).collect();
                let fields = Object::default()
                    .text("cluster-id", &initial_members.cluster().to_string())
                    .text("local-member-id", "0")
                    .text("added-peer-id", &member.id.to_string())
                    .with("added-peer-peer-urls", Json::List(urls))
                    .with("added-peer-is-learner", Json::Bool(false));
                run.info("added member", fields);
            }
        }
    }
}

fn log_exchanged(run: &mut Context<'_>, restored: &Restored, bump: u64) {
    if let Some(to) = restored.bumped {
        let fields = Object::default()
            .number("latest-revision", restored.latest.main)
            .number("bump-amount", bump)
            .number("new-latest-revision", to);
        run.info("bumping latest revision", fields);
        run.info("marking revision compacted", Object::default().number("revision", to));
    }
    let mut at = restored.schema_before;
    while at != restored.schema {
        at.minor = if at < restored.schema { at.minor + 1 } else { at.minor - 1 };
        let fields = Object::default().text("new-storage-version", &at.to_string());
        run.info("updated storage version", fields);
    }
}
