//! Runs the pure steps by which the leader admits a deployment and each of its writes, in the leader's order.

use std::collections::{BTreeMap, BTreeSet};

use cluster::state::{Command, check_gateway_removal};
use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::{DeploymentView, StackSpec},
    https,
};
use netd_deployments::{
    deploy::{Event, NoWaits, Plan, Progress, Surroundings, Write, draft, draft_rollback, next_moves},
    guards::{
        admission::{SideEffects, admit_service},
        labels::apply_narrowing_labels,
        released::{self, DeployRequest, ReleaseRecords},
    },
};
use netd_https::check::{TakenRoutes, validate_service};

use super::World;

/// No record of released guards expires during a history.
const DEPLOY_REQUEST: DeployRequest = DeployRequest {
    now: 0,
    omits_addresses: false,
};

impl World {
    /// Plans a deployment, or a rollback if there is no `request`, and tries the plan on a copy of the state.
    pub(super) fn admit(&self, stack: &str, id: u64, request: Option<&StackSpec>) -> Result<Plan, ApiError> {
        let intent = self.intent();
        let mut plan = match request {
            Some(request) => self.draft(stack, id, request.clone())?,
            None => {
                let record = self.read_record(stack);
                draft_rollback(stack, &intent, &record, &mut DeploymentView::default(), |_, _| {})?
            }
        };

        let after = self.try_on_copy(&plan)?;
        if !plan.is_rollback() {
            for service in plan.services.iter_mut().filter(|service| service.spec().is_some()) {
                let admitted = after.services[&service.name].spec.clone();
                service.adopt(admitted, intent.services.get(&service.name));
            }
        }

        // A new leader has only the stored form.
        let stored = serde_json::to_vec(&plan).expect("a plan has a stored form");
        Ok(serde_json::from_slice(&stored).expect("a stored plan is readable"))
    }

    fn draft(&self, stack: &str, id: u64, mut request: StackSpec) -> Result<Plan, ApiError> {
        let intent = &*self.intent();
        for (name, service) in &mut request.services {
            let stored = intent.services.get(name).map(|stored| &stored.spec);
            service.spec.behaviour = cluster::behaviour::to_store(&service.spec, stored);
        }

        let inherit_guards = |name: &Name, spec: &mut ServiceSpec| {
            let records = self.deployments.released_guards.clone();
            let _ = apply_narrowing_labels(spec, &ServiceSpec::default());
            let _ = released::protect_successor(intent, records, name, spec, DEPLOY_REQUEST);
        };
        let around = Surroundings {
            stack,
            intent,
            id,
            ended: BTreeMap::new(),
            stranded: BTreeSet::new(),
            inherit_guards: &inherit_guards,
        };
        draft(&request, &around).map(|(plan, _notes)| plan)
    }

    /// Returns the state after all moves of `plan`.
    fn try_on_copy(&self, plan: &Plan) -> Result<std::sync::Arc<Intent>, ApiError> {
        let mut copy = self.state.clone();
        let mut released = self.deployments.released_guards.clone();
        let mut progress = Progress::default();
        loop {
            let moves = next_moves(plan, &progress, &copy.intent(), &mut NoWaits);
            if moves.is_empty() {
                return Ok(copy.intent());
            }
            for next in moves {
                for write in &next.writes {
                    if let Some(command) = prepare_command(&copy.intent(), &mut released, plan, write)? {
                        copy.preview_command(&command, self.now.as_millis() as u64)?;
                    }
                }
                match next.event {
                    Event::Failure(_, error) => return Err(error),
                    event => progress.apply(event),
                }
            }
        }
    }
}

/// Returns the command that makes `write`, or `None` if it is made already.
pub(super) fn prepare_command(
    intent: &Intent,
    released: &mut ReleaseRecords,
    plan: &Plan,
    write: &Write,
) -> Result<Option<Command>, ApiError> {
    let (_, name) = write.object();
    let stored = intent.services.get(name);
    let (mut spec, takes_routes) = match (write.clone(), stored) {
        (Write::Modes(..), _) => unreachable!("no file of the histories has a policy"),
        (Write::Network(..), _) if intent.networks.contains_key(name) => return Ok(None),
        (Write::Network(name, spec), _) => {
            let (spec, avoid) = (*spec, Vec::new());
            return Ok(Some(
                Command::CreateNetwork { name, spec, avoid }.annotated(BTreeMap::new()),
            ));
        }
        (Write::StartJob(..), Some(_)) | (Write::Remove(_) | Write::RemoveJob(_), None) => return Ok(None),
        (Write::Remove(name) | Write::RemoveJob(name), Some(_)) => {
            check_gateway_removal(intent, &name, true)?;
            released::record_change(released, intent, &name, None, DEPLOY_REQUEST.now);
            return Ok(Some(Command::RemoveService { name }));
        }
        (Write::Scale { name, replicas, .. }, _) => return Ok(Some(Command::Scale { name, replicas })),
        (Write::StartJob(_, spec), None) => (*spec, false),
        (Write::Store { spec, takes_routes, .. }, _) => (*spec, takes_routes),
    };

    let base = stored.map(|stored| stored.spec.clone()).unwrap_or_default();
    apply_narrowing_labels(&mut spec, &base)?;
    let side_effects = if plan.is_rollback() {
        SideEffects::Accept
    } else {
        released::protect_successor(intent, released.clone(), name, &mut spec, DEPLOY_REQUEST)?;
        SideEffects::LeaveToStackFile
    };
    let taken = if takes_routes {
        TakenRoutes::Share
    } else {
        TakenRoutes::Refuse
    };
    https::follow_labels(&mut spec, &base)?;
    https::moves::note_taken_routes(intent, name, &mut spec);
    validate_service(intent, name, &spec, taken)?;
    admit_service(intent, name, &spec, side_effects)?;
    spec.behaviour = cluster::behaviour::to_store(&spec, stored.map(|stored| &stored.spec));

    let name = name.clone();
    let Some(stored) = stored else {
        return Ok(Some(Command::CreateService { name, spec }));
    };
    let seen = stored.changed;
    spec.mark(&stored.spec, seen);
    released::record_change(released, intent, &name, Some(&spec), DEPLOY_REQUEST.now);
    Ok(Some(Command::ReplaceService { name, spec, seen }))
}
