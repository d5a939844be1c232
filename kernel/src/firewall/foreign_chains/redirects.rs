//! Finds the rules of other programs that redirect arriving packets to another port of the host.
//!
//! Such a packet misses a published port. The eBPF programs see it before the rule does, and on IPVS a flow can have
//! only one translation of its destination. So netd warns of these rules.

use model::Proto;

use super::{chain_effect::RuleEffect, client_filters::Forwarding, condition::Condition};

/// A rule such as `-t nat -A PREROUTING -p tcp --dport 80 -j REDIRECT --to-ports 8080`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// The rule's chain and table, as text for the user.
    pub chain: String,
    pub proto: Proto,
    /// The port that clients call. `None` unless the rule names exactly one.
    pub from: Option<u16>,
    pub to: u16,
}

/// Lists the redirects in `table`. `describe_chain` turns a chain's name into text for the user.
pub(super) fn list(table: &Forwarding, describe_chain: impl Fn(&str) -> String) -> Vec<Redirect> {
    let mut redirects = Vec::new();
    for (name, rules) in table.chains.values() {
        for rule in rules {
            let RuleEffect::Redirect(to) = rule.verdict else {
                continue;
            };
            let from = rule.conditions.iter().find_map(|condition| match condition {
                Condition::DestinationPort(ranges) => match &ranges[..] {
                    [range] if range.len() == 1 => Some(*range.start()),
                    _ => None,
                },
                _ => None,
            });
            let protocols = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter();
            let named = protocols.filter(|proto| rule.conditions.contains(&Condition::Protocol(proto.number())));
            redirects.extend(named.map(|proto| Redirect {
                chain: describe_chain(name),
                proto,
                from,
                to,
            }));
        }
    }
    redirects
}

/// Reads the first port in the options of iptables' target `REDIRECT`.
pub(super) fn parse_target_port(options: &[u8]) -> Option<u16> {
    // IPv6 has `struct nf_nat_range`, and IPv4 the shorter `nf_nat_ipv4_multi_range_compat` (linux/netfilter/nf_nat.h).
    const IPV6_PORT_OFFSET: usize = 36;
    const IPV4_PORT_OFFSET: usize = 16;

    let port_at = |offset| options.get(offset..)?.first_chunk().copied().map(u16::from_be_bytes);
    port_at(IPV6_PORT_OFFSET).or_else(|| port_at(IPV4_PORT_OFFSET))
}
