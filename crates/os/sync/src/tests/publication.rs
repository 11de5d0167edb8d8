//! Checks that views are read under their own permissions, and that blocked readers wake up.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};

use loom::sync::atomic::AtomicBool;
use loom::thread;

use super::check;
use crate::{PublishedPermissions, PublishedView};

/// A view and permissions, which both advance from version 1 to version 2.
struct Store {
    view: PublishedView<u8>,
    permissions: PublishedPermissions<u8>,
    is_change_announced: AtomicBool,
}

impl Store {
    fn announce(&self) {
        self.is_change_announced.store(true, Release);
    }

    fn store_view(&self) {
        self.view.store(Arc::new(2));
    }

    fn apply_entries(&self) {
        self.permissions.store(Arc::new(2), || self.announce());
        self.store_view();
    }

    fn install_snapshot(&self) {
        self.view.withdraw();
        self.permissions.store_with_view(Arc::new(2), || self.announce(), || self.store_view());
    }

    fn view_version(&self) -> u8 {
        *self.view.blocking_load().expect("a view follows")
    }
}

/// Checks `read` while another thread runs `publish`.
fn check_reader(publish: fn(&Store), read: fn(&Store)) {
    check(move || {
        let store = Arc::new(Store {
            view: PublishedView::new(Arc::new(1)),
            permissions: PublishedPermissions::new(Arc::new(1)),
            is_change_announced: AtomicBool::new(false),
        });
        let shared_store = Arc::clone(&store);
        let reader = thread::spawn(move || read(&shared_store));

        publish(&store);
        reader.join().expect("the reader does not panic");
    });
}

#[test]
fn new_view_is_never_read_under_old_permissions() {
    for publish in [Store::apply_entries, Store::install_snapshot] {
        check_reader(publish, |store| {
            let view_version = store.view_version();
            assert!(**store.permissions.load() >= view_version);
        });
    }
}

#[test]
fn permissions_of_snapshot_come_with_its_view() {
    check_reader(Store::install_snapshot, |store| {
        if **store.permissions.load() == 2 {
            assert_eq!(store.view.load().as_deref(), Some(&2));
        }
    });
}

#[test]
fn stream_learns_of_new_permissions_before_it_sends_new_data() {
    for publish in [Store::apply_entries, Store::install_snapshot] {
        check_reader(publish, |store| {
            let view_version = store.view_version();
            if store.is_change_announced.load(Acquire) {
                assert_eq!(**store.permissions.load(), 2);
            } else {
                assert_eq!(view_version, 1);
            }
        });
    }
}

#[test]
fn blocked_readers_wake_for_next_view_or_for_shutdown() {
    for next_view in [Some(Arc::new(2)), None] {
        check(move || {
            let view = Arc::new(PublishedView::new(Arc::new(1)));
            view.withdraw();
            let readers = [Arc::clone(&view), Arc::clone(&view)]
                .map(|view| thread::spawn(move || view.blocking_load()));

            match &next_view {
                Some(next_view) => assert!(view.store(Arc::clone(next_view))),
                None => view.close(),
            }
            for reader in readers {
                assert_eq!(reader.join().unwrap(), next_view);
            }
        });
    }
}
