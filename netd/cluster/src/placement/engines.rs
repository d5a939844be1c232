//! Fills in the part of a [`PlacementRequest`] that depends on the image's platforms and on the nodes' Docker engines.
//!
//! A node describes its engine in an annotation: labels, devices, runtimes and *generic resources*, which are
//! countable things such as GPUs. The descriptions are only parsed for services that depend on them.

use std::collections::BTreeMap;

use model::{
    Intent, Map, Name, NodeId, ServiceSpec, Shared,
    api::EngineDescription,
    intent::{ObjectKey, Placed},
    spec::{Limits, image::runs_on},
};

use super::{
    Need, PlacementRequest,
    constraint::ENGINE_LABELS,
    filter::{FilterMessage, Filters, GenericRoom},
};

/// Whether a change of a node's engine can change the service's placement.
pub fn uses_engines(spec: &ServiceSpec) -> bool {
    let mut keys = spec.placement.constraints.iter().chain(&spec.placement.spread);
    reserves_generic_resources(spec)
        || !spec.host_access.is_empty()
        || keys.any(|key| key.trim_start().starts_with(ENGINE_LABELS))
}

fn reserves_generic_resources(spec: &ServiceSpec) -> bool {
    !spec.generic_resources.is_empty() || spec.host_access.counted_gpus() > 0
}

/// The nodes that meet a service's constraints and needs, whatever their state and platform.
pub fn nodes_within_constraints(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<NodeId> {
    let request = request_without_platforms(intent, name, spec);
    let filters = Filters::new(&request);
    let within = intent.nodes.iter().filter(|(id, node)| filters.holds(**id, node));
    within.map(|(id, _)| *id).collect()
}

/// Names the constraint or need by which `node` is not among the [`nodes_within_constraints`].
pub fn describe_mismatch(intent: &Intent, name: &Name, spec: &ServiceSpec, node: NodeId) -> Option<String> {
    let request = request_without_platforms(intent, name, spec);
    let filter = Filters::new(&request).first_mismatch(node, intent.nodes.get(&node)?)?;
    Some(FilterMessage(filter, &request).to_string())
}

fn request_without_platforms<'a>(intent: &Intent, name: &'a Name, spec: &'a ServiceSpec) -> PlacementRequest<'a> {
    let mut request = PlacementRequest::new(name, &spec.placement, 0);
    request.add_engines(intent, spec);
    request.platforms_evict = false;
    request
}

impl PlacementRequest<'_> {
    /// Sets the platforms and, if the service depends on engines, its needs and each node's room for it.
    pub(crate) fn add_engines(&mut self, intent: &Intent, spec: &ServiceSpec) {
        if spec.swarm_placement {
            self.any_case = true;
            self.limits = Limits::default();
        }

        self.platforms.clone_from(&spec.platforms);
        let mut machines = intent.nodes.values().map(|node| &node.machine);
        self.platforms_evict = machines.any(|machine| runs_on(&spec.platforms, &machine.os, &machine.arch));
        if !uses_engines(spec) {
            return;
        }

        let engine = |id: &NodeId| EngineDescription::of(&intent.record(&ObjectKey::Node(*id)).annotations);
        self.engines = intent.nodes.keys().filter_map(|id| Some((*id, engine(id)?))).collect();
        self.needs = Need::all_of(spec);
        self.gpus = spec.host_access.counted_gpus();
        if reserves_generic_resources(spec) {
            self.generic = Some(self.generic_room(intent, spec));
        }
    }

    fn generic_room(&self, intent: &Intent, spec: &ServiceSpec) -> BTreeMap<NodeId, GenericRoom> {
        let placed = self.reserved_by_others(intent, &intent.placements);
        let leaving = self.reserved_by_others(intent, &intent.leaving);

        self.engines
            .iter()
            .map(|(id, engine)| {
                let keeps = count_fitting_tasks(*id, engine, spec, &[&placed]);
                let takes = count_fitting_tasks(*id, engine, spec, &[&placed, &leaving]);
                (*id, GenericRoom { keeps, takes })
            })
            .collect()
    }

    /// Sums the generic resources that other services reserve with their slots in `placements`.
    fn reserved_by_others<'i>(
        &'i self,
        intent: &'i Intent,
        placements: &Map<Name, Shared<Placed>>,
    ) -> ReservedUnits<'i> {
        let mut reserved = ReservedUnits::new();
        for (name, service) in &intent.services {
            if name == self.service || !reserves_generic_resources(&service.spec) {
                continue;
            }
            let Some(placed) = placements.get(name) else { continue };

            for (id, slots) in placed.iter() {
                let Some(engine) = self.engines.get(id) else { continue };
                for (kind, per_task) in engine.reserved_by(&service.spec) {
                    let sum = reserved.entry((*id, kind)).or_default();
                    *sum = sum.saturating_add(per_task.saturating_mul(u64::from(slots.len())));
                }
            }
        }
        reserved
    }
}

/// Counts the tasks with these `fields` that fit on a node beside `reservations`. The scarcest resource decides.
fn count_fitting_tasks(
    id: NodeId,
    engine: &EngineDescription,
    spec: &ServiceSpec,
    reservations: &[&ReservedUnits<'_>],
) -> u32 {
    let tasks_by_kind = engine.reserved_by(spec).into_iter().map(|(kind, per_task)| {
        let total = engine.resources.get(kind).map_or(0, |resource| resource.count);
        let used = reservations.iter().filter_map(|units| units.get(&(id, kind)));
        let free = used.fold(total, |free, used| free.saturating_sub(*used));
        free.checked_div(per_task).unwrap_or(u64::MAX)
    });
    u32::try_from(tasks_by_kind.min().unwrap_or(0)).unwrap_or(u32::MAX)
}

/// Reserved units by node and kind.
type ReservedUnits<'i> = BTreeMap<(NodeId, &'i str), u64>;
