//! Copies chosen IP packets from all devices of a namespace (packet(7)). The kernel filters them.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockType, recvfrom, setsockopt, socket, sockopt};

use crate::socket_option;

/// Bytes kept of each packet: enough for TCP in IPv6 in VXLAN in IPv6.
const SNAP: usize = 160;
/// The kernel drops copies that exceed this queue, in bytes.
const QUEUE: usize = 512 << 10;
/// Most packets of one [`Tap::read`].
const BATCH: usize = 2048;

/// A condition on a packet. Offsets count from its IP header. A test past the end rejects the packet.
#[derive(Debug, Clone)]
pub enum Match {
    /// Offset, mask, value.
    Byte(u32, u8, u8),
    /// Offset, value.
    Half(u32, u16),
    /// Offset, value.
    Word(u32, u32),
    All(Vec<Match>),
    Any(Vec<Match>),
}

/// The start of a packet, from its IP header on.
#[derive(Debug)]
pub struct Copied {
    pub ifindex: u32,
    pub outgoing: bool,
    pub bytes: Vec<u8>,
}

/// Sees incoming packets before tc and the firewall, and outgoing ones after them. Closing it blocks for an RCU grace
/// period.
#[derive(Debug)]
pub struct Tap(OwnedFd);

impl Tap {
    /// Opens a tap in the calling thread's namespace.
    pub fn open(filter: &Match) -> io::Result<Tap> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        // Without a protocol the socket receives nothing, so no packet gets ahead of the filter.
        let fd = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        setsockopt(&fd, sockopt::RcvBufForce, &QUEUE).or_else(|_| setsockopt(&fd, sockopt::RcvBuf, &QUEUE))?;
        let mut code = compile(filter).ok_or_else(|| io::Error::other("the packet filter is too long"))?;
        let program = libc::sock_fprog {
            len: code.len() as u16,
            filter: code.as_mut_ptr(),
        };
        socket_option::set(&fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        let all = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: 0,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        // SAFETY: `all` is readable for the size given.
        let bound = unsafe { libc::bind(fd.as_raw_fd(), (&raw const all).cast(), size_of_val(&all) as u32) };
        nix::Error::result(bound)?;
        Ok(Tap(fd))
    }

    /// Takes the queued packets, without waiting.
    pub fn read(&self) -> Vec<Copied> {
        let next = || {
            let mut bytes = vec![0; SNAP];
            let (length, link) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut bytes).ok()?;
            bytes.truncate(length);
            Some((bytes, link))
        };
        let ours = |(bytes, link): (Vec<u8>, Option<LinkAddr>)| {
            let link = link?;
            let ethertype = i32::from(u16::from_be(link.protocol()));
            matches!(ethertype, libc::ETH_P_IP | libc::ETH_P_IPV6).then(|| Copied {
                ifindex: link.ifindex() as u32,
                outgoing: link.pkttype() == libc::PACKET_OUTGOING,
                bytes,
            })
        };
        std::iter::from_fn(next).take(BATCH).filter_map(ours).collect()
    }
}

fn instruction(code: u32, k: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

/// Compiles to classic BPF. Returns `None` if a jump does not fit its 8 bits.
fn compile(filter: &Match) -> Option<Vec<libc::sock_filter>> {
    // Jumps lead forward only, so the program is written from its end.
    let mut code = vec![instruction(libc::BPF_RET, 0), instruction(libc::BPF_RET, SNAP as u32)];
    let start = emit(&mut code, filter, 1, 0)?;
    code.push(instruction(
        libc::BPF_JMP | libc::BPF_JA,
        (code.len() - 1 - start) as u32,
    ));
    code.reverse();
    Some(code)
}

/// Adds code that continues at position `yes` or `no`, and returns the position of its start.
fn emit(code: &mut Vec<libc::sock_filter>, filter: &Match, yes: usize, no: usize) -> Option<usize> {
    let (size, at, mask, value) = match *filter {
        Match::All(ref all) => return all.iter().try_rfold(yes, |next, m| emit(code, m, next, no)),
        Match::Any(ref any) => return any.iter().try_rfold(no, |next, m| emit(code, m, yes, next)),
        Match::Byte(at, mask, value) => (libc::BPF_B, at, Some(mask), value.into()),
        Match::Half(at, value) => (libc::BPF_H, at, None, value.into()),
        Match::Word(at, value) => (libc::BPF_W, at, None, value),
    };
    let next = code.len() - 1;
    code.push(libc::sock_filter {
        jt: u8::try_from(next - yes).ok()?,
        jf: u8::try_from(next - no).ok()?,
        ..instruction(libc::BPF_JMP | libc::BPF_JEQ, value)
    });
    code.extend(mask.map(|mask| instruction(libc::BPF_ALU | libc::BPF_AND, mask.into())));
    code.push(instruction(libc::BPF_LD | libc::BPF_ABS | size, at));
    Some(code.len() - 1)
}
