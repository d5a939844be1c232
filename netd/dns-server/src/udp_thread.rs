//! Serves the DNS server's UDP sockets of all namespaces from one epoll thread.
//!
//! These sockets bypass tokio, because a wake-up through it costs more than answering the query.

use std::{
    collections::BTreeMap,
    io,
    net::UdpSocket,
    os::fd::AsRawFd as _,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard},
};

use kernel::datagrams::{BATCH, DatagramBatch};
use netd_util::IgnorePoison;
use nix::{
    errno::Errno,
    sys::{
        epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
        eventfd::{EfdFlags, EventFd},
    },
};

/// Receive buffer in bytes. A longer query is truncated and thus malformed. Real ones have a few hundred at most.
const QUERY_MAX: usize = 4096;
/// How many ready sockets one `epoll_wait` returns at most.
const MAX_EVENTS: usize = 64;
/// The key of the event that ends the thread. A socket's key is its descriptor.
const STOP_KEY: u64 = u64::MAX;

/// Answers one batch of a socket's datagrams, and returns their number.
type Handler = Box<dyn FnMut(&UdpSocket, &mut DatagramBatch) -> io::Result<usize> + Send>;

/// A socket with its handler. Empty once the socket is closed, and poisoned if the handler has panicked.
type SharedHandler = Arc<Mutex<Option<(Arc<UdpSocket>, Handler)>>>;

struct Poller {
    epoll: Epoll,
    stop: EventFd,
    sockets: Mutex<BTreeMap<u64, SharedHandler>>,
}

/// The thread starts with the first socket, and ends when this is dropped.
#[derive(Default)]
pub(super) struct UdpThread(Mutex<Option<Arc<Poller>>>);

impl UdpThread {
    /// Calls `handler` whenever the non-blocking socket has datagrams, until the result is dropped.
    pub(super) fn serve(&self, socket: Arc<UdpSocket>, handler: Handler) -> io::Result<Registration> {
        let poller = self.poller()?;
        let registration = Registration {
            served: Arc::new(Mutex::new(Some((socket.clone(), handler)))),
            poller,
            socket,
        };
        let Registration { poller, socket, served } = &registration;
        lock(&poller.sockets).insert(epoll_key(socket), served.clone());
        poller.epoll.add(socket, readable_event(socket))?;
        Ok(registration)
    }

    /// Returns the poller, and starts its thread on the first call.
    fn poller(&self) -> io::Result<Arc<Poller>> {
        let mut running = lock(&self.0);
        if let Some(poller) = &*running {
            return Ok(poller.clone());
        }

        let poller = Arc::new(Poller {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            stop: EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?,
            sockets: Mutex::default(),
        });
        poller
            .epoll
            .add(&poller.stop, EpollEvent::new(EpollFlags::EPOLLIN, STOP_KEY))?;

        let thread_poller = poller.clone();
        std::thread::Builder::new()
            .name("dns".into())
            .spawn(move || thread_poller.run())?;
        Ok(running.insert(poller).clone())
    }
}

impl Drop for UdpThread {
    fn drop(&mut self) {
        if let Some(poller) = lock(&self.0).take() {
            // Only an overflow of the counter fails.
            let _ = poller.stop.write(1);
        }
    }
}

/// Keeps a socket served. Dropping it waits for the socket's current batch, and then drops the handler.
pub(super) struct Registration {
    poller: Arc<Poller>,
    socket: Arc<UdpSocket>,
    served: SharedHandler,
}

impl Registration {
    pub(super) fn has_panicked(&self) -> bool {
        self.served.is_poisoned()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Fails only if the socket was never added.
        let _ = self.poller.epoll.delete(&self.socket);
        lock(&self.poller.sockets).remove(&epoll_key(&self.socket));
        lock(&self.served).take();
    }
}

impl Poller {
    fn run(&self) {
        let mut buffers = DatagramBatch::new(QUERY_MAX);
        let mut events = [EpollEvent::empty(); MAX_EVENTS];
        loop {
            let ready = match self.epoll.wait(&mut events, EpollTimeout::NONE) {
                Ok(ready) => ready,
                Err(Errno::EINTR) => continue,
                Err(e) => return tracing::error!("cannot wait for DNS queries: {e}"),
            };

            for event in events.iter().take(ready) {
                if event.data() == STOP_KEY {
                    return;
                }
                let served = lock(&self.sockets).get(&event.data()).cloned();
                if let Some(served) = served {
                    // A panic ends the service of this socket only.
                    let _ = catch_unwind(AssertUnwindSafe(|| self.serve_batch(&served, &mut buffers)));
                }
            }
        }
    }

    fn serve_batch(&self, served: &SharedHandler, buffers: &mut DatagramBatch) {
        let Ok(mut served) = served.lock() else { return };
        let Some((socket, handler)) = &mut *served else { return };
        match handler(socket, buffers) {
            // After a full batch, more datagrams may be waiting. Re-arming queues the socket behind the other
            // ready ones, so that a flood starves none of them.
            Ok(BATCH) => _ = self.epoll.modify(&*socket, &mut readable_event(socket)),
            Err(e) if e.kind() != io::ErrorKind::WouldBlock => tracing::debug!(error = %e, "receiving a query"),
            _ => {}
        }
    }
}

fn epoll_key(socket: &UdpSocket) -> u64 {
    socket.as_raw_fd().unsigned_abs().into()
}

/// Edge-triggered, so that the kernel does not poll an emptied socket again.
fn readable_event(socket: &UdpSocket) -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, epoll_key(socket))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A server's socket, and a client that is connected to it.
    fn pair() -> (Arc<UdpSocket>, UdpSocket) {
        let [server, client] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        server.set_nonblocking(true).unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        (Arc::new(server), client)
    }

    fn echo() -> Handler {
        Box::new(|socket, buffers| buffers.serve(socket, |request, _, reply| reply.extend(request)))
    }

    #[test]
    fn a_backlog_of_several_batches_is_answered_in_order() {
        let ((server, client), thread) = (pair(), UdpThread::default());
        let backlog = 0..=2 * BATCH as u8;
        backlog.clone().for_each(|n| _ = client.send(&[n]).unwrap());
        let _served = thread.serve(server, echo()).unwrap();
        for n in backlog {
            let mut reply = [0; 2];
            assert_eq!((client.recv(&mut reply).unwrap(), reply[0]), (1, n));
        }
    }

    #[test]
    fn a_panic_ends_one_socket_and_a_drop_frees_its_address() {
        let ((bad, bad_client), (good, client), thread) = (pair(), pair(), UdpThread::default());
        let address = bad.local_addr().unwrap();
        let bad = thread.serve(bad, Box::new(|_, _| panic!("planted"))).unwrap();
        let good = thread.serve(good, echo()).unwrap();
        bad_client.send(b"?").unwrap();
        while !bad.has_panicked() {
            std::thread::yield_now();
        }
        client.send(b"!").unwrap();
        assert!(client.recv(&mut [0]).is_ok() && !good.has_panicked());
        drop(bad);
        UdpSocket::bind(address).unwrap();
    }
}
