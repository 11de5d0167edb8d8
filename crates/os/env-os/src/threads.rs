//! Thread groups, which let several members share a process and stop independently.
//!
//! A thread that is started with [`spawn`] joins the [`ThreadGroup`] of the thread that starts it.
//! The owner of the group learns of panics, can interrupt waits, and can wait for all threads to
//! exit. Outside a group, these functions behave like their counterparts in `std` and tokio.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;
use tracing::Span;

use crate::panics::panic_message;

thread_local! {
    static CURRENT_GROUP: RefCell<Option<ThreadGroup>> = const { RefCell::new(None) };
}

/// The threads of one member. Clones refer to the same group.
#[derive(Clone)]
pub struct ThreadGroup(Arc<SharedGroup>);

struct SharedGroup {
    span: Span,
    first_panic: OnceLock<ThreadPanic>,
    state: Mutex<GroupState>,
    /// Wakes threads when `state` changes.
    waiting_threads: Condvar,
    /// Wakes tasks after a panic or a cancellation.
    waiting_tasks: Notify,
}

#[derive(Default)]
struct GroupState {
    /// The names of the running threads, which need not be unique.
    running: Vec<String>,
    is_canceled: bool,
}

/// A panic on a thread of a [`ThreadGroup`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error on thread {thread}, please report it: {message}")]
pub struct ThreadPanic {
    /// The name of the thread.
    pub thread: String,
    /// The panic message.
    pub message: String,
}

/// The error of a wait that [`ThreadGroup::cancel`] has interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the member has stopped")]
pub struct GroupCanceled;

impl ThreadGroup {
    /// Creates an empty group, whose threads log within `span`.
    pub fn new(span: Span) -> ThreadGroup {
        ThreadGroup(Arc::new(SharedGroup {
            span,
            first_panic: OnceLock::new(),
            state: Mutex::default(),
            waiting_threads: Condvar::new(),
            waiting_tasks: Notify::new(),
        }))
    }

    /// Starts a thread in this group.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn spawn(
        &self,
        name: &str,
        work: impl FnOnce() + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        spawn_in(Some(self.clone()), name, work)
    }

    /// Returns the first panic of a thread or task in this group.
    pub fn first_panic(&self) -> Option<ThreadPanic> {
        self.0.first_panic.get().cloned()
    }

    /// Waits until a thread or task in this group panics.
    pub async fn panicked(&self) -> ThreadPanic {
        loop {
            let notified = self.0.waiting_tasks.notified();
            if let Some(panic) = self.first_panic() {
                return panic;
            }
            notified.await;
        }
    }

    /// Interrupts all current and future calls to [`sleep`] and [`until_canceled`] in this group.
    pub fn cancel(&self) {
        self.0.state.lock().is_canceled = true;
        self.0.waiting_threads.notify_all();
        self.0.waiting_tasks.notify_waiters();
    }

    /// Blocks until all threads have finished their work and dropped what they own.
    ///
    /// # Errors
    /// Returns the names of the threads that are still running after `timeout`.
    pub fn join(&self, timeout: Duration) -> Result<(), Vec<String>> {
        let mut state = self.0.state.lock();
        let has_threads = |state: &mut GroupState| !state.running.is_empty();
        self.0.waiting_threads.wait_while_for(&mut state, has_threads, timeout);
        if state.running.is_empty() { Ok(()) } else { Err(state.running.clone()) }
    }

    async fn canceled(&self) {
        loop {
            let notified = self.0.waiting_tasks.notified();
            if self.0.state.lock().is_canceled {
                return;
            }
            notified.await;
        }
    }
}

/// Starts a thread in the caller's group.
///
/// # Errors
/// Fails if the operating system cannot create a thread.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn_in(current_group(), name, work)
}

/// Spawns a task on the current `LocalSet`, and reports its panic to the caller's group.
pub fn spawn_local<T: 'static>(
    task: impl Future<Output = T> + 'static,
) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_local(report_panic(task))
}

/// Wraps a task so that its panic, which tokio would swallow, is reported to the thread's group.
pub fn report_panic<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    // An `async` block would store `task` twice, and there is a task for every request.
    AssertUnwindSafe(task).catch_unwind().map(record_and_resume_panic)
}

/// Runs `work` on a thread that must continue after a panic.
///
/// # Errors
/// Returns the panic, which is also reported to the caller's group.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, ThreadPanic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| record_panic(&*payload))
}

/// Returns whether a thread or task in the caller's group has panicked.
pub fn has_group_panicked() -> bool {
    CURRENT_GROUP.with_borrow(|group| {
        group.as_ref().is_some_and(|group| group.0.first_panic.get().is_some())
    })
}

/// Blocks for `duration`.
///
/// # Errors
/// Fails as soon as the caller's group is canceled.
pub fn sleep(duration: Duration) -> Result<(), GroupCanceled> {
    crate::heap::collect_if_requested();
    let Some(ThreadGroup(group)) = current_group() else {
        std::thread::sleep(duration);
        return Ok(());
    };

    let mut state = group.state.lock();
    group.waiting_threads.wait_while_for(&mut state, |state| !state.is_canceled, duration);
    if state.is_canceled { Err(GroupCanceled) } else { Ok(()) }
}

/// Runs `future` to completion.
///
/// # Errors
/// Fails as soon as the caller's group is canceled.
pub async fn until_canceled<T>(future: impl Future<Output = T>) -> Result<T, GroupCanceled> {
    let Some(group) = current_group() else { return Ok(future.await) };
    tokio::select! {
        biased;
        () = group.canceled() => Err(GroupCanceled),
        output = future => Ok(output),
    }
}

fn current_group() -> Option<ThreadGroup> {
    CURRENT_GROUP.with_borrow(Clone::clone)
}

fn spawn_in(
    group: Option<ThreadGroup>,
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(register(group, name, work))
}

/// Returns a closure that runs `work` in `group`. It counts as running from now on, so that
/// [`ThreadGroup::join`] cannot miss a thread that has not been scheduled yet.
fn register<T, F: FnOnce() -> T>(
    group: Option<ThreadGroup>,
    name: &str,
    work: F,
) -> impl FnOnce() -> T + use<T, F> {
    let registration = group.map(|group| Registration::new(group, name));
    move || {
        let Some(registration) = registration else { return work() };
        let ThreadGroup(group) = &registration.group;
        let _span_guard = group.span.enter();
        CURRENT_GROUP.set(Some(registration.group.clone()));
        record_and_resume_panic(catch_unwind(AssertUnwindSafe(work)))
    }
}

fn record_and_resume_panic<T>(result: std::thread::Result<T>) -> T {
    result.unwrap_or_else(|payload| {
        record_panic(&*payload);
        resume_unwind(payload)
    })
}

fn record_panic(payload: &(dyn Any + Send)) -> ThreadPanic {
    let panic = ThreadPanic {
        thread: std::thread::current().name().unwrap_or_default().to_owned(),
        message: panic_message(payload),
    };
    if let Some(ThreadGroup(group)) = current_group() {
        group.first_panic.get_or_init(|| panic.clone());
        group.waiting_tasks.notify_waiters();
    }
    panic
}

/// Lists a thread as running until it is dropped.
struct Registration {
    group: ThreadGroup,
    name: String,
}

impl Registration {
    fn new(group: ThreadGroup, name: &str) -> Registration {
        group.0.state.lock().running.push(name.to_owned());
        Registration { group, name: name.to_owned() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let ThreadGroup(group) = &self.group;
        let running = &mut group.state.lock().running;
        let position = running.iter().position(|name| *name == self.name);
        running.swap_remove(position.expect("the thread was registered"));
        if running.is_empty() {
            group.waiting_threads.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

    fn block_on_local_set(future: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, future);
    }

    #[test]
    fn join_waits_for_descendants_until_cancel_interrupts_them() {
        let group = ThreadGroup::new(Span::none());
        let parent = group.spawn("parent", || {
            spawn("child", || assert_eq!(sleep(HOUR), Err(GroupCanceled))).unwrap();
        });
        parent.unwrap().join().unwrap();
        assert_eq!(group.join(Duration::ZERO), Err(vec!["child".to_owned()]));

        let wait_forever = async {
            assert_eq!(until_canceled(std::future::pending::<()>()).await, Err(GroupCanceled));
        };
        group.spawn("async", || block_on_local_set(wait_forever)).unwrap();
        group.cancel();

        assert_eq!(group.join(JOIN_TIMEOUT), Ok(()));
        assert_eq!(group.first_panic(), None);
    }

    #[test]
    fn panics_of_threads_and_tasks_reach_their_group() {
        fn fail() {
            panic!("on purpose");
        }
        let workloads: [fn(); 2] =
            [fail, || block_on_local_set(async { drop(spawn_local(async { fail() }).await) })];

        for work in workloads {
            let group = ThreadGroup::new(Span::none());
            group.spawn("worker", work).unwrap();
            group.join(JOIN_TIMEOUT).unwrap();

            assert_eq!(group.first_panic().unwrap().message, "on purpose");
            assert!(!has_group_panicked());
        }
    }
}
