//! Views of the data and the permissions to read them, which one thread publishes to all others.
//!
//! A reader loads a view and then checks the permissions, which are at least as new as the view. A
//! stream checks them again only if a change has been *announced*, so the announcement must precede
//! the view.

use std::ops::Deref;
use std::sync::Arc;

use crate::primitives::{ArcSwapAny, Condvar, Mutex, RwLock};

/// The newest view, unless it has been withdrawn. Loading a present view takes no lock.
pub struct PublishedView<V> {
    view: ArcSwapAny<Option<Arc<V>>>,
    is_closed: Mutex<bool>,
    changed: Condvar,
}

impl<V> PublishedView<V> {
    /// Publishes the first view.
    pub fn new(view: Arc<V>) -> PublishedView<V> {
        PublishedView {
            view: ArcSwapAny::new(Some(view)),
            is_closed: Mutex::new(false),
            changed: Condvar::new(),
        }
    }

    /// Returns the view, or `None` while it is withdrawn. The result is meant to be held briefly.
    pub fn load(&self) -> impl Deref<Target = Option<Arc<V>>> {
        self.view.load()
    }

    /// Blocks until there is a view. Returns `None` if none will follow.
    pub fn blocking_load(&self) -> Option<Arc<V>> {
        if let Some(view) = self.view.load_full() {
            return Some(view);
        }

        let mut is_closed = self.is_closed.lock();
        loop {
            let view = self.view.load_full();
            if view.is_some() || *is_closed {
                return view;
            }
            self.changed.wait(&mut is_closed);
        }
    }

    /// Publishes a view, and returns whether the previous one had been withdrawn.
    pub fn store(&self, view: Arc<V>) -> bool {
        let was_withdrawn = self.view.swap(Some(view)).is_none();
        if was_withdrawn {
            // A reader holds the lock from its last check until it sleeps, so it cannot miss this.
            drop(self.is_closed.lock());
            self.changed.notify_all();
        }
        was_withdrawn
    }

    /// Removes the view until the next [`PublishedView::store`].
    pub fn withdraw(&self) {
        self.view.store(None);
    }

    /// Tells readers that no further view will be stored.
    pub fn close(&self) {
        *self.is_closed.lock() = true;
        self.changed.notify_all();
    }

    /// Returns whether [`PublishedView::close`] was called.
    pub fn is_closed(&self) -> bool {
        *self.is_closed.lock()
    }
}

/// The permissions that apply to a [`PublishedView`].
pub struct PublishedPermissions<P> {
    permissions: ArcSwapAny<Arc<P>>,
    /// Locked for writing only during [`PublishedPermissions::store_with_view`].
    view_change: RwLock<()>,
}

impl<P> PublishedPermissions<P> {
    /// Publishes the first permissions.
    pub fn new(permissions: Arc<P>) -> PublishedPermissions<P> {
        PublishedPermissions {
            permissions: ArcSwapAny::new(permissions),
            view_change: RwLock::new(()),
        }
    }

    /// Returns permissions that are at least as new as any view or announcement that the caller
    /// has seen. The result is meant to be held briefly.
    pub fn load(&self) -> impl Deref<Target = Arc<P>> {
        drop(self.view_change.read());
        self.permissions.load()
    }

    /// Returns permissions that may be older than the view, and so must not authorize a read.
    pub fn load_without_waiting(&self) -> impl Deref<Target = Arc<P>> {
        self.permissions.load()
    }

    /// Returns whether [`PublishedPermissions::load`] would have to wait.
    pub fn is_changing(&self) -> bool {
        self.view_change.try_read().is_none()
    }

    /// Publishes permissions that apply to the current view and to later ones.
    pub fn store(&self, permissions: Arc<P>, announce: impl FnOnce()) {
        self.permissions.store(permissions);
        announce();
    }

    /// Publishes permissions together with a view, so that neither is used with the predecessor of
    /// the other.
    pub fn store_with_view(
        &self,
        permissions: Arc<P>,
        announce: impl FnOnce(),
        store_view: impl FnOnce(),
    ) {
        let _guard = self.view_change.write();
        announce();
        store_view();
        self.permissions.store(permissions);
    }
}
