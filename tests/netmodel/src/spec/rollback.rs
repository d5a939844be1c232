//! What an automatic rollback leaves: tasks that run as before, behind the guards of both specifications.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::{Binding, Cluster, Egress, NetworkId, PolicyMode, PublishMode, PublishedPorts, Rule, Service, ServiceId};

impl Cluster {
    /// The service `id` after its update to `new` has failed and rolled back.
    pub fn service_after_rollback(&self, id: ServiceId, new: &Service) -> Service {
        let old = &self.services[&id];
        let ports = old.ports.iter().filter_map(|ports| common_ports(ports, new));
        Service {
            ports: ports.collect(),
            allow_from: common_clients(&old.allow_from, &new.allow_from),
            policy_in: self.stricter_mode_in(old, new),
            policy_out: if self.mode_out(new) > self.mode_out(old) {
                Some(self.mode_out(new))
            } else {
                old.policy_out
            },
            label_rules: self.common_rules(old, new),
            opens_metadata: old.opens_metadata && new.opens_metadata,
            gateway: old.gateway && new.gateway,
            egress: if new.egress == Egress::Node {
                old.egress
            } else {
                new.egress
            },
            ..old.clone()
        }
    }

    fn mode_out(&self, service: &Service) -> PolicyMode {
        let of_networks = service.networks.iter().map(|name| self.networks[name].policy_out);
        service.policy_out.or(of_networks.max()).unwrap_or(PolicyMode::Off)
    }

    /// The mode on each of `networks`, for a service whose own `--policy-in` is `own`.
    fn modes_in(&self, own: Option<PolicyMode>, networks: &[NetworkId]) -> impl Iterator<Item = PolicyMode> {
        networks
            .iter()
            .map(move |name| own.unwrap_or(self.networks[name].policy_in))
    }

    /// The `--policy-in` that `new` needs on the networks of `old`. A mode that it had from all its networks stays.
    fn carried_mode_in(&self, old: &Service, new: &Service) -> Option<PolicyMode> {
        let weakest = self.modes_in(new.policy_in, &new.networks).min();
        let would_weaken = self.modes_in(new.policy_in, &old.networks).min() < weakest;
        if would_weaken { weakest } else { new.policy_in }
    }

    /// A service has one mode for all networks. If each specification is stricter on some, the strictest mode holds.
    fn stricter_mode_in(&self, old: &Service, new: &Service) -> Option<PolicyMode> {
        let carried = self.carried_mode_in(old, new);
        let pairs = Vec::from_iter(
            self.modes_in(old.policy_in, &old.networks)
                .zip(self.modes_in(carried, &old.networks)),
        );
        if pairs.iter().all(|(old, new)| old >= new) {
            old.policy_in
        } else if pairs.iter().all(|(old, new)| new >= old) {
            carried
        } else {
            pairs.into_iter().map(|(old, new)| old.max(new)).max()
        }
    }

    /// A specification that does not enforce admits everybody, so the rules of the other one are what both admit.
    fn common_rules(&self, old: &Service, new: &Service) -> BTreeSet<Rule> {
        let enforces = |own| {
            self.modes_in(own, &old.networks)
                .any(|mode| mode == PolicyMode::Enforce)
        };
        match (enforces(old.policy_in), enforces(self.carried_mode_in(old, new))) {
            (true, false) => old.label_rules.clone(),
            (false, true) => new.label_rules.clone(),
            _ => &old.label_rules & &new.label_rules,
        }
    }
}

/// The model's ranges of ports are either equal or apart, so the first port stands for its range.
fn common_ports(old: &PublishedPorts, new: &Service) -> Option<PublishedPorts> {
    let new = new.publication_of(old.protocol, *old.published.start())?;
    let binding = match (old.binding, new.binding) {
        (Binding::All, narrower) | (narrower, Binding::All) => narrower,
        (old, new) if old == new => old,
        _ => return None,
    };
    Some(PublishedPorts {
        binding,
        mode: if old.mode == new.mode {
            old.mode
        } else {
            PublishMode::Host
        },
        ..old.clone()
    })
}

/// The model's allow lists have only single addresses. An empty list admits everybody, and 0.0.0.0/32 nobody.
fn common_clients(old: &[IpNet], new: &[IpNet]) -> Vec<IpNet> {
    if old.is_empty() || new.is_empty() {
        return [old, new].concat();
    }

    let common = Vec::from_iter(old.iter().copied().filter(|client| new.contains(client)));
    if common.is_empty() {
        return vec![IpAddr::V4(Ipv4Addr::UNSPECIFIED).into()];
    }
    common
}
