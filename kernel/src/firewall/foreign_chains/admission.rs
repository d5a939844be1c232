//! Follows a packet through a chain that netd cannot edit, to see whether its owner admits the traffic already.
//!
//! firewalld, for example, write-protects its table. netd then reports only the traffic that the table
//! refuses.

use super::{
    AllowedTraffic, RequiredTraffic,
    chain_effect::{ForeignRule, MAX_JUMP_DEPTH, RuleEffect},
    condition::Condition,
};

/// The first packet of a connection.
struct Packet<'a> {
    input: &'a str,
    output: &'a str,
    udp_port: Option<u16>,
    /// NAT has changed its destination.
    translated: bool,
    /// It comes from a node, so a rule that accepts chosen sources is probably meant for it. `netctl doctor`
    /// probes that.
    from_node: bool,
}

/// What a chain does with a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    Accept,
    Refuse,
    /// The packet returns to the calling chain.
    Return,
}

impl Packet<'_> {
    /// Whether the packet passes a test. One that cannot be decided from these fields, such as that of the
    /// connection's state, counts as failed. The family is the exception, since the packet stands for both.
    fn satisfies(&self, condition: &Condition) -> bool {
        match condition {
            Condition::Input(name) => name.matches(self.input),
            Condition::Output(name) => name.matches(self.output),
            Condition::Source(_) => self.from_node,
            Condition::Protocol(number) => self.udp_port.is_some() && i32::from(*number) == libc::IPPROTO_UDP,
            Condition::DestinationPort(ports) => self
                .udp_port
                .is_some_and(|port| ports.iter().any(|range| range.contains(&port))),
            Condition::Family(_) => true,
            Condition::Translated => self.translated,
            Condition::State(_) | Condition::Unknown => false,
        }
    }
}

/// Whether a rule of `chain`, or of a chain that it leads to, accepts `traffic`.
pub(super) fn admits<E>(
    chain: &str,
    traffic: &AllowedTraffic,
    required: &RequiredTraffic,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<bool, E> {
    let uplink = required.uplink.as_str();
    let inbound = Packet {
        input: uplink,
        output: "",
        udp_port: None,
        translated: false,
        from_node: false,
    };
    let packet = match traffic {
        AllowedTraffic::From(task_devices) => Packet {
            input: task_devices,
            output: uplink,
            ..inbound
        },
        AllowedTraffic::To(task_devices) => Packet {
            output: task_devices,
            translated: true,
            ..inbound
        },
        AllowedTraffic::Tunnel(port) => Packet {
            udp_port: Some(*port),
            from_node: true,
            ..inbound
        },
    };
    Ok(evaluate_chain(chain, &packet, read_chain, MAX_JUMP_DEPTH)? == Decision::Accept)
}

/// Runs the packet through `chain`. Follows at most `depth` nested jumps, and takes deeper chains as empty.
fn evaluate_chain<E>(
    chain: &str,
    packet: &Packet<'_>,
    read_chain: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    depth: usize,
) -> Result<Decision, E> {
    for rule in read_chain(chain)? {
        if !rule.conditions.iter().all(|condition| packet.satisfies(condition)) {
            continue;
        }

        let decision = match &rule.verdict {
            RuleEffect::Accept => Decision::Accept,
            RuleEffect::Refuse => Decision::Refuse,
            RuleEffect::Jump(to) if depth > 0 => match evaluate_chain(to, packet, read_chain, depth - 1)? {
                Decision::Return => continue,
                decision => decision,
            },
            // Unlike a jump, a goto never comes back to this chain.
            RuleEffect::Goto(to) if depth > 0 => evaluate_chain(to, packet, read_chain, depth - 1)?,
            RuleEffect::Goto(_) | RuleEffect::Return => Decision::Return,
            _ => continue,
        };

        // The packet's source is unknown, so a rule for chosen sources counts only if it accepts.
        if decision == Decision::Accept || !rule.tests_source() {
            return Ok(decision);
        }
    }
    Ok(Decision::Return)
}
