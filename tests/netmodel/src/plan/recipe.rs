//! Turns features into a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::feature::Feature::{self, *};
use super::feature::{CLUSTER_GROUPS, Features};
use super::layout::{self, ALIAS, DUAL_STACK_NETWORK, INTERNAL_NETWORK, IPV4_NETWORK, Ports, TARGETS};
use crate::spec::Protocol::{Tcp, Udp};
use crate::spec::RulePorts::{All, AllOf, One};
use crate::spec::machines::{FLOATING, GROUP_PORT, INTERNET, LOOPBACK, NEIGHBOUR};
use crate::spec::{
    Addresses, Binding, Cluster, Egress, Listener, NetworkId, Node, Party, PolicyMode, PublishMode, PublishedPorts,
    Rule, RulePorts, Service, ServiceId,
};

/// The most services of one cluster.
pub const SERVICES: u8 = 7;
/// The service to which [`EgressByGateway`] leads.
pub const GATEWAY: ServiceId = ServiceId(0);

/// A cluster, by its features.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipe {
    pub settings: Features,
    pub services: BTreeMap<ServiceId, Features>,
    /// Whether constraints fix each task's node, so that every run has the same placement.
    pub pinned: BTreeMap<ServiceId, Vec<Node>>,
}

impl Default for Recipe {
    fn default() -> Recipe {
        Recipe {
            settings: Features::defaults(CLUSTER_GROUPS),
            services: BTreeMap::new(),
            pinned: BTreeMap::new(),
        }
    }
}

impl Recipe {
    /// Whether netd should accept the cluster.
    pub fn is_valid(&self) -> bool {
        self.services.iter().all(|(id, features)| self.admits(*id, *features))
    }

    /// Whether a service with these features fits the settings and the gateway.
    pub(super) fn admits(&self, id: ServiceId, features: Features) -> bool {
        if features.union(self.settings).has_refused_pair() {
            return false;
        }
        if !uses_gateway(features) {
            return true;
        }

        let gateway = self.services.get(&GATEWAY).filter(|gateway| gateway.has(Gateway));
        let Some(gateway) = gateway.filter(|_| id != GATEWAY) else {
            return false;
        };
        let is_shared = |network: &NetworkId| networks(*gateway).contains(network);
        let own = networks(features);
        let usual = own.iter().find(|network| **network != INTERNAL_NETWORK);
        own.iter().any(is_shared) && usual.is_none_or(is_shared) == features.has(EgressByGateway)
    }

    pub fn cluster(&self) -> Cluster {
        let mut cluster = Cluster {
            encryption: self.settings.has(Encryption),
            nat64: self.settings.has(Nat64),
            has_ban: self.settings.has(Ban),
            ..Cluster::default()
        };
        if self.settings.has(FloatingAddresses) {
            cluster.floating.extend(FLOATING.iter());
        }

        for (&id, &features) in &self.services {
            let service = self.changed_service(id, Features::default());
            let networks = service.networks.iter().map(|&name| (name, layout::network(name)));
            cluster.networks.extend(networks);
            cluster.rules.extend(rules(id, features));
            cluster.services.insert(id, service);
        }

        // Rules name other services by their numbers, and a cluster may lack some of those.
        let exists = |party| !matches!(party, Party::Service(id) if !self.services.contains_key(&id));
        cluster.rules.retain(|rule| exists(rule.client) && exists(rule.server));
        self.add_network_policy(&mut cluster);
        cluster
    }

    /// The service `id` as it would be with `changes`.
    pub(super) fn changed_service(&self, id: ServiceId, changes: Features) -> Service {
        let mut service = service(id, self.services[&id].with_all(changes));
        let nodes = self.pinned.get(&id).into_iter().flatten();
        service.nodes = nodes.copied().take(service.replicas.into()).collect();
        service
    }

    fn add_network_policy(&self, cluster: &mut Cluster) {
        if self.settings.has(NetworkPolicyIn)
            && let Some(network) = cluster.networks.get_mut(DUAL_STACK_NETWORK)
        {
            network.policy_in = PolicyMode::Enforce;
            let all = Party::Network(DUAL_STACK_NETWORK);
            cluster.rules.insert(rule(all, all, One(Tcp, 80)));
        }
        if self.settings.has(NetworkPolicyOut)
            && let Some(network) = cluster.networks.get_mut(IPV4_NETWORK)
        {
            network.policy_out = PolicyMode::Enforce;
            let all = Party::Network(IPV4_NETWORK);
            cluster.rules.insert(rule(all, all, AllOf(Udp)));
            cluster.rules.insert(rule(all, Party::Outside, AllOf(Tcp)));
        }
    }
}

/// The value of the first of these features that `features` has.
fn choose<T: Clone>(features: Features, values: &[(Feature, T)]) -> Option<T> {
    let chosen = values.iter().find(|(feature, _)| features.has(*feature));
    chosen.map(|(_, value)| value.clone())
}

fn networks(features: Features) -> &'static [NetworkId] {
    let choices: &[(Feature, &[NetworkId])] = &[
        (DualStackNetwork, &[DUAL_STACK_NETWORK]),
        (InternalNetwork, &[INTERNAL_NETWORK]),
        (Ipv4ThenDualStackNetwork, &[IPV4_NETWORK, DUAL_STACK_NETWORK]),
        (DualStackThenIpv4Network, &[DUAL_STACK_NETWORK, IPV4_NETWORK]),
        (InternalThenDualStackNetwork, &[INTERNAL_NETWORK, DUAL_STACK_NETWORK]),
    ];
    choose(features, choices).unwrap_or(&[IPV4_NETWORK])
}

fn service(id: ServiceId, features: Features) -> Service {
    let policies_in = [
        (PolicyInOff, PolicyMode::Off),
        (PolicyInAudit, PolicyMode::Audit),
        (PolicyInByService, PolicyMode::Enforce),
        (PolicyInByNetwork, PolicyMode::Enforce),
    ];
    Service {
        networks: networks(features).to_vec(),
        replicas: if features.has(TwoReplicas) { 2 } else { 1 },
        nodes: BTreeSet::new(),
        listeners: listeners(id, features),
        ports: published_ports(id, features),
        allow_from: allow_list(features),
        masquerade: features.has(MasqueradedSource),
        dnsrr: features.has(Dnsrr),
        alias: features.has(SharedAlias).then_some(ALIAS),
        policy_in: choose(features, &policies_in),
        policy_out: (!features.has(PolicyOutOfNetwork)).then_some(PolicyMode::Enforce),
        label_rules: label_rules(id, features),
        opens_metadata: features.has(OpenMetadata),
        egress: egress(features),
        gateway: features.has(Gateway),
    }
}

fn listeners(id: ServiceId, features: Features) -> Vec<Listener> {
    let ports = Ports::of(id);
    let is_mixed_in = |port| port == TARGETS[1] || port == *ports.wide_range.end();
    let listeners = ports.listening().map(|port| Listener {
        port,
        ipv6: features.has(DualStackListeners) || (features.has(MixedListeners) && !is_mixed_in(port)),
    });
    listeners.to_vec()
}

fn published_ports(id: ServiceId, features: Features) -> Vec<PublishedPorts> {
    let modes = [(IngressPorts, PublishMode::Ingress), (HostPorts, PublishMode::Host)];
    let Some(mode) = choose(features, &modes) else {
        return Vec::new();
    };

    let addresses = [
        (OnSecondAddress, Node(2).second_addresses().v4),
        (OnIpv6Address, Node(1).first_addresses().v6),
        (OnFloatingAddress, FLOATING.v4),
        (OnLoopback, LOOPBACK.v4),
    ];
    let binding = match choose(features, &addresses).flatten() {
        Some(address) => Binding::Address(address),
        None if features.has(OnInterface) => Binding::Uplink,
        None => Binding::All,
    };

    let ports = Ports::of(id);
    let mut shapes = Vec::new();
    if !features.has(WideRange) {
        shapes.push((ports.translated, TARGETS[0]));
        shapes.push((ports.unchanged..=ports.unchanged, ports.unchanged));
    }
    if !features.has(SinglePorts) {
        shapes.push((ports.wide_range.clone(), *ports.wide_range.start()));
    }

    let protocols: &[(Feature, &[_])] = &[(TcpPorts, &[Tcp]), (UdpPorts, &[Udp])];
    let mut all = Vec::new();
    for &protocol in choose(features, protocols).unwrap_or(&[Tcp, Udp]) {
        all.extend(shapes.iter().cloned().map(|(published, first_target)| PublishedPorts {
            published,
            first_target,
            protocol,
            mode,
            binding,
        }));
    }
    all
}

/// Each list admits one of the two machines outside, so that probes meet both verdicts.
fn allow_list(features: Features) -> Vec<IpNet> {
    let lists: [(Feature, Vec<IpAddr>); 2] = [
        (Ipv4AllowList, Vec::from_iter(INTERNET.v4)),
        (DualStackAllowList, Vec::from_iter(NEIGHBOUR.iter())),
    ];
    let addresses = choose(features, &lists).unwrap_or_default();
    addresses.into_iter().map(IpNet::from).collect()
}

fn uses_gateway(features: Features) -> bool {
    features.has(EgressByGateway) || features.has(EgressByGatewayOnOtherNetwork)
}

fn egress(features: Features) -> Egress {
    if uses_gateway(features) {
        return Egress::Gateway(GATEWAY);
    }

    let ipv4_only = Addresses {
        v6: None,
        ..Node(1).first_addresses()
    };
    let choices = [
        (EgressByNodeAddress, Node(3).second_addresses()),
        (EgressByIpv4AddressOnly, ipv4_only),
        (EgressByFloatingAddress, FLOATING),
    ];
    let Some(mut addresses) = choose(features, &choices) else {
        return Egress::Node;
    };

    // netd refuses an IPv6 address from which nothing would leave.
    if !networks(features).contains(&DUAL_STACK_NETWORK) {
        addresses.v6 = None;
    }
    Egress::Addresses(addresses)
}

/// The rules that come with a service's modes. Each set allows some connections and not others, so that policy hides
/// no other feature completely.
fn rules(id: ServiceId, features: Features) -> Vec<Rule> {
    let own = Party::Service(id);
    let other = |distance: u8| Party::Service(ServiceId((id.0 + distance) % SERVICES));
    let own_networks = networks(features);
    let first_network = Party::Network(own_networks[0]);
    let last_network = Party::Network(own_networks[own_networks.len() - 1]);
    let offices = Party::Range(Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 9, 0), 24).into());
    let internet = Party::Range(Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 24).into());

    let mut rules = Vec::new();
    if features.has(PolicyInByService) {
        rules.push(rule(other(1), own, All));
        rules.push(rule(other(2), own, One(Tcp, 80)));
        rules.push(rule(other(3), own, One(Udp, 81)));
        rules.push(rule(other(4), own, One(Udp, GROUP_PORT)));
    }
    if features.has(PolicyInByNetwork) {
        rules.push(rule(first_network, own, One(Tcp, 80)));
        rules.push(rule(last_network, own, AllOf(Udp)));
        rules.push(rule(offices, own, One(Tcp, 81)));
    }
    if features.has(PolicyOutToServices) {
        rules.push(rule(own, other(1), All));
        rules.push(rule(own, other(2), One(Tcp, 81)));
        rules.push(rule(own, other(3), One(Udp, 80)));
        rules.push(rule(own, first_network, One(Udp, GROUP_PORT)));
    }
    if features.has(PolicyOutToNodes) {
        rules.push(rule(own, Party::Nodes, All));
    }
    if features.has(PolicyOutToOutside) {
        rules.push(rule(own, Party::Outside, One(Tcp, 80)));
        rules.push(rule(own, internet, One(Udp, 81)));
    }
    rules
}

/// The two labels have one rule in common, which a rollback from one to the other keeps.
fn label_rules(id: ServiceId, features: Features) -> BTreeSet<Rule> {
    let Some(protocol) = choose(features, &[(RuleLabelForTcp, Tcp), (RuleLabelForUdp, Udp)]) else {
        return BTreeSet::new();
    };

    let client = Party::Service(ServiceId((id.0 + 5) % SERVICES));
    [One(Tcp, 80), One(protocol, 81)]
        .map(|ports| rule(client, Party::Service(id), ports))
        .into()
}

fn rule(client: Party, server: Party, ports: RulePorts) -> Rule {
    Rule { client, server, ports }
}
