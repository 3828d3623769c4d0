//! Reuses the tasks of HTTP/2 streams. A new task needs an aligned allocation and a future of several KiB, neither of which
//! the allocator's thread cache serves. A task that has finished its job therefore waits for another one. The number of
//! concurrent jobs is not limited.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use tokio::task::spawn_local;

/// The most idle tasks of a worker, which bounds their memory to a few MiB.
const IDLE_MAX: usize = 1024;

/// The idle tasks that run jobs of type `T`. The most recently used one is last, and is taken first.
pub struct TaskPool<T>(RefCell<Vec<Rc<Slot<T>>>>);

/// A task is idle while the pool has a reference to its slot. It exits if it is removed without a job.
struct Slot<T> {
    job: Cell<Option<T>>,
    waker: Waker,
}

impl<T: 'static> TaskPool<T> {
    /// Runs a job in a task of its own. `run` must be the same function in every call, because an idle task keeps the one
    /// that it was started with. The job may be woken through a waker of an earlier job.
    pub fn spawn<F: Future<Output = ()> + 'static>(self: &Rc<TaskPool<T>>, job: T, run: impl Fn(T) -> F + 'static) {
        let idle = self.0.borrow_mut().pop();
        if let Some(slot) = idle {
            slot.job.set(Some(job));
            slot.waker.wake_by_ref();
            return;
        }

        // Boxed, because spawning a task copies its future several times.
        spawn_local(Box::pin(Rc::clone(self).run_jobs(job, run)));
    }

    /// Ends the idle tasks.
    pub fn clear(&self) {
        for slot in self.0.take() {
            slot.waker.wake_by_ref();
        }
    }

    async fn run_jobs<F: Future<Output = ()>>(self: Rc<TaskPool<T>>, first: T, run: impl Fn(T) -> F) {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let slot = Rc::new(Slot { job: Cell::new(Some(first)), waker });

        while let Some(job) = slot.job.take() {
            pin!(run(job)).await;
            if self.0.borrow().len() == IDLE_MAX {
                return;
            }

            self.0.borrow_mut().push(Rc::clone(&slot));
            poll_fn(|_| if Rc::strong_count(&slot) == 1 { Poll::Ready(()) } else { Poll::Pending }).await;
        }
    }
}

impl<T> Default for TaskPool<T> {
    fn default() -> TaskPool<T> {
        TaskPool(RefCell::default())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::{Id, LocalSet, id, yield_now};

    use super::*;

    /// Reports its task, and finishes when it is released.
    type Job = (oneshot::Sender<(Id, Waker)>, oneshot::Receiver<()>);

    struct RunningJob {
        task: Id,
        waker: Waker,
        release: oneshot::Sender<()>,
    }

    async fn run((started, released): Job) {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        started.send((id(), waker)).unwrap();
        released.await.unwrap();
    }

    async fn start(pool: &Rc<TaskPool<Job>>) -> RunningJob {
        let (started, start) = oneshot::channel();
        let (release, released) = oneshot::channel();
        pool.spawn((started, released), run);

        let (task, waker) = start.await.unwrap();
        RunningJob { task, waker, release }
    }

    /// Lets the tasks run until each of them is idle or has exited.
    async fn wait_for_jobs(pool: &Rc<TaskPool<Job>>) {
        while Rc::strong_count(pool) - 1 > pool.0.borrow().len() {
            yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_job_uses_an_idle_task_and_never_waits_for_a_busy_one() {
        let pool = Rc::<TaskPool<Job>>::default();
        let test = async {
            let first = start(&pool).await;
            first.release.send(()).unwrap();
            wait_for_jobs(&pool).await;

            first.waker.wake();
            yield_now().await;

            let second = start(&pool).await;
            let third = start(&pool).await;
            assert_eq!(second.task, first.task, "a wake-up without a job does not end the task");
            assert_ne!(third.task, first.task);
        };

        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn idle_tasks_are_limited_and_exit_when_the_pool_is_cleared() {
        let pool = Rc::<TaskPool<Job>>::default();
        let test = async {
            let mut jobs = Vec::new();
            for _ in 0..IDLE_MAX + 10 {
                jobs.push(start(&pool).await);
            }

            pool.clear();
            jobs.into_iter().for_each(|job| job.release.send(()).unwrap());
            wait_for_jobs(&pool).await;
            assert_eq!(Rc::strong_count(&pool) - 1, IDLE_MAX, "clearing does not affect busy tasks");

            pool.clear();
            wait_for_jobs(&pool).await;
            assert_eq!(Rc::strong_count(&pool), 1);
        };

        LocalSet::new().run_until(test).await;
    }
}
