//! Keeps `--prune` from removing a service whose *successor*, a new service of the file, would only wait.
//!
//! The leader and the nodes protect the files in any case, but by then the old service is gone. These checks only
//! spare that outage, so they pass wherever they are in doubt.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Name, NodeId, Outage, ServiceSpec,
    api::{DataSearch, NodeHealth, NodeOutage, NodeView, RecordedCopy},
    data_rules::{DataRules, release_command},
    data_sharing::written_mounts,
    fields::ClusterFields,
    intent::Availability,
    register::CopyState,
    spec::{Mount, Resources},
};
use netd_client::Client;
use netd_util::shell::Word;

use super::{
    kept_volumes::names_volume,
    mounts::{self, Source},
    survey::{Survey, stores_of},
};
use crate::{
    CommandResult,
    commands::{
        stack::plan::{Plan, PlannedService, Planner},
        volume::{REGISTER_WITH_BINDS, fetch_data_settings},
    },
    context::WaitArgs,
    interrupt,
    output::stderr,
    wait::{self, Poller},
};

/// A volume or bind of a pruned service, and the mount of a new service that takes it over or replaces it.
pub(super) struct Succession<'a> {
    pub(super) former: &'a Name,
    pub(super) copy: &'a RecordedCopy,
    pub(super) successor: &'a Name,
    pub(super) mount: &'a Mount,
}

/// Fails if a successor would wait for the node of a pruned service's files, or because it lacks those files.
pub(in crate::commands::stack) async fn check_successors(netd: &Client, plan: &Plan<'_>) -> CommandResult {
    let created = plan.services.iter().filter(|planned| planned.stored.is_none());
    let created = Vec::from_iter(created.filter(|planned| runs_replicas(planned.spec())));
    if plan.pruned.is_empty() || created.is_empty() {
        return Ok(());
    }

    let register: Vec<RecordedCopy> = netd.get(REGISTER_WITH_BINDS).await?;
    let cluster = fetch_data_settings(netd).await?;
    let mut successions = Vec::new();
    for copy in register.iter().filter(|copy| copy.state == CopyState::Current) {
        for planned in &created {
            successions.extend(find_succession(plan, planned, copy, &cluster));
        }
    }

    let mut search = DataSearch::default();
    for Succession { copy, mount, .. } in &successions {
        for source in [&copy.name, &mount.source] {
            match Source::parse(source) {
                Some(Source::Volume(name)) => search.volumes.insert(name),
                Some(Source::Path(path)) => search.paths.insert(path),
                None => continue,
            };
        }
    }
    let survey = Survey::ask(netd, &search).await?;
    successions.iter().try_for_each(|succession| succession.check(&survey))
}

/// Waits while a successor needs a node that keeps its tasks running, but takes no new ones.
///
/// That happens under every policy. The pruned service still serves there, and a rollback could not start it again.
/// This waits instead of refusing, since a deployment must succeed if the node reopens within `--timeout`.
pub(in crate::commands::stack) async fn wait_for_nodes_of_successors(
    args: &WaitArgs,
    is_dry_run: bool,
    planner: &Planner<'_>,
    plan: &Plan<'_>,
) -> CommandResult {
    let Some(problem) = find_unplaced_successor(planner, plan).await? else {
        return Ok(());
    };
    if is_dry_run || args.detach {
        stderr(&format!("warning: {}\n", problem.message));
        return Ok(());
    }

    stderr(&format!("waiting, since {}\n", problem.message));
    let mut poller = Poller::new(args.timeout);
    while let Some(mut problem) = find_unplaced_successor(planner, plan).await? {
        if !poller.wait().await {
            interrupt::check()?;
            problem.message.push_str("; nothing was changed");
            return Err(problem);
        }
    }

    // The wait also ends if the node dies, as when it was paused for a reboot.
    check_successors(planner.netd, plan).await
}

/// Describes a successor that would get no task, while its files are on a node that is paused or lacks a daemon.
async fn find_unplaced_successor(planner: &Planner<'_>, plan: &Plan<'_>) -> Result<Option<ApiError>, ApiError> {
    let running = plan.pruned.iter().filter(|info| runs_replicas(&info.service.spec));
    let predecessors = Vec::from_iter(running.filter(|info| plan.mounts_data_of(info)));
    if predecessors.is_empty() {
        return Ok(None);
    }

    let closed_nodes = list_closed_nodes(planner.netd).await?;
    let register: Vec<RecordedCopy> = planner.netd.get(REGISTER_WITH_BINDS).await?;
    let created = plan.services.iter().filter(|planned| planned.stored.is_none());
    // A deployment succeeds without its optional services.
    for planned in created.filter(|planned| runs_replicas(planned.spec()) && !plan.is_optional(&planned.name)) {
        let found = register.iter().find_map(|copy| {
            let former = predecessors.iter().find(|info| copy.services.contains(&info.name))?;
            find_written_mount(planned.spec(), &copy.name)?;
            Some((&former.name, &copy.hostname, *closed_nodes.get(&copy.node)?))
        });
        let Some((former, host, outage)) = found else {
            continue;
        };

        // A preview still counts the reservations of the pruned services, so an open node could look full.
        let mut spec = planned.spec().clone();
        spec.placement.reserve = Resources::default();
        spec.generic_resources.clear();

        // Only the leader knows whether the policy and the constraints let the tasks start elsewhere.
        let successor = &planned.name;
        let placement = planner.preview_placement(successor, spec).await?;
        if placement.nodes.iter().all(|node| node.after.is_empty()) {
            let (cause, remedy) = match outage {
                Some(outage) => (format!("where {}", outage.cause()), outage.remedy().to_owned()),
                None => (
                    "which is paused".to_owned(),
                    format!("netctl node activate {}", Word(&host)),
                ),
            };
            return Ok(Some(wait::not_converged(
                format!("--prune removes {former}, but {successor} would wait for {host}, {cause}"),
                &format!("{remedy}\nthen deploy again; to remove {former} without waiting, add --detach"),
            )));
        }
    }
    Ok(None)
}

/// Returns the living nodes that take no new tasks, each with its outage. One without an outage is paused.
async fn list_closed_nodes(netd: &Client) -> Result<BTreeMap<NodeId, Option<Outage>>, ApiError> {
    let outages: Vec<NodeOutage> = netd.get("/v1/cluster/outages").await?;
    let mut closed = BTreeMap::from_iter(outages.iter().map(|outage| (outage.node, Some(outage.cause))));

    for node in netd.get::<Vec<NodeView>>("/v1/nodes").await? {
        if node.health == NodeHealth::Down {
            closed.remove(&node.id);
        } else if node.availability == Availability::Pause {
            closed.entry(node.id).or_default();
        }
    }
    Ok(closed)
}

fn runs_replicas(spec: &ServiceSpec) -> bool {
    spec.job.is_none() && spec.replicas > 0
}

fn find_succession<'a>(
    plan: &'a Plan<'_>,
    planned: &'a PlannedService<'_>,
    copy: &'a RecordedCopy,
    cluster: &ClusterFields,
) -> Option<Succession<'a>> {
    let rules = DataRules::in_cluster(cluster, planned.spec());
    // Under `move`, the successor starts without a dead node. `wait_for_nodes_of_successors` covers a living one.
    if rules == DataRules::Move {
        return None;
    }

    // Unrelated services share paths, so a bind is a weak sign of a rename.
    let is_bind = matches!(Source::parse(&copy.name), Some(Source::Path(_)));
    if is_bind && rules != DataRules::Stay {
        return None;
    }

    let mut running = plan.pruned.iter().filter(|info| runs_replicas(&info.service.spec));
    let former = running.find(|info| copy.services.contains(&info.name))?;

    let mount = find_written_mount(planned.spec(), &copy.name).or_else(|| {
        let old = find_written_mount(&former.service.spec, &copy.name)?;
        let new = written_mounts(planned.spec().run()).find(|new| new.target == old.target)?;
        let would_wait = DataRules::in_cluster(cluster, &former.service.spec) == DataRules::Stay
            && rules == DataRules::Stay
            && !may_get_files(plan, planned, old);
        would_wait.then_some(new)
    })?;
    Some(Succession {
        former: &former.name,
        copy,
        successor: &planned.name,
        mount,
    })
}

fn find_written_mount<'a>(spec: &'a ServiceSpec, volume: &str) -> Option<&'a Mount> {
    written_mounts(spec.run()).find(|mount| names_volume(&mount.source, volume))
}

/// Whether the new mount may be on a server, or another service takes the `old` one over. What a job or a sidecar writes
/// ends no wait.
fn may_get_files(plan: &Plan<'_>, planned: &PlannedService<'_>, old: &Mount) -> bool {
    let services = plan.services.iter().filter(|other| runs_replicas(other.spec()));
    let mut written = services.flat_map(|other| written_mounts(other.spec().run()));
    written.any(|mount| mount.source == old.source && mount.target == old.target)
        || mounts::data_mounts(planned.body, None)
            .iter()
            .any(|mount| mount.is_remote || mount.has_plugin)
}

impl Succession<'_> {
    pub(super) fn check(&self, survey: &Survey) -> CommandResult {
        let Succession {
            former,
            copy,
            successor,
            mount,
        } = self;
        let volume = &copy.name;
        let host = &copy.hostname;
        let target = &mount.target;

        let home = survey.reports.iter().find(|report| report.node == copy.node);
        let (problem, hint) = if home.is_some_and(|report| report.error.is_some()) {
            (
                format!("{successor} would wait for that node, which does not answer"),
                format!(
                    "deploy again when {host} answers; until then, deploy other services with --only\n\
                     to go on without {former}: netctl service rm {former}"
                ),
            )
        } else if has_files(survey, volume) == Some(true) && has_files(survey, &mount.source) == Some(false) {
            (
                format!("{successor} would wait, since it has none at {target}"),
                format!(
                    "mount {volume} at {target}, or copy its files to {}\n\
                     to start without the files: netctl service rm {former}\n\
                     if {successor} then waits for them: {}",
                    mount.source,
                    release_command(former, target, host, Some(volume))
                ),
            )
        } else {
            return Ok(());
        };

        let message = format!(
            "--prune would remove {former}, which has its files in {volume} on {host}; {problem}, so nothing was changed"
        );
        Err(ApiError::new(Code::Conflict, message, hint))
    }
}

/// Whether any node reports files in a mount's `source`. Returns `None` if its template prevents a search.
fn has_files(survey: &Survey, source: &str) -> Option<bool> {
    let source = Source::parse(source)?;
    let mut stores = survey.reports.iter().flat_map(|report| stores_of(report, &source));
    Some(stores.any(|store| !store.empty))
}
