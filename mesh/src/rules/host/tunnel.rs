//! Protects the VXLAN tunnel between the nodes, and exempts it from conntrack.
//!
//! Its source port differs for each inner flow, so each flow would be an entry of conntrack. The rules that drop match
//! every local address, since the VXLAN socket listens on all of them.

use std::{collections::BTreeSet, net::IpAddr};

use super::source_address_list;
use crate::{
    Family,
    rules::{Action, Device, Hook, Hook::*, Match, Match::*, Rules, TableName, TableName::*, Transport},
};

/// The list of the addresses from which tunnel packets are accepted.
const MEMBERS: &str = "members";

/// This node's end of the tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelRules {
    /// This node's data-path address.
    pub address: IpAddr,
    /// The UDP port.
    pub port: u16,
    /// The only device that may carry packets for that port.
    pub device: Option<String>,
}

impl TunnelRules {
    fn to_port(&self) -> Match {
        Port(Transport::Udp, self.port)
    }

    fn device(&self) -> Option<Device> {
        self.device.as_deref().map(Device::named)
    }

    /// Exempts this node's own packets from conntrack, and keeps them on the tunnel's device.
    pub(super) fn guard_outgoing(&self, rules: &mut Rules) {
        rules.add(
            Raw,
            Output,
            [self.to_port(), From(self.address.into())],
            Action::NoTrack,
        );
        self.confine_to_device(rules, Raw, Output);
    }

    /// Drops the tunnel packets that would leave by another device than the tunnel's. The others skip the rest of the
    /// chain.
    pub(super) fn confine_to_device(&self, rules: &mut Rules, table: TableName, hook: Hook) {
        if let Some(device) = self.device() {
            rules.add(table, hook, [self.to_port(), Out(device)], Action::Return);
            rules.add(table, hook, [self.to_port()], Action::Drop);
        }
    }

    /// Accepts incoming tunnel packets only from `members` and on the tunnel's device, and exempts them from conntrack.
    pub(super) fn admit_members(&self, rules: &mut Rules, members: &BTreeSet<IpAddr>) {
        let family = Family::of(self.address);
        let members = members.iter().filter(|member| Family::of(**member) == family);
        rules.lists.insert(MEMBERS, source_address_list(members.copied()));

        let to_node = To(self.address.into());
        let accept_untracked = Action::AcceptUntrackedBy(MEMBERS);
        if let Some(device) = self.device() {
            rules.add(Raw, Prerouting, [self.to_port(), to_node, In(device)], accept_untracked);
            rules.add(Raw, Prerouting, [self.to_port()], Action::Drop);
        } else {
            rules.add(Raw, Prerouting, [self.to_port(), to_node], accept_untracked);
            rules.add(
                Raw,
                Prerouting,
                [self.to_port(), InFamily(family)],
                Action::AcceptBy(MEMBERS),
            );
            rules.add(Raw, Prerouting, [self.to_port(), InFamily(family), Local], Action::Drop);
        }
    }

    /// Like [`Self::admit_members`], for a data path whose programs check the sender.
    pub(super) fn admit_any_sender(&self, rules: &mut Rules) {
        if let Some(device) = self.device() {
            rules.add(Raw, Prerouting, [self.to_port(), NotIn(device)], Action::Drop);
        }
        rules.add(
            Raw,
            Prerouting,
            [self.to_port(), To(self.address.into())],
            Action::ReturnUntracked,
        );
    }

    /// Skips DNAT for packets from a member's tunnel port. A task's reply would pass there as this node's VXLAN.
    ///
    /// It uses the list of [`Self::admit_members`].
    pub(super) fn skip_dnat_for_members(&self, rules: &mut Rules) {
        let matches = [
            InFamily(Family::of(self.address)),
            SourcePort(Transport::Udp, self.port),
        ];
        rules.add(Nat, Prerouting, matches, Action::AcceptBy(MEMBERS));
    }

    /// Drops the packets of tasks to the tunnel's port. Once masqueraded, they would pass as this node's VXLAN at
    /// another member. `overlay_devices` lead to tasks.
    pub(super) fn keep_tasks_from_port(&self, rules: &mut Rules, overlay_devices: Device) {
        rules.add(Filter, Forward, [In(overlay_devices), self.to_port()], Action::Drop);
    }

    /// Keeps a host that has lost its address from passing its peers' packets on to its gateway, away from the
    /// tunnel's device.
    pub(super) fn drop_forwarded_to_node(&self, rules: &mut Rules) {
        if self.device.is_some() {
            rules.add(Filter, Forward, [self.to_port(), To(self.address.into())], Action::Drop);
        }
    }
}
