//! Translates the steps of an overlay plan into rtnetlink requests.
//!
//! A plan names devices and BPF programs, while the kernel wants ifindexes and descriptors. [`StepSocket`]
//! resolves and caches them.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    os::fd::{AsRawFd as _, OwnedFd},
};

use overlay::{OverlayStep, Route, RouteKey, RouteKind, Rule, Stray};

use super::devices::{set_alias, update_link};
use crate::{
    fabric::StepError,
    netlink::Request,
    rtnl::{
        self, Address, Fdb, Neighbour, PROTOCOL, Rtnl,
        request::{self, LinkRef},
        tc,
    },
};

/// A namespace's socket, with the devices and programs that requests refer to by number.
pub(super) struct StepSocket {
    pub(super) rtnl: Rtnl,
    /// Cache of ifindex by name. Creating a device empties it.
    indices: BTreeMap<String, u32>,
    /// Open programs by id.
    programs: BTreeMap<u32, OwnedFd>,
}

impl StepSocket {
    pub(super) fn new(rtnl: Rtnl) -> Self {
        StepSocket {
            rtnl,
            indices: BTreeMap::new(),
            programs: BTreeMap::new(),
        }
    }

    pub(super) fn forget_indices(&mut self) {
        self.indices.clear();
    }

    /// Returns the ifindex of the device `name`.
    pub(super) fn index(&mut self, name: &str) -> Result<u32, StepError> {
        if !self.indices.contains_key(name) {
            self.indices
                .extend(self.rtnl.link(name)?.map(|link| (link.name, link.index)));
        }
        let found = self.indices.get(name).copied();
        found.ok_or_else(|| StepError::NoLink(name.to_owned()))
    }

    /// A descriptor of the program that stays open until the requests have been sent.
    fn program_fd(&mut self, id: u32) -> Result<u32, StepError> {
        let fd = match self.programs.entry(id) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(free) => free.insert(crate::bpf::ipvs_flows::program_by_id(id).map_err(StepError::Program)?),
        };
        Ok(fd.as_raw_fd().cast_unsigned())
    }

    /// Returns the requests for `step`. There are none for the steps that the worker executes by other means.
    pub(super) fn requests(&mut self, step: &OverlayStep) -> Result<Vec<Request>, StepError> {
        Ok(match step {
            OverlayStep::CreateVxlan {
                name,
                port,
                mac,
                mtu,
                alias,
                ..
            } => {
                self.indices.clear();
                vec![
                    request::create_external_vxlan(name, *port, *mac, *mtu),
                    set_alias(name, alias),
                ]
            }
            OverlayStep::ChangeLink { name, change, .. } => update_link(name, change),
            OverlayStep::DeleteLink { name, .. } => vec![request::delete_link(&LinkRef::Name(name))],
            OverlayStep::AddAddress { link, net, .. } | OverlayStep::DeleteAddress { link, net, .. } => {
                let address = Address {
                    index: self.index(link)?,
                    net: *net,
                    no_prefix_route: true,
                    tentative: false,
                };
                vec![if matches!(step, OverlayStep::AddAddress { .. }) {
                    request::add_address(&address)
                } else {
                    request::delete_address(&address)
                }]
            }
            OverlayStep::SetNeighbour { link, address, mac, .. } => {
                let neighbour = Neighbour {
                    index: self.index(link)?,
                    address: *address,
                    mac: *mac,
                    permanent: true,
                    protocol: PROTOCOL,
                };
                vec![request::set_neighbour(&neighbour)]
            }
            OverlayStep::DeleteNeighbour { link, address, .. } => {
                let neighbour = Neighbour {
                    index: self.index(link)?,
                    address: *address,
                    mac: model::Mac([0; 6]),
                    permanent: true,
                    protocol: PROTOCOL,
                };
                vec![request::delete_neighbour(&neighbour)]
            }
            OverlayStep::AddRoute {
                key, route, replace, ..
            } => {
                let route = self.resolve_route(key, route)?;
                vec![if *replace {
                    request::replace_route(&route)
                } else {
                    request::add_route(&route)
                }]
            }
            OverlayStep::DeleteRoute { key, route, .. } => {
                vec![request::delete_route(&self.resolve_route(key, route)?)]
            }
            OverlayStep::AddRule { rule, .. } => vec![request::add_rule(&to_rule(rule))],
            OverlayStep::DeleteRule { rule, .. } => vec![request::delete_rule(&to_rule(rule))],
            OverlayStep::SetFdb { link, mac, to, .. } => vec![request::set_fdb(&self.resolve_fdb(link, *mac, *to)?)],
            OverlayStep::DeleteFdb { link, mac, to, .. } => {
                vec![request::delete_fdb(&self.resolve_fdb(link, *mac, *to)?)]
            }
            OverlayStep::AddClsact { link, .. } => vec![tc::add_clsact(self.index(link)?)],
            OverlayStep::AddClassifier { link, classifier, .. } => {
                let program_or_device = match classifier.on {
                    overlay::Match::Program { id, .. } => self.program_fd(id)?,
                    _ => classifier
                        .verdict
                        .device()
                        .map_or(Ok(0), |device| self.index(&device))?,
                };
                vec![tc::add(self.index(link)?, classifier, program_or_device)]
            }
            OverlayStep::DeleteClassifier { position, .. } => {
                let index = self.index(&position.link)?;
                vec![tc::delete(index, position.hook, position.priority, position.handle)]
            }
            OverlayStep::DeleteStray(Stray { nsid, index, .. }) => vec![request::delete_link_of(*nsid, *index)],
            OverlayStep::CreateVeth { .. }
            | OverlayStep::CreateTunnel { .. }
            | OverlayStep::CreateSandbox { .. }
            | OverlayStep::RemoveSandbox { .. }
            | OverlayStep::SetSysctl { .. }
            | OverlayStep::SetFilter(_)
            | OverlayStep::RemoveFilter => Vec::new(),
        })
    }

    fn resolve_fdb(&mut self, link: &str, mac: model::Mac, to: std::net::IpAddr) -> Result<Fdb, StepError> {
        let index = self.index(link)?;
        Ok(Fdb { index, mac, to })
    }

    fn resolve_route(&mut self, key: &RouteKey, route: &Route) -> Result<rtnl::Route, StepError> {
        let kind = match route.kind {
            RouteKind::Unicast => rtnl::RouteKind::Unicast,
            RouteKind::Local => rtnl::RouteKind::Local,
            RouteKind::Unreachable => rtnl::RouteKind::Unreachable,
        };
        Ok(rtnl::Route {
            kind,
            table: key.table,
            to: key.to,
            via: route.via,
            index: self.index(&route.link)?,
            source: route.source,
            onlink: route.via.is_some(),
            protocol: PROTOCOL,
            metric: if route.fallback {
                overlay::names::FALLBACK_METRIC
            } else {
                0
            },
            mtu: None,
        })
    }
}

pub(super) fn to_rule(rule: &Rule) -> rtnl::PolicyRule {
    rtnl::PolicyRule {
        from: rule.from,
        mark: rule.mark.map_or((0, 0), |mark| (mark.value, mark.mask)),
        own: rule.own,
        udp_port: rule.udp_port,
        suppress: rule.suppress,
        blackhole_iif: rule.blackhole_iif.clone(),
        table: rule.table,
        priority: rule.priority,
        protocol: PROTOCOL,
    }
}
