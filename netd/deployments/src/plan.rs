//! Plans the rollback of a whole stack.
//!
//! A service that the deployment has created stays. But it may have taken over from a restored one, as after a rename.
//! It then gives back the routes, ports and aliases, and stops if both would write to the same files.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Intent, Name, PortRange, ServiceSpec,
    api::{DeploymentRecord, RecordedChange},
    data_sharing::Relation,
    egress::{self, check_gateway, gateway_of},
    handover::{departed_siblings, mark_departed},
    https::{self, routes_of},
    spec::{Mode, PortList},
    task_data::may_be_kept_for,
};
use netd_util::shell::Word;

use crate::{
    aliases::{has_alias, retain_aliases},
    differs,
    files::written_sources,
    guards::{Guard, LostGuard, is_moved_port, lost_guards, with_service},
    order, restored_spec,
    stages::{self, may_run_on_other_files},
    step::{Action, Step, publishes, spec_of},
};

/// The changes that undo a deployment.
#[derive(Debug, Default)]
pub struct RollbackPlan {
    /// In the order in which they are made. Empty if the deployment is undone already.
    pub steps: Vec<Step>,
    /// The services that return to their former state, including those that need no step any more.
    pub restored: Vec<Name>,
    /// Says what stays as it is.
    pub notes: Vec<String>,
    /// Names the guards and the later changes that are undone.
    pub warnings: Vec<String>,
}

/// Plans how to undo the recorded deployment. `intent` needs only the cluster's present services.
///
/// Fails if a change since the deployment stands in the way. The error says how to clear it.
pub fn plan_rollback(intent: &Intent, record: &DeploymentRecord) -> Result<RollbackPlan, ApiError> {
    let mut planner = Planner {
        intent,
        targets: BTreeMap::new(),
        plan: RollbackPlan::default(),
    };
    for (name, change) in &record.services {
        planner.restore_service(name, change)?;
    }
    for (name, change) in &record.services {
        if let (None, Some(deployed)) = (&change.before, &change.after) {
            planner.hand_back(name, deployed)?;
        }
    }
    planner.leave_taken_routes();
    planner.note_removed_services(record);

    let outcome = planner.outcome();
    for (name, (_, spec)) in &planner.targets {
        check_ports_and_addresses(&outcome, name, spec)?;
    }
    planner.check_gateways(&outcome)?;
    for loss in lost_guards(intent, &outcome) {
        check_later_allow_list(intent, record, &loss)?;
        if !is_moved_port(intent, &loss) {
            planner.plan.warnings.push(format!("this rollback undoes {loss}"));
        }
    }

    let mut steps = Vec::new();
    for (name, (action, spec)) in &planner.targets {
        if needs_storing(intent, name, *action, spec) {
            let deployed = record.services.get(name).and_then(|change| change.after.as_ref());
            let has_other_files = match (action, deployed, spec_of(intent, name)) {
                (Action::Restore, Some(deployed), Some(current)) => may_run_on_other_files(deployed, current, spec),
                _ => false,
            };
            steps.push(Step {
                name: name.clone(),
                action: *action,
                spec: spec.clone(),
                waits_for: match action {
                    Action::Stop => Vec::new(),
                    _ => planner.takers_of_routes(name, spec),
                },
                has_other_files,
            });
        }
    }
    planner.plan.steps = order::sort_steps(intent, steps)?;
    Ok(planner.plan)
}

struct Planner<'a> {
    intent: &'a Intent,
    /// The specification that each affected service has after the rollback.
    targets: BTreeMap<Name, (Action, ServiceSpec)>,
    plan: RollbackPlan,
}

impl Planner<'_> {
    fn restore_service(&mut self, name: &Name, change: &RecordedChange) -> Result<(), ApiError> {
        let target = match (&change.before, &change.after, spec_of(self.intent, name)) {
            (None, None, _) => {
                let message = format!("the specification of {name} was too large to record");
                return Err(ApiError::new(Code::Conflict, message, "deploy the former file"));
            }
            // The deployment has created it, or the user has removed it since.
            (None, ..) | (_, Some(_), None) => return Ok(()),
            (Some(before), ..) if before.job.is_some() => {
                let note = format!("the job {name} is not restored, since that would run it again");
                self.plan.notes.push(note);
                return Ok(());
            }
            (Some(before), None, None) => (Action::Recreate, stages::completed(before)),
            // An interrupted rollback has created it already.
            (Some(_), None, Some(current)) => (Action::Restore, current.clone()),
            (Some(before), Some(deployed), Some(current)) => {
                let restored = restored_spec(self.intent, name, before, deployed, current);
                if restored.replicas != before.replicas {
                    let note = format!("{name} was scaled to {} since, which stays", restored.replicas);
                    self.plan.notes.push(note);
                }
                if deployed.replaces(current) && current.replaces(&restored) {
                    let warning = format!("this rollback also undoes a later update of {name}");
                    self.plan.warnings.push(warning);
                }
                (Action::Restore, restored)
            }
        };
        self.plan.restored.push(name.clone());
        self.targets.insert(name.clone(), target);
        Ok(())
    }

    fn restored_specs(&self) -> impl Iterator<Item = (&Name, &ServiceSpec)> {
        let names = self.plan.restored.iter();
        names.filter_map(|name| Some((name, &self.targets.get(name)?.1)))
    }

    /// Takes from a created service what the restored ones need. A route or port that the user has changed since
    /// stays, since it may have got a guard.
    fn hand_back(&mut self, name: &Name, deployed: &ServiceSpec) -> Result<(), ApiError> {
        let Some(current) = spec_of(self.intent, name) else {
            return Ok(());
        };
        let note = format!("{name} was created by the deployment, and is not removed");
        self.plan.notes.push(note);
        if current.job.is_some() {
            return Ok(());
        }

        let mut spec = current.clone();
        for (key, route) in routes_of(deployed) {
            // If the deployment has failed in the middle of a move, the former holder is unchanged.
            let others = self.intent.services.iter().filter(|(other, _)| *other != name);
            let mut claimants = self
                .restored_specs()
                .map(|(_, spec)| spec)
                .chain(others.map(|(_, service)| &service.spec));
            if routes_of(current).get(&key) == Some(&route)
                && claimants.any(|other| routes_of(other).contains_key(&key))
            {
                https::remove_route(&mut spec, &key);
            }
        }

        let mut action = Action::HandBack;
        for (owner, restored) in self.restored_specs() {
            let is_owed = |place: PortRange| {
                publishes(restored, &place) && PortList::of(deployed).places().any(|other| other == place)
            };
            spec.publish.retain(|port| !is_owed(PortRange::of(port)));
            spec.port_ranges.retain(|range| !is_owed(*range));

            // Services that share a name answer together, so half of the clients would stay with this one.
            retain_aliases(&mut spec, |network, alias| {
                let is_name_of_owner = has_alias(restored, network, alias) || alias == owner.as_str();
                let is_owed = is_name_of_owner && has_alias(deployed, network, alias);
                !is_owed
            });

            if regains_files_of(self.intent, owner, restored, current) {
                if spec.mode == Mode::Global {
                    let message = format!("{owner} would write to the files of the global service {name}");
                    let hint = format!("first remove that service, whose volumes stay: netctl service rm {name}");
                    return Err(ApiError::new(Code::Conflict, message, hint));
                }
                spec.replicas = 0;
                action = Action::Stop;

                // If somebody scales it up again, its node holds it back, as after a rename without `--prune`.
                let mut replaced = Relation::Replaces.read(&spec);
                replaced.insert(owner.clone());
                Relation::Replaces.write(&mut spec, &replaced);
            }
        }

        if routes_of(&spec) != routes_of(current) {
            https::narrow_labels_to_routes(&mut spec);
        }
        self.targets.insert(name.clone(), (action, spec));

        // A deployment of the former file would record the same. It keeps a waiting successor from starting empty.
        for (owner, (owner_action, restored)) in &mut self.targets {
            if *owner_action == Action::Recreate && !regains_files_of(self.intent, owner, restored, current) {
                mark_departed(restored, name);
            }
        }
        Ok(())
    }

    /// Names the services that the user has removed since the deployment. The restored ones may depend on them.
    fn note_removed_services(&mut self, record: &DeploymentRecord) {
        let mut former = BTreeSet::new();
        for (name, change) in &record.services {
            match (&change.before, &change.after) {
                (Some(_), Some(_)) => {
                    former.insert(name.clone());
                }
                // After a rename without `--prune`, only the new service knows of the old one.
                (None, Some(created)) => former.extend(departed_siblings(created)),
                (_, None) => {}
            }
        }

        for name in former {
            if spec_of(self.intent, &name).is_none() && !self.targets.contains_key(&name) {
                let note = format!(
                    "{name} was removed since, and is not created again; if you need it, deploy the former file"
                );
                self.plan.notes.push(note);
            }
        }
    }

    /// Leaves a route with the service that has got or changed it since the deployment.
    fn leave_taken_routes(&mut self) {
        let mut keepers = BTreeMap::new();
        for (name, service) in &self.intent.services {
            let next = self.targets.get(name).map_or(&service.spec, |(_, spec)| spec);
            let held = routes_of(&service.spec);
            let kept = routes_of(next).into_keys().filter(|key| held.contains_key(key));
            keepers.extend(kept.map(|key| (key, name)));
        }

        for (name, (_, spec)) in &mut self.targets {
            let held = spec_of(self.intent, name).map(routes_of).unwrap_or_default();
            for key in routes_of(spec).keys().filter(|key| !held.contains_key(*key)) {
                if let Some(keeper) = keepers.get(key) {
                    https::remove_route(spec, key);
                    https::narrow_labels_to_routes(spec);
                    let note = format!("https://{key} stays with {keeper}, which has published it since");
                    self.plan.notes.push(note);
                }
            }
        }
    }

    /// Returns the cluster's services after the rollback.
    fn outcome(&self) -> Intent {
        let mut outcome = self.intent.clone();
        for (name, (_, spec)) in &self.targets {
            outcome = with_service(&outcome, name, spec);
        }
        outcome
    }

    fn check_gateways(&self, outcome: &Intent) -> Result<(), ApiError> {
        for (user, service) in &outcome.services {
            if let Some(gateway) = gateway_of(&service.spec)
                && (self.targets.contains_key(user) || self.targets.contains_key(gateway))
                && let Err(why) = check_gateway(user, &service.spec, |name| spec_of(outcome, name))
            {
                let message =
                    format!("after the rollback, {gateway} could not be the way out of {user}, because {why}");
                let hint = format!(
                    "first give {user} another way out, with --egress or the label {}",
                    egress::LABEL
                );
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    /// Returns the restored services that get a route which `holder` gives up with `next`.
    fn takers_of_routes(&self, holder: &Name, next: &ServiceSpec) -> Vec<Name> {
        let Some(current) = spec_of(self.intent, holder) else {
            return Vec::new();
        };
        let mut released = routes_of(current);
        released.retain(|key, _| !routes_of(next).contains_key(key));

        let mut released_sources = BTreeSet::from_iter(written_sources(current));
        released_sources.retain(|source| written_sources(next).all(|kept| kept != *source));

        let mut takers = Vec::new();
        for (name, spec) in self.restored_specs() {
            // A service that needs the holder's files cannot become ready before the holder is changed. After an
            // interrupted rollback it has them in its specification already, so it does not count as regaining them.
            let needs_files = regains_files_of(self.intent, name, spec, current)
                || written_sources(spec).any(|source| released_sources.contains(source));
            if routes_of(spec).keys().any(|key| released.contains_key(key)) && !needs_files {
                takers.push(name.clone());
            }
        }
        takers
    }
}

fn needs_storing(intent: &Intent, name: &Name, action: Action, spec: &ServiceSpec) -> bool {
    let Some(service) = intent.services.get(name) else {
        return true;
    };
    // Storing the same specification resumes a paused rollout. A stop is repeated for the sake of its wait.
    let is_paused = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_open() && !rollout.is_moving());
    let is_unfinished = is_paused || service.spec.annotations.contains_key(stages::ANNOTATION);
    differs(&service.spec, spec) || action == Action::Stop || (action == Action::Restore && is_unfinished)
}

/// Whether the service `name` begins with `restored` to write to files that `other` writes to.
fn regains_files_of(intent: &Intent, name: &Name, restored: &ServiceSpec, other: &ServiceSpec) -> bool {
    written_sources(other).any(|source| {
        let is_mounted = written_sources(restored).any(|own| own == source);
        match spec_of(intent, name) {
            Some(current) => is_mounted && written_sources(current).all(|own| own != source),
            // The volumes that `stay` keeps are in no specification.
            None => is_mounted || may_be_kept_for(name, source),
        }
    })
}

/// Fails if another service keeps a port or a fixed address of `spec`.
fn check_ports_and_addresses(outcome: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let ports = PortList::of(spec);
    for (holder, service) in outcome.services.iter().filter(|(holder, _)| *holder != name) {
        if let Some(place) = ports.places().find(|place| publishes(&service.spec, place)) {
            let message = format!("{name} needs the port {place}, which {holder} has too");
            let hint = format!(
                "first take it from one of the two, with: netctl service unpublish SERVICE {}",
                Word(&place.first)
            );
            return Err(ApiError::new(Code::Conflict, message, hint));
        }

        let held = &service.spec;
        let mut addresses = spec.fixed_ips.iter().chain(&spec.fixed_vips);
        if let Some(address) = addresses.find(|ip| held.fixed_ips.contains(*ip) || held.fixed_vips.contains(*ip)) {
            let message = format!("{name} needs the address {address}, which {holder} has too");
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "deploy the former file with --prune",
            ));
        }
    }
    Ok(())
}

/// Fails if a port or route would go back to its former service, and so escape an allow list that is newer than the
/// deployment.
fn check_later_allow_list(intent: &Intent, record: &DeploymentRecord, loss: &LostGuard) -> Result<(), ApiError> {
    if let Guard::AllowList(list) | Guard::RouteAllowList { list, .. } = &loss.guard
        && let (Some(holder), Some(successor)) = (loss.service(), &loss.successor)
        && let Some(change) = record.services.get(holder)
        && change
            .before
            .iter()
            .chain(&change.after)
            .all(|spec| spec.allow_from != *list)
    {
        let message =
            format!("{successor} would take over from {holder} without {loss}, which was set after the deployment");
        let subnets = Vec::from_iter(list.iter().map(ToString::to_string)).join(",");
        let hint = match spec_of(intent, successor) {
            Some(_) => format!("netctl service update {successor} --allow-from {}", Word(&subnets)),
            None => format!("deploy the former file, with the label netd.allow-from: {subnets}"),
        };
        return Err(ApiError::new(Code::Conflict, message, hint).because(crate::guards::admission::GUARD_LOST));
    }
    Ok(())
}
