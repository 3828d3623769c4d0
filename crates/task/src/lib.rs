//! Spawns Tokio tasks without compiling Tokio's task machinery again for each of them.
//!
//! Tokio compiles about a hundred functions for each type of future that is spawned, and every `async` block has its own
//! type. The functions here pass a boxed future instead, so tasks with the same output share that code. The cost is one
//! allocation for each task, so the proxy and the Wasm runtime call Tokio directly. Elsewhere, Clippy requires this crate.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};
use tokio_util::task::TaskTracker;

/// The body of an `async fn` is compiled in each crate that awaits it, with everything that it awaits. A large one that
/// another crate calls is therefore wrapped in a plain function that returns this type, and is compiled only once.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(future) as BoxFuture<'static, T>)
}

/// Like [`tokio::task::spawn_blocking`]. Nearly every call has a different output, so the output is boxed too.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let handle = spawn_boxed_work(Box::new(|| Box::new(work())));
    BlockingTask { handle, output: PhantomData }
}

fn spawn_boxed_work(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`]. Dropping it does not stop the work.
#[derive(Debug)]
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> BlockingTask<T> {
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T, JoinError>> {
        let output = ready!(Pin::new(&mut self.handle).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("`spawn_blocking` has boxed a `T`")))
    }
}

/// Replaces the `spawn` method of Tokio's types.
pub trait SpawnBoxed<T> {
    type Handle;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> Self::Handle;
}

impl<T: Send + 'static> SpawnBoxed<T> for &mut JoinSet<T> {
    type Handle = AbortHandle;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(Box::pin(future) as BoxFuture<'static, T>)
    }
}

impl<T: Send + 'static> SpawnBoxed<T> for &Handle {
    type Handle = JoinHandle<T>;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.spawn(Box::pin(future) as BoxFuture<'static, T>)
    }
}

impl<T: Send + 'static> SpawnBoxed<T> for &TaskTracker {
    type Handle = JoinHandle<T>;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        spawn(self.track_future(future))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_output_or_its_panic() {
        assert_eq!(spawn_blocking(|| "output".to_owned()).await.unwrap(), "output");

        let error = spawn_blocking(|| -> u8 { std::panic::resume_unwind(Box::new(7_u8)) }).await.unwrap_err();
        assert_eq!(error.into_panic().downcast_ref(), Some(&7_u8));
    }
}
