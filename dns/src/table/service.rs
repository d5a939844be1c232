//! Derives the names of one service from its endpoints: `web`, `tasks.web` and `<slot>.web` on each network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use model::{EndpointRow, EndpointState, Map, PortRange, Vni};

use super::{Addresses, AliasKey, Form, Label, Pointer};

/// Counts endpoints by their network and addresses.
pub(super) type Suspects = Map<(Vni, Option<Ipv4Addr>, Option<Ipv6Addr>), usize>;

/// The names of one service, and the data from which they are derived.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceNames {
    pub(crate) by_network: BTreeMap<Vni, ServiceNetworkNames>,
    /// The ports on its VIPs.
    pub(crate) ports: BTreeSet<PortRange>,
    /// The service has no VIP, so its name resolves to its tasks.
    pub(crate) resolves_to_tasks: bool,
    /// Names also resolve to tasks that are not ready.
    pub(crate) includes_starting: bool,
    /// The reverse name of a task is its container's name.
    pub(super) points_to_containers: bool,
    /// With `includes_starting`: copies of the starting tasks' rows, marked as ready so that their aliases resolve.
    /// They are kept so that those aliases can be removed with the service.
    pub(super) starting_rows: Vec<EndpointRow>,
    /// Sorted. The names of tasks and slots follow from them.
    pub(super) members: Vec<Member>,
    /// The service's VIPs in `NameTable::reverse`, sorted.
    pub(super) vips: Vec<IpAddr>,
    /// Its keys in `NameTable::service_aliases`.
    pub(crate) aliases: Vec<AliasKey>,
}

/// An endpoint of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    vni: Vni,
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
    slot: Option<u32>,
    /// Whether the service's names resolve to it. If not, it has only its reverse name.
    is_named: bool,
    /// Its names have no AAAA record, because a client that tried only that address would be refused.
    ipv4_only: bool,
}

impl Member {
    pub(super) fn new(row: &EndpointRow, includes_starting: bool) -> Member {
        Member {
            vni: row.vni,
            v4: row.v4,
            v6: row.v6,
            slot: row.slot,
            is_named: row.state == EndpointState::Ready || (includes_starting && row.state == EndpointState::Starting),
            ipv4_only: row.ipv4_only,
        }
    }

    pub(super) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        [self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6)].into_iter().flatten()
    }

    pub(super) fn pointer(self, service: &Label) -> Pointer {
        Pointer {
            vni: self.vni,
            service: service.clone(),
            form: self.slot.map_or(Form::Tasks, Form::Slot),
        }
    }
}

impl ServiceNames {
    /// The entry of `starting_rows` for a row, if it has one.
    pub(super) fn starting_row(&self, row: &EndpointRow) -> Option<EndpointRow> {
        if !self.includes_starting || row.state != EndpointState::Starting || row.extras.aliases.names().is_empty() {
            return None;
        }
        Some(EndpointRow {
            state: EndpointState::Ready,
            ..row.clone()
        })
    }

    /// Derives the addresses on each network from the members, and restores the order of the sorted fields.
    pub(super) fn rebuild_addresses(&mut self, suspects: Option<&Suspects>) {
        self.members.sort();
        for (vni, names) in &mut self.by_network {
            names.rebuild(
                self.members
                    .iter()
                    .filter(|member| member.vni == *vni && member.is_named),
                suspects,
            );
        }

        self.starting_rows.sort_unstable_by_key(|row| (row.vni, row.v4, row.v6));
        self.vips.sort_unstable();
        self.vips.dedup();
    }
}

/// A service's names on one network.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceNetworkNames {
    /// `web`
    pub(crate) vip: Addresses,
    /// The IPv6 VIP, also while `vip` leaves it out.
    pub(super) vip_v6: Option<Ipv6Addr>,
    /// `tasks.web`
    pub(crate) tasks: Addresses,
    /// `<slot>.web`
    pub(crate) slots: Arc<BTreeMap<u32, Addresses>>,
}

impl ServiceNetworkNames {
    fn rebuild<'a>(&mut self, members: impl Iterator<Item = &'a Member> + Clone, suspects: Option<&Suspects>) {
        // The balancer may choose any task for the VIP, so one task without IPv6 removes its AAAA record.
        let lacks_ipv6 = members.clone().any(|member| member.ipv4_only);
        self.vip.v6 = if lacks_ipv6 {
            Vec::new()
        } else {
            Vec::from_iter(self.vip_v6)
        };

        let mut slots: BTreeMap<u32, Addresses> = BTreeMap::new();
        let mut of_suspects = Addresses::default();
        self.tasks = Addresses::default();
        for member in members {
            let v6 = if member.ipv4_only { None } else { member.v6 };
            if suspects.is_some_and(|suspects| suspects.contains_key(&(member.vni, member.v4, member.v6))) {
                of_suspects.add(member.v4, v6);
            } else {
                self.tasks.add(member.v4, v6);
            }
            if let Some(slot) = member.slot {
                slots.entry(slot).or_default().add(member.v4, v6);
            }
        }

        if self.tasks.v4.is_empty() {
            self.tasks.v4 = of_suspects.v4;
        }
        if self.tasks.v6.is_empty() {
            self.tasks.v6 = of_suspects.v6;
        }
        self.tasks.sort_and_dedup();
        slots.values_mut().for_each(Addresses::sort_and_dedup);
        self.slots = Arc::new(slots);
    }
}
