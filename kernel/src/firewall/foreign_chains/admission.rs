//! Follows a packet through a chain that netd cannot edit, to see whether its owner admits the traffic already.

use super::{
    AllowedTraffic, RequiredTraffic,
    chain_effect::{DEPTH, ForeignRule, RuleEffect},
    condition::Condition,
};

/// The first packet of a connection.
struct Packet<'a> {
    input: &'a str,
    output: &'a str,
    udp_port: Option<u16>,
    translated: bool,
    /// It comes from a node, so a rule that accepts chosen sources is probably meant for it. `netctl doctor` probes that.
    from_node: bool,
}

impl Packet<'_> {
    fn meets(&self, condition: &Condition) -> bool {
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

/// Whether a rule of `chain`, or of a chain that it leads to, accepts `way`.
pub(super) fn admits<E>(
    chain: &str,
    way: &AllowedTraffic,
    required: &RequiredTraffic,
    rules: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
) -> Result<bool, E> {
    let uplink = required.uplink.as_str();
    let (input, output, udp_port) = match way {
        AllowedTraffic::From(tasks) => (tasks.as_str(), uplink, None),
        // Then only replies come this way.
        AllowedTraffic::To(_) if !required.forwards_ports => return Ok(true),
        AllowedTraffic::To(tasks) => (uplink, tasks.as_str(), None),
        AllowedTraffic::Tunnel(port) => (uplink, "", Some(*port)),
    };
    let packet = Packet {
        input,
        output,
        udp_port,
        translated: matches!(way, AllowedTraffic::To(_)),
        from_node: udp_port.is_some(),
    };
    Ok(follow(chain, &packet, rules, DEPTH)? == Some(true))
}

/// Whether the packet is accepted. `None`: it returns to the caller.
fn follow<E>(
    chain: &str,
    packet: &Packet<'_>,
    rules: &mut dyn FnMut(&str) -> Result<Vec<ForeignRule>, E>,
    depth: usize,
) -> Result<Option<bool>, E> {
    for rule in rules(chain)? {
        if !rule.conditions.iter().all(|condition| packet.meets(condition)) {
            continue;
        }
        let accepted = match &rule.verdict {
            RuleEffect::Accept => Some(true),
            RuleEffect::Refuse => Some(false),
            RuleEffect::Jump(to) | RuleEffect::Goto(to) if depth > 0 => follow(to, packet, rules, depth - 1)?,
            _ => None,
        };
        let ends = accepted.is_some() || matches!(rule.verdict, RuleEffect::Return | RuleEffect::Goto(_));
        if accepted == Some(true) || (ends && !rule.conditions.iter().any(|c| matches!(c, Condition::Source(_)))) {
            return Ok(accepted);
        }
    }
    Ok(None)
}
