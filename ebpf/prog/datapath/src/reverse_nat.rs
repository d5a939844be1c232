//! Reverse entries: how a backend's node translates the replies of a flow, and where it sends them.

use aya_ebpf::helpers::generated::bpf_get_prandom_u32;
use ebpf_abi::{
    C_PORT_REWRITTEN, C_REVERSE_NEW, D_NO_PORT, D_SPOOF_MEMBER, Flow, FwdVal, Mac, REV_PORT, ROUTE_LOCAL, ROUTE_NODE,
    ROUTE_VIP, RevVal,
    flow_state::{CLOSED, NEW, ticks_since},
    options::MASQUERADE,
};

use crate::{
    arguments,
    budget::Account,
    clock::now,
    counters::count,
    flow_counters,
    maps::{FORWARD, REVERSE, Scratch, scratch},
    options,
    parse::{Packet, TCP, same},
    probation, reverse_entry,
    routes::{in_pools, route_of},
    skb::same_mac,
};

const BPF_NOEXIST: u64 = 1;
/// Idle ticks after which a flow that is not established yields its port to one that finds no other.
const TCP_YIELDS: u32 = 3;
const UDP_YIELDS: u32 = 30;
/// Ports tried for a client whose own is taken.
const PORT_TRIES: u32 = 16;

/// Where the client of a flow is.
#[repr(C)]
pub(crate) struct Client {
    /// Ingress node; 0: this one.
    pub(crate) vtep: u32,
    /// Its veth, when it is a task of this node.
    pub(crate) ifindex: u32,
    /// Source MAC of its packets.
    pub(crate) mac: Mac,
    /// `REV_*` and [`MASQUERADE`].
    pub(crate) flags: u16,
}

/// Whether `r` is the reverse entry of `p`'s flow.
#[inline(always)]
fn is_of(r: &RevVal, p: &Packet, vtep: u32) -> bool {
    same(&r.oaddr, &p.flow.daddr) && r.oport == p.flow.dport && r.vtep == vtep && r.cport == p.flow.sport
}

/// Records the reverse entry of `p` under the reply flow `back`. Sets the destination of `back` to the client that the
/// backend will see. On false, the caller must drop the packet; the drop is already counted.
#[inline(always)]
pub(crate) fn remember(p: &Packet, back: &mut Flow, c: &Client) -> bool {
    if let Some(r) = REVERSE.get(back)
        && is_of(r, p, c.vtep)
        && reverse_entry::on_request(r, p, back, c.flags)
    {
        // A node that has joined anew, or a task's successor, may use the same address and port.
        if r.ifindex != c.ifindex || !same_mac(&r.cmac, &c.mac) {
            (r.ifindex, r.cmac) = (c.ifindex, c.mac);
        }
        return true;
    }
    let (Some(s), Some(arguments)) = (scratch(), arguments::get()) else {
        return false;
    };
    describe(p, back, c, s);
    arguments.packet = *p;
    let recorded = record_reverse() != 0;
    (back.daddr, back.dport) = (s.back.daddr, s.back.dport);
    recorded
}

/// Records the flow in the scratch, and returns 0 on failure. The steps are siblings, to save stack.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_reverse() -> u32 {
    let (Some(s), Some(arguments)) = (scratch(), arguments::get()) else {
        return 0;
    };
    let seen = s.back.daddr;
    let mut step = rewritten(&arguments.packet, s);
    if step == Step::Unknown {
        (s.back.daddr, s.back.dport) = (seen, s.way.cport);
        step = claim_port(s);
    }
    if step == Step::Free {
        step = insert(s);
        probation::admit(&s.back, Account::reverse(s.back.net_proto));
    }
    u32::from(step == Step::Recorded)
}

/// How far a flow without an entry under its original port has come.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq)]
enum Step {
    Unknown,
    /// It may take the key `Scratch::back`.
    Free,
    Recorded,
    Dropped,
}

/// Writes the flow's keys and its entry to the scratch.
#[inline(never)]
fn describe(p: &Packet, back: &Flow, c: &Client, s: &mut Scratch) {
    s.way = RevVal {
        oaddr: p.flow.daddr,
        caddr: p.flow.saddr,
        oport: p.flow.dport,
        cport: p.flow.sport,
        vtep: c.vtep,
        ifindex: c.ifindex,
        ts: now(),
        cmac: c.mac,
        flags: c.flags,
    };
    s.way.set_state(NEW);
    s.back = *back;
    s.arrived.flow = p.flow;
    s.arrived.vtep = c.vtep;
    if c.flags & MASQUERADE != 0 && is_inside(&s.arrived.flow, back.net_proto >> 8) {
        s.way.flags &= !MASQUERADE;
    }
}

/// Whether the client is the ingress node itself, or a task on the backend's network.
#[inline(always)]
fn is_inside(f: &Flow, vni: u32) -> bool {
    let loopback = f.daddr.is_v4() && u32::from_be(f.daddr.w[3]) >> 24 == 127;
    loopback || same(&f.saddr, &f.daddr) || route_of(vni, &f.saddr).is_some()
}

/// Continues a flow that already has another port.
#[inline(never)]
fn rewritten(p: &Packet, s: &mut Scratch) -> Step {
    let Some(f) = FORWARD.get(&s.arrived) else {
        return Step::Unknown;
    };
    f.ts = s.way.ts;
    s.back.dport = f.sport;
    if f.pad & MASQUERADE != 0 {
        s.back.daddr = s.way.oaddr;
    }
    if let Some(r) = REVERSE.get(&s.back) {
        let own = is_of(r, p, s.way.vtep) && same(&r.caddr, &s.way.caddr);
        if own && reverse_entry::on_request(r, p, &s.back, s.way.flags) {
            (r.ifindex, r.cmac) = (s.way.ifindex, s.way.cmac);
            return Step::Recorded;
        }
    } else if (f.pad ^ s.way.flags) & MASQUERADE == 0 {
        s.way.flags |= REV_PORT;
        return Step::Free;
    }
    // Another flow holds that port by now, or `--source-ip` has changed.
    FORWARD.remove(&s.arrived);
    Step::Unknown
}

/// Finds the client port that the backend will see.
#[inline(never)]
fn claim_port(s: &mut Scratch) -> Step {
    if s.way.vtep != 0 && !admitted(&s.arrived.flow, s.back.net_proto >> 8, s.way.vtep) {
        count(D_SPOOF_MEMBER);
        return Step::Dropped;
    }
    if s.way.flags & MASQUERADE != 0 {
        s.back.daddr = s.way.oaddr;
    } else if vacate(&s.back, false) {
        return Step::Free;
    }
    s.way.flags |= REV_PORT;
    // Prefer an unused port, since the backend may still hold a closed connection on another.
    if (0..PORT_TRIES).any(|n| draw_port(s) || (n >= PORT_TRIES / 2 && vacate(&s.back, true))) {
        count(C_PORT_REWRITTEN);
        return Step::Free;
    }
    no_port(s)
}

/// Puts a random port into `s.back`, and returns whether it is unused.
#[inline(never)]
fn draw_port(s: &mut Scratch) -> bool {
    // SAFETY: no arguments.
    let random = unsafe { bpf_get_prandom_u32() };
    // A backend might give well-known ports a meaning. Under a node's address, the ephemeral ports are that node's own.
    let port = if s.way.flags & MASQUERADE != 0 {
        1024 + random % (0x8000 - 1024)
    } else {
        0x8000 | random
    };
    s.back.dport = (port as u16).to_be();
    REVERSE.get(&s.back).is_none()
}

/// Frees the key `back`, unless another flow still needs it.
#[inline(never)]
fn vacate(back: &Flow, scarce: bool) -> bool {
    let Some(r) = REVERSE.get(back) else { return true };
    let idle = ticks_since(r.ts, now());
    let yields = if back.net_proto & 0xff == TCP {
        TCP_YIELDS
    } else {
        UDP_YIELDS
    };
    let free = (scarce && r.state() & (NEW | CLOSED) != 0 && idle >= yields)
        || options::expired(back.net_proto, r.state(), idle);
    if free {
        reverse_entry::remove(back, r);
    }
    free
}

#[inline(never)]
fn insert(s: &Scratch) -> Step {
    let rewritten = s.way.flags & REV_PORT != 0;
    // Another CPU may have drawn the same port.
    if !REVERSE.insert(&s.back, &s.way, if rewritten { BPF_NOEXIST } else { 0 }) {
        return no_port(s);
    }
    count(C_REVERSE_NEW);
    if rewritten {
        let port = FwdVal {
            ts: s.way.ts,
            sport: s.back.dport,
            pad: s.way.flags & MASQUERADE,
        };
        FORWARD.insert(&s.arrived, &port, 0);
    }
    Step::Recorded
}

#[inline(always)]
fn no_port(s: &Scratch) -> Step {
    count(D_NO_PORT);
    flow_counters::backend_drop(&s.back.saddr, D_NO_PORT);
    Step::Dropped
}

/// Whether a tunnelled packet may open a flow to a local backend (docs/design/contracts.md, "On the wire"). A source
/// inside the network must belong to the sending node. Any other source may not use a VIP.
#[inline(never)]
fn admitted(f: &Flow, vni: u32, vtep: u32) -> bool {
    if let Some(r) = route_of(vni, &f.saddr) {
        return r.kind == ROUTE_NODE && r.vtep == vtep;
    }
    match route_of(vni, &f.daddr) {
        // An IPVS node has already translated it. Treat it as a published port, like the last arm.
        Some(r) if r.kind == ROUTE_LOCAL => true,
        Some(r) => r.kind != ROUTE_VIP && !in_pools(&f.saddr),
        None => true,
    }
}
