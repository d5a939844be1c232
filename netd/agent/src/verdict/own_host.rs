//! Observes this node's runner, engine and disk, and shows netd-run that netd runs.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Instant};

use cluster::{verdict::OwnState, view::endpoints_of};
use kernel::netns::{self, Netns, Process};
use model::{Intent, NodeId, verdict::Condition};
use netd_config::{Config, failures};
use netd_sync::watch;
use netd_witness::pulse::{self, DaemonPulse, PulseReader, RunnerPulse};
use overlay::wireguard::GOSSIP_PORT;
use tokio::{task::JoinSet, time::sleep};

use crate::Agent;

/// A netd-run that has missed so many beats hangs.
const HUNG_AFTER: u32 = 10;

pub(super) async fn watch(agent: &Arc<Agent>, own: &watch::Sender<OwnState>) {
    let folder = agent.config.socket().with_file_name("");
    let mut runner = PulseReader::<RunnerPulse>::new(&folder);
    // The census takes the lock of the endpoints, which a stalled write may hold. So nothing waits for it.
    let (mut census, mut runs_nothing) = (JoinSet::new(), false);
    for count in 0.. {
        let intent = agent.intent();
        let own_pulse = daemon_pulse(&agent.config, &intent, agent.me, agent.gossip.listen().port());
        let beaten = pulse::beat(&folder, count, &own_pulse);
        failures::note("write netd's pulse for netd-run", "df -h", &beaten);
        let pulse = runner
            .read()
            .filter(|(pulse, missed)| *missed == 0 || !matches!(Process::open(pulse.pid), Ok(None)));
        let hangs = pulse.is_some_and(|(_, missed)| missed >= HUNG_AFTER);
        let mut conditions = BTreeSet::new();
        if hangs || (agent.tasks.runners().is_missing(&None, Instant::now()) && has_tasks_of_netd_run(agent, &intent)) {
            conditions.insert(Condition::RunnerSilent);
        }
        if pulse.is_some_and(|(pulse, _)| pulse.is_engine_silent)
            && intent.services.values().any(|s| s.spec.run().image.is_some())
        {
            conditions.insert(Condition::EngineSilent);
        }
        // The finding outlasts the tasks, or the leader would send them back.
        runs_nothing |= census.try_join_next().is_some_and(|found| found.unwrap_or(false));
        runs_nothing &= !conditions.is_empty();
        if !conditions.is_empty() && !runs_nothing && census.is_empty() {
            let agent = agent.clone();
            census.spawn_blocking(move || have_all_tasks_ended(&agent));
        }
        conditions.extend(runs_nothing.then_some(Condition::RunsNothing));
        conditions.extend(failures::has_stalled_write().then_some(Condition::DiskStalled));
        own.send_replace(OwnState {
            has_witness: beaten.is_ok() && !hangs && pulse.is_some_and(|(pulse, _)| pulse.is_witness),
            has_manager: *agent.to_manager.connected().borrow() && agent.to_manager.leader().is_some(),
            conditions,
            streamless: if agent.to_manager.leader() == Some(agent.me) {
                agent.streamless.borrow().clone()
            } else {
                BTreeSet::new()
            },
        });
        let problems = agent.observed_problems();
        agent
            .reported_problems
            .send_if_modified(|known| std::mem::replace(known, problems.clone()) != problems);
        sleep(pulse::INTERVAL).await;
    }
}

/// Says who this node is, and where its gossip listens.
pub(crate) fn daemon_pulse(config: &Config, intent: &Intent, me: NodeId, gossip_port: u16) -> DaemonPulse {
    let has_nat = intent.fields.nodes_behind_nat().next().is_some();
    DaemonPulse {
        cluster: intent.cluster.clone(),
        node: me,
        gossip_port,
        tunnel: has_nat.then(|| (config.tunnel_namespace(), GOSSIP_PORT)),
    }
}

fn has_tasks_of_netd_run(agent: &Agent, intent: &Intent) -> bool {
    let facts = agent.facts();
    let mut services = endpoints_of(&facts, agent.me)
        .filter(|e| e.row.slot.is_some())
        .filter_map(|e| intent.services.get(e.row.service.as_ref()?));
    services.any(|service| service.spec.runner.is_none())
}

/// `false` on a node without tasks, and in any doubt. Blocking.
fn have_all_tasks_ended(agent: &Agent) -> bool {
    let intent = agent.intent();
    let placed = intent
        .services
        .iter()
        .filter(|(name, _)| intent.slots(name, agent.me).is_some());
    let specs = Vec::from_iter(placed.map(|(_, service)| &service.spec));
    // Such a task need not have a process in its endpoint's namespace, or may have completed and must not run again.
    if specs.is_empty()
        || specs
            .iter()
            .any(|spec| spec.runner.is_some() || spec.run().host_network || cluster::job::can_complete(spec))
    {
        return false;
    }
    let paths: Vec<PathBuf> = agent
        .endpoints()
        .all()
        .values()
        .filter(|e| e.slot.is_some())
        .map(|e| e.netns.clone())
        .collect();
    let Ok(inhabited) = netns::inhabited() else {
        return false;
    };
    paths.iter().all(|path| match Netns::open(path) {
        Ok(namespace) => !inhabited.contains(&namespace.id().inode),
        Err(e) => e.is_absent(),
    })
}
