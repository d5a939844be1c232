//! Observes this node's own health: its task runner netd-run, its Docker engine and its disk.
//!
//! netd and netd-run each rewrite a heartbeat file, their *pulse*, every second, and read the other's. If netd's stops,
//! netd-run acts as its *witness*, and tells other nodes which tasks still run. The faults found here are *conditions*,
//! which this node reports to the peers that probe it.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Instant};

use kernel::netns::{self, Netns, Process};
use model::{Intent, NodeId, problem::Cause, verdict::Condition};
use netd_config::{Config, disk_writes};
use netd_gossip::{facts::endpoints_of, verdict::OwnState};
use netd_liveness::witness::pulse::{self, DaemonPulse, PulseReader, RunnerPulse};
use netd_support::{problems::record_result, sync::watch};
use overlay::wireguard::GOSSIP_PORT;
use tokio::{task::JoinSet, time::sleep};

use crate::{Agent, runner_presence::RunnerName};

/// netd-run is the default runner, which has no name.
const NETD_RUN: RunnerName = None;

/// A netd-run that has missed so many beats hangs.
const MAX_MISSED_PULSES: u32 = 10;

/// What netd-run's pulse says. All is `false` if netd-run does not run.
#[derive(Default)]
struct RunnerHealth {
    hangs: bool,
    is_engine_silent: bool,
    is_witness: bool,
}

impl RunnerHealth {
    fn read(reader: &mut PulseReader<RunnerPulse>) -> Self {
        let Some((pulse, missed)) = reader.read() else {
            return RunnerHealth::default();
        };
        let has_exited = missed > 0 && matches!(Process::open(pulse.pid), Ok(None));
        if has_exited {
            return RunnerHealth::default();
        }
        RunnerHealth {
            hangs: missed >= MAX_MISSED_PULSES,
            is_engine_silent: pulse.is_engine_silent,
            is_witness: pulse.is_witness,
        }
    }

    /// Returns the faults of netd-run and of Docker.
    ///
    /// A node need not have either. So a missing netd-run counts only if it has tasks here, and a silent engine only
    /// if some service runs containers.
    fn conditions(&self, agent: &Agent, intent: &Intent) -> BTreeSet<Condition> {
        let mut conditions = BTreeSet::new();
        if self.hangs || has_abandoned_tasks(agent, intent) {
            conditions.insert(Condition::RunnerSilent);
        }
        if self.is_engine_silent && uses_containers(intent) {
            conditions.insert(Condition::EngineSilent);
        }
        conditions
    }
}

/// Finds out whether all tasks have ended while the runner or the engine is silent.
#[derive(Default)]
struct EndedTasksCheck {
    /// The scan takes the endpoints' lock, which a stalled write may hold. So nothing waits for it.
    scan: JoinSet<bool>,
    all_ended: bool,
}

impl EndedTasksCheck {
    /// Returns the finding so far, and starts another scan if one is needed.
    ///
    /// A positive finding lasts as long as the fault, also after the tasks have moved away. Otherwise the leader
    /// would send them back.
    fn poll(&mut self, agent: &Arc<Agent>, has_fault: bool) -> bool {
        if let Some(Ok(true)) = self.scan.try_join_next() {
            self.all_ended = true;
        }
        if !has_fault {
            self.all_ended = false;
        } else if !self.all_ended && self.scan.is_empty() {
            let agent = agent.clone();
            self.scan.spawn_blocking(move || have_all_tasks_ended(&agent));
        }
        self.all_ended
    }
}

/// Writes netd's pulse and updates `own` once per interval, until the future is dropped.
pub(super) async fn watch(agent: &Arc<Agent>, own: &watch::Sender<OwnState>) {
    let directory = agent.config.socket().with_file_name("");
    let mut runner_pulse = PulseReader::<RunnerPulse>::new(&directory);
    let mut ended_tasks = EndedTasksCheck::default();
    for count in 0.. {
        let intent = agent.intent();
        let own_pulse = daemon_pulse(&agent.config, &intent, agent.me, agent.gossip.listen().port());
        let written = pulse::beat(&directory, count, &own_pulse);
        record_result(Cause::Disk, "write netd's pulse for netd-run", "df -h", &written);

        let runner = RunnerHealth::read(&mut runner_pulse);
        let mut conditions = runner.conditions(agent, &intent);
        if ended_tasks.poll(agent, !conditions.is_empty()) {
            conditions.insert(Condition::RunsNothing);
        }
        if disk_writes::has_stalled_write() {
            conditions.insert(Condition::DiskStalled);
        }

        own.send_replace(OwnState {
            has_witness: written.is_ok() && !runner.hangs && runner.is_witness,
            has_manager: *agent.to_manager.connected().borrow() && agent.to_manager.leader().is_some(),
            conditions,
            // Only the leader reports the nodes that have no stream to it.
            streamless: if agent.to_manager.leader() == Some(agent.me) {
                agent.streamless.borrow().clone()
            } else {
                BTreeSet::new()
            },
        });

        sleep(pulse::INTERVAL).await;
    }
}

/// Builds netd's pulse, which tells netd-run who this node is and where its gossip listens.
pub(crate) fn daemon_pulse(config: &Config, intent: &Intent, me: NodeId, gossip_port: u16) -> DaemonPulse {
    let has_nat = intent.fields.nodes_behind_nat().next().is_some();
    DaemonPulse {
        cluster: intent.cluster.clone(),
        node: me,
        gossip_port,
        tunnel: has_nat.then(|| (config.tunnel_namespace(), GOSSIP_PORT)),
        keeps_dns_records: true,
    }
}

fn uses_containers(intent: &Intent) -> bool {
    intent
        .services
        .values()
        .any(|service| service.spec.run().image.is_some())
}

/// Whether netd-run is missing, although this node has tasks that belong to it.
fn has_abandoned_tasks(agent: &Agent, intent: &Intent) -> bool {
    if !agent.tasks.runners().is_missing(&NETD_RUN, Instant::now()) {
        return false;
    }

    let facts = agent.facts();
    let mut services = endpoints_of(&facts, agent.me)
        .filter(|endpoint| endpoint.row.slot.is_some())
        .filter_map(|endpoint| intent.services.get(endpoint.row.service.as_ref()?));
    services.any(|service| service.spec.runner.is_none())
}

/// Whether no task's namespace has a process left. Returns `false` without tasks, and in any doubt. Blocking.
fn have_all_tasks_ended(agent: &Agent) -> bool {
    let intent = agent.intent();
    let placed = intent
        .services
        .iter()
        .filter(|(name, _)| intent.slots(name, agent.me).is_some());
    let specs = Vec::from_iter(placed.map(|(_, service)| &service.spec));
    // A task of another runner or on the host's network need not have a process in its endpoint's namespace.
    // A task that can complete may have done so, and must not run again.
    let is_inconclusive = specs
        .iter()
        .any(|spec| spec.runner.is_some() || spec.run().host_network || spec.can_complete());
    if specs.is_empty() || is_inconclusive {
        return false;
    }

    let paths: Vec<PathBuf> = agent
        .endpoints()
        .all()
        .values()
        .filter(|endpoint| endpoint.slot.is_some())
        .map(|endpoint| endpoint.netns.clone())
        .collect();
    let Ok(inhabited) = netns::namespaces_in_use() else {
        return false;
    };
    paths.iter().all(|path| match Netns::open(path) {
        Ok(namespace) => !inhabited.contains(&namespace.id().inode),
        Err(e) => e.is_absent(),
    })
}
