//! Moves the floating addresses that have a job.
//!
//! [`cluster::floating::moved`] decides. This controller writes its choices to the log, and starts and removes the
//! *runs*, which are copies of the user's job.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::{
    floating::{
        Eligibility,
        moved::{self, MovePlanner, MoveStep, Rivals, RunEnd, RunFailure, Situation},
        record_move_command,
    },
    state::{Command, State},
};
use futures_util::future::join_all;
use model::{ApiError, Code, Intent, NodeId, floating::MoveProgress, intent::ObjectKey, problem::Cause};
use netd_lifecycle::{ClusterMember, Daemon};
use netd_manager::Manager;
use netd_support::problems::record_result;
use tokio::{sync::Mutex, time::sleep};

use crate::{job, leading::while_leading};

const TICK: Duration = Duration::from_millis(100);
/// How many of a failed run's last lines go to the journal.
const LOGGED_LINES: usize = 20;

/// Serialises the changes of addresses, by the API and by this controller. Each stored field has all addresses, so
/// concurrent changes would refuse each other.
pub static CHANGE_LOCK: Mutex<()> = Mutex::const_new(());

/// Runs the controller whenever this node is the leader.
pub async fn run(daemon: Arc<Daemon>) {
    while_leading(&daemon, lead).await;
}

async fn lead(member: Arc<ClusterMember>, manager: Arc<Manager>) {
    let leader = Leader {
        member,
        manager,
        started: Instant::now(),
    };
    let mut intents = leader.member.intent_changes();
    let mut addresses = BTreeMap::new();
    let mut revision = None;
    loop {
        let intent = leader.intent();
        if revision != Some(intent.revision) {
            follow_intent(&mut addresses, &intent);
            let result = leader.remove_abandoned_runs(&intent).await;
            record_result(
                Cause::FloatingAddress,
                "remove the job of a removed address",
                "netctl service ls",
                &result,
            );
            revision = result.is_ok().then_some(intent.revision);
        }

        let steps = addresses.iter_mut();
        let results = join_all(steps.map(|(address, state)| leader.advance(&intent, *address, state))).await;
        let result = results.into_iter().collect::<Result<(), _>>();
        record_result(
            Cause::FloatingAddress,
            "move an address",
            "netctl cluster members",
            &result,
        );

        sleep(TICK).await;
        if addresses.is_empty() && revision.is_some() {
            let has_addresses = intents.wait_for(|intent| !intent.fields.cluster.address_movers.is_empty());
            if has_addresses.await.is_err() {
                return;
            }
        }
    }
}

/// What the leader remembers about one address.
#[derive(Default)]
struct AddressState {
    planner: MovePlanner,
    eligibility: Eligibility,
}

fn follow_intent(addresses: &mut BTreeMap<IpAddr, AddressState>, intent: &Intent) {
    let cluster = &intent.fields.cluster;
    addresses.retain(|address, _| cluster.address_movers.contains_key(address));
    for (address, spec) in &cluster.addresses {
        if cluster.address_movers.contains_key(address) {
            addresses.entry(*address).or_default().eligibility = Eligibility::new(intent, spec);
        }
    }
}

struct Leader {
    member: Arc<ClusterMember>,
    manager: Arc<Manager>,
    /// The origin of the planners' clock.
    started: Instant,
}

impl Leader {
    /// The log's own intent. The node's copy may lack the last step.
    fn intent(&self) -> Arc<Intent> {
        self.manager.store.with(State::intent)
    }

    async fn remove_abandoned_runs(&self, intent: &Intent) -> Result<(), ApiError> {
        for name in moved::abandoned_runs(intent) {
            job::remove_plain(&self.manager, &name).await?;
        }
        Ok(())
    }

    /// Takes the next step for one address, if there is one. After a failure, the next tick plans anew.
    async fn advance(&self, intent: &Intent, address: IpAddr, state: &mut AddressState) -> Result<(), ApiError> {
        let facts = self.member.facts();
        let Some(situation) = Situation::observe(intent, &facts, self.member.me, address, &state.eligibility) else {
            return Ok(());
        };
        let Some(step) = state.planner.next_step(self.started.elapsed(), &situation) else {
            return Ok(());
        };
        tracing::debug!(target: cluster::DECISIONS, %address, ?situation, "{step:?}");

        let before = situation.progress();
        let after = match step {
            MoveStep::Record(progress) => progress,
            MoveStep::Start { holder, manager } => {
                // A deposed leader would pass the creation on to its successor.
                self.manager.store.settle().await?;
                match self.start_run(intent, address, holder, manager).await {
                    Ok(()) => return Ok(()),
                    Err(failure) => moved::after_failure(before, failure.to_string()),
                }
            }
            MoveStep::End(end) => self.end_run(intent, address, before, end).await?,
        };
        self.record(intent, address, before, after).await
    }

    async fn start_run(
        &self,
        intent: &Intent,
        address: IpAddr,
        holder: NodeId,
        manager: NodeId,
    ) -> Result<(), RunFailure> {
        let spec = moved::run_spec(intent, &self.member.facts(), address, holder, manager)?;
        tracing::info!(
            "moving the address {address} to {}: its job runs on {}",
            hostname(intent, holder),
            hostname(intent, manager)
        );
        let started = job::start_plain(&self.manager, &moved::run_name(address), spec).await;
        started.map_err(|e| RunFailure::NotStarted(model::hint::inline(&e.message, &e.hint)))
    }

    /// Removes the run, and returns the progress after it.
    async fn end_run(
        &self,
        intent: &Intent,
        address: IpAddr,
        before: &MoveProgress,
        end: RunEnd,
    ) -> Result<MoveProgress, ApiError> {
        let after = match end {
            RunEnd::Succeeded { holder, is_current } => {
                tracing::info!(
                    "the job has moved the address {address} to {}",
                    hostname(intent, holder)
                );
                moved::after_success(before, holder, is_current)
            }
            RunEnd::Failed(failure) => moved::after_failure(before, self.describe(intent, address, &failure).await),
        };
        // A deposed leader would remove a run of its successor.
        self.manager.store.settle().await?;
        job::remove_plain(&self.manager, &moved::run_name(address)).await?;
        Ok(after)
    }

    /// Describes a failed run for `netctl status`. Its output may have a secret, so that goes only to the journal.
    async fn describe(&self, intent: &Intent, address: IpAddr, failure: &RunFailure) -> String {
        let (account, lines) = job::report(&self.member, &self.manager, &moved::run_name(address)).await;
        let description = match account {
            Some(account) => format!("{failure} ({account:.300})"),
            None => failure.to_string(),
        };

        tracing::warn!("the job for the address {address} {description}");
        for line in &lines[lines.len().saturating_sub(LOGGED_LINES)..] {
            tracing::warn!("the job for the address {address} wrote: {:?}", line.line);
        }
        let leader = hostname(intent, self.member.me);
        model::hint::inline(
            &description,
            &format!("read its output on {leader}: journalctl -u netd -g {address}"),
        )
    }

    /// Stores the progress of an address, unless a user has restarted or removed it since `before` was read.
    async fn record(
        &self,
        planned_from: &Intent,
        address: IpAddr,
        before: &MoveProgress,
        after: MoveProgress,
    ) -> Result<(), ApiError> {
        let _guard = CHANGE_LOCK.lock().await;
        loop {
            let store = &self.manager.store;
            let (intent, tag) = store.with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
            let stored = intent.fields.cluster.address_moves.get(&address);
            if stored.cloned().unwrap_or_default() != *before {
                return Ok(());
            }

            // All addresses plan from the same intent, so two of them may have chosen the same free node.
            if let Some(node) = after.chosen
                && has_rival(&intent, address, node)
                && !has_rival(planned_from, address, node)
            {
                return Ok(());
            }

            let command = Command::IfMatch {
                tags: Vec::from_iter(tag),
                command: Box::new(record_move_command(&intent, address, after.clone())),
            };
            let result = self.manager.propose_here(rand::random(), command).await;
            match result.map_err(ApiError::from) {
                // Another setting of the cluster has changed in between.
                Err(e) if e.code == Code::Conflict && self.intent().revision != intent.revision => {}
                result => return result.map(drop),
            }
        }
    }
}

fn has_rival(intent: &Intent, address: IpAddr, node: NodeId) -> bool {
    Rivals::of(&intent.fields.cluster, address).occupant(node).is_some()
}

fn hostname(intent: &Intent, node: NodeId) -> String {
    let node_in_log = intent.nodes.get(&node);
    node_in_log.map_or_else(|| node.to_string(), |node| node.hostname.clone())
}
