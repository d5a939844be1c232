//! Warns of firewall rules that have no effect on a service's published ports.
//!
//! The eBPF data path bypasses a host's forwarding rules. Each node summarizes those rules as [`PortGuard`]s:
//! port ranges with the clients that the rules would refuse. [`Bypass`] matches them against a service's ports,
//! and proposes an `--allow-from` list that restores the protection.

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use netd_util::text::and_more;
use released_model::{Name, PortRange, PublishAddress, intent::Service, spec::PortList};

use crate::{
    address_set::AddressSet,
    api::{BypassedRules, PortGuard},
};

/// A longer allow list is impractical to type. All addresses but one take 33 subnets.
const MAX_SUBNETS: usize = 40;
/// An allow list with a prefix this short means "everyone except a few".
const BROAD_PREFIX_LEN: u8 = 3;
/// A message shows this many names of each list.
const MAX_NAMES: usize = 3;

/// The rules that one service's ports bypass. `Display` names them.
#[derive(Default)]
pub struct Bypass<'a> {
    nodes: BTreeSet<&'a str>,
    chains: BTreeSet<&'a str>,
    ports: BTreeSet<String>,
    /// The clients that any of the rules would refuse.
    refused: AddressSet,
    /// The allow list may refuse clients that the rules admit.
    is_stricter: bool,
    /// At least one of the rules has no condition that netd cannot interpret.
    is_certain: bool,
}

impl<'a> Bypass<'a> {
    /// Like [`Self::of_ports`], but returns `None` for a service whose user has already set an allow list.
    pub fn of_service(service: &Service, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        if !service.spec.traffic.allow_from.is_empty() {
            return None;
        }
        Bypass::of_ports(&service.published(), hosts)
    }

    /// Finds the rules on `hosts` that `ports` bypass. Returns `None` if they would refuse no client.
    pub fn of_ports(ports: &PortList, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        let singles = ports.ports.iter().map(|port| (PortRange::of(port), port.target));
        let mappings = singles.chain(ports.ranges.iter().map(|range| (*range, range.first)));

        let mut bypass = Bypass::default();
        let mut previous = None;
        for (published, target) in mappings {
            if matches!(published.on, PublishAddress::Address(address) if address.is_loopback()) {
                continue;
            }
            for host in hosts {
                let refused = bypass.add_host(host, &published, target);
                // One allow list covers all ports and nodes, so it is too strict if their rules differ.
                bypass.is_stricter |= previous.is_some_and(|previous| previous != refused);
                bypass.refused = bypass.refused.union(&refused);
                previous = Some(refused);
            }
        }
        (!bypass.refused.is_empty()).then_some(bypass)
    }

    /// Records the host's rules for these ports, and returns the clients that they would refuse.
    fn add_host(&mut self, host: &'a BypassedRules, published: &PortRange, target: u16) -> AddressSet {
        let mut refused = Vec::new();
        for guard in host
            .guards
            .iter()
            .filter(|guard| guard_applies(guard, host, published, target))
        {
            refused.extend(&guard.refused);
            self.chains.insert(&guard.chains);
            self.is_stricter |= !guard.exact;
            self.is_certain |= guard.exact;
        }

        if !refused.is_empty() {
            self.nodes.extend(host.nodes.iter().map(String::as_str));
            self.ports.insert(published.key().to_string());
        }
        AddressSet::of_ranges(refused)
    }

    /// Returns the value for `--allow-from`, or `None` if no short list expresses the rules.
    pub fn allow_list(&self) -> Option<String> {
        let (open, guarded): (Vec<_>, Vec<_>) = AddressSet::families()
            .into_iter()
            .partition(|family| family.intersection(&self.refused).is_empty());
        let mut subnets: Vec<IpNet> = Vec::new();
        for family in guarded {
            subnets.extend(family.without(&self.refused).subnets().take(MAX_SUBNETS + 1));
        }

        // Rules that admit a few subnets of one family are not meant to admit all of the other.
        if subnets.iter().any(|subnet| subnet.prefix_len() <= BROAD_PREFIX_LEN) {
            subnets.extend(open.iter().flat_map(AddressSet::subnets));
        }

        let texts = Vec::from_iter(subnets.iter().map(IpNet::to_string));
        if texts.is_empty() || texts.len() > MAX_SUBNETS {
            return None;
        }
        Some(texts.join(","))
    }

    /// Returns the command that sets the allow list, with a placeholder if there is none to propose.
    pub fn command(&self, service: &Name) -> String {
        format!(
            "netctl service update {service} --allow-from {}",
            self.allow_list().as_deref().unwrap_or("SUBNET")
        )
    }
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports = format_names(&self.ports);
        let nodes = format_names(&self.nodes);
        let chains = format_names(&self.chains);
        write!(
            f,
            "every client reaches {ports} on {nodes}, because eBPF bypasses the rules in {chains}"
        )?;
        if !self.is_certain {
            f.write_str(", which may be meant for it")?;
        }
        if self.is_stricter && self.allow_list().is_some() {
            f.write_str(". This allow list may refuse more than those rules, so check it")?;
        }
        Ok(())
    }
}

/// Whether `guard` is meant for the `published` ports, or for the task's `target` port behind them.
///
/// Both count, because a forwarding rule sees the published port under Swarm's ingress, and otherwise the target.
fn guard_applies(guard: &PortGuard, host: &BypassedRules, published: &PortRange, target: u16) -> bool {
    if guard.proto != published.proto {
        return false;
    }
    if guard.first <= published.last && published.first <= guard.last {
        return true;
    }

    // A rule that drops "all other ports" appears as one guard for each gap between the admitted ports, the first
    // from port 0. A target that merely lies in such a gap was not meant.
    let mut catch_alls = host
        .guards
        .iter()
        .filter(|other| other.proto == published.proto && other.first == 0);
    (guard.first..=guard.last).contains(&target) && catch_alls.all(|catch_all| catch_all.refused != guard.refused)
}

/// Lists the first few names. They may come from another node, so they are truncated and sanitized.
fn format_names(names: &BTreeSet<impl fmt::Display>) -> String {
    let shown = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("{name:.200}")));
    let shown = shown.join(", ").replace(char::is_control, " ");
    and_more(shown, names.len().saturating_sub(MAX_NAMES))
}
