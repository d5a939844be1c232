//! The IPVS table and the packet marks of a *sandbox*, a network's own namespace on this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::Ipv4Net;
use model::Proto;

use super::super::table::{BY_ADDRESS, DestKey, Family, IpvsTable, Mark, ServiceKey, Target};
use crate::rules::NodeRange;

/// The IPVS table and packet marks of one network's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sandbox {
    pub table: IpvsTable,
    /// Marks of packets to VIPs, from tasks and from the node.
    pub vips: BTreeMap<IpAddr, VipMarks>,
    /// Marks of packets that tasks of this network send to published ports of this very node.
    pub near: BTreeMap<(IpAddr, Proto, u16), Mark>,
    /// Like `near`, for ranges.
    pub near_ranges: BTreeMap<NodeRange, Mark>,
    /// The IPVS services behind UDP ranges in host mode. Each has one local backend.
    pub backend_services: BTreeSet<ServiceKey>,
    /// The destinations that keep their UDP flows at weight 0.
    pub keeps_udp_flows: BTreeSet<DestKey>,
    /// The VIPs of the services that may listen on UDP.
    pub udp_vips: BTreeSet<IpAddr>,
}

impl Sandbox {
    pub(super) fn differs_in_backends_alone(&self, other: &Sandbox) -> bool {
        let same_marks = self.vips == other.vips && self.near == other.near && self.near_ranges == other.near_ranges;
        same_marks
            && self.table.timeouts == other.table.timeouts
            && self.table.services.keys().eq(other.table.services.keys())
    }

    /// The published ports at each address, with the mark of their service.
    fn destinations(&self) -> impl Iterator<Item = (Target, Mark)> {
        let of_vips = self.vips.iter().flat_map(|(vip, marks)| {
            marks
                .ports
                .iter()
                .map(|((proto, port), mark)| ((*vip, *proto, *port), *mark))
        });
        let all = of_vips.chain(self.near.iter().map(|(at, mark)| (*at, *mark)));
        all.map(|((address, proto, port), mark)| (Target { address, proto, port }, mark))
    }

    /// The keys of the services that get only UDP, including those that may exist by address.
    pub fn udp_services(&self) -> BTreeSet<ServiceKey> {
        let mut keys = BTreeSet::new();
        for (to, mark) in self.destinations().filter(|(to, _)| to.proto == Proto::Udp) {
            keys.insert(ServiceKey::by_mark(mark, Family::of(to.address)));
            keys.insert(ServiceKey::by_address(to));
        }
        for (vip, marks) in &self.vips {
            let kept = marks.kept.iter().filter(|((proto, _), _)| *proto == Proto::Udp);
            let udp_marks = kept.map(|(_, mark)| *mark).chain(marks.other_udp);
            keys.extend(udp_marks.map(|mark| ServiceKey::by_mark(mark, Family::of(*vip))));
        }
        keys
    }

    /// The mark that packets to each published port get.
    pub fn port_marks(&self) -> impl Iterator<Item = (Target, Mark)> {
        self.destinations().map(|(to, mark)| {
            let is_by_address = self.table.services.contains_key(&ServiceKey::by_address(to));
            (to, if is_by_address { BY_ADDRESS } else { mark })
        })
    }

    /// Copies services that IPVS finds by mark to services that it finds by address and port.
    ///
    /// `is_chosen` gets these two keys for each destination, and selects those to copy.
    pub(super) fn copy_to_addresses(&mut self, is_chosen: impl Fn(ServiceKey, ServiceKey) -> bool) {
        let mut copies = Vec::new();
        for (destination, mark) in self.destinations() {
            let by_mark = ServiceKey::by_mark(mark, Family::of(destination.address));
            let by_address = ServiceKey::by_address(destination);
            if let Some(service) = self.table.services.get(&by_mark)
                && is_chosen(by_mark, by_address)
            {
                copies.push((by_address, service.clone()));
            }
        }

        for (key, service) in copies {
            self.table.services.entry(key).or_insert(service);
        }
    }

    /// The table that replaces `observed`. A service by address stays as long as its port is published, even if no
    /// packet is marked for it any more. Removing it would end its connections. For the same reason, a
    /// kept port retains the backends that have closed its listener.
    pub fn table_after(mut self, observed: &IpvsTable) -> IpvsTable {
        // Services by address sort first, so the first key shows whether there are any.
        if observed
            .services
            .keys()
            .next()
            .is_some_and(|key| key.mark == BY_ADDRESS)
        {
            self.copy_to_addresses(|_, by_address| observed.services.contains_key(&by_address));
        }
        self.retain_former_keepers(observed);
        self.table
    }
}

/// The marks of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VipMarks {
    /// Published ports.
    pub ports: BTreeMap<(Proto, u16), Mark>,
    /// Replaces some of `ports` for the clients in the network, which reach the same port of a backend.
    pub kept: BTreeMap<(Proto, u16), Mark>,
    /// The subnets of the HTTPS proxy, if it counts among those clients.
    pub proxy_subnets: Vec<Ipv4Net>,
    /// All others, which lead to the same port of a backend.
    pub other: Option<Mark>,
    /// Replaces `other` for UDP.
    pub other_udp: Option<Mark>,
}
