//! Builds the input of the placement algorithm: the candidate nodes, and what a service asks of them.

use std::{collections::btree_map, iter::Peekable};

use model::{Name, NodeId, PublishMode, intent::Service, spec::Mode};

use crate::{
    job,
    placement::{CandidateNode, OtherService, PlacementRequest},
    state::State,
    stored::Rules,
};

impl State {
    /// Describes every node as a candidate for this service, in id order. Each has its whole load, which includes
    /// the service's own tasks.
    pub(in crate::state) fn candidate_nodes(&self, name: &Name) -> Vec<CandidateNode<'_>> {
        let mut loads = self.loads.iter().peekable();
        let nodes = self.intent.nodes.iter();
        let mut hosts: Vec<_> = nodes
            .map(|(id, node)| CandidateNode {
                id: *id,
                node,
                others: seek(&mut loads, id).copied().unwrap_or_default(),
                avoid: self.avoids(name, *id),
            })
            .collect();
        for (node, count, per_task) in job::ended_reservations(&self.intent) {
            if let Ok(position) = hosts.binary_search_by_key(&node, |host| host.id) {
                hosts[position].others.unreserve(count, per_task);
            }
        }
        hosts
    }

    fn other_service<'a>(&'a self, name: &'a Name) -> OtherService<'a> {
        OtherService {
            name,
            exists: self.intent.services.contains_key(name),
            placed: self.intent.placements.get(name).map(|placed| &**placed),
        }
    }

    pub(in crate::state) fn placement_request<'a>(
        &'a self,
        name: &'a Name,
        service: &'a Service,
    ) -> PlacementRequest<'a> {
        let spec = &service.spec;
        let mut request = PlacementRequest::new(name, &spec.placement, spec.replicas);
        request.limits = spec.limits;
        request.add_engines(&self.intent, spec);
        request.mode = spec.mode;
        request.spread_ignores_full_nodes = !Rules::of(&self.intent).spreads_over_full_nodes;

        for (node, fields) in &self.intent.fields.nodes {
            if let Some(outage) = fields.outage.filter(|outage| outage.affects(spec)) {
                request.outages.insert(*node, outage);
            }
        }
        if !spec.has_tasks() {
            // There is nothing that netd could start: an orchestrator attaches the endpoints.
            request.mode = Mode::Replicated;
            request.replicas = 0;
        }

        let others = |names: &'a [Name]| names.iter().map(|name| self.other_service(name)).collect();
        request.near = others(&spec.placement.near);
        request.apart = others(&spec.placement.apart);
        request.after = others(&spec.placement.after);

        self.apply_job_rules(&mut request, spec);
        if spec.has_tasks() {
            self.add_host_ports(&mut request, service);
        }
        request
    }

    /// Adds the ports that each task holds on its node, and the nodes on which other services hold one of them.
    fn add_host_ports(&self, request: &mut PlacementRequest<'_>, service: &Service) {
        for ports in service
            .published()
            .places()
            .filter(|ports| ports.mode == PublishMode::Host)
        {
            let key = ports.key();
            for (holder, _) in self.holders_of(ports).filter(|(holder, _)| *holder != request.service) {
                let maps = [self.intent.placements.get(holder), self.intent.leaving.get(holder)];
                for node in maps.into_iter().flatten().flat_map(|placed| placed.keys()) {
                    request.taken.entry(*node).or_default().insert(key.clone());
                }
            }
            request.host_ports.insert(key);
        }
    }
}

/// Advances an iterator over a map by node to `id`, and returns that node's value if it has one. Successive calls
/// must ask for ascending ids.
pub(super) fn seek<'a, T>(entries: &mut Peekable<btree_map::Iter<'a, NodeId, T>>, id: &NodeId) -> Option<&'a T> {
    while entries.next_if(|(other, _)| *other < id).is_some() {}
    entries.next_if(|(other, _)| *other == id).map(|(_, value)| value)
}
