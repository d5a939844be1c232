//! Plans the addition and removal of endpoints incrementally.
//!
//! An endpoint is a task's interface on one network. A full plan needs the state of every namespace on the node.
//! With an [`EndpointPart`], the reconciler reads only the affected tasks and their veths. It falls back to a full
//! plan whenever a method of that type returns `None`.

use std::collections::{BTreeMap, BTreeSet};

use model::EndpointId;

use super::{OverlayPlan, plan};
use crate::{
    desired::{DesiredOverlay, Gateways, OverlayEndpoint, OverlayNetwork},
    names,
    objects::{Ns, ObservedObjects, WantedNamespace, WantedObjects},
    step::{OverlayStep, device_of_sysctl},
};

/// The new state of each changed endpoint. `None` means that it is removed.
pub type ChangedEndpoints = BTreeMap<EndpointId, Option<OverlayEndpoint>>;

/// The part of an overlay that some endpoints change: their namespaces, and the veths that lead there.
#[derive(Debug)]
pub struct EndpointPart {
    /// The overlay before the change, narrowed to the endpoints of the affected namespaces and their networks.
    /// It has neither remote nodes nor virtual addresses.
    pub before: DesiredOverlay,
    /// `before` with the change applied.
    pub after: DesiredOverlay,
    /// All objects inside the affected tasks. Outside them, only their veths and the objects on new veths.
    pub wanted: WantedObjects,
    /// The devices that must be read outside the tasks.
    pub veths: BTreeMap<Ns, BTreeSet<String>>,
    new_veths: BTreeSet<String>,
}

impl EndpointPart {
    /// Narrows the overlay to the kernel objects that `changed` affects.
    ///
    /// `applied` must be in the kernel, without a refused endpoint or a conflict. Returns `None` if the change
    /// could affect other objects too.
    pub fn new(
        applied: &DesiredOverlay,
        changed: &ChangedEndpoints,
        build_objects: impl Fn(&DesiredOverlay) -> WantedObjects,
    ) -> Option<EndpointPart> {
        let affected = added_or_removed_endpoints(applied, changed)?;

        let before = subset_in_same_namespaces(applied, &affected);
        let mut after = before.clone();
        after.apply(changed);

        let old_objects = build_objects(&before);
        let mut wanted = build_objects(&after);
        if !wanted.refused.is_empty() {
            return None;
        }

        // On IPVS, a network's first endpoint on this node adds objects to the network's namespace (its sandbox),
        // and its last one removes them. An incremental plan does not cover those objects.
        let uses_sandboxes = !wanted.sandboxes.is_empty();
        if uses_sandboxes
            && affected
                .iter()
                .any(|endpoint| is_first_or_last_on_network(endpoint, applied, changed))
        {
            return None;
        }

        let new_veths = changed
            .iter()
            .filter(|(_, endpoint)| endpoint.is_some())
            .map(|(id, _)| names::veth(id))
            .collect();
        keep_veths(&mut wanted.host, &new_veths);
        for sandbox in wanted.sandboxes.values_mut() {
            keep_veths(&mut sandbox.space, &new_veths);
        }
        wanted.filter = None;

        let mut veths = BTreeMap::new();
        collect_task_veths(&old_objects, &mut veths);
        collect_task_veths(&wanted, &mut veths);
        Some(EndpointPart {
            before,
            after,
            wanted,
            veths,
            new_veths,
        })
    }

    /// Plans the change. `observed` must contain the wanted tasks, and those of [`Self::veths`] that exist.
    ///
    /// Returns `None` if the kernel's state is not the expected one.
    pub fn plan(&self, observed: &ObservedObjects) -> Option<OverlayPlan> {
        for ns in self.veths.keys() {
            let space = observed.space(ns)?;
            if self.new_veths.iter().any(|name| space.links.contains_key(name)) {
                return None;
            }
        }

        let plan = plan(&self.wanted, observed);
        // A repaired veth would lose the objects that `wanted` leaves out.
        let needs_repair = plan.steps.iter().any(|step| self.repairs_existing_veth(step));
        // Only a full round checks whether the endpoints of such a namespace can answer.
        let is_changed_by_task = plan.handovers.values().any(|record| {
            !record.removed.is_empty() || record.interfaces.values().any(|interface| interface.is_deleted)
        });
        if needs_repair || is_changed_by_task || !plan.conflicts.is_empty() || !plan.gone.is_empty() {
            return None;
        }
        Some(plan)
    }

    fn repairs_existing_veth(&self, step: &OverlayStep) -> bool {
        match step {
            OverlayStep::CreateVeth { name, .. }
            | OverlayStep::ChangeLink {
                ns: Ns::Host | Ns::Sandbox(_),
                name,
                ..
            } => !self.new_veths.contains(name),
            _ => false,
        }
    }
}

impl DesiredOverlay {
    /// Adds, replaces or removes each endpoint of `changed`.
    pub fn apply(&mut self, changed: &ChangedEndpoints) {
        for (id, endpoint) in changed {
            match endpoint {
                Some(endpoint) => self.endpoints.insert(id.clone(), endpoint.clone()),
                None => self.endpoints.remove(id),
            };
        }
    }
}

/// Lists the changed endpoints. Returns `None` unless each is a removal, or an addition without a collision.
fn added_or_removed_endpoints<'a>(
    applied: &'a DesiredOverlay,
    changed: &'a ChangedEndpoints,
) -> Option<Vec<&'a OverlayEndpoint>> {
    let mut affected = Vec::new();
    for (id, endpoint) in changed {
        match (applied.endpoints.get(id), endpoint) {
            (Some(removed), None) => affected.push(removed),
            (None, Some(added)) if !may_collide(applied, added) => affected.push(added),
            _ => return None,
        }
    }
    Some(affected)
}

/// Whether a new endpoint asks for another endpoint's address, or for a namespace named like a sandbox.
fn may_collide(applied: &DesiredOverlay, added: &OverlayEndpoint) -> bool {
    let is_used = |address| {
        applied
            .endpoints
            .values()
            .any(|other| other.addresses().any(|own| own == address) || other.extra.contains(&address))
    };
    added.all_addresses().any(is_used) || names::sandbox_of(&added.netns).is_some()
}

fn is_first_or_last_on_network(
    endpoint: &OverlayEndpoint,
    applied: &DesiredOverlay,
    changed: &ChangedEndpoints,
) -> bool {
    !applied
        .endpoints
        .iter()
        .any(|(id, other)| other.vni == endpoint.vni && !changed.contains_key(id))
}

/// Adds the names of the veths that lead to tasks to `veths`, by the namespace of their outer end.
fn collect_task_veths(objects: &WantedObjects, veths: &mut BTreeMap<Ns, BTreeSet<String>>) {
    let sandboxes = objects
        .sandboxes
        .iter()
        .map(|(path, sandbox)| (Ns::Sandbox(path.clone()), &sandbox.space));
    for (ns, space) in sandboxes.chain([(Ns::Host, &objects.host)]) {
        for name in space.links.keys().filter(|name| names::is_task_veth(name)) {
            veths.entry(ns.clone()).or_default().insert(name.clone());
        }
    }
}

/// Narrows `applied` to the endpoints that share a namespace with an affected one, and to their networks.
fn subset_in_same_namespaces(applied: &DesiredOverlay, affected: &[&OverlayEndpoint]) -> DesiredOverlay {
    let endpoints: BTreeMap<_, _> = applied
        .endpoints
        .iter()
        .filter(|(_, other)| affected.iter().any(|endpoint| endpoint.netns == other.netns))
        .map(|(id, other)| (id.clone(), other.clone()))
        .collect();

    let mut networks = BTreeMap::new();
    for endpoint in endpoints.values().chain(affected.iter().copied()) {
        if let Some(network) = applied.networks.get(&endpoint.vni) {
            let without_vips = OverlayNetwork {
                vips: BTreeSet::new(),
                further_subnets: network.further_subnets.clone(),
                ..*network
            };
            networks.insert(endpoint.vni, without_vips);
        }
    }

    DesiredOverlay {
        node: applied.node.clone(),
        networks,
        endpoints,
        remotes: BTreeMap::new(),
        gateways: Gateways {
            local: applied.gateways.local.clone(),
            ..Gateways::default()
        },
        egress: applied.egress.clone(),
        closed_metadata: applied.closed_metadata.clone(),
        protection: applied.protection.clone(),
        nat64: applied.nat64,
    }
}

/// Removes everything from `space` except the veths to tasks and the objects on `new_veths`.
fn keep_veths(space: &mut WantedNamespace, new_veths: &BTreeSet<String>) {
    let WantedNamespace {
        links,
        addresses,
        neighbours,
        routes,
        rules,
        fdb,
        classifiers,
        sysctls,
    } = space;
    links.retain(|name, _| names::is_task_veth(name));
    addresses.retain(|(link, _)| new_veths.contains(link));
    neighbours.retain(|(link, _), _| new_veths.contains(link));
    routes.retain(|_, route| new_veths.contains(&route.link));
    classifiers.retain(|(link, _)| new_veths.contains(link));
    sysctls.retain(|key, _| device_of_sysctl(key).is_some_and(|link| new_veths.contains(link)));
    rules.clear();
    fdb.clear();
}
