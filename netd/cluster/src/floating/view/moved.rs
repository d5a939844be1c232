//! Describes for the API how far a job has come with its address.

use model::{
    Intent,
    api::{AddressMoveView, AddressView},
    floating::{AddressMover, MoveProgress},
    problem::Problem,
    reasons::problem_lines,
};
use netd_gossip::facts::{Facts, is_forwarding};

use super::describe_vacancy;
use crate::{
    floating::moved::Rivals,
    view::{egress, holders::address_rows},
};

/// The most services that a problem names.
const MAX_NAMED_USERS: usize = 3;

/// Adds the job's progress to `view`, and replaces the problem, which speaks of an election.
pub(super) fn complete_view(intent: &Intent, facts: &Facts, mover: &AddressMover, view: &mut AddressView) {
    let progress = intent.fields.cluster.address_moves.get(&view.address);
    let progress = progress.cloned().unwrap_or_default();
    let target = progress
        .chosen
        .filter(|node| !progress.is_settled && is_forwarding(facts, *node));

    let mut rows = address_rows(facts, view.address).into_iter();
    let holder_row = rows.find(|(node, _)| view.is_held_by(*node));
    view.moved_by = Some(AddressMoveView {
        job: mover.job.to_string(),
        translated: mover.translated,
        timeout_ms: mover.timeout_ms,
        holder_address: holder_row.map(|(_, row)| row.own),
        moving_to: target.and_then(|node| Some(intent.nodes.get(&node)?.hostname.clone())),
        failures: progress.failures,
    });
    view.problem = find_problem(intent, view, mover, &progress);
}

fn find_problem(intent: &Intent, view: &AddressView, mover: &AddressMover, progress: &MoveProgress) -> Option<Problem> {
    let address = view.address;
    let job = &mover.job;
    let rivals = Rivals::of(&intent.fields.cluster, address);
    if let Some(rival) = rivals.on_same_node().first() {
        let problem = Problem::new(
            format!(
                "the address {address} shares its node with {rival}, and a provider such as AWS then delivers only one"
            ),
            "add a node that may hold one of them, or widen their constraints",
        );
        return Some(problem);
    }
    if let Some(target) = view.moving_to()
        && let Some(failure) = &progress.failure
    {
        let attempt = progress.failures;
        let mut problem =
            format!("the job {job} fails to move the address {address} to {target}, and netd tries again");
        // Their packets leave at the recorded holder, but a failed run may have led the replies to the chosen node.
        let users = egress::users(intent).filter(|(_, _, way)| way.address_for(address) == Some(address));
        let users = netd_util::text::list_at_most(users.map(|(name, ..)| name), MAX_NAMED_USERS);
        if !users.is_empty() {
            problem += &format!(" (the connections of {users} to the outside may fail until then)");
        }
        // The log stores the failure as a line.
        let failure = problem_lines::decode_line(&format!("attempt {attempt} {failure}"));
        return Some(failure.context(problem));
    }
    if view.holder.is_some() {
        return None;
    }

    let problem = match view.moving_to() {
        Some(target) => Problem::new(
            format!("no node holds the address {address} yet (the job {job} is moving it to {target})"),
            format!("netctl address inspect {address}"),
        ),
        None if view.others.is_empty() || view.standbys().next().is_some() => Problem::new(
            format!(
                "no node holds the address {address} (the leader has yet to choose one, \
                 which needs a majority of the managers and pauses after repeated moves)"
            ),
            "netctl cluster members",
        ),
        None => describe_vacancy(address, &view.others),
    };
    Some(problem)
}
