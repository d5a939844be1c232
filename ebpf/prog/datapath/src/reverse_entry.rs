//! The life of an entry in `reverse`: its state, its time, its removal.

use ebpf_abi::{
    Flow, REV_PORT, RevVal,
    flow_state::{CLOSED, NEW, ticks_since},
    options::MASQUERADE,
};

use crate::{
    budget::{self, Account},
    clock::now,
    maps::{FORWARD, REVERSE, scratch},
    options,
    parse::{Packet, RST, TCP},
};

/// Records a client's packet in the entry `r` under the key `back`. If the packet begins a new flow, and `flags` differ
/// in [`MASQUERADE`], removes the entry and returns false.
#[inline(always)]
pub(crate) fn on_request(r: &mut RevVal, p: &Packet, back: &Flow, flags: u16) -> bool {
    let unchanged = r.ts ^ now() | r.state() & NEW | u32::from(p.syn) | u32::from(p.ends) == 0;
    unchanged || advance(r, p, back, flags)
}

#[inline(never)]
fn advance(r: &mut RevVal, p: &Packet, back: &Flow, flags: u16) -> bool {
    let (now, net_proto) = (now(), back.net_proto);
    if (r.flags ^ flags) & MASQUERADE != 0
        && (p.syn || p.proto() != TCP && options::expired(net_proto, r.state(), ticks_since(r.ts, now)))
    {
        REVERSE.remove(back);
        return false;
    }
    r.ts = now;
    if p.syn {
        r.set_state(r.state() & !CLOSED);
    } else if p.ends & RST != 0 {
        // A client's FIN does not count, since the backend may go on sending.
        close(r, net_proto);
    } else if !p.later {
        r.set_state(r.state() & !NEW);
    }
    true
}

/// Records a backend's packet. Returns whether it changed the entry.
#[inline(always)]
pub(crate) fn on_reply(r: &mut RevVal, p: &Packet) -> bool {
    let now = now();
    let is_later = r.ts != now;
    if is_later {
        r.ts = now;
    }
    if p.ends != 0 {
        close(r, p.flow.net_proto);
    }
    is_later || p.ends != 0
}

#[inline(always)]
fn close(r: &mut RevVal, net_proto: u32) {
    r.set_state(budget::refund(Account::reverse(net_proto), r.state()) | CLOSED);
}

/// Removes the entry `r` under the key `back`, with its entry in `forward`.
#[inline(never)]
pub(crate) fn remove(back: &Flow, r: &RevVal) {
    if r.flags & REV_PORT != 0
        && let Some(s) = scratch()
    {
        let key = &mut s.removed;
        key.flow.saddr = r.caddr;
        key.flow.daddr = r.oaddr;
        (key.flow.sport, key.flow.dport, key.vtep) = (r.cport, r.oport, r.vtep);
        // A flow to one of this node's published ports arrived without a network.
        for net_proto in [back.net_proto, back.net_proto & 0xff] {
            key.flow.net_proto = net_proto;
            if FORWARD.get(key).is_some_and(|f| f.sport == back.dport) {
                FORWARD.remove(key);
            }
        }
    }
    REVERSE.remove(back);
}

/// Handles a packet that goes straight to a task. Its port may have reached that task through a service before.
#[inline(always)]
pub(crate) fn on_direct(p: &Packet) {
    if p.syn || p.proto() != TCP {
        forget(&p.flow);
    }
}

#[inline(never)]
fn forget(f: &Flow) {
    let back = Flow {
        saddr: f.daddr,
        daddr: f.saddr,
        sport: f.dport,
        dport: f.sport,
        net_proto: f.net_proto,
    };
    // Unlike a removal, a lookup takes no lock.
    if REVERSE.get(&back).is_some() {
        REVERSE.remove(&back);
    }
}
