//! Plans the endpoints that come or go without a look at those of other namespaces.

use std::collections::{BTreeMap, BTreeSet};

use model::EndpointId;

use super::{OverlayPlan, plan};
use crate::{
    desired::{DesiredOverlay, OverlayEndpoint, OverlayNetwork},
    names,
    objects::{Ns, ObservedObjects, WantedNamespace, WantedObjects},
    step::{OverlayStep, device_of},
};

/// The new state of each changed endpoint. `None` means that it goes.
pub type ChangedEndpoints = BTreeMap<EndpointId, Option<OverlayEndpoint>>;

/// The part of an overlay that some endpoints change: their namespaces, and the veths that lead there.
#[derive(Debug)]
pub struct EndpointPart {
    /// Both have only the endpoints of these namespaces and their networks, and neither members nor VIPs.
    pub before: DesiredOverlay,
    pub after: DesiredOverlay,
    /// The whole namespaces of the tasks. Outside them only their veths, and the objects of new ones.
    pub wanted: WantedObjects,
    /// The devices that must be read outside the tasks.
    pub veths: BTreeMap<Ns, BTreeSet<String>>,
    new_veths: BTreeSet<String>,
}

impl EndpointPart {
    /// `held` is in the kernel, without a refusal or conflict. Returns `None` if the change may concern other objects.
    pub fn new(
        held: &DesiredOverlay,
        changed: &ChangedEndpoints,
        want: impl Fn(&DesiredOverlay) -> WantedObjects,
    ) -> Option<EndpointPart> {
        let mut touched = Vec::new();
        for (id, now) in changed {
            touched.push(match (held.endpoints.get(id), now) {
                (Some(gone), None) => gone,
                (None, Some(new)) if !collides(held, new) => new,
                _ => return None,
            });
        }
        let before = around(held, &touched);
        let mut after = before.clone();
        after.apply(changed);
        let (had, mut wanted) = (want(&before), want(&after));
        // A sandbox has some objects only while it has an endpoint.
        let has_company = |one: &&OverlayEndpoint| {
            held.endpoints
                .iter()
                .any(|(id, other)| other.vni == one.vni && !changed.contains_key(id))
        };
        if !wanted.refused.is_empty() || !(wanted.sandboxes.is_empty() || touched.iter().all(has_company)) {
            return None;
        }

        let new_veths = changed
            .iter()
            .filter(|(_, now)| now.is_some())
            .map(|(id, _)| names::veth(id))
            .collect();
        keep_veths(&mut wanted.host, &new_veths);
        for sandbox in wanted.sandboxes.values_mut() {
            keep_veths(&mut sandbox.space, &new_veths);
        }
        wanted.filter = None;
        let mut veths: BTreeMap<Ns, BTreeSet<String>> = BTreeMap::new();
        for objects in [&had, &wanted] {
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
        Some(EndpointPart {
            before,
            after,
            wanted,
            veths,
            new_veths,
        })
    }

    /// `observed` has the wanted tasks and those of [`Self::veths`] that exist. Returns `None` after any surprise in it.
    pub fn plan(&self, observed: &ObservedObjects) -> Option<OverlayPlan> {
        let is_taken = |ns| {
            observed
                .space(ns)
                .is_none_or(|space| self.new_veths.iter().any(|name| space.links.contains_key(name)))
        };
        let plan = plan(&self.wanted, observed);
        // A veth that stays would lose the objects that `wanted` leaves out.
        let repairs_veth = |step: &OverlayStep| match step {
            OverlayStep::CreateVeth { name, .. }
            | OverlayStep::ChangeLink {
                ns: Ns::Host | Ns::Sandbox(_),
                name,
                ..
            } => !self.new_veths.contains(name),
            _ => false,
        };
        let is_expected = !self.veths.keys().any(is_taken)
            && !plan.steps.iter().any(repairs_veth)
            && plan.conflicts.is_empty()
            && plan.gone.is_empty();
        is_expected.then_some(plan)
    }
}

impl DesiredOverlay {
    pub fn apply(&mut self, changed: &ChangedEndpoints) {
        for (id, now) in changed {
            match now {
                Some(endpoint) => self.endpoints.insert(id.clone(), endpoint.clone()),
                None => self.endpoints.remove(id),
            };
        }
    }
}

/// Whether a new endpoint asks for the address of another, or may ask for a sandbox.
fn collides(held: &DesiredOverlay, new: &OverlayEndpoint) -> bool {
    let is_used = |address| {
        held.endpoints
            .values()
            .any(|other| other.addresses().any(|a| a == address) || other.extra.contains(&address))
    };
    new.addresses().chain(new.extra.iter().copied()).any(is_used) || names::sandbox_of(&new.netns).is_some()
}

fn around(held: &DesiredOverlay, touched: &[&OverlayEndpoint]) -> DesiredOverlay {
    let beside = held
        .endpoints
        .iter()
        .filter(|(_, other)| touched.iter().any(|one| one.netns == other.netns));
    let endpoints: BTreeMap<_, _> = beside.map(|(id, other)| (id.clone(), other.clone())).collect();
    let network = |endpoint: &OverlayEndpoint| {
        let network = held.networks.get(&endpoint.vni)?;
        Some((
            endpoint.vni,
            OverlayNetwork {
                vips: BTreeSet::new(),
                further_subnets: network.further_subnets.clone(),
                ..*network
            },
        ))
    };
    DesiredOverlay {
        node: held.node.clone(),
        networks: endpoints
            .values()
            .chain(touched.iter().copied())
            .filter_map(network)
            .collect(),
        endpoints,
        remotes: BTreeMap::new(),
        protection: held.protection.clone(),
    }
}

fn keep_veths(space: &mut WantedNamespace, new: &BTreeSet<String>) {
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
    addresses.retain(|(link, _)| new.contains(link));
    neighbours.retain(|(link, _), _| new.contains(link));
    routes.retain(|_, route| new.contains(&route.link));
    classifiers.retain(|(link, _)| new.contains(link));
    sysctls.retain(|key, _| device_of(key).is_some_and(|link| new.contains(link)));
    rules.clear();
    fdb.clear();
}
