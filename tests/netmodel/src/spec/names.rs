//! The names that a task resolves.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::machines::{INTERNET, RESOLVER};
use super::{
    BaseName, Egress, Family, Lookup, Model, Name, NetworkId, Outcome, Prediction, Prefix, Probe, Protocol, ServiceId,
};

impl Model {
    pub(super) fn predict_lookup(&self, lookup: &Lookup) -> Prediction {
        let Name::Cluster { prefix, base, network } = lookup.name else {
            return self.predict_foreign_name(lookup);
        };

        // The first of the client's networks that has the name decides, also whether there is an AAAA record.
        let own_networks = self.service(lookup.client.service).networks.iter().copied();
        let mut searched = own_networks.filter(|own| network.is_none_or(|named| named == *own));
        let has_slot = |service| {
            self.placement
                .tasks_of(service)
                .any(|(task, _)| prefix.covers(task.slot))
        };
        let Some(network) = searched.find(|network| self.services_named(base, network).any(has_slot)) else {
            return self.predict_unknown_name(lookup);
        };

        let services = self.services_named(base, network);
        let addresses = services.flat_map(|service| self.records(service, network, prefix, lookup.family));
        let rule = match (base, prefix) {
            (BaseName::Alias(_), _) => "an alias has the addresses of all services that share it",
            (BaseName::Service(service), Prefix::None) if self.service(service).dnsrr => {
                "with dnsrr, a service's name has the addresses of its tasks"
            }
            (_, Prefix::None) => "a service's name has its VIP",
            (_, Prefix::Tasks) => "tasks.NAME has the addresses of the tasks",
            (_, Prefix::Slot(_)) => "SLOT.NAME has the address of that task",
        };
        resolved(rule, addresses)
    }

    /// Whether the probe asks a stopped netd for a name that the kernel's table never has.
    pub fn needs_stopped_daemon(&self, probe: &Probe) -> bool {
        let Probe::Lookup(lookup) = probe else {
            return false;
        };
        let is_slot_of_alias = matches!(
            lookup.name,
            Name::Cluster {
                prefix: Prefix::Slot(_),
                base: BaseName::Alias(_),
                ..
            }
        );
        is_slot_of_alias && self.stopped == Some(self.task(lookup.client).node)
    }

    fn services_named(&self, name: BaseName, network: NetworkId) -> impl Iterator<Item = ServiceId> {
        self.cluster.services.iter().filter_map(move |(id, service)| {
            let has_name = match name {
                BaseName::Service(named) => named == *id,
                BaseName::Alias(alias) => service.alias == Some(alias),
            };
            (has_name && service.networks.contains(&network)).then_some(*id)
        })
    }

    fn records(&self, id: ServiceId, network: NetworkId, prefix: Prefix, family: Family) -> Vec<IpAddr> {
        let service = self.service(id);
        // A client that tries only the IPv6 address would be refused.
        if family == Family::V6 && !service.has_ipv6_listener() {
            return Vec::new();
        }

        if prefix == Prefix::None && !service.dnsrr {
            let vip = self.placement.vips.get(&(id, network));
            return Vec::from_iter(vip.and_then(|vip| vip.get(family)));
        }

        let tasks = self.placement.tasks_of(id);
        let named = tasks.filter(|(task, _)| prefix.covers(task.slot));
        named.filter_map(|(_, task)| task.address(network, family)).collect()
    }

    /// netd may pass such a name on to the resolvers. They do not know it either, if the query reaches them.
    fn predict_unknown_name(&self, lookup: &Lookup) -> Prediction {
        let rule = "a task resolves only the names of its own networks";
        if self.stopped == Some(self.task(lookup.client).node) {
            return Prediction::blocked("without netd, an unknown name gets no address, and perhaps no answer");
        }
        match self.predict_foreign_name(lookup).outcome {
            Outcome::Blocked => Prediction::blocked(rule),
            _ => no_such_name(rule),
        }
    }

    fn predict_foreign_name(&self, lookup: &Lookup) -> Prediction {
        let id = lookup.client.service;
        let service = self.service(id);
        let addresses = INTERNET.get(lookup.family);

        if self.enforces_out(id) && !self.has_rule_to_the_outside(id) {
            return no_such_name("under policy-out, foreign names need a rule that leads outside");
        }
        if let Egress::Gateway(_) = service.egress {
            return match self.way_out_after_policy(lookup.client, SocketAddr::new(RESOLVER, 53), Protocol::Udp) {
                Ok(_) => resolved("queries for foreign names go through the gateway", addresses),
                Err(_) => Prediction::blocked("a gateway judges queries like other traffic"),
            };
        }
        if service.networks.iter().all(|network| self.is_internal(network)) {
            return no_such_name("foreign names do not exist for a task with only internal networks");
        }
        if self.stopped == Some(self.task(lookup.client).node) {
            return resolved("foreign names resolve while netd is stopped", addresses);
        }
        resolved("the node's resolvers answer for foreign names", addresses)
    }
}

fn resolved(rule: &'static str, addresses: impl IntoIterator<Item = IpAddr>) -> Prediction {
    Prediction {
        rule,
        outcome: Outcome::Resolved(BTreeSet::from_iter(addresses)),
    }
}

fn no_such_name(rule: &'static str) -> Prediction {
    Prediction {
        rule,
        outcome: Outcome::NoSuchName,
    }
}
