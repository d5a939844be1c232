//! Receives and answers many UDP datagrams with one system call each: recvmmsg(2) and sendmmsg(2).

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
}

impl DatagramBatch {
    /// Longer requests than `max_request` bytes arrive truncated.
    pub fn new(max_request: usize) -> Self {
        DatagramBatch {
            requests: vec![0; BATCH * max_request.max(1)],
            replies: [const { Vec::new() }; BATCH],
        }
    }

    /// Calls `answer` for each waiting datagram, sends the replies that are not empty, and returns the number received.
    /// Drops a reply that the kernel refuses, as the network might.
    pub fn serve(
        &mut self,
        socket: &UdpSocket,
        mut answer: impl FnMut(&[u8], SocketAddrV4, &mut Vec<u8>),
    ) -> io::Result<usize> {
        let size = self.requests.len() / BATCH;
        let mut headers = Headers::new();
        for (buffer, request) in headers.buffers.iter_mut().zip(self.requests.chunks_mut(size)) {
            *buffer = iovec(request);
        }
        let messages = headers.link(0..BATCH);
        // SAFETY: each of the messages points to a writable address and buffer of the stated size.
        let received = unsafe { libc::recvmmsg(socket.as_raw_fd(), messages, BATCH as _, 0, ptr::null_mut()) };
        let received = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;

        let mut replies = 0;
        for (i, (request, reply)) in self
            .requests
            .chunks(size)
            .zip(&mut self.replies)
            .take(received)
            .enumerate()
        {
            let peer = headers.peers[i];
            let from = SocketAddrV4::new(
                Ipv4Addr::from(u32::from_be(peer.sin_addr.s_addr)),
                u16::from_be(peer.sin_port),
            );
            reply.clear();
            answer(&request[..headers.messages[i].msg_len as usize], from, reply);
            if !reply.is_empty() {
                (headers.peers[replies], headers.buffers[replies]) = (peer, iovec(reply));
                replies += 1;
            }
        }
        let mut next = 0;
        while next < replies {
            let messages = headers.link(next..replies);
            // SAFETY: each of the messages points to an address and a reply, which have not moved since.
            let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), messages, (replies - next) as _, 0) };
            next += sent.max(1) as usize;
        }
        Ok(received)
    }
}

struct Headers {
    messages: [libc::mmsghdr; BATCH],
    peers: [libc::sockaddr_in; BATCH],
    buffers: [libc::iovec; BATCH],
}

impl Headers {
    fn new() -> Self {
        // SAFETY: all fields are integers or raw pointers.
        unsafe { mem::zeroed() }
    }

    /// Points these messages to their peers and buffers, and returns the first.
    fn link(&mut self, range: std::ops::Range<usize>) -> *mut libc::mmsghdr {
        for i in range.clone() {
            let header = &mut self.messages[i].msg_hdr;
            header.msg_name = (&raw mut self.peers[i]).cast();
            header.msg_namelen = size_of::<libc::sockaddr_in>() as _;
            header.msg_iov = &raw mut self.buffers[i];
            header.msg_iovlen = 1;
        }
        self.messages[range].as_mut_ptr()
    }
}

fn iovec(buffer: &mut [u8]) -> libc::iovec {
    libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    }
}
