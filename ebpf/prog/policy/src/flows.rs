//! Connection tracking for the policy firewall: remembers who has opened each flow, so that replies need no
//! rule.
//!
//! A flow starts in the map `transient`, and is promoted to `streams` (TCP) or `datagrams` once it is
//! established. netd raises the *generation* at each change of policy, and a flow is checked again at its
//! next packet. The *guard* is the endpoint's configuration, with a *mode* (off, audit or enforce) for each
//! direction.

use ebpf_abi::{
    ipvs::FlowKey,
    policy::{DATAGRAM_IDLE, ENFORCE, Flow, Guard, OFF, OUT, probe, state},
};
use packet::{
    ACK, FIN, RST, SYN, TCP, UDP, field,
    map_entry::{Entries as _, Entry},
};

use crate::{
    calls::admit_call,
    groups::answers_group,
    maps::{Current, DATAGRAMS, STATE, STREAMS, TRANSIENT, current, generation, now},
    probes,
    rules::{Count, has_rule},
};

/// The error of a full map.
const E2BIG: i32 = -7;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pass = 0,
    Drop = 1,
    /// Deny the packet, and answer the task with a reset or an ICMP error.
    Refuse = 2,
    /// The packet is from the client of a probe, which may send no data.
    PassIfEmpty = 3,
}

/// A packet's place in its flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    First = 0,
    Later = 1,
    /// Its protocol does not say.
    Any,
}

#[inline(always)]
pub(crate) fn is_known(key: &FlowKey) -> bool {
    find_established(key).is_some() || TRANSIENT.get_ptr(key).is_some()
}

#[inline(always)]
fn is_stream(key: &FlowKey) -> bool {
    key.protocol as u8 == TCP
}

#[inline(always)]
fn find_established(key: &FlowKey) -> Option<Entry<Flow>> {
    if is_stream(key) {
        STREAMS.entry(key)
    } else {
        DATAGRAMS.entry(key)
    }
}

#[inline(always)]
fn forget_established(key: &FlowKey) {
    // The entry may already be gone, which is just as good.
    let _ = if is_stream(key) {
        STREAMS.remove(key)
    } else {
        DATAGRAMS.remove(key)
    };
}

/// Returns the verdict for the packet in [`Current`].
#[inline(always)]
pub(crate) fn judge(direction: u8, position: Position) -> Verdict {
    match judge_packet(direction.into(), position as u32) {
        0 => Verdict::Pass,
        1 => Verdict::Drop,
        3 => Verdict::PassIfEmpty,
        _ => Verdict::Refuse,
    }
}

/// The body of [`judge`]. It is a global function, so that the verifier follows it only once, and such a
/// function takes and returns only integers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn judge_packet(direction: u32, position: u32) -> u32 {
    let position = match position {
        0 => Position::First,
        1 => Position::Later,
        _ => Position::Any,
    };
    let Some(Current { guard, key, headers }) = current() else {
        return Verdict::Drop as u32;
    };
    track_packet(guard, key, direction as u8, position, headers.tcp_flags) as u32
}

/// Finds or opens the packet's flow, checks it again if the policy has changed, and updates its state.
///
/// `direction` is that of this packet, and `flow.direction` that of the packet that opened the flow.
#[inline(always)]
fn track_packet(guard: &Guard, key: &FlowKey, direction: u8, position: Position, tcp_flags: u8) -> Verdict {
    let established = find_established(key);
    let is_established = established.is_some();
    let now = now();

    // A first packet is always checked against the rules, even if an earlier connection with the same addresses
    // and ports has left an entry.
    let known = if position == Position::First {
        probes::find_query(key)
    } else {
        established.or_else(|| TRANSIENT.entry(key))
    };
    let known = known.filter(|flow| !probes::has_expired(flow, now));
    let Some(flow) = known.filter(|flow| is_stream(key) || now <= flow.get().last_seen.wrapping_add(DATAGRAM_IDLE))
    else {
        let verdict = open_flow(guard, key, direction, position, tcp_flags);
        // The new flow starts in `transient`, where the outdated entry would hide it.
        if is_established && verdict == Verdict::Pass {
            forget_established(key);
        }
        return verdict;
    };

    if flow.get().probe != probe::NONE {
        return if direction == flow.get().direction && flow.get().probe != probe::QUERY {
            Verdict::PassIfEmpty
        } else {
            Verdict::Pass
        };
    }

    let generation = generation();
    if flow.get().generation != generation {
        let count = if flow.get().guessed == 0 {
            Count::KnownFlow
        } else {
            Count::Nothing
        };
        if !admits(guard, flow.get().direction, count) {
            // The flow is denied, but its entry stays, or the other end's next packet would open it anew.
            //
            // There is one exception. If a datagram flow began before it was tracked, the server may have been
            // mistaken for its opener. So a packet from the other end reverses the flow, if a rule allows that.
            if position != Position::Any || direction == flow.get().direction || !has_rule(direction, Count::Nothing) {
                return if flow.get().direction == OUT {
                    Verdict::Refuse
                } else {
                    Verdict::Drop
                };
            }
            field!(flow.direction).set(direction);
        }
        field!(flow.generation).set(generation);
    }

    if flow.get().last_seen != now {
        field!(flow.last_seen).set(now);
    }
    if !is_established {
        return promote(guard, key, flow, direction, tcp_flags);
    }
    if tcp_flags & (FIN | RST) != 0 {
        close(key, flow, direction, tcp_flags);
    }
    Verdict::Pass
}

/// Checks a packet without an entry against the rules, and records its flow if it may pass.
#[inline(always)]
fn open_flow(guard: &Guard, key: &FlowKey, direction: u8, position: Position, tcp_flags: u8) -> Verdict {
    // netd is about to enter the older flows from the task's sockets, which know their directions.
    if !guard.has_modes() && position != Position::First {
        return Verdict::Pass;
    }

    // An answer to a group gets no entry.
    if position != Position::First
        && !is_stream(key)
        && answers_group(direction.into()) != 0
        && admits_group_answer(guard, key, direction)
    {
        return Verdict::Pass;
    }

    let mut flow = Flow {
        generation: generation(),
        last_seen: now(),
        direction,
        ..Flow::default()
    };
    if position == Position::Later {
        // The flow's beginning was not seen, so a rule for either direction admits it.
        flow.guessed = 1;
        if has_rule(direction ^ 1, Count::Nothing) {
            flow.direction = direction ^ 1;
        } else if !admits(guard, direction, Count::Nothing) {
            return Verdict::Drop;
        }
        if tcp_flags & RST != 0 {
            // A reset ends the flow, so there is nothing to record.
            return Verdict::Pass;
        }
    } else if !admits(guard, direction, Count::NewFlow) {
        return Verdict::Refuse;
    }
    // If this fails, the flow's next packet is checked against the rules again.
    let _ = TRANSIENT.insert(key, flow, 0);
    Verdict::Pass
}

/// Whether the current flow may pass, if it was opened in `direction`.
#[inline(always)]
fn admits(guard: &Guard, direction: u8, count: Count) -> bool {
    let mode = guard.mode(direction);
    // In audit mode every flow passes, but the lookup must still run, because it counts the flow.
    let passes = mode == OFF || has_rule(direction, count) || mode != ENFORCE;
    passes && (direction != OUT || guard.calls == OFF || admit_call(count as u32) != 0)
}

/// Whether the rules would allow, as unicast, the request to a group that the current packet answers.
#[inline(always)]
fn admits_group_answer(guard: &Guard, key: &FlowKey, direction: u8) -> bool {
    // A task that announces itself from the port on which it serves, as in mDNS, would keep that port open to the
    // whole network. So there it is not enough that the request has needed no rule.
    let is_to_served_port = direction != OUT && key.protocol as u8 == UDP && key.task_port == key.client_port;
    (!is_to_served_port && guard.mode(direction ^ 1) != ENFORCE) || has_rule(direction ^ 1, Count::Nothing)
}

/// Handles a packet of a transient flow, which is established when its opener goes on after an answer. The
/// transient entry stays for the flow's last packets.
#[inline(always)]
fn promote(guard: &Guard, key: &FlowKey, flow: Entry<Flow>, direction: u8, tcp_flags: u8) -> Verdict {
    if direction != flow.get().direction {
        field!(flow.answered).set(1);
        return Verdict::Pass;
    }
    if flow.get().answered == 0 {
        return Verdict::Pass;
    }

    if !is_stream(key) {
        // If this fails, the flow stays transient, and its opener's next packet tries again.
        let _ = DATAGRAMS.insert(key, flow.get(), 0);
    } else if flow.get().promoted == 0 && tcp_flags & (SYN | RST | ACK) == ACK {
        match STREAMS.insert(key, flow.get(), 0) {
            Ok(()) => field!(flow.promoted).set(1),
            Err(E2BIG) => {
                if let Some(full_at) = STATE.entry(state::FULL_AT) {
                    full_at.set(flow.get().last_seen.into());
                }
                if guard.mode(direction) == ENFORCE {
                    return Verdict::Refuse;
                }
            }
            // Its next packet tries again.
            Err(_) => {}
        }
    }
    Verdict::Pass
}

/// Records a FIN or RST, and moves a finished connection back to `transient`.
#[inline(always)]
fn close(key: &FlowKey, flow: Entry<Flow>, direction: u8, tcp_flags: u8) {
    if direction == OUT {
        field!(flow.task_closed).set(1);
    } else {
        field!(flow.peer_closed).set(1);
    }

    if tcp_flags & RST != 0 || flow.get().task_closed & flow.get().peer_closed != 0 {
        if TRANSIENT.get_ptr(key).is_none() {
            field!(flow.promoted).set(1);
            let _ = TRANSIENT.insert(key, flow.get(), 0);
        }
        let _ = STREAMS.remove(key);
    }
}
