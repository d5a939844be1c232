//! Finds what each service of a deployment must wait for, and sorts the services by that.
//!
//! A service follows its `depends_on`, its gateway, and those whose port, address or data it takes.
//!
//! An HTTPS route moves without a gap: the *taker* gets it while its *holder* still has it, and the holder is changed
//! once the taker serves. If the taker must wait for the holder for another reason, the holder gives the route up first.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Name, PortRange, ServiceSpec,
    api::Dependency,
    data_sharing::written_mounts,
    egress::{check_pair, gateway_of},
    https::{self, RouteKey},
    spec::{PortList, Resources},
    task_data::may_be_kept_for,
};

use super::{Change, Goal, PlannedService, Prerequisite};
use crate::conflicts::conflicting_proxy_port;

/// A service with the facts on which its place depends.
pub(super) struct Candidate {
    pub(super) planned: PlannedService,
    /// Its next specification, with the routes of its labels and the guards that it inherits.
    pub(super) next: Option<ServiceSpec>,
    /// The ports that it publishes now, including those that netd has chosen.
    pub(super) ports: Vec<PortRange>,
    pub(super) depends_on: BTreeMap<Name, Dependency>,
}

/// The services, each with the indices of those that it waits for.
struct Graph {
    services: Vec<Candidate>,
    edges: Vec<BTreeSet<usize>>,
}

/// The `depends_on` that have a job at either end, or the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dependencies {
    WithJob,
    WithoutJob,
}

/// Returns the services with their prerequisites, each after those. Fails if no order works.
pub(super) fn arrange(services: Vec<Candidate>) -> Result<Vec<PlannedService>, ApiError> {
    let mut graph = Graph {
        edges: vec![BTreeSet::new(); services.len()],
        services,
    };
    let indices = BTreeMap::from_iter(
        graph
            .services
            .iter()
            .map(|service| service.planned.name.clone())
            .zip(0..),
    );

    // A job, such as a migration, keeps its place in any case. Any other dependency gives way to a gateway or a port.
    graph.add_dependencies(&indices, Dependencies::WithJob);
    for index in 0..graph.services.len() {
        graph.add_gateways(index, &indices)?;
        graph.add_holders(index)?;
    }
    graph.add_dependencies(&indices, Dependencies::WithoutJob);
    graph.add_route_moves()?;
    graph.delay_removals(&indices);
    Ok(graph.into_sorted())
}

impl Graph {
    /// Lets `waiting` follow `other`. Does nothing, and returns false, if that would close a cycle.
    fn add(&mut self, waiting: usize, other: usize, goal: Option<Goal>, is_optional: bool) -> bool {
        let mut reached = BTreeSet::from([other]);
        let mut unvisited = vec![other];
        while let Some(index) = unvisited.pop() {
            unvisited.extend(self.edges[index].iter().filter(|next| reached.insert(**next)));
        }
        if reached.contains(&waiting) {
            return false;
        }

        self.edges[waiting].insert(other);
        let prerequisite = Prerequisite {
            service: self.services[other].planned.name.clone(),
            goal,
            is_optional,
        };
        self.services[waiting].planned.prerequisites.push(prerequisite);
        true
    }

    /// Like [`Graph::add`], but a cycle is an error.
    fn require(&mut self, waiting: usize, other: usize, goal: Option<Goal>) -> Result<(), ApiError> {
        if self.add(waiting, other, goal, false) {
            return Ok(());
        }
        let message = format!(
            "the services {}, {} wait for each other, through depends_on, a gateway, or a port, public name or VIP that moves",
            self.services[other].planned.name, self.services[waiting].planned.name
        );
        let hint = "deploy once without the ports, names or VIPs that move, then with them\n\
                    to change the network between a service and its gateway, deploy once with the old and the new one";
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    /// Adds one kind of `depends_on`, except those that would close a cycle.
    fn add_dependencies(&mut self, indices: &BTreeMap<Name, usize>, kind: Dependencies) {
        for index in 0..self.services.len() {
            for (name, dependency) in self.services[index].depends_on.clone() {
                let Some(&other) = indices.get(&name) else { continue };
                let goal = match &self.services[other].next {
                    None => continue,
                    Some(spec) if spec.job.is_some() => Goal::Completed,
                    Some(_) if dependency.ready => Goal::Ready,
                    Some(_) => Goal::Started,
                };
                let is_job = self.services[index]
                    .next
                    .as_ref()
                    .is_some_and(|spec| spec.job.is_some());
                if (is_job || goal == Goal::Completed) == (kind == Dependencies::WithJob) {
                    self.add(index, other, Some(goal), dependency.optional);
                }
            }
        }
    }

    /// The leader refuses each single change that would cut a service off from its gateway.
    fn add_gateways(&mut self, user: usize, indices: &BTreeMap<Name, usize>) -> Result<(), ApiError> {
        let find = |spec: Option<&ServiceSpec>| indices.get(gateway_of(spec?)?).copied();
        let Candidate { planned, next, .. } = &self.services[user];
        let next_gateway = find(next.as_ref()).filter(|gateway| self.services[*gateway].next.is_some());

        let leaving_gateway = find(planned.before.as_ref()).filter(|gateway| {
            let Candidate {
                planned: gateway, next, ..
            } = &self.services[*gateway];
            let mut pair = planned.before.iter().zip(next);
            let cuts_off = pair.any(|(user, gateway)| check_pair(user, gateway).is_err());
            planned.change != Change::None && (cuts_off || gateway.change == Change::Remove)
        });

        if let Some(gateway) = next_gateway {
            self.require(user, gateway, None)?;
        }
        leaving_gateway.map_or(Ok(()), |gateway| self.require(gateway, user, None))
    }

    /// Lets a service follow those whose port, fixed address or data it takes.
    fn add_holders(&mut self, taker: usize) -> Result<(), ApiError> {
        let Some(next) = &self.services[taker].next else {
            return Ok(());
        };
        let ports = Vec::from_iter(PortList::of(next).places().filter(|port| port.first != 0));
        let has_routes = https::has_routes(next);

        let mut holders = Vec::new();
        for (index, holder) in self.services.iter().enumerate() {
            let (Some(before), Change::Store(_) | Change::Remove) = (&holder.planned.before, &holder.planned.change)
            else {
                continue;
            };
            let is_removed = holder.next.is_none();
            let mut addresses = next.fixed_vips.iter().chain(&next.fixed_ips);
            let takes_address = addresses.any(|ip| {
                let keeps_it = holder.next.as_ref().is_some_and(|next| next.fixed_vips.contains(ip));
                (before.fixed_vips.contains(ip) && !keeps_it) || (is_removed && before.fixed_ips.contains(ip))
            });
            let takes_port = holder
                .ports
                .iter()
                .any(|held| ports.iter().any(|port| held.clashes(port)))
                || (has_routes && !holder.ports.is_empty() && conflicting_proxy_port(before).is_some());

            if is_removed && shares_data(next, before) {
                holders.push((index, Some(Goal::Ended)));
            } else if index != taker && (takes_port || takes_address) {
                holders.push((index, None));
            }
        }
        holders
            .into_iter()
            .try_for_each(|(holder, goal)| self.require(taker, holder, goal))
    }

    fn add_route_moves(&mut self) -> Result<(), ApiError> {
        let routes_of = |spec: &Option<ServiceSpec>| spec.as_ref().map(https::routes_of).unwrap_or_default();
        let mut holders = BTreeMap::<RouteKey, Vec<usize>>::new();
        for (index, service) in self.services.iter().enumerate() {
            if service.planned.change != Change::None {
                for key in routes_of(&service.planned.before).into_keys() {
                    holders.entry(key).or_default().push(index);
                }
            }
        }

        let mut moves = Vec::new();
        for (taker, service) in self.services.iter().enumerate() {
            for key in routes_of(&service.next).into_keys() {
                let others = holders
                    .get(&key)
                    .into_iter()
                    .flatten()
                    .filter(|holder| **holder != taker);
                moves.extend(others.map(|holder| (key.clone(), taker, *holder)));
            }
        }

        for &(_, taker, holder) in &moves {
            let planned = &self.services[holder].planned;
            let is_removed = planned.change == Change::Remove;
            let can_wait = !is_removed || planned.before.as_ref().is_some_and(can_stay_beside_others);
            if can_wait && self.add(holder, taker, Some(Goal::Serving), false) {
                self.services[taker].planned.takes_routes = true;
                let holder = &mut self.services[holder].planned;
                holder.first_stage = holder.before.as_ref().filter(|_| is_removed).map(without_routes);
            } else {
                self.require(taker, holder, None)?;
            }
        }

        // The successor of `a.test` would serve a guarded `a.test/admin` too, until that path has its own successor.
        for (wider, taker, _) in &moves {
            for (path, other, _) in &moves {
                if other != taker && wider.covers(&path.name, &path.path) {
                    self.add(*taker, *other, None, false);
                }
            }
        }
        Ok(())
    }

    /// Lets a pruned service serve until its successor waits for nothing else, such as a migration.
    ///
    /// One with data does not, since that job may copy or convert its files.
    fn delay_removals(&mut self, indices: &BTreeMap<Name, usize>) {
        for taker in 0..self.services.len() {
            let prerequisites = self.services[taker].planned.prerequisites.clone().into_iter();
            let (removed, others): (Vec<_>, Vec<_>) = prerequisites
                .partition(|other| self.services[indices[&other.service]].planned.change == Change::Remove);
            for holder in &removed {
                if self.has_data(indices[&holder.service]) {
                    continue;
                }
                for other in &others {
                    self.add(
                        indices[&holder.service],
                        indices[&other.service],
                        other.goal,
                        other.is_optional,
                    );
                }
            }
        }
    }

    /// Whether a service writes to a mount, or another is to mount a volume that netd has kept for it.
    fn has_data(&self, index: usize) -> bool {
        let planned = &self.services[index].planned;
        let specs = self.services.iter().filter_map(|service| service.next.as_ref());
        let mut mounts = specs.flat_map(|spec| &spec.run().mounts);
        planned
            .before
            .iter()
            .any(|spec| written_mounts(spec.run()).next().is_some())
            || mounts.any(|mount| may_be_kept_for(&planned.name, &mount.source))
    }

    /// Keeps the given order wherever the prerequisites allow.
    fn into_sorted(self) -> Vec<PlannedService> {
        let mut unsorted = Vec::from_iter(self.services.into_iter().map(|service| Some(service.planned)));
        let mut sorted = Vec::new();
        while sorted.len() < unsorted.len() {
            for (index, edges) in self.edges.iter().enumerate() {
                if edges.iter().all(|other| unsorted[*other].is_none()) {
                    sorted.extend(unsorted[index].take());
                }
            }
        }
        sorted
    }
}

/// Whether both write to one volume or bind.
pub(super) fn shares_data(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    written_mounts(first.run()).any(|ours| written_mounts(second.run()).any(|theirs| ours.source == theirs.source))
}

/// Whether a service that is to be removed holds nothing that the deployment's other services might need.
fn can_stay_beside_others(spec: &ServiceSpec) -> bool {
    let has_fixed_address = !spec.fixed_vips.is_empty() || !spec.fixed_ips.is_empty();
    let reserves = spec.placement.reserve != Resources::default() || !spec.generic_resources.is_empty();
    written_mounts(spec.run()).next().is_none() && !has_fixed_address && PortList::of(spec).is_empty() && !reserves
}

fn without_routes(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.https.clear();
    spec.https_routes.clear();
    // The service's label overrides those of its containers, whose removal would replace its tasks.
    spec.labels.insert(https::LABEL.to_owned(), "none".to_owned());
    spec
}
