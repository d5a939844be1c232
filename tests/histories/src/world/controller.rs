//! Stands in for the leader's controller of stacks, around the real planner: invariant 8.
//!
//! A stack has one deployment at a time. A second waits, and is planned at its turn. The controller stores its progress
//! only after a whole batch of moves, so a new leader finds writes whose events are lost. A client only submits.

use std::{collections::BTreeMap, time::Duration};

use cluster::state::{Command, Secret};
use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::{DeploymentRecord, StackSpec},
    https::{routes_from_labels, routes_of},
    spec::PortList,
};
use netd_deployments::{
    deploy::{Event, Move, Phase, Plan, Progress, Stage, Write, is_of_stack, next_moves, unmarked},
    guards::{labels::has_labelled_allow_list, released::ReleaseRecords},
};

use super::{
    World,
    admission::prepare_command,
    deploy::ConvertedFile,
    observer::{TaskObserver, Waits},
    records::{self, ServiceWrite},
};

/// What the log has of deployments. It outlasts a leader.
#[derive(Default)]
pub(crate) struct Deployments {
    /// The oldest come first.
    open: Vec<Deployment>,
    last_id: u64,
    /// For each one that has ended: why it has failed, or `None` after a success.
    pub(crate) results: Vec<Option<String>>,
    pub(super) released_guards: ReleaseRecords,
    /// The controller's entries so far, those of its progress and of the record for a rollback included.
    pub(crate) writes: u32,
    /// What happens when `writes` reaches this number.
    interruption: Option<(u32, Interruption)>,
    /// No controller runs before this time.
    resumes_at: Duration,
}

/// Something that happens directly after one of the controller's writes.
#[derive(Clone)]
pub(crate) enum Interruption {
    /// The next controller begins after so many seconds.
    KillLeader(u64),
    /// A client derives its request from the services as they are at that moment.
    Submit(ConvertedFile),
}

#[derive(Clone)]
struct Deployment {
    id: u64,
    stack: String,
    /// `None` for a rollback.
    request: Option<StackSpec>,
    /// `None` until its turn.
    plan: Option<Plan>,
    progress: Progress,
}

/// What only the present leader knows of a deployment.
pub(super) struct Turn {
    progress: Progress,
    waits: Waits,
}

/// The leader has died, and has made no further write.
struct Killed;

impl World {
    /// Accepts a deployment, or a rollback if there is no `request`.
    pub(crate) fn submit(&mut self, stack: &str, request: Option<StackSpec>) {
        self.deployments.last_id += 1;
        let id = self.deployments.last_id;
        self.note_event(format_args!("  deployment {id} of {stack} is submitted"));
        self.deployments.open.push(Deployment {
            id,
            stack: stack.to_owned(),
            request,
            plan: None,
            progress: Progress::default(),
        });
    }

    pub(crate) fn interrupt_after(&mut self, writes: u32, interruption: Interruption) {
        self.deployments.interruption = Some((self.deployments.writes + writes, interruption));
    }

    pub(crate) fn is_deploying(&self) -> bool {
        !self.deployments.open.is_empty()
    }

    /// Call it before a change by hand, after which a stack need not be any of its files.
    pub(crate) fn finish_deployments(&mut self) {
        if self.is_deploying() {
            self.settle();
        }
    }

    pub(crate) fn read_record(&self, stack: &str) -> DeploymentRecord {
        records::read(self.state.secrets(), stack).expect("the record is readable")
    }

    pub(super) fn run_controller(&mut self) {
        let mut first_of_stack = BTreeMap::new();
        for deployment in &self.deployments.open {
            first_of_stack.entry(&deployment.stack).or_insert(deployment);
        }
        for deployment in Vec::from_iter(first_of_stack.into_values().cloned()) {
            if self.now < self.deployments.resumes_at || self.serve_turn(deployment).is_err() {
                return;
            }
        }
    }

    /// Makes moves until the deployment waits or ends.
    fn serve_turn(&mut self, mut deployment: Deployment) -> Result<(), Killed> {
        let plan = match deployment.plan.clone() {
            Some(plan) => plan,
            None => match self.admit(&deployment.stack, deployment.id, deployment.request.as_ref()) {
                Ok(plan) => {
                    deployment.plan = Some(plan.clone());
                    self.store(&deployment)?;
                    plan
                }
                Err(refusal) => return self.store_end(&deployment, Some(refusal.message)),
            },
        };
        if plan.is_rollback() {
            self.close_record(&plan.stack)?;
        }

        let mut turn = self.leader.turns.remove(&deployment.id).unwrap_or_else(|| Turn {
            progress: deployment.progress.clone(),
            waits: Waits::default(),
        });
        loop {
            let waits = &mut turn.waits;
            let mut observer = TaskObserver { world: self, waits };
            let moves = next_moves(&plan, &turn.progress, &self.intent(), &mut observer);
            if moves.is_empty() {
                self.leader.turns.insert(deployment.id, turn);
                return Ok(());
            }

            let must_store = moves.iter().any(must_be_stored);
            for next in moves {
                for write in &next.writes {
                    self.make_write(&plan, write)?;
                }
                self.note_event(format_args!("  deployment {}: {:?}", deployment.id, next.event));
                turn.progress.apply(next.event);
            }
            deployment.progress = turn.progress.clone();
            if turn.progress.phase == Phase::Ended {
                return self.end(&deployment, &plan);
            }
            if must_store {
                self.store(&deployment)?;
            }
        }
    }

    fn make_write(&mut self, plan: &Plan, write: &Write) -> Result<(), Killed> {
        let intent = self.intent();
        let released = &mut self.deployments.released_guards;
        let command = match prepare_command(&intent, released, plan, write) {
            Ok(Some(command)) => command,
            Ok(None) => return Ok(()),
            Err(refusal) => {
                self.note_late_refusal(write, &refusal);
                return Ok(());
            }
        };

        let (_, name) = write.object();
        let recorded = match (write, &command) {
            (Write::Store { .. }, Command::CreateService { spec, .. } | Command::ReplaceService { spec, .. }) => {
                Some(ServiceWrite::Store(spec))
            }
            (Write::Scale { is_recorded: true, .. }, Command::Scale { replicas, .. }) => {
                Some(ServiceWrite::Scale(*replicas))
            }
            (Write::Remove(_), _) => Some(ServiceWrite::Remove),
            _ => None,
        };
        if let Some((id, write)) = plan.record.zip(recorded) {
            self.edit_record(records::record_write(self.state.secrets(), &intent, id, name, write))?;
        }

        if let Err(refusal) = self.commit_change(command) {
            self.note_late_refusal(write, &refusal.into());
        }
        self.count_write()
    }

    /// Nobody changes a stack by hand during a deployment here, so its admission must have foreseen each refusal.
    fn note_late_refusal(&mut self, write: &Write, refusal: &ApiError) {
        let (kind, name) = write.object();
        self.oracle
            .fail(8, format!("the admitted {kind} {name} is refused: {refusal}"));
    }

    fn end(&mut self, deployment: &Deployment, plan: &Plan) -> Result<(), Killed> {
        let Deployment { stack, progress, .. } = deployment;
        let failure = plan.has_failed(progress).then(|| {
            let errors = progress.error.iter().chain(progress.failures.values().flatten());
            Vec::from_iter(errors.map(|error| error.message.as_str())).join("; ")
        });
        let fault = match (&failure, &deployment.request) {
            (Some(cause), _) if !cause.contains(stack) => Some(format!("its failure names no service: {cause:?}")),
            (None, Some(request)) => find_difference(&self.intent(), stack, request),
            _ => None,
        };
        if let Some(fault) = fault {
            self.oracle
                .fail(8, format!("deployment {} has ended, but {fault}", deployment.id));
        }
        if failure.is_none() {
            self.close_record(stack)?;
        }

        let intent = self.intent();
        let waiting = self.deployments.open.iter_mut();
        let waiting = waiting.filter(|other| other.stack == *stack && other.plan.is_none());
        for request in waiting.filter_map(|other| other.request.as_mut()) {
            for (name, service) in &mut request.services {
                plan.pass_on_changes_by_hand(progress, &intent, name, service);
            }
        }
        self.store_end(deployment, failure)
    }

    fn store(&mut self, deployment: &Deployment) -> Result<(), Killed> {
        let mut open = self.deployments.open.iter_mut();
        *open.find(|stored| stored.id == deployment.id).expect("it is open") = deployment.clone();
        self.count_write()
    }

    fn store_end(&mut self, deployment: &Deployment, failure: Option<String>) -> Result<(), Killed> {
        self.note_event(format_args!("  deployment {} ends: {failure:?}", deployment.id));
        self.deployments.open.retain(|stored| stored.id != deployment.id);
        self.deployments.results.push(failure);
        self.count_write()
    }

    fn close_record(&mut self, stack: &str) -> Result<(), Killed> {
        self.edit_record(records::close(self.state.secrets(), stack))
    }

    fn edit_record(&mut self, edits: BTreeMap<String, Option<Secret>>) -> Result<(), Killed> {
        if edits.is_empty() {
            return Ok(());
        }
        self.propose(Command::SetSecrets(edits));
        self.count_write()
    }

    fn count_write(&mut self) -> Result<(), Killed> {
        self.deployments.writes += 1;
        let writes = self.deployments.writes;
        match self.deployments.interruption.take_if(|(due, _)| *due == writes) {
            None => {}
            Some((_, Interruption::Submit(file))) => self.submit_file(&file),
            Some((_, Interruption::KillLeader(seconds))) => {
                self.note_event(format_args!("  the leader is killed"));
                self.leader = Default::default();
                self.deployments.resumes_at = self.now + Duration::from_secs(seconds);
                return Err(Killed);
            }
        }
        Ok(())
    }
}

/// The controller leaves out the events that a new leader finds again by itself.
fn must_be_stored(next: &Move) -> bool {
    let is_evident = matches!(
        next.event,
        Event::Stage(_, Stage::Written | Stage::Settled) | Event::Phase(_)
    );
    !next.writes.is_empty() || !is_evident
}

/// Says how the stack differs from the file of `request`.
fn find_difference(intent: &Intent, stack: &str, request: &StackSpec) -> Option<String> {
    let of_file = |spec: &ServiceSpec| {
        let ServiceSpec {
            env, replicas, labels, ..
        } = unmarked(spec);
        let ports = Vec::from_iter(PortList::of(spec).places());
        format!("{:?}", (env, replicas, labels, ports, spec.run()))
    };
    for (name, service) in &request.services {
        let Some(stored) = intent.services.get(name).map(|stored| &stored.spec) else {
            return Some(format!("{name} is missing"));
        };
        let (found, wanted) = (of_file(stored), of_file(&service.spec));
        if found != wanted {
            return Some(format!("{name} has\n{found}\ninstead of\n{wanted}"));
        }
        let ignores_list = stored.labels.contains_key("netd.allow-from") && !has_labelled_allow_list(stored);
        if ignores_list || routes_from_labels(stored).ok() != Some(routes_of(stored)) {
            return Some(format!(
                "the routes or the allow list of {name} are not as its labels say"
            ));
        }
    }

    let is_leftover = |name: &Name, spec: &ServiceSpec| {
        let must_go = request.prune || model::is_pre_start_job(&spec.labels);
        must_go && is_of_stack(&spec.labels, stack) && !request.services.contains_key(name)
    };
    let mut services = intent.services.iter();
    let (name, _) = services.find(|(name, service)| is_leftover(name, &service.spec))?;
    Some(format!("{name} is left over"))
}
