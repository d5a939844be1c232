//! Lists and orders the changes of a deployment, without making any.
//!
//! The [`Planner`] takes *bodies*, the requests in Swarm's JSON that were made from the files. A service comes after
//! those whose ports, routes or fixed VIP it takes, and after its gateway and its dependencies. A *hook* is a step of a
//! service's `pre_start`, which runs as a job before the service starts.
//!
//! The leader judges the plan: see [`super::preview`], or `one_by_one` where it cannot take the whole stack.

pub(super) mod gateways;
mod one_by_one;
mod order;

use std::{collections::BTreeMap, sync::Arc};

use model::{
    ApiError, Code, Name, PortRange, ServiceSpec,
    api::{FileKind, PolicyModes, PolicyView, ServiceInfo},
    spec::{Mount, PortList},
};
use netd_client::Client;
use netd_compose::{Conversion, Dependency, Hook, IMAGE_LABEL, Requests, SLOW_START_LABEL};
use netd_deployments::{conflicts, guards::released::INHERITED_GUARDS};
use netd_swarm::{derived_id, file, file_versions::Replacements, network, service};
use netd_util::shell::Word;
use serde_json::{Value, json};

use self::order::sort_for_deployment;
use super::{
    ended::Ended,
    inventory::{Inventory, stack_of},
    public_names,
    report::with_object_name,
};
use crate::{
    CommandResult,
    context::Context,
    output::stderr,
    wait::{self, Required},
};

/// The steps of a deployment, in their order. Bodies are Swarm's JSON.
pub(super) struct Plan<'a> {
    /// The networks to create.
    pub(super) networks: Vec<(Name, &'a Value)>,
    /// The stack's secrets and configs.
    pub(super) files: Vec<(FileKind, &'a Value)>,
    /// The jobs of `pre_start` that an earlier deployment has left, because they failed or took too long.
    pub(super) earlier_jobs: Vec<&'a ServiceInfo>,
    /// The services that `--prune` removes.
    pub(super) pruned: Vec<&'a ServiceInfo>,
    pub(super) services: Vec<PlannedService<'a>>,
    /// Stricter policy modes of existing networks. They come after the services, whose labels have the rules.
    pub(super) modes: Vec<(Name, PolicyModes)>,
    /// How the services relate to those outside the file. The caller fills it in.
    pub(super) deployment: Arc<service::Deployment>,
    /// The versions of secrets that routes change to. The caller fills them in.
    pub(super) secret_versions: Arc<Replacements>,
    /// The number under which the leader records the deployment.
    pub(super) id: u64,
}

pub(super) struct PlannedService<'a> {
    pub(super) name: Name,
    pub(super) body: &'a Value,
    /// The service as it is deployed, or `None` if it is new.
    pub(super) stored: Option<&'a ServiceInfo>,
    dependencies: Vec<&'a Dependency>,
    /// `body`, translated to netd's form.
    spec: ServiceSpec,
    pub(super) hooks: &'a [Hook],
    pub(super) ended: Ended,
    /// All of its replicas wait for a dead node, and the file names the image that it has. It then keeps its digest, so
    /// that a moved tag does not make the deployment need that node.
    pub(super) waits_for_node: bool,
    /// The services that keep a route until this one has it too, and is ready. See [`super::route_moves`].
    pub(super) takes_routes_from: Vec<Name>,
}

impl Plan<'_> {
    /// Sets [`PlannedService::waits_for_node`].
    pub(super) async fn find_waiting(&mut self, cx: &Context) -> CommandResult {
        for planned in &mut self.services {
            let Some(stored) = planned.stored.map(|info| &info.service) else {
                continue;
            };
            // Another placement, mount or policy may free the service from that node.
            let stays = stored.spec.run().mounts == planned.spec.run().mounts
                && stored.spec.placement == planned.spec.placement
                && stored.spec.volumes == planned.spec.volumes;
            if stored.problem.is_some() && stays && planned.spec.job.is_none() && planned.has_same_image() {
                let awaited = wait::awaited_nodes(cx, &planned.name).await?;
                planned.waits_for_node = awaited.is_some_and(|awaited| awaited.tasks >= planned.spec.replicas);
            }
        }
        Ok(())
    }

    /// Records which deployed services have ended tasks that should run again.
    pub(super) async fn find_ended(&mut self, cx: &Context) -> CommandResult {
        for planned in &mut self.services {
            if planned.stored.is_some() && planned.spec.job.is_none() && planned.spec.replicas > 0 {
                planned.ended = Ended::read(cx, &planned.name).await?;
            }
        }
        Ok(())
    }

    /// Whether a service of the plan writes to a source that `other` writes to.
    pub(super) fn mounts_data_of(&self, other: &ServiceInfo) -> bool {
        let writes = |mount: &&Mount| !mount.read_only && !mount.source.is_empty();
        let their_mounts = &other.service.spec.run().mounts;
        let theirs = Vec::from_iter(their_mounts.iter().filter(writes).map(|mount| &mount.source));
        let ours = self.services.iter().flat_map(|planned| &planned.spec.run().mounts);
        ours.filter(writes).any(|mount| theirs.contains(&&mount.source))
    }

    /// Whether others depend on the service, but none requires it.
    pub(super) fn is_optional(&self, name: &Name) -> bool {
        let mut dependencies = self
            .services
            .iter()
            .filter_map(|planned| planned.dependency_on(name))
            .peekable();
        dependencies.peek().is_some() && dependencies.all(|dependency| !dependency.required)
    }
}

impl PlannedService<'_> {
    /// The replicas that must run, now that this deployment has stored the service as `deployed`.
    pub(super) fn required_replicas(&self, deployed: &ServiceInfo) -> Required {
        Required::for_change(self.stored.map(|info| &info.service.spec), &deployed.service.spec)
    }

    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    pub(super) fn dependency_on(&self, other: &Name) -> Option<&Dependency> {
        let mut all = self.dependencies.iter().copied();
        all.find(|dependency| dependency.on.eq_ignore_ascii_case(other.as_str()))
    }

    /// Returns the bodies of the hooks' jobs. `body` is the service's next one, and `spec` its translation.
    pub(super) fn jobs(&self, body: &Value, spec: &ServiceSpec) -> Vec<Value> {
        let mut jobs = Vec::from_iter(self.hooks.iter().map(|hook| hook.job(body)));
        if let Some(egress) = &spec.egress {
            // A job must not leave under another address than its service.
            for job in &mut jobs {
                job["Labels"][model::egress::LABEL] = egress.to_string().into();
            }
        }
        jobs
    }

    pub(super) fn comes_after(&self, other: &PlannedService) -> bool {
        if self.takes_routes_from.contains(&other.name) {
            return false;
        }
        takes_port_or_name_of(self, other)
            || takes_vip_of(self, other)
            || self.dependency_on(&other.name).is_some()
            || other.takes_routes_from.contains(&self.name)
            || gateways::comes_after(self, other)
    }

    /// Whether the service must restart even if its spec is unchanged, given the services whose tasks were
    /// `replaced`.
    pub(super) fn restarts_with(&self, replaced: &[&Name]) -> bool {
        let mut affected = replaced.iter().filter_map(|other| self.dependency_on(other));
        self.ended == Ended::All
            || self.has_changed_hooks()
            || (self.stored.is_some() && affected.any(|dependency| dependency.restart))
    }

    /// Whether the checksum of the hooks differs from the deployed one.
    fn has_changed_hooks(&self) -> bool {
        let Some((stored, checksum)) = self.stored.zip(self.spec.labels.get(Hook::LABEL)) else {
            return false;
        };
        let labels = &stored.service.spec.labels;
        match labels.get(Hook::LABEL) {
            Some(deployed) => deployed != checksum,
            // The former conversion skipped `pre_start`, and set neither label. Its services keep their tasks.
            None => labels.contains_key(SLOW_START_LABEL),
        }
    }

    /// Whether the service has tasks under `spec`, and all of them are new. Its hooks then run.
    pub(super) fn starts_anew_with(&self, spec: &ServiceSpec) -> bool {
        let current = self.stored.map(|stored| &stored.service.spec);
        spec.replicas > 0 && current.is_none_or(|current| current.replicas == 0 || current.replaces(spec))
    }

    /// Whether `spec` replaces the tasks of the deployed service. Never true for a job.
    pub(super) fn is_replaced_by(&self, spec: &ServiceSpec) -> bool {
        self.stored
            .is_some_and(|stored| spec.job.is_none() && stored.service.spec.replaces(spec))
    }

    pub(super) fn has_same_image(&self) -> bool {
        self.stored.is_some_and(|stored| has_same_image(self.body, stored))
    }

    pub(super) fn next_body(&self, digest: Digest) -> Value {
        self.stored
            .map_or_else(|| self.body.clone(), |stored| next_body(self.body, stored, digest))
    }
}

/// What becomes of the digest to which a deployed service is pinned, if the file still names the same image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Digest {
    Keep,
    /// Send the image as the file names it, so that its tag is resolved again.
    Discard,
}

/// Whether the file names the same image as at the last deployment.
fn has_same_image(body: &Value, stored: &ServiceInfo) -> bool {
    let label = stored.service.spec.labels.get(IMAGE_LABEL);
    label.is_some_and(|image| body["Labels"][IMAGE_LABEL] == *image)
}

/// Carries over the fields that earlier deployments and restarts have set, so that an unchanged file replaces no task.
pub(super) fn next_body(body: &Value, stored: &ServiceInfo, digest: Digest) -> Value {
    let mut next = body.clone();
    let old = service::spec(&stored.name, &stored.service.spec, &());
    let old_task = &old["TaskTemplate"];

    let task = &mut next["TaskTemplate"];
    task["ForceUpdate"] = old_task["ForceUpdate"].clone();
    if has_same_image(body, stored) {
        task["Placement"]["Platforms"] = old_task["Placement"]["Platforms"].clone();
        if digest == Digest::Keep {
            task["ContainerSpec"]["Image"] = old_task["ContainerSpec"]["Image"].clone();
        }
    }
    next
}

/// Increments Swarm's `ForceUpdate` counter, so that the update replaces the tasks.
pub(super) fn force_restart(body: &mut Value) {
    let count = &mut body["TaskTemplate"]["ForceUpdate"];
    *count = count.as_u64().unwrap_or(0).wrapping_add(1).into();
}

pub(super) fn name_of(body: &Value) -> &str {
    body["Name"].as_str().unwrap_or_default()
}

pub(super) fn image_of(body: &Value) -> &str {
    body["TaskTemplate"]["ContainerSpec"]["Image"]
        .as_str()
        .unwrap_or_default()
}

pub(super) struct Planner<'a> {
    pub(super) netd: &'a Client,
    pub(super) stack: &'a str,
    pub(super) requests: &'a Requests,
    dependencies: &'a [Dependency],
    hooks: &'a BTreeMap<String, Vec<Hook>>,
    pub(super) cluster: &'a Inventory,
}

impl<'a> Planner<'a> {
    pub(super) fn new(netd: &'a Client, stack: &'a str, wanted: &'a Conversion, cluster: &'a Inventory) -> Self {
        Planner {
            netd,
            stack,
            requests: &wanted.requests,
            dependencies: &wanted.dependencies,
            hooks: &wanted.hooks,
            cluster,
        }
    }

    /// Builds the plan, which the leader has yet to check. With `prune`, it removes the services that have left the
    /// file.
    pub(super) async fn plan(&self, prune: bool) -> Result<Plan<'a>, ApiError> {
        self.check_external_networks()?;
        let mut plan = Plan {
            networks: self.missing_networks()?,
            files: self.plan_files().await?,
            earlier_jobs: Vec::new(),
            pruned: Vec::new(),
            services: self.plan_services().await?,
            modes: self.changed_modes().await?,
            deployment: Arc::default(),
            secret_versions: Arc::default(),
            id: deployment_id(self.requests),
        };

        for info in &self.cluster.services {
            let labels = &info.service.spec.labels;
            if stack_of(labels) != Some(self.stack) || plan.services.iter().any(|planned| planned.name == info.name) {
                continue;
            }
            if model::is_pre_start_job(labels) {
                plan.earlier_jobs.push(info);
            } else if prune {
                plan.pruned.push(info);
            }
        }

        if let Err(order_error) = gateways::check_order(&plan).and_then(|()| sort_for_deployment(&mut plan.services)) {
            // No order helps if the result has a conflict, such as gateways in a circle. Report that in preference.
            self.check_conflicts(&plan)?;
            return Err(order_error);
        }
        Ok(plan)
    }

    /// Fails if the result of the plan has a conflict. The leader's preview includes this check.
    fn check_conflicts(&self, plan: &Plan<'_>) -> CommandResult {
        let deployed = self.cluster.services.iter();
        let before = netd_deployments::guards::intent_of(deployed.map(|info| (&info.name, &info.service.spec)));
        let written = Vec::from_iter(plan.services.iter().map(|planned| (&planned.name, &planned.spec)));
        conflicts::check_result(
            &before,
            &written,
            &Vec::from_iter(plan.pruned.iter().map(|info| &info.name)),
        )
    }

    /// Gives the plan's new services the guards that they inherit, since an inherited gateway changes the order.
    ///
    /// `guarded` has the services as the leader's preflight returns them.
    pub(super) fn adopt_inherited_guards(
        &self,
        plan: &mut Plan<'_>,
        mut guarded: BTreeMap<Name, ServiceSpec>,
    ) -> CommandResult {
        for planned in plan.services.iter_mut().filter(|planned| planned.stored.is_none()) {
            if let Some(mut spec) = guarded.remove(&planned.name)
                && spec.annotations.contains_key(INHERITED_GUARDS)
            {
                self.complete_spec(&mut spec, None)?;
                planned.spec = spec;
            }
        }
        sort_for_deployment(&mut plan.services)
    }

    fn check_external_networks(&self) -> CommandResult {
        let mut names = self.requests.external_networks.iter();
        let Some(name) = names.find(|name| network::find(&self.cluster.networks, name).is_err()) else {
            return Ok(());
        };
        let message = format!(
            "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped \
             network before the stack is deployed"
        );
        Err(ApiError::new(
            Code::NotFound,
            message,
            format!("netctl network create {}", Word(&name)),
        ))
    }

    fn missing_networks(&self) -> Result<Vec<(Name, &'a Value)>, ApiError> {
        let mut missing = Vec::new();
        for body in &self.requests.networks {
            let network::Creation { name, spec, .. } =
                network::from_docker(body).map_err(with_object_name("network", name_of(body)))?;
            match self.cluster.network(&name) {
                None => missing.push((name, body)),
                Some(info) if stack_of(&info.labels) != Some(self.stack) => {
                    return Err(self.name_taken_error("network", &name));
                }
                Some(info) if info.network.internal != spec.internal => stderr(&format!(
                    "warning: network {name} keeps internal: {}; to change that, remove the stack first\n",
                    info.network.internal
                )),
                Some(_) => {}
            }
        }
        Ok(missing)
    }

    /// Returns the policy modes that the file makes stricter on existing networks.
    async fn changed_modes(&self) -> Result<Vec<(Name, PolicyModes)>, ApiError> {
        let mut changed = Vec::new();
        for body in &self.requests.networks {
            let network::Creation { name, spec, .. } =
                network::from_docker(body).map_err(with_object_name("network", name_of(body)))?;
            let mut wanted = policy::labels::of_network(&spec.labels).map_err(with_object_name("network", &name))?;
            if wanted == PolicyModes::default() || self.cluster.network(&name).is_none() {
                continue;
            }

            let mut policy: PolicyView = self.netd.get("/v1/policy").await?;
            let current = policy.networks.remove(&name).unwrap_or_default();
            for (direction, wanted, current) in [
                ("in", &mut wanted.policy_in, current.policy_in),
                ("out", &mut wanted.policy_out, current.policy_out),
            ] {
                let current = current.unwrap_or(model::spec::PolicyMode::Off);
                // Never loosen a mode: the file may be older than an operator's command.
                let dropped = wanted.take_if(|mode| *mode <= current);
                if dropped.is_some_and(|mode| mode < current) {
                    stderr(&format!(
                        "note: network {name} keeps policy-{direction} {current}, since a deployment opens no network\n"
                    ));
                }
            }
            if wanted != PolicyModes::default() {
                changed.push((name, wanted));
            }
        }
        Ok(changed)
    }

    fn name_taken_error(&self, kind: &str, name: &Name) -> ApiError {
        let message = format!("{kind} {name} already exists, and is not part of stack {}", self.stack);
        ApiError::new(
            Code::Conflict,
            message,
            format!("netctl {kind} inspect {}", Word(&name)),
        )
    }

    async fn plan_files(&self) -> Result<Vec<(FileKind, &'a Value)>, ApiError> {
        let mut files = Vec::new();
        for (kind, bodies) in [
            (FileKind::Secret, &self.requests.secrets),
            (FileKind::Config, &self.requests.configs),
        ] {
            for body in bodies {
                file::dry_run(self.netd, kind, body)
                    .await
                    .map_err(with_object_name(kind.noun(), name_of(body)))?;
                files.push((kind, body));
            }
        }
        Ok(files)
    }

    async fn plan_services(&self) -> Result<Vec<PlannedService<'a>>, ApiError> {
        let mut services: Vec<PlannedService> = Vec::new();
        for body in &self.requests.services {
            let (name, mut spec) = service::dry_run(self.netd, body)
                .await
                .map_err(with_object_name("service", name_of(body)))?;
            let stored = self.cluster.service(&name);
            self.complete_spec(&mut spec, stored)
                .map_err(with_object_name("service", &name))?;
            if stored.is_some_and(|info| stack_of(&info.service.spec.labels) != Some(self.stack)) {
                return Err(self.name_taken_error("service", &name));
            }
            if services.iter().any(|other| other.name == name) {
                let message = format!("two services are named {name}, since netd ignores case");
                return Err(ApiError::new(Code::Invalid, message, "rename one of them"));
            }

            services.push(PlannedService {
                name,
                body,
                stored,
                dependencies: self
                    .dependencies
                    .iter()
                    .filter(|dependency| dependency.service == name_of(body))
                    .collect(),
                spec,
                hooks: self.check_hooks(body)?,
                ended: Ended::None,
                waits_for_node: false,
                takes_routes_from: Vec::new(),
            });
        }
        Ok(services)
    }

    /// Adds the routes and the gateway's full name, on which the order of the services depends.
    fn complete_spec(&self, spec: &mut ServiceSpec, stored: Option<&ServiceInfo>) -> CommandResult {
        conflicts::complete_spec(spec, stored.map(|info| &info.service.spec), |name| {
            self.is_in_file(name) || self.cluster.service(name).is_some()
        })
    }

    fn is_in_file(&self, service: &Name) -> bool {
        let mut bodies = self.requests.services.iter();
        bodies.any(|body| name_of(body).eq_ignore_ascii_case(service.as_str()))
    }

    /// Returns a service's hooks, after checking the names of their jobs.
    ///
    /// Each job replaces any service of its name, which must therefore be such a job too.
    fn check_hooks(&self, body: &Value) -> Result<&'a [Hook], ApiError> {
        let hooks = self.hooks.get(name_of(body)).map_or(&[][..], Vec::as_slice);
        for job in hooks.iter().map(|hook| hook.job(body)) {
            let name = name_of(&job);
            let earlier = self.cluster.deployed(&job).map(|info| &info.service.spec.labels);
            let job_label = job["Labels"][Hook::LABEL].as_str();
            let is_taken_in_cluster =
                earlier.is_some_and(|labels| labels.get(Hook::LABEL).map(String::as_str) != job_label);
            let is_taken_in_file = self
                .requests
                .services
                .iter()
                .any(|other| name_of(other).eq_ignore_ascii_case(name));
            if is_taken_in_cluster || is_taken_in_file {
                let message = format!(
                    "pre_start of {} needs the name {name}, which a service has",
                    name_of(body)
                );
                return Err(ApiError::new(Code::Conflict, message, "rename one of the two services"));
            }
        }
        Ok(hooks)
    }
}

/// Whether `taker` needs a port or a public name that `holder` has before the deployment.
fn takes_port_or_name_of(taker: &PlannedService, holder: &PlannedService) -> bool {
    let takes =
        |info: &ServiceInfo| takes_port_of(taker, info) || public_names::is_blocked_by(&taker.spec, &info.service.spec);
    taker.name != holder.name && holder.stored.is_some_and(takes)
}

/// Whether `taker` asks for a fixed virtual address that `holder` gives up.
pub(super) fn takes_vip_of(taker: &PlannedService, holder: &PlannedService) -> bool {
    let Some(stored) = holder.stored else { return false };
    let old_vips = &stored.service.spec.fixed_vips;
    let mut released = old_vips.difference(&holder.spec.fixed_vips);
    released.any(|vip| taker.spec.fixed_vips.contains(vip))
}

pub(super) fn takes_port_of(taker: &PlannedService, holder: &ServiceInfo) -> bool {
    PortList::of(&taker.spec).places().any(|port| publishes(holder, &port))
}

fn publishes(info: &ServiceInfo, port: &PortRange) -> bool {
    info.service.published().places().any(|in_use| in_use.clashes(port))
}

/// Derives the number of a deployment from its services. So a repeat continues the record of a failed attempt, also
/// from another machine.
fn deployment_id(requests: &Requests) -> u64 {
    let hash = derived_id(&[&json!(requests.services).to_string()]);
    // Ten digits of base 36 fit into the 53 bits that any reader of JSON keeps.
    let digits = hash.chars().take(10).filter_map(|digit| digit.to_digit(36));
    digits.fold(0, |id, digit| id * 36 + u64::from(digit))
}
