//! Derives this node's part in the ways out of the services with `--egress` (`overlay/src/egress.rs`).
//!
//! A *client* is an address of a task of such a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::view::{
    self,
    egress::{egress_of, gateway_endpoint, holder, leads_to_gateway, proven_node_addresses},
    gateways::has_place_in_service,
};
use mesh::{rules::EgressRules, stale::EgressSources};
use model::{EndpointId, Intent, Map, Name, NodeId, Vni, spec::Egress};
use netd_agent::endpoints::Endpoint;
use netd_gossip::facts::Facts;
use overlay::{EgressPlan, RemoteClient, WayOut};

use super::HostFacts;

/// The inputs of [`Self::plan`].
pub(crate) struct EgressInputs<'a> {
    pub(crate) intent: &'a Intent,
    pub(crate) facts: &'a Facts,
    pub(crate) host: &'a HostFacts,
    /// The endpoints of this node.
    pub(crate) own: &'a Map<EndpointId, Endpoint>,
    /// The services in `intent` that have the option.
    pub(crate) users: &'a BTreeSet<Name>,
    /// The endpoints whose service had the option, or may have had it, and is removed. They reach nothing outside.
    pub(crate) orphans: BTreeSet<EndpointId>,
}

impl EgressInputs<'_> {
    pub(crate) fn plan(self) -> EgressPlan {
        let holders = self.find_holders();
        let mut plan = EgressPlan::default();
        self.add_local_clients(&mut plan, &holders);
        if holders.values().any(|node| *node == self.host.me) {
            self.add_remote_clients(&mut plan, &holders);
        }
        plan.restricted.extend(self.orphans.iter().cloned());
        let restricted = plan.restricted.iter().filter_map(|id| self.own.get(id));
        plan.local_clients = restricted.flat_map(|endpoint| self.addresses_of(endpoint)).collect();

        if !plan.restricted.is_empty() || !plan.remote_clients.is_empty() {
            plan.node_addresses = &proven_node_addresses(self.intent, self.facts) | &self.host.addresses;
            // These stand for the task's own node. By a way out, it would get the credentials of another one.
            plan.node_addresses
                .extend(model::link_local::closed_metadata(self.intent));
        }
        plan
    }

    fn addresses_of(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        let Some((_, network)) = self.intent.network_by_vni(endpoint.vni) else {
            return Vec::new();
        };
        let v4 = IpAddr::V4(network.v4(endpoint.offset));
        [v4].into_iter()
            .chain(network.v6(endpoint.offset).map(IpAddr::V6))
            .collect()
    }

    /// The node of each egress address that has one.
    fn find_holders(&self) -> BTreeMap<IpAddr, NodeId> {
        let options = self.users.iter().filter_map(|name| egress_of(self.intent, Some(name)));
        let addresses: BTreeSet<IpAddr> = options.flat_map(Egress::addresses).collect();

        let mut holders = BTreeMap::new();
        for address in addresses {
            // This node's own row may lag behind its kernel, which would not get the replies.
            if let Some(node) = holder(self.intent, self.facts, address)
                && (node != self.host.me || self.host.addresses.contains(&address))
            {
                holders.insert(address, node);
            }
        }
        holders
    }

    fn add_local_clients(&self, plan: &mut EgressPlan, holders: &BTreeMap<IpAddr, NodeId>) {
        // Each search reads all endpoints of the cluster.
        let mut found_gateways = BTreeMap::new();

        for (id, endpoint) in self.own {
            let Some(egress) = egress_of(self.intent, endpoint.service.as_ref()) else {
                continue;
            };
            plan.restricted.insert(id.clone());
            let Some((network_name, network)) = self.intent.network_by_vni(endpoint.vni) else {
                continue;
            };

            for client in self.addresses_of(endpoint) {
                let way = match egress.gateway() {
                    Some(gateway) => found_gateways
                        .entry((gateway, endpoint.vni))
                        .or_insert_with(|| self.way_via_gateway(gateway, endpoint.vni))
                        .clone(),
                    None if network.internal => None,
                    None => self.way_via_holder(egress.address_for(client), holders),
                };
                plan.ways.extend(way.map(|way| (client, way)));
            }

            let service = endpoint
                .service
                .as_ref()
                .and_then(|name| self.intent.services.get(name));
            if service.is_some_and(|service| leads_to_gateway(self.intent, service, network_name)) {
                plan.beside_gateway.insert(id.clone());
            }
        }
    }

    fn way_via_gateway(&self, gateway: &Name, vni: Vni) -> Option<WayOut> {
        let chosen = gateway_endpoint(self.intent, self.facts, gateway, vni)?;
        Some(WayOut::Gateway {
            node: (chosen.node != self.host.me).then_some(chosen.node),
            id: chosen.id.clone(),
        })
    }

    fn way_via_holder(&self, address: Option<IpAddr>, holders: &BTreeMap<IpAddr, NodeId>) -> Option<WayOut> {
        let address = address?;
        let node = *holders.get(&address)?;
        Some(if node == self.host.me {
            WayOut::Here { address }
        } else {
            WayOut::Holder(node)
        })
    }

    /// Adds the other nodes' clients whose egress address this node has.
    fn add_remote_clients(&self, plan: &mut EgressPlan, holders: &BTreeMap<IpAddr, NodeId>) {
        for endpoint in view::endpoints(self.intent, self.facts) {
            let row = endpoint.row;
            let Some(egress) = egress_of(self.intent, row.service.as_ref()) else {
                continue;
            };
            let network = self.intent.network_by_vni(row.vni);
            let leads_outside = network.is_some_and(|(_, network)| !network.internal);
            if endpoint.node == self.host.me || !leads_outside || !has_place_in_service(self.intent, endpoint) {
                continue;
            }

            for client in [row.v4.map(IpAddr::V4), row.v6.map(IpAddr::V6)].into_iter().flatten() {
                if let Some(address) = egress.address_for(client)
                    && holders.get(&address) == Some(&self.host.me)
                {
                    let remote = RemoteClient {
                        node: endpoint.node,
                        vni: row.vni,
                        address,
                    };
                    plan.remote_clients.insert(client, remote);
                }
            }
        }
    }
}

/// The input for the host's rules.
pub(crate) fn egress_rules(plan: &EgressPlan) -> EgressRules {
    let sources = plan.sources();
    let barred = plan.local_clients.iter().filter(|client| !sources.contains_key(client));
    EgressRules {
        barred: barred.copied().collect(),
        sources,
        node_addresses: plan.node_addresses.clone(),
    }
}

/// The sources that the flows in the host's conntrack table must have.
pub(crate) fn egress_sources(intent: &Intent, plan: &EgressPlan) -> EgressSources {
    let mut by_client = BTreeMap::from_iter(plan.local_clients.iter().map(|client| (*client, None)));
    by_client.extend(
        plan.sources()
            .into_iter()
            .map(|(client, source)| (client, Some(source))),
    );

    EgressSources {
        by_client,
        node_addresses: plan.node_addresses.clone(),
        subnets: intent.networks.values().flat_map(|network| network.subnets()).collect(),
    }
}

/// Chooses the servers for the outside names of each local task whose queries must take its way out. netd asks them
/// only from inside the task.
///
/// With a gateway, those are the task's own servers, or else the gateway's, or else the host's. That excludes
/// the host's resolvers which only the host can reach.
pub(crate) fn egress_resolvers(
    intent: &Intent,
    own: &Map<EndpointId, Endpoint>,
    plan: &EgressPlan,
    read_host_resolvers: impl FnOnce() -> Vec<IpAddr>,
) -> BTreeMap<EndpointId, Vec<IpAddr>> {
    let host_resolvers = std::cell::LazyCell::new(|| {
        let mut servers = read_host_resolvers();
        servers.retain(|server| view::is_routable_unicast(*server) && !plan.node_addresses.contains(server));
        servers
    });

    let mut resolvers = BTreeMap::new();
    for id in &plan.restricted {
        let Some(endpoint) = own.get(id) else { continue };
        let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
        let Some(service) = service else {
            // The service is removed, and may have had a gateway.
            resolvers.insert(id.clone(), Vec::new());
            continue;
        };
        let Some(gateway) = service.spec.egress.as_ref().and_then(Egress::gateway) else {
            // The host would ask such a server for a task that lacks IPv6, and from its own address.
            if endpoint
                .dns
                .iter()
                .any(|server| server.is_ipv6() && !server.is_loopback())
            {
                resolvers.insert(id.clone(), endpoint.dns.clone());
            }
            continue;
        };

        let mut servers = endpoint.dns.clone();
        if servers.is_empty() {
            servers = servers_of_gateway(intent, service, gateway);
        }
        if servers.is_empty() {
            servers.clone_from(&host_resolvers);
        }
        resolvers.insert(id.clone(), servers);
    }
    resolvers
}

/// The `--dns` servers of a gateway, as the tasks of `service` reach them. One on its loopback is at its VIP.
fn servers_of_gateway(intent: &Intent, service: &model::intent::Service, gateway: &Name) -> Vec<IpAddr> {
    let Some(found) = intent.services.get(gateway) else {
        return Vec::new();
    };
    let network = view::egress::shared_network(intent, service, gateway);
    let vip = network.and_then(|network| found.vips.get(network));

    let as_seen_by_task = |server: &IpAddr| {
        if server.is_loopback() {
            vip.map(|vip| IpAddr::V4(vip.v4))
        } else {
            Some(*server).filter(|server| view::is_routable_unicast(*server))
        }
    };
    found.spec.run().dns.iter().filter_map(as_seen_by_task).collect()
}
