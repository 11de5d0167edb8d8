//! Reacts to damaged db pages that a running member finds.
//!
//! A read of a damaged page fails, and none of the page's content is used. Beyond that:
//!
//! - With other voters, the member writes a damage marker and stops. The others continue, and the
//!   next start fetches the db from one of them. With a damaged db, a member could not lead, apply
//!   or give snapshots for long.
//! - Alone, or with `--repair-from-peers=false`, the member continues with all undamaged pages. No
//!   alarm is raised: etcd's CORRUPT refuses every read and write in the cluster, and so would take
//!   the readable data from the clients as well.
//!
//! A page that the disk cannot read gets no marker. All members may share a device that fails for a
//! moment, and none would be left to give its db. The next start reads every page instead.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use mainstay_backend::bolt::Error;
use mainstay_env::OpenMode;
use parking_lot::Mutex;

use crate::shared::Shared;
use crate::startup::damage_marker::{Damage, marker_path, write_marker};

/// Most damaged pages that are logged one by one.
const LOGGED_PAGES_MAX: usize = 1024;

/// Registers the handler for damaged pages.
pub(crate) fn register_handler(shared: &Arc<Shared>) {
    let weak = Arc::downgrade(shared);
    let met = Mutex::new(BTreeSet::new());
    shared.backend.on_damage(Arc::new(move |error| {
        let Some(shared) = weak.upgrade() else { return };
        if let Error::Damaged { path, page, offset, expected } = error {
            let mut met = met.lock();
            if met.len() < LOGGED_PAGES_MAX && met.insert(*page) {
                shared.stats.damaged_pages.inc();
                drop(met);
                report_damage(&shared, path, (*page, *offset), expected);
            }
        } else {
            report_bad_sector(&shared, error);
        }
    }));
}

fn can_repair(shared: &Shared) -> bool {
    let others = shared.membership.load().voters().iter().any(|id| *id != shared.identity.member);
    others && shared.options.repair_from_peers
}

fn report_bad_sector(shared: &Shared, error: &Error) {
    if !can_repair(shared) || shared.stop.reason().is_some() {
        return;
    }
    // A start from the checkpoint would not read the page, and so not repair it.
    let checkpoint = shared.options.index_path();
    match shared.disk.remove_file(&checkpoint) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::error!(path = %checkpoint.display(), %error, "failed to remove the key index checkpoint");
        }
        _ => {}
    }
    // Nor would a start that finds the page in the system's cache, which the scrub bypasses.
    if let Ok(db) = shared.disk.open(&shared.options.db_path(), OpenMode::Read) {
        db.drop_cache(0, 0);
    }
    shared.stop.fail(format!(
        "{error}. The next start reads every page, and fetches the database from another member if \
         that fails too"
    ));
}

fn report_damage(shared: &Shared, path: &Path, (page, offset): (u64, u64), what: &str) {
    mainstay_events::emit!(
        shared.options.events,
        Damage,
        error,
        path = %path.display(),
        page = page,
        offset = offset,
        what = what,
        "found a damaged database page; its contents are not served"
    );
    if !can_repair(shared) {
        tracing::warn!(
            "intact pages are still served; try `etcdctl snapshot save` now, while the system's \
             cache may hold a good copy; otherwise `etcdutl repair` reports what can be recovered"
        );
        return;
    }
    let damage = Damage {
        cluster: shared.identity.cluster,
        member: shared.identity.member,
        file: path.display().to_string(),
        offset,
        what: what.to_owned(),
    };
    let marker = marker_path(&shared.options.member_dir());
    if let Err(error) = write_marker(&*shared.disk, &marker, &damage) {
        tracing::error!(path = %marker.display(), %error, "failed to write a marker for the next start");
    }
    shared.stop.fail(format!(
        "{} is damaged: page {page} at offset {offset}: {what}. The next start fetches the database \
         from another member",
        path.display()
    ));
}
