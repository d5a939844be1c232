//! Captures chosen IP packets on all devices of a namespace (packet(7)), for `netctl trace`.
//!
//! A [`Match`] is compiled to classic BPF, so the kernel does the filtering.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockType, recvfrom, setsockopt, socket, sockopt};

use crate::socket_option;

/// Bytes kept of each packet: enough for TCP in IPv6 in VXLAN in IPv6.
const SNAP_LEN: usize = 160;
/// The kernel drops copies that exceed this queue, in bytes.
const RECEIVE_BUFFER_SIZE: usize = 512 << 10;
/// Most packets of one [`Tap::read`].
const MAX_PACKETS_PER_READ: usize = 2048;

/// A condition on a packet. Offsets count from its IP header. A test past the end rejects the packet.
#[derive(Debug, Clone)]
pub enum Match {
    /// The byte at an offset, under a mask, has a value.
    Byte(u32, u8, u8),
    /// The big-endian 16 bits at an offset have a value.
    Half(u32, u16),
    /// The big-endian 32 bits at an offset have a value.
    Word(u32, u32),
    All(Vec<Match>),
    Any(Vec<Match>),
}

/// The start of a packet, from its IP header on.
#[derive(Debug)]
pub struct CapturedPacket {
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
        setsockopt(&fd, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE)
            .or_else(|_| setsockopt(&fd, sockopt::RcvBuf, &RECEIVE_BUFFER_SIZE))?;

        let mut code = compile(filter).ok_or_else(|| io::Error::other("the packet filter is too long"))?;
        let program = libc::sock_fprog {
            len: code.len() as u16,
            filter: code.as_mut_ptr(),
        };
        socket_option::set(&fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;

        let all_devices = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: 0,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        // SAFETY: `all_devices` is readable for the size given.
        let bound = unsafe {
            libc::bind(
                fd.as_raw_fd(),
                (&raw const all_devices).cast(),
                size_of_val(&all_devices) as u32,
            )
        };
        nix::Error::result(bound)?;
        Ok(Tap(fd))
    }

    /// Takes the queued packets, without waiting.
    pub fn read(&self) -> Vec<CapturedPacket> {
        let mut packets = Vec::new();
        for _ in 0..MAX_PACKETS_PER_READ {
            let mut bytes = vec![0; SNAP_LEN];
            let Ok((length, link)) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut bytes) else {
                break;
            };
            let Some(link) = link else { continue };
            bytes.truncate(length);

            let ethertype = i32::from(u16::from_be(link.protocol()));
            if matches!(ethertype, libc::ETH_P_IP | libc::ETH_P_IPV6) {
                packets.push(CapturedPacket {
                    ifindex: link.ifindex() as u32,
                    outgoing: link.pkttype() == libc::PACKET_OUTGOING,
                    bytes,
                });
            }
        }
        packets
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
    const REJECT: usize = 0;
    const ACCEPT: usize = 1;
    let mut code = vec![
        instruction(libc::BPF_RET, 0),
        instruction(libc::BPF_RET, SNAP_LEN as u32),
    ];
    let start = emit(&mut code, filter, ACCEPT, REJECT)?;
    code.push(instruction(
        libc::BPF_JMP | libc::BPF_JA,
        (code.len() - 1 - start) as u32,
    ));
    code.reverse();
    Some(code)
}

/// Adds the test of `filter` to the reversed program, and returns the position of its start. The test
/// continues at the position `on_match` or `on_mismatch`.
fn emit(code: &mut Vec<libc::sock_filter>, filter: &Match, on_match: usize, on_mismatch: usize) -> Option<usize> {
    let (size, offset, mask, value) = match *filter {
        Match::All(ref all) => {
            return all
                .iter()
                .try_rfold(on_match, |next, part| emit(code, part, next, on_mismatch));
        }
        Match::Any(ref any) => {
            return any
                .iter()
                .try_rfold(on_mismatch, |next, part| emit(code, part, on_match, next));
        }
        Match::Byte(offset, mask, value) => (libc::BPF_B, offset, Some(mask), value.into()),
        Match::Half(offset, value) => (libc::BPF_H, offset, None, value.into()),
        Match::Word(offset, value) => (libc::BPF_W, offset, None, value),
    };

    let next = code.len() - 1;
    code.push(libc::sock_filter {
        jt: u8::try_from(next - on_match).ok()?,
        jf: u8::try_from(next - on_mismatch).ok()?,
        ..instruction(libc::BPF_JMP | libc::BPF_JEQ, value)
    });
    code.extend(mask.map(|mask| instruction(libc::BPF_ALU | libc::BPF_AND, mask.into())));
    code.push(instruction(libc::BPF_LD | libc::BPF_ABS | size, offset));
    Some(code.len() - 1)
}
