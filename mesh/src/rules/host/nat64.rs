//! The host's rules around the translator between IPv6 and IPv4 (`overlay/src/nat64.rs`).
//!
//! A translated port is an ordinary published port whose IPv6 destination lies behind the translator's device. So
//! allow lists and DNAT need no rules here, and the eBPF data path can borrow them.

use ebpf_abi::nat64::{CLIENTS, CLIENTS_LEN, PREFIX_LEN, embed};
use ipnet::Ipv6Net;

use super::{Allow, HostRules};
use crate::{
    Family,
    desired::MeshService,
    rules::{Action, Device, Hook, Match, Rules, TableName, Transport, families_of},
};

/// The sources that the translator turns into those that tasks see.
const EMBEDDED_CLIENTS: Ipv6Net = Ipv6Net::new_assert(embed(CLIENTS), PREFIX_LEN + CLIENTS_LEN);

impl Allow {
    /// The allow list of a translated port. The tasks on the service's networks reach it through the host like any
    /// other client, so the list must name them.
    pub(crate) fn of_translated(service: &MeshService) -> Allow {
        let mut allow = Allow::of(&service.traffic);
        if let (Allow::Only(sources), Some(nat64)) = (&mut allow, &service.nat64) {
            sources.extend(&nat64.own_subnets);
        }
        allow
    }
}

impl HostRules {
    /// The rule set of a node with eBPF, whose `published` and `ranges` hold only the translated ports.
    pub fn nat64_rules(&self) -> Rules {
        let mut rules = Rules::default();
        self.enforce_allow_lists(&mut rules);
        self.mark_translated_replies(&mut rules);

        // A client could forge a member's tunnel port. A task's reply would pass there as this node's VXLAN.
        if let Some((address, port)) = self.tunnel
            && address.is_ipv6()
        {
            rules.add(
                TableName::Nat,
                Hook::Prerouting,
                [Match::SourcePort(Transport::Udp, port)],
                Action::Return,
            );
        }
        self.translate_published_ports(&mut rules);
        self.publish_ranges(&mut rules);
        self.map_translated_clients(&mut rules);
        self.filter_translated(&mut rules, None);

        // The programs serve IPv4, so its new flows need not pay for lookups in empty lists.
        for chain in rules.chains.values_mut() {
            chain.retain(|rule| families_of(rule).contains(&Family::V6));
        }
        rules
    }

    pub(super) fn translator(&self) -> Option<Device> {
        self.nat64_device.as_deref().map(Device::named)
    }

    /// Like `mark_replies`, for those that come from the translator.
    pub(super) fn mark_translated_replies(&self, rules: &mut Rules) {
        let Some(translator) = self.translator() else { return };
        for (address, mark) in self.answers.iter().filter(|(address, _)| address.is_ipv6()) {
            let matches = [Match::In(translator.clone()), Match::ReplyFrom(*address)];
            rules.add(TableName::Mangle, Hook::Prerouting, matches, Action::Mark(*mark));
        }
    }

    /// Gives each client a source that the translator can express in IPv4. It drops any other source, so this rule
    /// must win over the masquerading of Docker or a VPN.
    pub(super) fn map_translated_clients(&self, rules: &mut Rules) {
        let Some(translator) = self.translator() else { return };
        let matches = [Match::Out(translator), Match::Translated];
        rules.add(
            TableName::Nat,
            Hook::EarlyPostrouting,
            matches,
            Action::SourceIn(EMBEDDED_CLIENTS.into()),
        );
    }

    /// Lets only the flows of published ports pass the translator. Their IPv4 packets may go on to `networks`.
    pub(super) fn filter_translated(&self, rules: &mut Rules, networks: Option<Device>) {
        use {Hook::Forward, Match::*, TableName::Filter};
        let Some(translator) = self.translator() else { return };

        let requests = [InFamily(Family::V6), Out(translator.clone()), Translated];
        rules.add(Filter, Forward, requests, Action::Accept);
        let replies = [InFamily(Family::V6), In(translator.clone()), Established];
        rules.add(Filter, Forward, replies, Action::Accept);
        if let Some(networks) = networks {
            let translated = [InFamily(Family::V4), In(translator.clone()), Out(networks)];
            rules.add(Filter, Forward, translated, Action::Accept);
        }

        rules.add(Filter, Forward, [In(translator.clone())], Action::Drop);
        rules.add(Filter, Forward, [Out(translator)], Action::Drop);
    }
}
