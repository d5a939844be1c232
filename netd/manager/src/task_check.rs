//! Asks nodes whether they could run a service's tasks before the leader accepts it, and resolves its image's digest.
//!
//! The service is refused only if the nodes answer with a definite no. It may still wait for a node that is silent, or
//! has yet to join. Only *trusted* nodes (see [`is_trusted`]) get the registry's credentials and choose the digest.

use std::{collections::BTreeSet, time::Duration};

use cluster::placement::nodes_within_constraints;
use futures_util::{StreamExt, stream::FuturesUnordered};
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{CallerRole, CheckAnswer, CheckVerdict, TaskCheck},
    intent::{Availability, Node, Role},
    reasons::problem_lines,
    spec::{Mount, MountKind, RunSpec},
};
use netd_rpc::message::{NodeAnswer, NodeQuery};
use tokio::time::{Instant, timeout_at};

use crate::Manager;

/// The time for all nodes together to answer. It is below the 10 s that other nodes wait for the leader.
const CHECK_TIMEOUT: Duration = Duration::from_millis(8500);
/// Nodes asked at first. Each refusal adds one, up to the maximum.
const FIRST_IN_FLIGHT: usize = 2;
const MAX_IN_FLIGHT: usize = 32;
/// A registry counts each request. So one node asks it, and a second one only after this time.
const HEDGE_DELAY: Duration = Duration::from_secs(3);

type Nodes<'a> = Vec<(NodeId, &'a Node)>;

/// What a trusted node has learnt from the image's registry.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ResolvedImage {
    /// The image with its digest.
    pub pinned: Option<String>,
    /// The platforms that the image supports. Empty if they are unknown.
    pub platforms: BTreeSet<String>,
}

/// The answer of a group of nodes.
enum Outcome {
    /// One node can run the task.
    Fits(ResolvedImage),
    /// No node has agreed, and at least one was silent or could not tell.
    Unsure,
    /// No node has agreed, and one was found dead before it could answer.
    Absent,
    /// Every node with a runner has refused. Holds the first refusal by hostname, or `None` if none has a runner.
    Refused(Option<NodeRefusal>),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeRefusal {
    hostname: String,
    why: String,
}

impl Manager {
    /// Refuses a specification that no eligible node could run. Otherwise returns what is known about its image.
    pub async fn check_task(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        mut task: TaskCheck,
    ) -> Result<ResolvedImage, ApiError> {
        if !checks_image(&task) {
            task.registry_auth = None;
        }

        let intent = self.node.intent();
        let mut nodes = keep_large_enough(eligible_nodes(&intent, name, spec), spec)?;
        // Only netd's own runner, netd-run, answers checks.
        if spec.runner.is_some() {
            return Ok(ResolvedImage::default());
        }

        let living = BTreeSet::from_iter(self.living_nodes());
        let all = intent.nodes.iter().map(|(id, node)| (*id, node));
        let managers = all
            .filter(|(id, node)| node.role == Role::Manager && living.contains(id))
            .collect();
        let has_absent_nodes = nodes.iter().any(|(id, _)| !living.contains(id));
        nodes.retain(|(id, _)| living.contains(id));
        let stored = intent.services.get(name);
        if has_absent_nodes && stored.is_some_and(|stored| stored.spec.run().mounts == spec.run().mounts) {
            // An absent node may be the only one with the sources of these binds.
            task = without_binds(&task);
        }
        if task.registry_auth.is_some() {
            // Nodes are asked from the end of the list, so the credentials go to managers first.
            nodes.sort_by_key(|(_, node)| node.role == Role::Manager);
        }

        let (trusted, others) = nodes.into_iter().partition(|(id, node)| {
            is_trusted(&task, node.role, self.access_of(*id), intent.slots(name, *id).is_some())
        });
        self.ask_in_turn(&task, trusted, others, managers, has_absent_nodes)
            .await
    }

    /// If no `trusted` node fits, the `others` decide, and any of the `managers` gives the digest.
    ///
    /// `has_absent_nodes` says that further nodes are eligible, but cannot be asked.
    async fn ask_in_turn(
        &self,
        task: &TaskCheck,
        trusted: Nodes<'_>,
        others: Nodes<'_>,
        managers: Nodes<'_>,
        has_absent_nodes: bool,
    ) -> Result<ResolvedImage, ApiError> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let of_trusted = self.first_fit(trusted, task.clone(), deadline).await;
        if let Outcome::Fits(image) = of_trusted {
            return Ok(image);
        }

        // The managers only resolve the image on behalf of other nodes, so they need not have the task's binds. Without
        // them, a service that belongs on a dead node would lose its digest, which counts as a new image.
        let resolves_for_absent = checks_image(task) && (has_absent_nodes || matches!(of_trusted, Outcome::Absent));
        let managers = if resolves_for_absent || !others.is_empty() {
            managers
        } else {
            Vec::new()
        };
        let (of_others, of_managers) = tokio::join!(
            self.first_fit(others, without_credentials(task), deadline),
            self.first_fit(managers, without_binds(task), deadline)
        );
        conclude(of_trusted, of_others, of_managers)
    }

    /// Asks `nodes`, from the last to the first, until one can run the task.
    async fn first_fit(&self, mut nodes: Nodes<'_>, task: TaskCheck, deadline: Instant) -> Outcome {
        let intent = self.node.intent();
        let mut in_flight = FuturesUnordered::new();
        let mut refusals = Vec::new();
        let mut unsure = false;
        let mut has_lost_node = false;
        let mut hedge_at = Some(Instant::now() + HEDGE_DELAY).filter(|at| task.wants_platforms && *at < deadline);

        loop {
            let at_first = if hedge_at.is_some() { 1 } else { FIRST_IN_FLIGHT };
            while in_flight.len() < MAX_IN_FLIGHT.min(at_first + refusals.len())
                && let Some((id, node)) = nodes.pop()
            {
                let dispatcher = self.dispatcher.clone();
                let mut task = Box::new(task.clone());
                if intent.is_confined(id) {
                    drop_values(&mut task);
                }
                let query = NodeQuery::CanRun(task);
                let hostname = node.hostname.clone();
                // The dispatcher forgets a query only when `ask` ends. Spawning lets it end after an early return.
                let answer =
                    netd_support::sync::spawn(
                        async move { (hostname, dispatcher.ask(id, query, CHECK_TIMEOUT).await) },
                    );
                in_flight.push(self.while_living(id, answer));
            }

            let Ok(answer) = timeout_at(hedge_at.unwrap_or(deadline), in_flight.next()).await else {
                if hedge_at.take().is_some() {
                    continue;
                }
                return Outcome::Unsure;
            };
            if matches!(answer, Some(None)) {
                has_lost_node = true;
                continue;
            }
            match answer.flatten() {
                Some(Ok((hostname, Ok(NodeAnswer::Verdict(CheckAnswer { verdict, platforms }))))) => match verdict {
                    CheckVerdict::Fits { image: pinned } => return Outcome::Fits(ResolvedImage { pinned, platforms }),
                    CheckVerdict::Refused { why } => refusals.push(NodeRefusal { hostname, why }),
                    CheckVerdict::Unknown => unsure = true,
                },
                // The node has no netd-run.
                Some(Ok((_, Ok(NodeAnswer::NotHere)))) => {}
                // The query has failed, which says nothing about the task.
                Some(_) => unsure = true,
                None if has_lost_node => return Outcome::Absent,
                None if unsure => return Outcome::Unsure,
                None => return Outcome::Refused(refusals.into_iter().min()),
            }
        }
    }
}

/// Refuses the task if both groups of eligible nodes did. Otherwise returns the image as a manager resolved it.
fn conclude(trusted: Outcome, others: Outcome, managers: Outcome) -> Result<ResolvedImage, ApiError> {
    if let (Outcome::Refused(first), Outcome::Refused(second)) = (trusted, others)
        && let Some(NodeRefusal { hostname, why }) = first.or(second)
    {
        let problem = problem_lines::decode_line(&why);
        return Err(refusal(&format!("on {hostname}, {}", problem.message), &problem.hint()));
    }
    match managers {
        Outcome::Fits(image) => Ok(image),
        Outcome::Unsure | Outcome::Absent | Outcome::Refused(_) => Ok(ResolvedImage::default()),
    }
}

fn checks_image(task: &TaskCheck) -> bool {
    task.run.image.is_some() && !task.skip_image
}

/// Whether a node may both see the registry's credentials and choose the digest for all nodes.
fn is_trusted(task: &TaskCheck, role: Role, worker_access: CallerRole, runs_service: bool) -> bool {
    // Without an image to check, there are neither credentials nor a digest.
    if role == Role::Manager || !checks_image(task) {
        return true;
    }

    // A worker that runs the service gets its credentials anyway.
    let may_see_credentials = task.registry_auth.is_none() || runs_service;
    let may_choose_digest = worker_access >= CallerRole::Operate;
    may_see_credentials && may_choose_digest
}

/// Keeps only what a node looks up on its host or in the image, for a confined worker that may never get a task. Of
/// the command, that is the program's name.
fn drop_values(task: &mut TaskCheck) {
    let run = *std::mem::take(&mut task.run);
    let mounts = run.mounts.into_iter().map(|mount| Mount {
        kind: mount.kind,
        source: mount.source,
        target: mount.target,
        ..Mount::default()
    });
    *task.run = RunSpec {
        image: run.image,
        entrypoint: run.entrypoint.map(|words| words.into_iter().take(1).collect()),
        user: run.user,
        groups: run.groups,
        workdir: run.workdir,
        ulimits: run.ulimits,
        cap_add: run.cap_add,
        cap_drop: run.cap_drop,
        mounts: mounts.collect(),
        secrets: run.secrets,
        configs: run.configs,
        ..RunSpec::default()
    };

    // After an entry point, the first word is an argument too. The image's own entry point is not known here.
    let has_entrypoint = task.run.entrypoint.iter().flatten().any(|word| !word.is_empty());
    task.command.truncate(usize::from(!has_entrypoint));
    if let Some(word) = task.command.first_mut().filter(|word| !word.starts_with('/'))
        && let Some(end) = word.find(|c: char| !c.is_alphanumeric() && !"./_+-".contains(c))
    {
        word.replace_range(end.., "...");
    }
}

/// Removes the registry's credentials. A node cannot judge a private image without them, so it checks only its host.
fn without_credentials(task: &TaskCheck) -> TaskCheck {
    let mut task = task.clone();
    task.skip_image |= task.registry_auth.take().is_some();
    task
}

/// Leaves the sources of bind mounts unchecked. The targets stay, since the command may lie below one.
pub fn without_binds(task: &TaskCheck) -> TaskCheck {
    let mut task = task.clone();
    for mount in &mut task.run.mounts {
        mount.kind = MountKind::Volume;
    }
    task
}

/// The active nodes that meet the constraints.
fn eligible_nodes<'a>(intent: &'a Intent, name: &Name, spec: &ServiceSpec) -> Nodes<'a> {
    let ids = nodes_within_constraints(intent, name, spec).into_iter();
    let nodes = ids.filter_map(|id| Some((id, intent.nodes.get(&id)?)));
    nodes
        .filter(|(_, node)| node.availability == Availability::Active)
        .collect()
}

/// Keeps the nodes whose capacity covers the resource limits. Fails if there are nodes, and all are too small.
fn keep_large_enough<'a>(nodes: Nodes<'a>, spec: &ServiceSpec) -> Result<Nodes<'a>, ApiError> {
    // Under Swarm's placement, a limit is only a ceiling, which a node need not be able to reach.
    if spec.swarm_placement {
        return Ok(nodes);
    }

    let limits = spec.limits;
    let (small, large): (Nodes<'_>, Nodes<'_>) = nodes
        .into_iter()
        .partition(|(_, node)| limits.exceed(node.machine.capacity));
    if !large.is_empty() {
        return Ok(large);
    }

    // The error names the node that comes closest. Among those with enough CPUs, memory decides.
    let largest = small.iter().max_by_key(|(_, node)| {
        (
            node.machine.capacity.cpu_milli.min(limits.cpu_milli),
            node.machine.capacity.memory,
        )
    });
    match largest {
        Some((_, node)) => Err(too_small_error(node, spec)),
        None => Ok(Vec::new()),
    }
}

/// Explains which limit of `spec` exceeds the capacity of `node`, the largest eligible one.
fn too_small_error(node: &Node, spec: &ServiceSpec) -> ApiError {
    let limits = spec.limits;
    let name = &node.hostname;
    let has = node.machine.capacity;

    let cpus = |milli: u64| format!("{} CPUs", milli as f64 / 1000.0);
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let (flag, wanted, has) = if limits.cpu_milli > has.cpu_milli {
        ("--limit-cpu", cpus(limits.cpu_milli), cpus(has.cpu_milli))
    } else {
        ("--limit-memory", mib(limits.memory), mib(has.memory))
    };
    refusal(
        &format!("the limit is {wanted}, but the largest, {name}, has {has}"),
        &format!("use a smaller {flag}, or --swarm-placement to take it as a ceiling only"),
    )
}

fn refusal(why: &str, hint: &str) -> ApiError {
    let hint = if hint.is_empty() { "netctl node ls" } else { hint };
    ApiError::new(
        Code::Invalid,
        format!("no eligible node can run the tasks: {why}"),
        hint,
    )
    .because("cannot_run")
}

#[cfg(test)]
mod tests {
    use model::api::Payload;

    use super::*;

    fn task(private: bool) -> TaskCheck {
        let mut task = TaskCheck {
            registry_auth: private.then(|| Payload(b"password".to_vec())),
            ..TaskCheck::default()
        };
        task.run.image = Some("web:1".into());
        task
    }

    #[test]
    fn a_confined_worker_checks_no_arguments_or_options() {
        for (entrypoint, command, expected) in [
            (None, ["db", "HIDDEN"], &["db"][..]),
            (None, ["--password=HIDDEN", "x"], &["--password..."]),
            (Some(["sh", "HIDDEN"]), ["HIDDEN", "x"], &[]),
        ] {
            let json = serde_json::json!({"command": command, "run": {
                "entrypoint": entrypoint, "log_options": {"token": "HIDDEN"}, "container_labels": {"a": "HIDDEN"},
                "mounts": [{"source": "files", "driver_options": {"o": "password=HIDDEN"}}],
            }});
            let mut task: TaskCheck = serde_json::from_value(json).unwrap();
            drop_values(&mut task);
            assert!(!format!("{task:?}").contains("HIDDEN"), "{task:?}");
            assert_eq!(task.command, expected);
        }
    }

    #[test]
    fn a_worker_that_may_only_read_pins_nothing() {
        assert!(is_trusted(&task(false), Role::Worker, CallerRole::Operate, false));
        assert!(!is_trusted(&task(false), Role::Worker, CallerRole::Read, true));
        let fits = |image: &str| {
            Outcome::Fits(ResolvedImage {
                pinned: Some(image.into()),
                ..ResolvedImage::default()
            })
        };
        let pinned = |managers| {
            conclude(Outcome::Refused(None), fits("web:1@worker"), managers)
                .unwrap()
                .pinned
        };
        assert_eq!(pinned(Outcome::Unsure), None);
        assert_eq!(pinned(fits("web:1@manager")).unwrap(), "web:1@manager");
    }

    #[test]
    fn credentials_reach_only_managers_and_the_nodes_of_the_service() {
        assert!(is_trusted(&task(true), Role::Manager, CallerRole::Read, false));
        assert!(is_trusted(&task(true), Role::Worker, CallerRole::Operate, true));
        assert!(!is_trusted(&task(true), Role::Worker, CallerRole::Operate, false));
        let asked = without_credentials(&task(true));
        assert!(asked.registry_auth.is_none() && asked.skip_image);
        assert_eq!(without_credentials(&task(false)), task(false));
    }
}
