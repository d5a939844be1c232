//! Makes the service for one *run*: a copy of the user's job, with the address and its holder in the environment.
//!
//! All runs of an address have the same name and a lease. So [fences](crate::fences) keep them apart, as they do the
//! writers of shared storage: after a run's removal, a fence stays until its node reports the end, or its lease must
//! have expired.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use model::{
    Intent, NodeId, ServiceSpec,
    floating::MoveProgress,
    intent::{Node, Role},
    spec::Order,
    units::show_time,
};
use netd_gossip::facts::Facts;

use crate::{address_runs::RunPurpose, floating::Eligibility, view::holders::address_rows};

/// A run stops after this long without word from a leader. That outlasts an election, and it is about how long the
/// successor of a lost run waits.
const LEASE_MS: u64 = 10_000;
const STOP_GRACE_MS: u64 = 1_000;

/// Why a run has not moved the address. The text completes the sentence "the attempt ...".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunFailure {
    #[error("found no living manager that is active and meets the job's constraints; try: netctl node ls")]
    NoManager,
    #[error("could not start: {0}")]
    NotStarted(String),
    #[error("has failed")]
    Exited,
    #[error("has not ended within {}", show_time(.0.as_millis() as u64))]
    TimedOut(Duration),
    #[error("was lost with its manager")]
    Lost,
}

/// The managers that are active and meet the constraints of `job`, dead or alive.
pub(super) fn eligible_managers(intent: &Intent, job: &ServiceSpec) -> Vec<NodeId> {
    let eligibility = Eligibility::for_constraints(intent, &job.placement.constraints);
    let managers = intent.nodes.iter().filter(|(_, node)| node.role == Role::Manager);
    managers
        .map(|(id, _)| *id)
        .filter(|id| eligibility.may_take(*id))
        .collect()
}

/// Builds the service that runs on `manager`, and tells the provider that `address` belongs to `holder`.
pub fn run_spec(
    intent: &Intent,
    facts: &Facts,
    address: IpAddr,
    holder: NodeId,
    manager: NodeId,
) -> Result<ServiceSpec, RunFailure> {
    let missing = |what: &str| RunFailure::NotStarted(format!("{what} does not exist"));
    let mover = intent.fields.cluster.address_movers.get(&address);
    let job = &mover.ok_or_else(|| missing("the address"))?.job;
    let template = intent.services.get(job).ok_or_else(|| missing("the job"))?;
    let mut rows = address_rows(facts, address).into_iter();
    let row = rows.find(|(node, _)| *node == holder);
    let (node, (_, row)) = intent
        .nodes
        .get(&holder)
        .zip(row)
        .ok_or_else(|| missing("the holder"))?;

    let mut spec = template.spec.clone();
    spec.unmark();
    spec.env.extend(environment(address, node, row.own));
    let purpose = RunPurpose {
        holder,
        job: job.as_str(),
        manager,
    };
    spec.annotations = purpose.annotations(address);
    // The copy belongs to no stack, which would prune it, and answers to none of the job's names.
    spec.labels.remove(model::STACK_LABEL);
    spec.aliases.clear();
    spec.literal_aliases.clear();

    // Placement would still choose a manager that has just died, and would repeat a lost run by itself.
    spec.placement.constraints.push(format!("node.id=={}", manager.plain()));

    spec.stop_when_cut_off_ms = Some(LEASE_MS);
    spec.stop_grace_ms = STOP_GRACE_MS;
    spec.drain_timeout_ms = 0;
    spec.drain_delay_ms = 0;
    // A lease forbids the other order.
    spec.update.order = Order::StopFirst;
    spec.rollback.order = Order::StopFirst;
    spec.move_order = None;
    Ok(spec)
}

/// The variables of a run. `own` is the holder's own address.
fn environment(address: IpAddr, holder: &Node, own: IpAddr) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::from([
        ("NETD_ADDRESS".to_owned(), address.to_string()),
        ("NETD_HOLDER".to_owned(), holder.hostname.clone()),
        ("NETD_HOLDER_ADDRESS".to_owned(), own.to_string()),
    ]);
    for (key, value) in &holder.labels {
        let key = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        variables.insert(format!("NETD_HOLDER_LABEL_{}", key.to_ascii_uppercase()), value.clone());
    }

    // The values of a service's environment are templates.
    for value in variables.values_mut() {
        *value = value.replace("{{", r#"{{"{{"}}"#);
    }
    variables
}

/// The progress from which the job runs again without a pause.
pub(in crate::floating) fn restarted(progress: &MoveProgress) -> MoveProgress {
    let mut next = progress.clone();
    next.is_settled = false;
    next.failures = 0;
    next.failure = None;
    next
}
