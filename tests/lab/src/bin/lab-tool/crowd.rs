//! Drives many connections from one thread with few system calls. Otherwise the client's own cost would dominate where
//! calls are slow (25 microseconds in User-Mode Linux).

use std::io::{ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};

/// The longest answer.
const LINE: usize = 512;

/// Starts a non-blocking connect. Once the socket is writable, the first write succeeds or reports the failure.
pub(super) fn begin(to: SocketAddr) -> Result<TcpStream> {
    open(to, SockType::Stream)
}

/// A connected UDP socket, wrapped as a stream. It is writable at once.
pub(super) fn datagrams(to: SocketAddr) -> Result<TcpStream> {
    open(to, SockType::Datagram)
}

fn open(to: SocketAddr, kind: SockType) -> Result<TcpStream> {
    let family = match to {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, kind, flags, None)?;
    match connect(fd.as_raw_fd(), &SockaddrStorage::from(to)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(fd.into()),
        Err(error) => Err(error.into()),
    }
}

/// Writes a request, which is short: the kernel takes all of it at once.
pub(super) fn ask(mut stream: &TcpStream, request: &[u8]) -> Result<()> {
    match stream.write(request)? {
        n if n == request.len() => Ok(()),
        _ => Err(ErrorKind::WriteZero.into()),
    }
}

/// A partly or fully read answer.
pub(super) struct Line {
    octets: [u8; LINE],
    length: usize,
}

pub(super) enum Progress {
    Part,
    /// The line is complete.
    Whole,
    /// The other side has closed.
    End,
}

impl Line {
    pub(super) const fn new() -> Line {
        Line {
            octets: [0; LINE],
            length: 0,
        }
    }

    /// Reads the available bytes.
    pub(super) fn read(&mut self, mut stream: &TcpStream) -> Result<Progress> {
        let rest = self.octets.get_mut(self.length..).unwrap_or_default();
        if rest.is_empty() {
            return Err(std::io::Error::new(ErrorKind::InvalidData, "an answer without end"));
        }
        match stream.read(rest) {
            Ok(0) => Ok(Progress::End),
            Ok(n) => {
                self.length += n;
                match self.text().ends_with('\n') {
                    true => Ok(Progress::Whole),
                    false => Ok(Progress::Part),
                }
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(Progress::Part),
            Err(e) => Err(e),
        }
    }

    /// Empty unless the line is valid UTF-8.
    pub(super) fn text(&self) -> &str {
        let octets = self.octets.get(..self.length).unwrap_or_default();
        std::str::from_utf8(octets).unwrap_or_default()
    }

    pub(super) fn clear(&mut self) {
        self.length = 0;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    /// Writable, or failed.
    Writable,
    /// Data or end-of-file is available.
    Readable,
}

/// Polls until a connection is ready or `due` passes. Returns each one's readiness.
pub(super) fn wait<'s>(
    all: impl Iterator<Item = (&'s TcpStream, Interest)>,
    now: Instant,
    due: Option<Instant>,
) -> Result<Vec<bool>> {
    let mut asked: Vec<PollFd<'s>> = all
        .map(|(stream, what)| {
            let flags = match what {
                Interest::Writable => PollFlags::POLLOUT,
                Interest::Readable => PollFlags::POLLIN,
            };
            PollFd::new(stream.as_fd(), flags)
        })
        .collect();
    // Round up, or the last millisecond becomes a busy loop.
    let time = |due: Instant| {
        let left = due.saturating_duration_since(now) + Duration::from_micros(999);
        i32::try_from(left.as_millis()).unwrap_or(i32::MAX)
    };
    let time = due.map_or(PollTimeout::NONE, |due| {
        PollTimeout::try_from(time(due)).unwrap_or(PollTimeout::MAX)
    });
    match poll(&mut asked, time) {
        Ok(_) | Err(Errno::EINTR) => {}
        Err(error) => return Err(error.into()),
    }
    // Errors and hang-ups count as ready; the next read or write reports them.
    Ok(asked.iter().map(|fd| fd.any().unwrap_or(true)).collect())
}
