//! The host's rules on the eBPF data path.
//!
//! The programs balance services and carry the overlay, so the host sees little but the tunnel and the tasks' traffic
//! to the outside. This data path needs nf_tables, so its rules may use what iptables cannot express.

use ebpf_abi::MARK_COLLIDING_CLIENT;

use super::{SubnetRules, TunnelRules, WireguardRules, mss, subnets::POOLS};
use crate::{
    Family,
    rules::{
        Action, Device, Hook,
        Hook::*,
        Match::*,
        Rules, TableName,
        TableName::*,
        nft::{self, NftTable},
    },
};

/// The input for the table `inet netd` on the eBPF data path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EbpfHostRules {
    pub tunnel: Option<TunnelRules>,
    /// Set if some of WireGuard's packets are not tracked.
    pub wireguard: Option<WireguardRules>,
    pub subnets: SubnetRules,
    /// The device that leads to the translator between IPv6 and IPv4, if this node has one.
    pub nat64_device: Option<String>,
    /// The device that leads the clients of filtered ports back to the programs.
    pub filter_device: String,
}

impl EbpfHostRules {
    pub fn table(&self) -> NftTable {
        nft::build_table_with_names(&self.rules(), name_chain)
    }

    fn rules(&self) -> Rules {
        let mut rules = Rules::default();

        if let Some(wireguard) = &self.wireguard {
            wireguard.add_to(&mut rules);
        }
        if let Some(tunnel) = &self.tunnel {
            tunnel.guard_outgoing(&mut rules);
            tunnel.admit_any_sender(&mut rules);
        }
        self.subnets.check_outside_sources(&mut rules);
        // The programs mark a client of a published port whose source lies in a subnet, so that it is recorded first.
        let is_colliding = [Marked(MARK_COLLIDING_CLIENT), NotIn(Device::named("lo"))];
        rules.add(Raw, Prerouting, is_colliding, Action::Drop);

        rules.add(Nat, Postrouting, [Out(self.veths())], Action::Return);
        self.subnets.masquerade(&mut rules);

        self.filter_forwarding(&mut rules);
        rules
    }

    /// The host's ends of the tasks' veths, and of netd's other pairs.
    fn veths(&self) -> Device {
        self.subnets.devices.clone()
    }

    /// Tasks are reachable only through the programs. The host forwards their own flows to the outside.
    fn filter_forwarding(&self, rules: &mut Rules) {
        self.accept_translated_clients(rules);
        let to_filter = Out(Device::named(&self.filter_device));
        rules.add(Filter, Forward, [to_filter, Translated], Action::Accept);

        mss::clamp_to_route(rules, &self.veths());
        rules.add(Filter, Forward, [Out(self.veths()), Established], Action::Accept);
        rules.add(Filter, Forward, [Out(self.veths())], Action::Drop);

        self.subnets.drop_invalid_packets(rules);
        // Without the programs, the host would route packets between tasks to its gateway, past any encryption.
        rules.add(Filter, Forward, [In(self.veths()), ToListed(POOLS)], Action::Drop);
        if let Some(tunnel) = &self.tunnel {
            tunnel.keep_tasks_from_port(rules, self.veths());
            // A host that has lost its address would pass its peers' packets on to its gateway.
            tunnel.confine_to_device(rules, Filter, Forward);
        }
    }

    /// Lets the flows of published ports enter the translator. Its own table checks that too, but a kernel may refuse
    /// that table.
    fn accept_translated_clients(&self, rules: &mut Rules) {
        let Some(device) = &self.nat64_device else { return };
        let to_translator = || Out(Device::named(device));

        rules.add(
            Filter,
            Forward,
            [to_translator(), In(self.veths()), Translated],
            Action::Accept,
        );
        // Allow lists admit a service's own subnets. With br_netfilter, DNAT comes before the programs' check of sources.
        let has_forged_source = [to_translator(), InFamily(Family::V6), Listed(POOLS)];
        rules.add(Filter, Forward, has_forged_source, Action::Drop);
        rules.add(Filter, Forward, [to_translator(), Translated], Action::Accept);
    }
}

/// Returns the name that this data path has given the chain since its first release.
fn name_chain(table: TableName, hook: Hook) -> Option<&'static str> {
    match (table, hook) {
        (Raw, Output) => Some("tunnel"),
        (Raw, Prerouting) => Some("spoof"),
        (Filter, Forward) => Some("guard"),
        (Nat, Postrouting) => Some("outside"),
        _ => None,
    }
}
