//! Lasting faults, and the two promises that hold during them: requests recover, and `status` does not lie.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::Host;
use serde_json::json;
use tests::encryption::provide_wireguard;
use tests::half_alive::{HalfFault, Requests, TRY_LIMIT, status_names};

use super::calm;
use super::processes::running_tasks;
use super::schedule::{Change, NODES, Schedule};
use super::storm::{Storm, TICK};
use super::workload::Workload;

/// From so long into a fault, requests through healthy nodes must succeed.
const RECOVERED: Duration = Duration::from_secs(30);
/// From then on, `status` must explain any failure.
const EXPLAINED: Duration = Duration::from_secs(15);
const LASTS: Duration = Duration::from_secs(37);

pub(super) fn endure(storm: &Storm, schedule: &Schedule, workload: &mut Workload) -> Result<()> {
    let nodes = storm.lab.nodes();
    for (fault, node) in &schedule.lasting {
        let (node, observer) = (&nodes[*node], &nodes[schedule.survivors[0]]);
        let title = format!("lasting {fault:?} {}", node.name());
        put_a_task_on(storm, workload, node)?;
        storm.say(&title);
        let undo = fault.begin(storm.lab, node, observer).context(title.clone())?;
        std::thread::scope(|scope| {
            // A node that cannot follow the cluster shows that only once something changes.
            scope.spawn(|| storm.note(workload.apply(storm, Change::Scale("web", NODES as u32 + 1), 0)));
            watch(storm, *fault, node, observer).context(title.clone())
        })?;
        undo().with_context(|| format!("ending {title}"))?;
        if matches!(fault, HalfFault::EndProcesses | HalfFault::LockedManager) {
            provide_wireguard(node)?;
        }
        if fault.ends_docker() {
            storm.retry("dockerd to start", || node.start_docker())?;
        }
        storm.count(&format!("lasting fault: {fault:?}"), 1);
    }
    calm::equals_intent(storm, workload)
}

pub(super) fn put_a_task_on(storm: &Storm, workload: &mut Workload, node: &Host) -> Result<()> {
    workload.apply(storm, Change::Scale("web", NODES as u32), 0)?;
    calm::settle(storm, workload)?;
    let has_task = || running_tasks(node).iter().any(|task| task.service == "web");
    if !has_task() {
        // An update ends the service's avoidance of a node.
        workload.apply(storm, Change::Update("web"), storm.second())?;
        calm::settle(storm, workload)?;
        storm.write("POST", "/v1/services/web/rebalance", &json!({"budget": NODES}))?;
        storm.retry("a task on the node", || has_task().then_some(()).context("it has none"))?;
    }
    calm::settle(storm, workload)
}

fn watch(storm: &Storm, fault: HalfFault, node: &Host, observer: &Host) -> Result<()> {
    let all = Vec::from_iter(storm.lab.nodes().iter().map(|host| host.at(80)));
    let is_of_pair = matches!(fault, HalfFault::BrokenPair | HalfFault::OneWayPair);
    let healthy = Vec::from_iter(all.iter().filter(|at| is_of_pair || **at != node.at(80)).cloned());
    let mut requests = Requests::start(storm.lab.client()?, None, &all)?;
    let (mut named_at, mut complaints) = (None, Vec::new());
    let mut unexplained = Duration::ZERO;
    while requests.age() < LASTS {
        let age = requests.age();
        // Without a leader, `status` may take long or fail.
        if status_names(observer, node).unwrap_or(false) {
            named_at.get_or_insert(requests.age());
        } else if requests
            .last_failure(&all)?
            .is_some_and(|at| at >= EXPLAINED && at + TRY_LIMIT >= age)
        {
            unexplained = age;
        }
        storm.pause(2 * TICK)?;
    }
    let failed_until = requests.last_failure(&healthy)?.unwrap_or_default();
    storm.say(&format!(
        "requests failed until {failed_until:.1?}; status named the node after {named_at:.1?}"
    ));
    if failed_until >= RECOVERED {
        complaints.push(format!(
            "a request through a healthy node failed after {failed_until:.1?}"
        ));
    }
    if !unexplained.is_zero() {
        complaints.push(format!(
            "requests failed after {unexplained:.1?}, and status did not name the node"
        ));
    }
    ensure!(complaints.is_empty(), "{}", complaints.join("; "));
    storm.count("check: requests recover, and status names the node while they fail", 1);
    Ok(())
}
