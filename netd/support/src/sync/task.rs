//! Spawns tokio tasks behind a trait object, to keep the build short.
//!
//! tokio compiles its task machinery, some hundred functions, for each type of future that is spawned, and each `async`
//! block has a type of its own. Boxed futures with the same output share one copy. The price is one more allocation for
//! each task.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Erases the type of a future. Use it for the tasks of a `JoinSet`.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

/// Like [`tokio::spawn`], but compiled once for each `T`.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Like [`tokio::task::spawn_blocking`], but compiled once for each `T`.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}
