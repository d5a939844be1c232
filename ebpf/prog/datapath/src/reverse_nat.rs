//! Creates reverse entries, which say how to translate a flow's replies back and where to send them.
//!
//! [`crate::deliver`] calls [`track_request`] for each request that this node translates. The entry's key in the map
//! `reverse` is the flow of the backend's replies. Two flows can collide on that key, for example if one client port
//! connects through two nodes. The later flow then gets another client port, as every masqueraded flow does, and the
//! map `forward` remembers that port. See docs/design/datapaths.md, "Colliding flows".
//!
//! A *vtep* is a node's tunnel address. The steps pass their data in the per-CPU [`Scratch`].

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_get_prandom_u32};
use ebpf_abi::{
    C_PORT_REWRITTEN, C_REVERSE_NEW, D_NO_PORT, D_NOT_ALLOWED, D_SPOOF_MEMBER, Flow, FwdVal, Mac, REV_HAIRPIN,
    REV_HOST, REV_PORT, ROUTE_LOCAL, ROUTE_NODE, ROUTE_VIP, RevVal, SvcKey, TARGET_EARLY, TargetKey,
    client_ports::REV_DIRECT,
    flow_state::{CLOSED, NEW, ticks_since},
    multicast::is_endpoint_link_local,
    options::MASQUERADE,
};
use packet::field;

use crate::{
    arguments,
    budget::Account,
    client_checks,
    clock::now,
    counters::count,
    direct_flows, flow_counters, gateway_maps, kept_ports,
    maps::{FORWARD, REVERSE, SERVICES, TARGETS, config},
    options,
    parse::{Packet, TCP, UDP, same_addr},
    probation, proxy_ports,
    reverse_entry::{self, is_entry_of},
    routes::{in_pools, route_of},
    scratch::{self, Scratch, scratch},
    skb::{Skb, same_mac},
};

const BPF_NOEXIST: u64 = 1;
/// Idle ticks after which a flow that is not established yields its port to one that finds no other.
const TCP_YIELD_TICKS: u32 = 3;
const UDP_YIELD_TICKS: u32 = 30;
/// Ports tried for a client whose own is taken.
const PORT_TRIES: u32 = 16;
const FIRST_UNPRIVILEGED_PORT: u32 = 1024;
const FIRST_EPHEMERAL_PORT: u32 = 0x8000;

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

/// Records the reverse entry of `packet` under the reply flow `reply_flow`. Sets the destination of `reply_flow`
/// to the client that the backend will see, and its source port to the one at which the connection began
/// ([`kept_ports`]). On false, the caller must drop the packet; the drop is already counted.
#[inline(always)]
pub(crate) fn track_request(skb: Skb, packet: &Packet, reply_flow: &mut Flow, client: &Client) -> bool {
    // A SYN may find the entry of an earlier connection, so it is checked here. `check_client` has the other protocols.
    if packet.syn && client.vtep != 0 && client_checks::refuses(&packet.flow, &reply_flow.saddr, &client.mac) {
        count(D_NOT_ALLOWED);
        return false;
    }

    if let Some(entry) = REVERSE.get(reply_flow)
        && is_entry_of(entry, packet, client.vtep)
        && reverse_entry::on_request(entry, packet, reply_flow, client.flags)
    {
        // SAFETY: a reference is readable. Without the volatile read, the compiler carries a packed copy of the MAC
        // across the lookup, and every packet pays for spilling and unpacking it.
        let mac = client
            .mac
            .each_ref()
            .map(|part| unsafe { core::ptr::read_volatile(part) });
        // A node that has joined anew, or a task's successor, may use the same address and port.
        if entry.get().ifindex != client.ifindex || !same_mac(&entry.get().cmac, &mac) {
            field!(entry.ifindex).set(client.ifindex);
            field!(entry.cmac).set(mac);
        }
        return true;
    }

    if !prepare_entry(packet, reply_flow, client) || record_reverse(skb.raw()) == 0 {
        return false;
    }
    // SAFETY: both steps have returned.
    let Some(scratch) = (unsafe { scratch() }) else {
        return false;
    };
    reply_flow.daddr = scratch.reply_flow.daddr;
    reply_flow.sport = scratch.reply_flow.sport;
    reply_flow.dport = scratch.reply_flow.dport;
    true
}

/// Creates the entry that the scratch describes, and returns 0 on failure. The steps do not call each other,
/// so that their stack frames do not add up.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn record_reverse(context: *mut __sk_buff) -> u32 {
    // SAFETY: this is a global function, and nothing that it calls borrows the scratch.
    let (Some(scratch), Some(arguments)) = (unsafe { (scratch(), arguments::get()) }) else {
        return 0;
    };

    let visible_client = scratch.reply_flow.daddr;
    let mut step = resume_rewritten_flow(&arguments.packet, scratch);
    if step == Step::Recorded {
        return 1;
    }
    let may_be_open = !arguments.packet.syn && arguments.packet.proto() != UDP;
    if may_be_open && kept_ports::resume_at_dialed_port(Skb::new(context), &arguments.packet, scratch) {
        return 1;
    }

    // The search at the dialed port reads this record too, so it is removed only after that search.
    if step == Step::Outdated {
        FORWARD.remove(&scratch.arrived);
        step = Step::Unknown;
    }
    if step == Step::Unknown {
        (scratch.reply_flow.daddr, scratch.reply_flow.dport) = (visible_client, scratch.reverse.cport);
        step = recover_preferred_port(&arguments.packet, scratch);
    }
    if step == Step::Unknown {
        step = match check_client(scratch) {
            ClientCheck::Refused => Step::Dropped,
            check => {
                let must_move = check == ClientCheck::MustMove || is_from_host_to_local_task(scratch);
                claim_port(scratch, must_move)
            }
        };
    }
    if step == Step::Free {
        step = insert_entry(scratch);
        probation::admit(&scratch.reply_flow, Account::reverse(scratch.reply_flow.net_proto));
    }
    u32::from(step == Step::Recorded)
}

/// How far a flow without an entry under its original port has come.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// It has no port yet.
    Unknown,
    /// It may take the key `Scratch::reply_flow`.
    Free,
    /// Its record in `forward` names a port that it cannot use.
    Outdated,
    Recorded,
    Dropped,
}

/// Writes the flow's keys and its entry to the scratch, and the packet to the [`arguments`]. Returns false on failure.
#[inline(never)]
fn prepare_entry(packet: &Packet, reply_flow: &Flow, client: &Client) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return false;
    };
    describe_flow(packet, client, scratch);
    scratch.reply_flow = *reply_flow;
    if client.flags & MASQUERADE != 0 && is_internal_client(&scratch.arrived.flow, reply_flow.vni()) {
        scratch.reverse.flags &= !MASQUERADE;
    }
    arguments::set_packet(packet).is_some()
}

/// Writes the flow's entry, and its key in `forward`, to the scratch.
#[inline(always)]
pub(crate) fn describe_flow(packet: &Packet, client: &Client, scratch: &mut Scratch) {
    scratch.reverse = RevVal {
        oaddr: packet.flow.daddr,
        caddr: packet.flow.saddr,
        oport: packet.flow.dport,
        cport: packet.flow.sport,
        vtep: client.vtep,
        ifindex: client.ifindex,
        ts: now(),
        cmac: client.mac,
        flags: client.flags,
    };
    scratch.reverse.set_state(NEW);

    scratch.arrived.flow = packet.flow;
    scratch.arrived.vtep = client.vtep;
}

/// Whether the client is the ingress node itself or a task on the backend's network, or has called a VIP. Only the
/// other clients of a published port are masqueraded.
#[inline(always)]
fn is_internal_client(flow: &Flow, vni: u32) -> bool {
    let loopback = flow.daddr.is_v4() && u32::from_be(flow.daddr.w[3]) >> 24 == 127;
    loopback
        || same_addr(&flow.saddr, &flow.daddr)
        || route_of(vni, &flow.saddr).is_some()
        // The HTTPS proxy and the clients behind a gateway call a VIP from outside its network. With the VIP as their
        // source, policy would take them for the task itself.
        || proxy_ports::is_overlay_address(&flow.daddr)
}

/// Continues a flow that already has another port.
#[inline(never)]
fn resume_rewritten_flow(packet: &Packet, scratch: &mut Scratch) -> Step {
    let Some(rewrite) = FORWARD.get(&scratch.arrived) else {
        return Step::Unknown;
    };
    field!(rewrite.ts).set(scratch.reverse.ts);
    scratch.reply_flow.dport = rewrite.get().sport;
    if rewrite.get().pad & MASQUERADE != 0 {
        scratch.reply_flow.daddr = scratch.reverse.oaddr;
    }

    if let Some(entry) = REVERSE.get(&scratch.reply_flow) {
        let is_same_flow =
            is_entry_of(entry, packet, scratch.reverse.vtep) && same_addr(&entry.get().caddr, &scratch.reverse.caddr);
        if is_same_flow && reverse_entry::on_request(entry, packet, &scratch.reply_flow, scratch.reverse.flags) {
            field!(entry.ifindex).set(scratch.reverse.ifindex);
            field!(entry.cmac).set(scratch.reverse.cmac);
            return Step::Recorded;
        }
    } else if (rewrite.get().pad ^ scratch.reverse.flags) & MASQUERADE == 0 {
        scratch.reverse.flags |= REV_PORT;
        return Step::Free;
    }

    // Another flow holds that port by now, or `--source-ip` has changed.
    Step::Outdated
}

/// The port that the flow gets if it cannot keep its own.
#[inline(always)]
fn preferred_port_of(entry: &RevVal) -> u16 {
    reverse_entry::preferred_client_port(entry.cport, &entry.oaddr, entry.oport, entry.vtep)
}

/// Continues a flow at its preferred port, after many short flows have evicted its entry from `forward`.
#[inline(never)]
fn recover_preferred_port(packet: &Packet, scratch: &mut Scratch) -> Step {
    if packet.syn || scratch.reverse.flags & MASQUERADE != 0 {
        return Step::Unknown;
    }

    scratch.reply_flow.dport = preferred_port_of(&scratch.reverse);
    if let Some(entry) = REVERSE.get(&scratch.reply_flow)
        && is_entry_of(entry, packet, scratch.reverse.vtep)
        && same_addr(&entry.get().caddr, &scratch.reverse.caddr)
    {
        field!(entry.ts).set(scratch.reverse.ts);
        remember_port(scratch);
        return Step::Recorded;
    }
    scratch.reply_flow.dport = scratch.reverse.cport;
    Step::Unknown
}

/// Whether a flow of this host leads to one of its own tasks, through any node.
///
/// The host also reaches these tasks by its routes, where no program sees it. So such a flow leaves its port free for
/// a direct one, unless the port is privileged, which a backend may require.
#[inline(never)]
fn is_from_host_to_local_task(scratch: &Scratch) -> bool {
    let client = &scratch.reverse.caddr;
    let is_host = if scratch.reverse.vtep == 0 {
        scratch.reverse.flags & REV_HOST != 0
    } else if client.is_v4() {
        config().is_some_and(|cfg| client.w[3] == cfg.vtep)
    } else {
        // The maps name the host's IPv6 addresses only as those of published ports.
        let port = find_published_port(scratch);
        let port_at_client = SvcKey {
            addr: *client,
            vni: 0,
            port,
            proto: scratch.reply_flow.proto() as u16,
        };
        SERVICES.get_ptr(&port_at_client).is_some()
    };

    is_host
        && u32::from(u16::from_be(scratch.reverse.cport)) >= FIRST_UNPRIVILEGED_PORT
        && route_of(scratch.reply_flow.vni(), &scratch.reply_flow.saddr).is_some_and(|route| route.kind == ROUTE_LOCAL)
}

/// A published port that leads to the flow's target. An IPVS node has already replaced the one that the client used.
#[inline(always)]
fn find_published_port(scratch: &Scratch) -> u16 {
    let entry = &scratch.reverse;
    if !same_addr(&entry.oaddr, &scratch.reply_flow.saddr) {
        return entry.oport;
    }

    let key = TargetKey {
        addr: entry.oaddr,
        vni: scratch.reply_flow.vni(),
        port: entry.oport,
        proto: scratch.reply_flow.proto() as u16 | TARGET_EARLY,
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    TARGETS
        .get_ptr(&key)
        .map_or(entry.oport, |target| unsafe { (*target).tport })
}

/// Whether a direct flow has the key `reply_flow`.
#[inline(always)]
fn is_held_by_direct_flow(reply_flow: &Flow) -> bool {
    // The callers have borrowed the scratch, so the global function gets a copy of the key.
    scratch::wanted_key().is_some_and(|key| {
        key.set(*reply_flow);
        direct_flow_has_wanted_key() != 0
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn direct_flow_has_wanted_key() -> u32 {
    // SAFETY: only the caller writes the key.
    let key = scratch::wanted_key().map(|key| unsafe { &*key.as_ptr() });
    key.is_some_and(direct_flows::occupies).into()
}

#[repr(u32)]
#[derive(Clone, Copy, PartialEq)]
enum ClientCheck {
    Admitted,
    /// The client is behind a gateway. Its direct flows leave no record, so this one leaves its port free for them.
    MustMove,
    /// The source is forged or not allowed. The drop is already counted.
    Refused,
}

/// Whether a new flow from another node comes from another network, and goes to a port that the HTTPS proxy may reach.
#[inline(always)]
fn is_from_proxy(scratch: &Scratch) -> bool {
    let flow = &scratch.arrived.flow;
    let reply = &scratch.reply_flow;
    // A source in the backend's own network must belong to the sending node, which `may_open_flow` has checked.
    route_of(reply.vni(), &flow.saddr).is_none() && proxy_ports::admits(flow, &reply.saddr, reply.sport)
}

/// Checks the source of a new flow.
#[inline(always)]
fn check_client(scratch: &Scratch) -> ClientCheck {
    let flow = &scratch.arrived.flow;
    let entry = &scratch.reverse;
    if entry.vtep == 0 {
        if entry.ifindex == 0 || gateway_maps::find_client(flow).is_none() {
            return ClientCheck::Admitted;
        }
    } else if flow.proto() != TCP && client_checks::refuses(flow, &scratch.reply_flow.saddr, &entry.cmac) {
        count(D_NOT_ALLOWED);
        return ClientCheck::Refused;
    } else if may_open_flow(flow, scratch.reply_flow.vni(), entry.vtep) || is_from_proxy(scratch) {
        return ClientCheck::Admitted;
    } else if !gateway_maps::admits_flow_to_vip(flow, scratch.reply_flow.vni(), &entry.cmac) {
        count(D_SPOOF_MEMBER);
        return ClientCheck::Refused;
    }

    if u32::from(u16::from_be(entry.cport)) < FIRST_UNPRIVILEGED_PORT {
        ClientCheck::Admitted
    } else {
        ClientCheck::MustMove
    }
}

/// Finds the client port that the backend will see.
#[inline(never)]
fn claim_port(scratch: &mut Scratch, must_move: bool) -> Step {
    if scratch.reverse.flags & MASQUERADE != 0 {
        scratch.reply_flow.daddr = scratch.reverse.oaddr;
    } else {
        let may_keep_port = !must_move && scratch.reverse.flags & REV_DIRECT == 0 && !is_own_reply(scratch);
        if may_keep_port && !is_held_by_direct_flow(&scratch.reply_flow) && try_free_key(&scratch.reply_flow, false) {
            return Step::Free;
        }

        scratch.reply_flow.dport = preferred_port_of(&scratch.reverse);
        remove_predecessor(scratch);
        if !is_held_by_direct_flow(&scratch.reply_flow) && try_free_key(&scratch.reply_flow, false) {
            scratch.reverse.flags |= REV_PORT;
            count(C_PORT_REWRITTEN);
            return Step::Free;
        }
    }

    scratch.reverse.flags |= REV_PORT;
    // Prefer an unused port, since the backend may still hold a closed connection on another.
    if (0..PORT_TRIES).any(|attempt| {
        (draw_random_port(scratch, must_move) || (attempt >= PORT_TRIES / 2 && try_free_key(&scratch.reply_flow, true)))
            && !is_held_by_direct_flow(&scratch.reply_flow)
    }) {
        count(C_PORT_REWRITTEN);
        return Step::Free;
    }
    drop_without_port(scratch)
}

/// Whether later requests would pass as replies: a task has reached itself, and all of the flow's ports are equal.
#[inline(always)]
fn is_own_reply(scratch: &Scratch) -> bool {
    let reply = &scratch.reply_flow;
    scratch.reverse.flags & REV_HAIRPIN != 0 && reply.sport == reply.dport && reply.dport == scratch.reverse.oport
}

/// Removes the entry under `scratch.reply_flow` if it is from an earlier connection with this flow's ends.
#[inline(never)]
fn remove_predecessor(scratch: &Scratch) {
    // SAFETY: this runs within the global function `record_reverse`.
    if let (Some(entry), Some(arguments)) = (REVERSE.get(&scratch.reply_flow), unsafe { arguments::get() })
        && is_entry_of(entry, &arguments.packet, scratch.reverse.vtep)
        && same_addr(&entry.get().caddr, &scratch.reverse.caddr)
    {
        REVERSE.remove(&scratch.reply_flow);
    }
}

/// Puts a random port into `scratch.reply_flow`, and returns whether it is unused.
#[inline(never)]
fn draw_random_port(scratch: &mut Scratch, must_move: bool) -> bool {
    // SAFETY: the helper takes no arguments, and has no preconditions.
    let random = unsafe { bpf_get_prandom_u32() };
    // A backend might give well-known ports a meaning. Under a node's address, the ephemeral ports are that node's own.
    let port = if must_move || scratch.reverse.flags & MASQUERADE != 0 {
        FIRST_UNPRIVILEGED_PORT + random % (FIRST_EPHEMERAL_PORT - FIRST_UNPRIVILEGED_PORT)
    } else {
        FIRST_EPHEMERAL_PORT | random
    };
    scratch.reply_flow.dport = (port as u16).to_be();
    REVERSE.get(&scratch.reply_flow).is_none()
}

/// Frees the key `reply_flow`, unless another flow still needs it. Returns whether the key is free.
#[inline(never)]
fn try_free_key(reply_flow: &Flow, ports_are_scarce: bool) -> bool {
    let Some(entry) = REVERSE.get(reply_flow) else {
        return true;
    };
    let idle = ticks_since(entry.get().ts, now());
    let yield_ticks = if reply_flow.proto() == TCP {
        TCP_YIELD_TICKS
    } else {
        UDP_YIELD_TICKS
    };

    let free = (ports_are_scarce && entry.get().state() & (NEW | CLOSED) != 0 && idle >= yield_ticks)
        || options::has_expired(reply_flow.net_proto, entry.get().state(), idle);
    if free {
        reverse_entry::remove(reply_flow, entry);
    }
    free
}

/// Writes the prepared entry to `reverse`, and a rewritten port to `forward`.
#[inline(never)]
fn insert_entry(scratch: &Scratch) -> Step {
    let rewritten = scratch.reverse.flags & REV_PORT != 0;
    // Another CPU may have drawn the same port.
    if !REVERSE.insert(
        &scratch.reply_flow,
        &scratch.reverse,
        if rewritten { BPF_NOEXIST } else { 0 },
    ) {
        return drop_without_port(scratch);
    }
    count(C_REVERSE_NEW);

    if rewritten {
        remember_port(scratch);
    }
    Step::Recorded
}

#[inline(always)]
fn remember_port(scratch: &Scratch) {
    let port = FwdVal {
        ts: scratch.reverse.ts,
        sport: scratch.reply_flow.dport,
        pad: scratch.reverse.flags & MASQUERADE,
    };
    FORWARD.insert(&scratch.arrived, &port, 0);
}

#[inline(always)]
fn drop_without_port(scratch: &Scratch) -> Step {
    count(D_NO_PORT);
    flow_counters::backend_drop(&scratch.reply_flow.saddr, D_NO_PORT);
    Step::Dropped
}

/// Whether a tunnelled packet may open a flow to a local backend (docs/design/contracts.md, "On the wire"). A source
/// inside the network must belong to the sending node. Any other source may not use a VIP.
#[inline(never)]
fn may_open_flow(flow: &Flow, vni: u32, vtep: u32) -> bool {
    if is_endpoint_link_local(&flow.saddr.w) {
        return false;
    }
    if let Some(route) = route_of(vni, &flow.saddr) {
        return route.kind == ROUTE_NODE && route.vtep == vtep;
    }
    match route_of(vni, &flow.daddr) {
        // An IPVS node has already translated it. Treat it as a published port, like the last arm.
        Some(route) if route.kind == ROUTE_LOCAL => true,
        Some(route) => route.kind != ROUTE_VIP && !in_pools(&flow.saddr),
        None => true,
    }
}
