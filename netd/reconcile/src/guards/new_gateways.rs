//! Narrows policy for a network's first gateway, before the data path lets that gateway forward.
//!
//! Without a gateway, a published port's target is open to every outside client, because all of them have passed the
//! port's allow list. A gateway brings clients that have not. A pass writes the guards after the data path, so these
//! clients would reach the target in between.

use std::collections::BTreeSet;

use cluster::view::{gateways::node_addresses, trusted_addresses::further_node_addresses};
use ebpf_abi::policy::FOREIGN;
use kernel::bpf::{BpfError, policy::PolicyProgram};
use model::Intent;
use policy::lower::{self, Tables};

use super::Guards;
use crate::{pass_inputs::PassInputs, stopping_services::StoppingServices};

impl Guards {
    /// Closes the targets that the view's gateways would expose. The view must be current. Returns the number of writes.
    pub(crate) fn prepare_for_gateways(
        &mut self,
        pass: &PassInputs<'_>,
        stopping: &StoppingServices,
    ) -> Result<u64, BpfError> {
        let intent = pass.intent;
        if self.program.is_some() {
            return self.rewrite_last_rules(intent);
        }

        let may_have_rules = self.verifier_error.is_none() && self.pins.is_dir();
        if !may_have_rules || !intent.services.values().any(|service| service.spec.gateway) {
            return Ok(0);
        }
        self.plan(pass, stopping);
        self.narrow_pinned_rules()
    }

    /// After a restart, the inputs of the rules in the kernel are unknown, and any gateway may be new. So this adds the
    /// planned entries, and removes only those that open a target to everybody and are no longer wanted.
    fn narrow_pinned_rules(&self) -> Result<u64, BpfError> {
        let mut program = PolicyProgram::open(&self.pins, &self.datapath_pins)?;
        let Tables { rules, ranges, .. } = &*self.tables;
        let added = program.rules.add(rules)?.writes() + program.ranges.add(ranges)?.writes();

        let mut kept = program.rules.get_all().clone();
        kept.retain(|key, _| key.peer() != FOREIGN || rules.contains_key(key));
        Ok(added + program.rules.sync(&kept)?.writes())
    }

    /// Rewrites the rules of the last pass for the gateways that `intent` adds.
    fn rewrite_last_rules(&mut self, intent: &Intent) -> Result<u64, BpfError> {
        let Some(program) = self.program.as_mut().filter(|_| !self.locals.is_empty()) else {
            return Ok(0);
        };
        let Some(interim) = with_new_gateways(&self.intent, intent) else {
            return Ok(0);
        };

        let Tables { rules, ranges, .. } = lower::build_tables(
            &interim,
            &self.locals,
            &node_addresses(&interim, &self.facts),
            &further_node_addresses(&interim, &self.facts),
            &self.kept_ports,
            &self.port_hosts,
        );
        self.written_tables.clear();

        // The entries for the allow list's clients come before the one for everybody goes.
        // The sync writes whatever could not be added, so only its result counts.
        let added = [
            program.rules.add(&rules).map(|added| added.writes()),
            program.ranges.add(&ranges).map(|added| added.writes()),
        ];
        let added: u64 = added.into_iter().flatten().sum();
        Ok(added + program.ranges.sync(&ranges)?.writes() + program.rules.sync(&rules)?.writes())
    }
}

/// Returns `applied` with the networks that gateways gain in `wanted`, or `None` if they gain none.
///
/// Besides those it takes only allow lists, so that the installed guards still find their rules.
fn with_new_gateways(applied: &Intent, wanted: &Intent) -> Option<Intent> {
    let mut interim = None;
    for (name, old, new) in applied.services.diff(&wanted.services) {
        let [old_networks, new_networks] = [old, new].map(|service| {
            let gateway = service.filter(|service| service.spec.gateway);
            BTreeSet::from_iter(gateway.into_iter().flat_map(|gateway| gateway.networks()))
        });
        if new_networks.is_subset(&old_networks) {
            continue;
        }

        let mut gateway = old.cloned().unwrap_or_default();
        gateway.spec.gateway = true;
        for network in new_networks {
            if !gateway.spec.networks.contains(network) {
                gateway.spec.networks.push(network.clone());
            }
        }
        interim
            .get_or_insert_with(|| applied.clone())
            .services
            .insert(name.clone(), gateway);
    }

    // A deployment may bring a gateway and a new allow list at once.
    let mut interim = interim?;
    for (name, _, new) in applied.services.diff(&wanted.services) {
        if let Some((service, new)) = interim.services.get_mut(name).zip(new)
            && !new.spec.allow_from.is_empty()
        {
            service.spec.allow_from.clone_from(&new.spec.allow_from);
        }
    }
    Some(interim)
}

#[cfg(test)]
mod tests {
    use model::intent::Service;

    use super::*;

    fn with_service(is_gateway: bool, networks: &[&str]) -> Intent {
        let mut service = Service::default();
        service.spec.gateway = is_gateway;
        service.spec.networks = networks.iter().map(|name| name.parse().unwrap()).collect();

        let mut intent = Intent::default();
        intent.services.insert("vpn".parse().unwrap(), service);
        intent
    }

    #[test]
    fn policy_comes_first_only_if_a_gateway_gains_a_network() {
        let gateway = with_service(true, &["front"]);
        let ordinary = with_service(false, &["front"]);
        for applied in [&Intent::default(), &ordinary] {
            assert_eq!(with_new_gateways(applied, &gateway).as_ref(), Some(&gateway));
        }
        for wanted in [&Intent::default(), &ordinary, &gateway] {
            assert_eq!(with_new_gateways(&gateway, wanted), None);
        }

        let mut guarded = gateway.clone();
        let service = guarded
            .services
            .get_mut(&"vpn".parse::<model::Name>().unwrap())
            .unwrap();
        service.spec.allow_from = ["192.0.2.0/24".parse().unwrap()].into();
        assert_eq!(with_new_gateways(&ordinary, &guarded), Some(guarded));

        let moved = with_new_gateways(&gateway, &with_service(true, &["back"]));
        assert_eq!(moved, Some(with_service(true, &["front", "back"])));
    }
}
