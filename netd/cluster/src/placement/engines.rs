//! The part of a request that depends on the image's platforms and on the nodes' Docker engines.

use std::collections::BTreeMap;

use model::{
    Intent, Map, Name, NodeId, ServiceSpec, Shared,
    api::EngineDescription,
    intent::{ObjectKey, Placed},
    spec::{Limits, ServiceFields, image::runs_on},
};

use super::{Need, PlacementRequest, constraint::ENGINE_LABELS, filter::Filters};

/// The number of a service's tasks that fit into a node's generic resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GenericRoom {
    /// Beside the slots of other services.
    pub keeps: u32,
    /// Beside their leaving slots too.
    pub takes: u32,
}

/// Whether a change of a node's engine can change the service's placement.
pub fn uses_engines(spec: &ServiceSpec) -> bool {
    let mut keys = spec.placement.constraints.iter().chain(&spec.placement.spread);
    reserves(&spec.fields)
        || !spec.fields.host_access.is_empty()
        || keys.any(|key| key.trim_start().starts_with(ENGINE_LABELS))
}

fn reserves(fields: &ServiceFields) -> bool {
    !fields.generic_resources.is_empty() || fields.host_access.counted_gpus() > 0
}

/// The nodes that meet a service's constraints and needs, whatever their state and platform.
pub fn nodes_within_constraints(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<NodeId> {
    let mut ask = PlacementRequest::new(name, &spec.placement, 0);
    ask.add_engines(intent, spec);
    ask.platforms_evict = false;
    let filters = Filters::new(&ask);
    let within = intent.nodes.iter().filter(|(id, node)| filters.holds(**id, node));
    within.map(|(id, _)| *id).collect()
}

impl PlacementRequest<'_> {
    pub(crate) fn add_engines(&mut self, intent: &Intent, spec: &ServiceSpec) {
        let fields = &spec.fields;
        if fields.swarm_placement {
            (self.any_case, self.limits) = (true, Limits::default());
        }
        self.platforms.clone_from(&fields.platforms);
        let mut machines = intent.nodes.values().map(|node| &node.machine);
        self.platforms_evict = machines.any(|machine| runs_on(&fields.platforms, &machine.os, &machine.arch));
        if !uses_engines(spec) {
            return;
        }
        let engine = |id: &NodeId| EngineDescription::of(&intent.record(&ObjectKey::Node(*id)).annotations);
        self.engines = intent.nodes.keys().filter_map(|id| Some((*id, engine(id)?))).collect();
        (self.needs, self.gpus) = (Need::all_of(spec), fields.host_access.counted_gpus());
        if reserves(fields) {
            self.generic = Some(self.generic_room(intent, fields));
        }
    }

    fn generic_room(&self, intent: &Intent, fields: &ServiceFields) -> BTreeMap<NodeId, GenericRoom> {
        let placed = self.held_by_others(intent, &intent.placements);
        let leaving = self.held_by_others(intent, &intent.leaving);
        let room = |id: NodeId, engine: &EngineDescription, held: &[&Held<'_>]| {
            let fits = engine.reserved_by(fields).into_iter().map(|(kind, count)| {
                let all = engine.resources.get(kind).map_or(0, |resource| resource.count);
                let used = held.iter().filter_map(|held| held.get(&(id, kind)));
                let free = used.fold(all, |free, used| free.saturating_sub(*used));
                free.checked_div(count).unwrap_or(u64::MAX)
            });
            u32::try_from(fits.min().unwrap_or(0)).unwrap_or(u32::MAX)
        };
        let rooms = self.engines.iter().map(|(id, engine)| {
            let (keeps, takes) = (room(*id, engine, &[&placed]), room(*id, engine, &[&placed, &leaving]));
            (*id, GenericRoom { keeps, takes })
        });
        rooms.collect()
    }

    fn held_by_others<'i>(&'i self, intent: &'i Intent, slots: &Map<Name, Shared<Placed>>) -> Held<'i> {
        let mut held = Held::new();
        let others = intent.services.iter().filter(|(name, _)| *name != self.service);
        for (name, service) in others.filter(|(_, service)| reserves(&service.spec.fields)) {
            for (id, slots) in slots.get(name).into_iter().flat_map(|placed| placed.iter()) {
                let each = self
                    .engines
                    .get(id)
                    .map(|engine| engine.reserved_by(&service.spec.fields));
                for (kind, count) in each.unwrap_or_default() {
                    let sum = held.entry((*id, kind)).or_default();
                    *sum = sum.saturating_add(count.saturating_mul(u64::from(slots.len())));
                }
            }
        }
        held
    }
}

/// Reserved units by node and kind.
type Held<'i> = BTreeMap<(NodeId, &'i str), u64>;
