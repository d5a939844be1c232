//! Reports the kernel's progress, this node's problems and the states of its tasks to the managers.
//!
//! Each report replaces the previous one; the stream carries only their difference. The progress comes from the last *pass* of the
//! reconciler, which programs the kernel from the *intent*, the cluster state that the managers replicate.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::outside_peers::PeerReport;
use model::problem::Problem;
use netd_rpc::{message::NodeReport, task_reports::TaskReasons};

use crate::{Agent, datapath::Reconciled, hardware, task_tracker::TaskReport};

/// Delay before a report, to coalesce a burst of changes.
const REPORT_DELAY: Duration = Duration::from_millis(5);

/// The leader's controllers visit every task of a changed report, so the pause between two grows by this much per task, up to [`MAX_PAUSE`].
const PAUSE_PER_TASK: Duration = Duration::from_micros(500);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// How often the problems that change without a notice are compared with the reported ones.
const PROBLEM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a report whenever one of its inputs changes. Every part of the agent contributes to it.
pub(crate) async fn send_reports(agent: &Agent) {
    let mut reconciled = agent.datapath.status_changes();
    let mut tasks = agent.tasks.changes();
    let mut intents = agent.view.intent_changes();
    let mut holding = agent.credentials.holding_changes();
    let mut addresses = agent.address_changes();
    let mut dns_problems = agent.names.server().problems();
    let mut encryption_wait = agent.tasks.encryption_wait.subscribe();
    let mut durable = agent.durable_revision.subscribe();
    let runners = agent.tasks.runners();
    let mut runner_changes = runners.changes();
    let mut report = TaskReport::default();
    let mut dns_pass = agent.names.synced_passes();
    let mut applied = 0;

    loop {
        // A command returns when all nodes have acknowledged its revision. What it has closed must then stay closed
        // if netd is killed, so the intent's file and the records of the stand-in for DNS come first.
        let pass = reconciled.borrow_and_update().clone();
        let in_dns = revision_in_dns(&pass, &dns_pass.borrow_and_update()).max(applied);
        applied = pass.applied.min(in_dns).min(*durable.borrow_and_update());

        runner_changes.mark_unchanged();
        let now = Instant::now();
        let runner_deadline = runners.next_deadline(now);
        let intent = intents.borrow_and_update().clone();
        agent.tasks.update_report(&mut report, &mut tasks, &intent, now);
        let next_report_at = now + MAX_PAUSE.min(PAUSE_PER_TASK * report.current.len() as u32);

        // Marked before the problems are read, so that a change in between causes another report.
        dns_problems.mark_unchanged();
        let unannounced = agent.unannounced_problems();
        // The leader keeps only the first problems, and a pass can have one for each endpoint.
        let mut problems = unannounced.clone();
        problems.extend(agent.problems_of_state(&pass, report.unsettled.iter().cloned()));

        agent.to_manager.report(NodeReport {
            applied,
            problems: Vec::new(),
            problem_details: problems,
            reasons: TaskReasons::default(),
            tasks: report.current.clone(),
            past: report.past.clone(),
            held: pass.held.clone(),
            bypassed: pass.bypassed.clone(),
            peers: Some(PeerReport {
                // A revision that has needed no pass has the same subnets.
                revision: pass.tried,
                ..pass.peers.clone()
            }),
            holds: holding.borrow_and_update().clone(),
            machine: hardware::describe(addresses.borrow_and_update().data_path),
            datapath: agent.datapath.chosen().why.clone(),
            engine: runners.engine().map(Box::new),
            encryption: pass.encryption.as_ref().map(|status| status.report.clone()),
            // A node with tasks is not idle, because they keep running without a runner.
            idle: runners.all_missing(now) && !agent.endpoints().all().values().any(|endpoint| endpoint.slot.is_some()),
            lacks_netd_run: runners.is_missing(&None, now),
        });

        let runner_goes_missing = tokio::time::sleep_until(runner_deadline.unwrap_or(now).into());
        let changed = tokio::select! {
            () = runner_goes_missing, if runner_deadline.is_some() => Ok(()),
            () = wait_for_other_problems(agent, &unannounced) => Ok(()),
            changed = runner_changes.changed() => changed,
            changed = holding.changed() => changed,
            changed = encryption_wait.changed() => changed,
            changed = dns_problems.changed() => changed,
            changed = addresses.changed() => changed,
            changed = reconciled.changed() => changed,
            changed = durable.changed(), if applied < pass.applied => changed,
            changed = dns_pass.changed(), if applied < pass.applied => changed,
            changed = tasks.changed() => changed,
            changed = intents.changed() => changed,
        };
        if changed.is_err() {
            return;
        }

        let pause = netd_rpc::report_interval(&intent).saturating_sub(now.elapsed());
        tokio::time::sleep(pause.max(REPORT_DELAY)).await;
        // Progress of the kernel cuts the remaining pause short, because other nodes and commands wait for it.
        let has_progress = |next: &Arc<Reconciled>| next.applied != applied || next.held != pass.held;
        if Instant::now() < next_report_at {
            let _ = tokio::time::timeout_at(next_report_at.into(), reconciled.wait_for(has_progress)).await;
        }
    }
}

/// The revision whose limits DNS enforces, if it was last synced with the pass `synced`.
fn revision_in_dns(pass: &Reconciled, synced: &Reconciled) -> u64 {
    if pass.shut_in == synced.shut_in && pass.egress_resolvers == synced.egress_resolvers {
        pass.applied
    } else {
        synced.applied
    }
}

/// Returns once the problems that change without a notice differ from the `reported` ones.
async fn wait_for_other_problems(agent: &Agent, reported: &[Problem]) {
    loop {
        tokio::time::sleep(PROBLEM_CHECK_INTERVAL).await;
        if agent.unannounced_problems() != reported {
            return;
        }
    }
}
