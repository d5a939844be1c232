//! Reports the kernel's progress, this node's problems and the states of its tasks to the managers.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use netd_rpc::message::NodeReport;

use crate::{Agent, datapath::Reconciled, hardware};

/// Delay before a report, to coalesce a burst of changes.
const REPORT_DELAY: Duration = Duration::from_millis(5);

/// A report lists every task. The least time between two grows by this much with each, up to [`MAX_PAUSE`].
const PAUSE_PER_TASK: Duration = Duration::from_micros(500);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Sends a report whenever one of its inputs changes. Every part of the agent contributes to it.
pub(crate) async fn send_reports(agent: &Agent) {
    let mut reconciled = agent.datapath.status_changes();
    let mut tasks = agent.tasks.changes();
    let mut intent = agent.view.intent_changes();
    let mut holding = agent.credentials.holding_changes();
    let mut addresses = agent.address_changes();
    let mut dns_problems = agent.names.server().problems();
    let mut encryption_wait = agent.tasks.encryption_wait.subscribe();
    let mut sweep_problem = agent.endpoints.sweep_problem.subscribe();
    let mut save_problem = agent.save_problem.subscribe();
    let mut observed = agent.reported_problems.subscribe();
    let runners = agent.tasks.runners();
    let mut runner_changes = runners.changes();
    loop {
        runner_changes.mark_unchanged();
        let now = Instant::now();
        let deadline = runners.next_deadline(now);
        let pass = reconciled.borrow_and_update().clone();
        let placed = intent.borrow_and_update().clone();
        let (current, past) = agent.tasks.report(&mut tasks, &placed, now);
        let next_list = now + MAX_PAUSE.min(PAUSE_PER_TASK * current.len() as u32);
        let mut problems = pass.all_problems();
        problems.extend(agent.tasks.missing_runners(&placed, current.keys().cloned()));
        problems.extend(runners.problems());
        problems.extend(addresses.borrow().problem.clone());
        problems.extend(agent.tasks.disk_problem());
        problems.extend(agent.endpoints().address_problems(&placed, agent.me));
        problems.extend(sweep_problem.borrow_and_update().clone());
        problems.extend(save_problem.borrow_and_update().clone());
        problems.extend(observed.borrow_and_update().clone());
        problems.extend(agent.confinement_problems());
        dns_problems.mark_unchanged();
        problems.extend(agent.names.problems());
        agent.to_manager.report(NodeReport {
            applied: pass.applied,
            problems,
            reasons: netd_rpc::task_reports::TaskReasons::collect(&current, &past),
            tasks: current,
            past,
            held: pass.held.clone(),
            bypassed: pass.bypassed.clone(),
            holds: holding.borrow_and_update().clone(),
            machine: hardware::describe(addresses.borrow_and_update().data_path),
            datapath: agent.datapath.chosen().why.clone(),
            engine: runners.engine().map(Box::new),
            encryption: pass.encryption.as_ref().map(|status| status.report.clone()),
            // Tasks that run here go on without a runner.
            idle: runners.all_missing(now) && !agent.endpoints().all().values().any(|e| e.slot.is_some()),
            lacks_netd_run: runners.is_missing(&None, now),
        });
        let r = tokio::select! {
            () = tokio::time::sleep_until(deadline.unwrap_or(now).into()), if deadline.is_some() => Ok(()),
            r = runner_changes.changed() => r,
            r = holding.changed() => r,
            r = encryption_wait.changed() => r,
            r = dns_problems.changed() => r,
            r = sweep_problem.changed() => r,
            r = save_problem.changed() => r,
            r = observed.changed() => r,
            r = addresses.changed() => r,
            r = reconciled.changed() => r,
            r = tasks.changed() => r,
            r = intent.changed() => r,
        };
        if r.is_err() {
            return;
        }
        let pause = netd_rpc::report_interval(&placed).saturating_sub(now.elapsed());
        tokio::time::sleep(pause.max(REPORT_DELAY)).await;
        // Other nodes and commands wait for these.
        let acknowledges = |next: &Arc<Reconciled>| next.applied != pass.applied || next.held != pass.held;
        if Instant::now() < next_list {
            let _ = tokio::time::timeout_at(next_list.into(), reconciled.wait_for(acknowledges)).await;
        }
    }
}
