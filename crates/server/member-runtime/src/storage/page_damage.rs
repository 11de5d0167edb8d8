//! Handles damaged database pages that a running member finds.
//!
//! Reading a damaged page fails, and none of its content is used. In addition:
//!
//! - If there are other voters, the member writes a damage marker and stops. The others continue,
//!   and the next startup fetches the database from one of them. A member with a damaged database
//!   could not lead, apply entries or send snapshots for long.
//! - If it is the only voter, or with `--repair-from-peers=false`, the member keeps serving the
//!   intact pages. It raises no alarm, because etcd's CORRUPT alarm rejects every read and write in
//!   the cluster, which would make the readable data unavailable too.
//!
//! No marker is written for an I/O error. All members may share a device that fails briefly, and
//! none would be left to copy a database from. The next startup reads every page instead.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_backend::bolt::Error;
use mainstay_env::OpenMode;
use parking_lot::Mutex;

use crate::shared::Shared;
use crate::startup::damage_marker::{RecordedDamage, marker_path, write_marker};
use crate::threads::disk_threads::DiskLane;

/// Maximum number of distinct damaged pages that are reported.
const LOGGED_PAGES_MAX: usize = 1024;

/// Registers the handler for damaged pages.
pub(crate) fn register_handler(shared: &Arc<Shared>) {
    let weak_shared = Arc::downgrade(shared);
    let reported_pages = Mutex::new(BTreeSet::new());
    let is_stop_queued = AtomicBool::new(false);
    let has_stopped = Arc::new(Mutex::new(false));
    shared.backend.set_damage_callback(Arc::new(move |error| {
        let Some(shared) = weak_shared.upgrade() else { return };
        let fault = PageFault::new(&shared, error);
        if let PageFault::Damage { page, damage } = &fault
            && is_first_report(&reported_pages, *page)
        {
            report_damaged_page(&shared, *page, damage);
        }
        if !can_repair_from_peers(&shared) {
            return;
        }

        let disk_threads = shared.disk_threads.clone();
        let has_stopped = Arc::clone(&has_stopped);
        let stop = move || {
            // A thread that fails because of this page must not end the process before the marker
            // is written, even if another thread is writing it.
            let mut has_stopped = has_stopped.lock();
            if !*has_stopped {
                fault.stop_member(&shared);
                *has_stopped = true;
            }
        };
        if mainstay_env_os::may_wait_for_disk() {
            stop();
        } else if !is_stop_queued.swap(true, Ordering::Relaxed) {
            disk_threads.lane(DiskLane::Member).spawn(stop);
        }
    }));
}

/// Why a page could not be read.
enum PageFault {
    Damage { page: u64, damage: RecordedDamage },
    BadSector { description: String },
}

impl PageFault {
    fn new(shared: &Shared, error: &Error) -> PageFault {
        let Error::Damaged { path, page, offset, reason } = error else {
            return PageFault::BadSector { description: error.to_string() };
        };
        let damage = RecordedDamage {
            cluster: shared.identity.cluster,
            member: shared.identity.member,
            file: path.display().to_string(),
            offset: *offset,
            description: reason.clone(),
        };
        PageFault::Damage { page: *page, damage }
    }

    /// Prepares the repair at the next startup, which needs the disk, and stops the member.
    fn stop_member(&self, shared: &Shared) {
        match self {
            PageFault::Damage { page, damage } => stop_for_damaged_page(shared, *page, damage),
            PageFault::BadSector { description } => stop_for_bad_sector(shared, description),
        }
    }
}

fn is_first_report(reported_pages: &Mutex<BTreeSet<u64>>, page: u64) -> bool {
    let mut reported_pages = reported_pages.lock();
    reported_pages.len() < LOGGED_PAGES_MAX && reported_pages.insert(page)
}

fn can_repair_from_peers(shared: &Shared) -> bool {
    let has_other_voters =
        shared.published.membership().voters().iter().any(|id| *id != shared.identity.member);
    has_other_voters && shared.options.repair_from_peers
}

fn stop_for_bad_sector(shared: &Shared, description: &str) {
    if shared.stop.reason().is_some() {
        return;
    }

    // Remove the index checkpoint, or the next startup would neither read nor repair the page.
    let checkpoint_path = shared.options.index_path();
    match shared.disk.remove_file(&checkpoint_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::error!(path = %checkpoint_path.display(), %error, "failed to remove the key index checkpoint");
        }
        _ => {}
    }

    // Evict the file from the OS cache, or startup could read a cached copy and miss the damage.
    if let Ok(db) = shared.disk.open(&shared.options.db_path(), OpenMode::Read) {
        db.drop_cache(0, 0);
    }

    shared.stop.fail(format!(
        "{description}. The next start reads every page, and fetches the database from another member if \
         that fails too"
    ));
}

fn report_damaged_page(shared: &Shared, page: u64, damage: &RecordedDamage) {
    shared.stats.damaged_pages.inc();
    mainstay_events::emit!(
        shared.options.events,
        Damage,
        error,
        path = %damage.file,
        page = page,
        offset = damage.offset,
        what = damage.description.as_str(),
        "found a damaged database page; its contents are not served"
    );

    if !can_repair_from_peers(shared) {
        tracing::warn!(
            "intact pages are still served; try `etcdctl snapshot save` now, while the system's \
             cache may hold a good copy; otherwise `etcdutl repair` reports what can be recovered"
        );
    }
}

fn stop_for_damaged_page(shared: &Shared, page: u64, damage: &RecordedDamage) {
    let marker_file = marker_path(&shared.options.member_dir());
    if let Err(error) = write_marker(&*shared.disk, &marker_file, damage) {
        tracing::error!(path = %marker_file.display(), %error, "failed to write a marker for the next start");
    }

    let RecordedDamage { file, offset, description, .. } = damage;
    shared.stop.fail(format!(
        "{file} is damaged: page {page} at offset {offset}: {description}. The next start fetches \
         the database from another member"
    ));
}
