//! Keeps tasks from link-local addresses and from the clouds' metadata services, on the IPVS data path.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{HostRules, LINK_LOCAL, SOURCE, source_list};
use crate::{
    Family,
    rules::{Action, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport, ValueKind},
};

/// List of the link-local addresses that single tasks may reach nevertheless.
const OPENED: &str = "opened";
/// List of the link-local DNS servers of single tasks.
const RESOLVERS: &str = "resolvers";
/// List of the link-local and metadata addresses that tasks may not reach.
const CLOSED: &str = "metadata";
const DNS_PORT: u16 = 53;

impl HostRules {
    /// Keeps tasks from link-local addresses, including the host's own, except for those that were opened.
    pub(super) fn guard_link_local(&self, rules: &mut Rules) {
        use {Hook::Prerouting, Match::*, TableName::Raw};
        if !self.open_link_local.is_empty() {
            rules.lists.insert(OPENED, pair_list(&self.open_link_local));
            rules.add(
                Raw,
                Prerouting,
                [In(self.network_devices()), Listed(OPENED)],
                Action::Return,
            );
        }
        if !self.link_local_resolvers.is_empty() {
            rules.lists.insert(RESOLVERS, pair_list(&self.link_local_resolvers));
            for transport in [Transport::Udp, Transport::Tcp] {
                let query = [Port(transport, DNS_PORT), In(self.network_devices()), Listed(RESOLVERS)];
                rules.add(Raw, Prerouting, query, Action::Return);
            }
        }

        let metadata = self.closed_metadata.iter().copied().map(IpNet::from);
        let closed = IpNet::aggregate(&metadata.chain([LINK_LOCAL.into()]).collect());
        for prefix in &closed {
            let matches = [Iptables, To(*prefix), In(self.network_devices())];
            rules.add(Raw, Prerouting, matches, Action::Drop);
        }
        // Every packet meets this rule, and one lookup costs less than reading the device's name.
        rules.lists.insert(CLOSED, source_list(closed));
        let matches = [Nftables, ToListed(CLOSED), In(self.network_devices())];
        rules.add(Raw, Prerouting, matches, Action::Drop);
    }
}

/// Builds a list that matches packets by their source and destination.
fn pair_list(pairs: &BTreeSet<(IpAddr, IpAddr)>) -> List {
    let mut list = List::new(ListKey { to: true, ..SOURCE }, ValueKind::Nothing);
    for &(task, to) in pairs {
        let entry = ListEntry::new(Family::of(to))
            .with_source(task.into())
            .with_destination(to);
        list.entries.insert(entry, ListValue::Present);
    }
    list
}
