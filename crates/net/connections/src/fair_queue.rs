//! Fair scheduling between connections: each event-loop round admits a fixed number of waiting
//! tasks.
//!
//! A shard runs its tasks in the order in which they were woken. If many untrusted clients send
//! data, or one connection starts a thousand watches, all of these tasks would run before the next
//! response of any other connection. So only a few of them are admitted in each round, and
//! connections take turns.
//!
//! A shard has two such queues. One is for reads from untrusted connections. The other is for new
//! streaming calls, each of which costs as much as twenty responses.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use mainstay_env_os::{wake_after_io, yield_core};

/// Fair queue of a shard. Cheap to clone.
#[derive(Clone)]
pub struct FairQueue(Rc<Inner>);

struct Inner {
    /// Number of tasks that are admitted in each round.
    per_round: usize,
    /// Number of tasks that were admitted in this round.
    admitted: Cell<usize>,
    /// Connections with waiting tasks, in the order of their turns.
    waiting: RefCell<VecDeque<Rc<WaitList>>>,
    /// Waker of the task that admits the next tasks.
    scheduler: RefCell<Option<Waker>>,
}

/// Waiting tasks of one connection, oldest first.
type WaitList = RefCell<VecDeque<Rc<Waiter>>>;

/// A connection's access to the queue.
pub struct Flow {
    queue: FairQueue,
    wait_list: Rc<WaitList>,
}

/// One waiting task.
#[derive(Default)]
pub(crate) struct Waiter {
    is_admitted: Cell<bool>,
    task: RefCell<Option<Waker>>,
}

impl FairQueue {
    /// Makes a queue that admits `per_round` tasks in each round.
    pub fn new(at_once: usize) -> FairQueue {
        FairQueue(Rc::new(Inner {
            per_round: at_once,
            admitted: Cell::default(),
            waiting: RefCell::default(),
            scheduler: RefCell::default(),
        }))
    }

    /// Returns the access for a new connection.
    pub fn flow(&self) -> Flow {
        Flow { queue: self.clone(), wait_list: Rc::default() }
    }

    /// Admits tasks in each round, as long as it is polled. Its task wakes itself, and so runs
    /// after all tasks that are already woken.
    pub fn run(&self) -> impl Future<Output = ()> + use<> {
        let this = self.clone();
        poll_fn(move |cx| {
            this.0.scheduler.borrow_mut().get_or_insert_with(|| cx.waker().clone());
            let passed = (0..this.0.per_round).take_while(|_| this.admit_next()).count();
            this.0.admitted.set(passed);
            if passed > 0 {
                // While tasks are waiting, other threads that need this core go first.
                yield_core();
                wake_after_io(cx);
            }
            Poll::Pending
        })
    }

    /// Admits the next task. Returns `false` if no task is waiting.
    fn admit_next(&self) -> bool {
        let mut waiting = self.0.waiting.borrow_mut();
        let Some(line) = waiting.pop_front() else { return false };
        let waiter = line.borrow_mut().pop_front().expect("a line that waits is not empty");
        if !line.borrow().is_empty() {
            waiting.push_back(line);
        }
        drop(waiting);
        waiter.is_admitted.set(true);
        // A task that was dropped in the meantime is woken without effect.
        if let Some(task) = waiter.task.take() {
            task.wake();
        }
        true
    }
}

impl Flow {
    /// Ready when the task is admitted.
    pub(crate) fn poll_acquire(&self, waiter: &Rc<Waiter>, cx: &Context<'_>) -> Poll<()> {
        if waiter.is_admitted.replace(false) {
            return Poll::Ready(());
        }
        let Inner { per_round: at_once, admitted: passed, waiting, scheduler: runner } =
            &*self.queue.0;
        if passed.get() < *at_once {
            passed.set(passed.get() + 1);
            if let Some(runner) = &*runner.borrow() {
                runner.wake_by_ref();
            }
            return Poll::Ready(());
        }
        // A task that already waits is in the queue, and only updates its waker.
        if waiter.task.replace(Some(cx.waker().clone())).is_none() {
            let mut line = self.wait_list.borrow_mut();
            if line.is_empty() {
                waiting.borrow_mut().push_back(Rc::clone(&self.wait_list));
            }
            line.push_back(Rc::clone(waiter));
        }
        Poll::Pending
    }

    /// Waits until the queue admits the caller.
    pub async fn acquire(&self) {
        let waiter = Rc::default();
        poll_fn(|cx| self.poll_acquire(&waiter, cx)).await;
    }

    /// Returns whether a task of this connection is waiting.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.wait_list.borrow().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsFd as _;

    use tokio::io::AsyncReadExt as _;
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn trusted_tasks_run_between_any_two_queued_tasks() {
        let (turnstile, order) = (FairQueue::new(1), Rc::new(RefCell::new(String::new())));
        let all = async {
            spawn_local(turnstile.run());
            let mut all = Vec::new();
            for _ in 0..10 {
                let (way, order) = (turnstile.flow(), Rc::clone(&order));
                all.push(spawn_local(async move {
                    let waiter = Rc::default();
                    for _ in 0..3 {
                        poll_fn(|cx| way.poll_acquire(&waiter, cx)).await;
                        order.borrow_mut().push('c');
                    }
                }));
            }
            let order = Rc::clone(&order);
            all.push(spawn_local(async move {
                for _ in 0..60 {
                    order.borrow_mut().push('k');
                    tokio::task::yield_now().await;
                }
            }));
            for one in all {
                one.await.expect("it does not panic");
            }
        };
        LocalSet::new().run_until(all).await;
        let order = order.borrow();
        assert_eq!(order.matches('c').count(), 30, "{order}");
        assert!(!order.contains("cc"), "{order}");
    }

    /// tokio polls its sockets after 61 tasks.
    #[tokio::test(flavor = "current_thread")]
    async fn sockets_are_looked_at_between_any_two_of_the_crowd() {
        let (turnstile, passed) = (FairQueue::new(1), Rc::new(Cell::new(0)));
        let (asks, mut asked) = tokio::net::UnixStream::pair().expect("a pair");
        let all = async {
            spawn_local(turnstile.run());
            for _ in 0..100 {
                let (way, passed) = (turnstile.flow(), Rc::clone(&passed));
                let write = asks.as_fd().try_clone_to_owned().expect("a descriptor");
                spawn_local(async move {
                    way.acquire().await;
                    passed.set(passed.get() + 1);
                    if passed.get() == 15 {
                        std::fs::File::from(write).write_all(b"?").expect("it has room");
                    }
                });
            }
            asked.read_u8().await.expect("a question");
        };
        LocalSet::new().run_until(all).await;
        assert!(passed.get() <= 17, "{} were before it", passed.get());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn connections_take_turns() {
        let (turnstile, order) = (FairQueue::new(2), Rc::new(RefCell::new(String::new())));
        let all = async {
            spawn_local(turnstile.run());
            let mut all = Vec::new();
            for (name, calls) in [('a', 20), ('b', 3), ('c', 1)] {
                let way = Rc::new(turnstile.flow());
                for _ in 0..calls {
                    let (way, order) = (Rc::clone(&way), Rc::clone(&order));
                    all.push(spawn_local(async move {
                        way.acquire().await;
                        order.borrow_mut().push(name);
                    }));
                }
            }
            for one in all {
                one.await.expect("it does not panic");
            }
        };
        LocalSet::new().run_until(all).await;
        assert_eq!(*order.borrow(), format!("aaabcabab{}", "a".repeat(15)));
    }
}
