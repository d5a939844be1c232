//! Detects that a client has closed its connection, without reading from it.
//!
//! The end of the input proves nothing: a client may stop writing and still wait for output. So this module waits
//! until the socket is closed for writing.

use std::{io, os::fd::AsFd, sync::Arc, time::Duration};

use tokio::{io::Interest, net::UnixStream};

/// Watches one client's connection. The default has no client, and never fires.
#[derive(Clone, Default)]
pub(crate) struct Hangup(Option<Arc<UnixStream>>);

impl Hangup {
    pub(crate) fn of(stream: &UnixStream) -> io::Result<Hangup> {
        // A second descriptor has its own readiness, which can be cleared without stalling the writer.
        let socket = UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        Ok(Hangup(Some(Arc::new(socket))))
    }

    /// Runs `work`, but cancels it with an error once the client has been gone for `grace`.
    pub(crate) async fn cancel_after<T>(&self, grace: Duration, work: impl Future<Output = T>) -> io::Result<T> {
        let Some(socket) = &self.0 else {
            return Ok(work.await);
        };

        let gone = async {
            while let Ok(ready) = socket.ready(Interest::WRITABLE).await
                && !ready.is_write_closed()
            {
                // Clears the readiness, so that the next wait ends only with a new event.
                let _ = socket.try_io::<()>(Interest::WRITABLE, || Err(io::ErrorKind::WouldBlock.into()));
            }
            tokio::time::sleep(grace).await;
        };
        tokio::select! {
            done = work => Ok(done),
            () = gone => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the client is gone")),
        }
    }
}
