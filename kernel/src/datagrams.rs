//! Receives and answers many UDP datagrams with one system call each: recvmmsg(2) and sendmmsg(2).
//!
//! The DNS server calls [`DatagramBatch::serve`] whenever a socket is readable. The buffers are reused
//! between calls.

use std::{
    io, mem,
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
    os::fd::AsRawFd as _,
    ptr,
};

/// Datagrams per system call.
pub const BATCH: usize = 64;

/// Reusable buffers for a non-blocking IPv4 socket.
pub struct DatagramBatch {
    /// [`BATCH`] buffers of equal size.
    requests: Vec<u8>,
    replies: [Vec<u8>; BATCH],
    /// Linked to `requests` once. The kernel changes only lengths and flags, and an IPv4 address keeps its length.
    incoming: Headers,
    outgoing: Headers,
}

impl DatagramBatch {
    /// Allocates the buffers. A request longer than `max_request` bytes arrives truncated.
    pub fn new(max_request: usize) -> Self {
        let size = max_request.max(1);
        let mut requests = vec![0; BATCH * size];
        let mut incoming = Headers::new();
        for (i, buffer) in incoming.buffers.iter_mut().enumerate() {
            buffer.iov_base = requests.as_mut_ptr().wrapping_add(i * size).cast();
            buffer.iov_len = size;
        }
        DatagramBatch {
            requests,
            replies: [const { Vec::new() }; BATCH],
            incoming,
            outgoing: Headers::new(),
        }
    }

    /// Calls `answer` for each waiting datagram, sends the replies that are not empty, and returns the number received.
    /// Drops a reply that the kernel refuses, as the network might.
    pub fn serve(
        &mut self,
        socket: &UdpSocket,
        mut answer: impl FnMut(&[u8], SocketAddrV4, &mut Vec<u8>),
    ) -> io::Result<usize> {
        let received = self.receive(socket)?;

        let requests = self.requests.chunks(self.requests.len() / BATCH);
        let mut queued = 0;
        for (i, (request, reply)) in requests.zip(&mut self.replies).take(received).enumerate() {
            let peer = self.incoming.peers[i];
            let from = SocketAddrV4::new(
                Ipv4Addr::from(u32::from_be(peer.sin_addr.s_addr)),
                u16::from_be(peer.sin_port),
            );
            reply.clear();
            answer(&request[..self.incoming.messages[i].msg_len as usize], from, reply);
            if reply.is_empty() {
                continue;
            }

            if received == 1 {
                // Cheaper than sendmmsg(2), which copies a header in and a length out.
                let _ = socket.send_to(reply, from);
            } else {
                self.outgoing.set(queued, peer, reply);
                queued += 1;
            }
        }

        let mut next = 0;
        while next < queued {
            let messages = self.outgoing.messages[next..].as_mut_ptr();
            // SAFETY: the loop above has pointed the first `queued` messages at their replies, which nothing has
            // touched since. The call reads only those from `next` on.
            let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), messages, (queued - next) as _, 0) };
            // The result -1 means that the kernel has refused the first message, so skip that one.
            next += sent.max(1) as usize;
        }
        Ok(received)
    }

    /// Reads the waiting datagrams into `requests`, and returns their number.
    fn receive(&mut self, socket: &UdpSocket) -> io::Result<usize> {
        let messages = self.incoming.messages.as_mut_ptr();
        // SAFETY: `new` has pointed each of the `BATCH` messages at an address and a part of `requests` of its own.
        // Those vectors are never resized, and `&mut self` excludes any other access.
        let received = unsafe { libc::recvmmsg(socket.as_raw_fd(), messages, BATCH as _, 0, ptr::null_mut()) };
        usize::try_from(received).map_err(|_| io::Error::last_os_error())
    }
}

/// [`BATCH`] messages, each pointing to its peer and its buffer. The vectors never grow, so the pointers stay valid.
struct Headers {
    messages: Vec<libc::mmsghdr>,
    peers: Vec<libc::sockaddr_in>,
    buffers: Vec<libc::iovec>,
}

impl Headers {
    fn new() -> Self {
        // SAFETY: `mmsghdr`, `sockaddr_in` and `iovec` hold only integers and raw pointers, for which zero is valid.
        let (message, peer, buffer) = unsafe { mem::zeroed() };
        let mut headers = Headers {
            messages: vec![message; BATCH],
            peers: vec![peer; BATCH],
            buffers: vec![buffer; BATCH],
        };
        for (i, message) in headers.messages.iter_mut().enumerate() {
            let header = &mut message.msg_hdr;
            header.msg_name = headers.peers.as_mut_ptr().wrapping_add(i).cast();
            header.msg_namelen = size_of::<libc::sockaddr_in>() as _;
            header.msg_iov = headers.buffers.as_mut_ptr().wrapping_add(i);
            header.msg_iovlen = 1;
        }
        headers
    }

    /// Points a message at `data`, which must stay in place until the message has been sent.
    fn set(&mut self, index: usize, peer: libc::sockaddr_in, data: &mut [u8]) {
        self.peers[index] = peer;
        self.buffers[index] = libc::iovec {
            iov_base: data.as_mut_ptr().cast(),
            iov_len: data.len(),
        };
    }
}
