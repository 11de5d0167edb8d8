//! Loom's types, with the interfaces of parking_lot and arc-swap.
//!
//! A timeout never expires here, so a lost wake-up always becomes a deadlock, which loom reports.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) use loom::sync::Arc;
pub(crate) use loom::sync::atomic::{AtomicUsize, fence};
use loom::sync::{RwLockReadGuard, RwLockWriteGuard};
use loom::thread::{self, Thread};

pub(crate) struct Mutex<T> {
    inner: loom::sync::Mutex<T>,
    /// The threads in [`Mutex::try_lock`]. Loom blocks them when another thread takes the lock, as
    /// if they had called `lock`, so that thread unblocks them again.
    trying_threads: parking_lot::Mutex<Vec<Thread>>,
}

/// Holds loom's guard, except while a [`Condvar`] waits with it.
pub struct MutexGuard<'a, T>(Option<loom::sync::MutexGuard<'a, T>>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Mutex<T> {
        Mutex { inner: loom::sync::Mutex::new(value), trying_threads: Vec::new().into() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.wrap_guard(self.inner.lock().expect("no thread has panicked"))
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let caller = thread::current();
        self.trying_threads.lock().push(caller.clone());
        let result = self.inner.try_lock();
        self.trying_threads.lock().retain(|thread| thread.id() != caller.id());
        result.ok().map(|guard| self.wrap_guard(guard))
    }

    fn wrap_guard<'a>(&self, guard: loom::sync::MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        for thread in &*self.trying_threads.lock() {
            thread.unpark();
        }
        MutexGuard(Some(guard))
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("the lock is held")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("the lock is held")
    }
}

pub(crate) struct Condvar(loom::sync::Condvar);

/// The result of a timed wait, whose timeout never expires in the model.
pub(crate) struct NotTimedOut;

impl Condvar {
    pub(crate) fn new() -> Condvar {
        Condvar(loom::sync::Condvar::new())
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let loom_guard = guard.0.take().expect("the lock is held");
        guard.0 = Some(self.0.wait(loom_guard).expect("no thread has panicked"));
    }

    pub(crate) fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        _timeout: Duration,
    ) -> NotTimedOut {
        self.wait(guard);
        NotTimedOut
    }

    pub(crate) fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl Fn(&mut T) -> bool,
        _timeout: Duration,
    ) {
        while condition(guard) {
            self.wait(guard);
        }
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}

pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> RwLock<T> {
        RwLock(loom::sync::RwLock::new(value))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().expect("no thread has panicked")
    }

    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        self.0.try_read().ok()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().expect("no thread has panicked")
    }
}

/// Models arc-swap as a pointer with acquiring loads and releasing stores, so a load may be stale.
pub(crate) struct ArcSwapAny<T> {
    /// Every value that was ever stored. Loom does not see this lock, so it orders nothing.
    values: parking_lot::Mutex<Vec<T>>,
    current_index: AtomicUsize,
}

impl<T: Clone> ArcSwapAny<T> {
    pub(crate) fn new(value: T) -> ArcSwapAny<T> {
        ArcSwapAny { values: vec![value].into(), current_index: AtomicUsize::new(0) }
    }

    pub(crate) fn load(&self) -> Box<T> {
        Box::new(self.load_full())
    }

    pub(crate) fn load_full(&self) -> T {
        let index = self.current_index.load(Ordering::Acquire);
        self.values.lock()[index].clone()
    }

    pub(crate) fn swap(&self, value: T) -> T {
        let new_index = self.values.lock().len();
        self.values.lock().push(value);
        let old_index = self.current_index.swap(new_index, Ordering::AcqRel);
        self.values.lock()[old_index].clone()
    }

    pub(crate) fn store(&self, value: T) {
        self.swap(value);
    }
}
