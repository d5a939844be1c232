//! Checks a whole stack against the cluster, without changing anything.

use std::{collections::BTreeMap, sync::Arc};

use model::{
    ApiError, Code, Name, PortRange, ServiceSpec,
    api::{FileKind, PlacementView, PolicyModes, PolicyView, Preview, ServiceInfo},
    spec::{Mount, PortList},
};
use netd_client::Client;
use netd_compose::{Conversion, Dependency, Hook, IMAGE_LABEL, Requests, SLOW_START_LABEL};
use netd_swarm::{file, network, service};
use serde_json::Value;

use super::{
    ended::Ended,
    inventory::{Inventory, stack_of},
    public_names,
    report::about,
};
use crate::{Run, context::Context, output::stderr};

/// The steps of a deployment, in their order. Bodies are Swarm's JSON.
pub(super) struct Plan<'a> {
    pub(super) networks: Vec<(Name, &'a Value)>,
    pub(super) files: Vec<(FileKind, &'a Value)>,
    /// The jobs of `pre_start` that an earlier deployment has left, because they failed or took too long.
    pub(super) earlier_jobs: Vec<&'a ServiceInfo>,
    pub(super) pruned: Vec<&'a ServiceInfo>,
    pub(super) services: Vec<PlannedService<'a>>,
    /// Stricter modes of existing networks. They come after the services, whose labels have the rules.
    pub(super) modes: Vec<(Name, PolicyModes)>,
    /// How the services relate to those outside the file. The caller fills it in.
    pub(super) deployment: Arc<service::Deployment>,
}

pub(super) struct PlannedService<'a> {
    pub(super) name: Name,
    pub(super) body: &'a Value,
    pub(super) stored: Option<&'a ServiceInfo>,
    dependencies: Vec<&'a Dependency>,
    spec: ServiceSpec,
    pub(super) hooks: &'a [Hook],
    pub(super) ended: Ended,
}

impl Plan<'_> {
    pub(super) async fn find_ended(&mut self, cx: &Context) -> Run {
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
        let theirs = Vec::from_iter(
            other
                .service
                .spec
                .run()
                .mounts
                .iter()
                .filter(writes)
                .map(|mount| &mount.source),
        );
        let ours = self.services.iter().flat_map(|planned| &planned.spec.run().mounts);
        ours.filter(writes).any(|mount| theirs.contains(&&mount.source))
    }

    /// Whether others depend on the service, but none requires it.
    pub(super) fn is_optional(&self, name: &Name) -> bool {
        let dependencies = self.services.iter().filter_map(|planned| planned.dependency_on(name));
        dependencies.map(|dependency| dependency.required).max() == Some(false)
    }
}

impl PlannedService<'_> {
    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    pub(super) fn dependency_on(&self, other: &Name) -> Option<&Dependency> {
        let mut all = self.dependencies.iter().copied();
        all.find(|dependency| dependency.on.eq_ignore_ascii_case(other.as_str()))
    }

    pub(super) fn comes_after(&self, other: &PlannedService) -> bool {
        takes_port_of(self, other) || self.dependency_on(&other.name).is_some()
    }

    pub(super) fn restarts_with(&self, replaced: &[&Name]) -> bool {
        let mut affected = replaced.iter().filter_map(|other| self.dependency_on(other));
        self.ended == Ended::All
            || self.has_other_hooks()
            || (self.stored.is_some() && affected.any(|dependency| dependency.restart))
    }

    /// Release 0.3 skipped `pre_start`, and set neither label. Its services keep their tasks.
    fn has_other_hooks(&self) -> bool {
        let Some((stored, checksum)) = self.stored.zip(self.spec.labels.get(Hook::LABEL)) else {
            return false;
        };
        let labels = &stored.service.spec.labels;
        labels
            .get(Hook::LABEL)
            .map_or(labels.contains_key(SLOW_START_LABEL), |had| had != checksum)
    }

    /// Whether the service gets tasks, and keeps none.
    pub(super) fn starts_anew_with(&self, spec: &ServiceSpec) -> bool {
        let had = self.stored.map(|stored| &stored.service.spec);
        spec.replicas > 0 && had.is_none_or(|had| had.replicas == 0 || had.replaces(spec))
    }

    pub(super) fn is_replaced_by(&self, spec: &ServiceSpec) -> bool {
        self.stored
            .is_some_and(|stored| spec.job.is_none() && stored.service.spec.replaces(spec))
    }

    pub(super) fn has_same_image(&self) -> bool {
        self.stored.is_some_and(|stored| has_same_image(self.body, stored))
    }

    pub(super) fn next_body(&self, keep_digest: bool) -> Value {
        self.stored
            .map_or_else(|| self.body.clone(), |stored| next_body(self.body, stored, keep_digest))
    }
}

/// Whether the file names the same image as at the last deployment.
fn has_same_image(body: &Value, stored: &ServiceInfo) -> bool {
    let label = stored.service.spec.labels.get(IMAGE_LABEL);
    label.is_some_and(|image| body["Labels"][IMAGE_LABEL] == *image)
}

/// Carries over the fields that earlier deployments and restarts have set, so that an unchanged file replaces no task.
pub(super) fn next_body(body: &Value, stored: &ServiceInfo, keep_digest: bool) -> Value {
    let mut next = body.clone();
    let old = service::spec(&stored.name, &stored.service.spec, &());
    let (task, old_task) = (&mut next["TaskTemplate"], &old["TaskTemplate"]);
    task["ForceUpdate"] = old_task["ForceUpdate"].clone();
    if has_same_image(body, stored) {
        task["Placement"]["Platforms"] = old_task["Placement"]["Platforms"].clone();
        if keep_digest {
            task["ContainerSpec"]["Image"] = old_task["ContainerSpec"]["Image"].clone();
        }
    }
    next
}

pub(super) fn restart(body: &mut Value) {
    let count = &mut body["TaskTemplate"]["ForceUpdate"];
    *count = count.as_u64().unwrap_or(0).wrapping_add(1).into();
}

pub(super) fn name_in(body: &Value) -> &str {
    body["Name"].as_str().unwrap_or_default()
}

pub(super) fn image_in(body: &Value) -> &str {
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

    pub(super) async fn plan(&self, prune: bool) -> Result<Plan<'a>, ApiError> {
        self.check_external_networks()?;
        let mut plan = Plan {
            networks: self.missing_networks()?,
            files: self.files().await?,
            earlier_jobs: Vec::new(),
            pruned: Vec::new(),
            services: self.services().await?,
            modes: self.changed_modes().await?,
            deployment: Arc::default(),
        };
        let (mut ports, mut specs) = (Vec::new(), Vec::new());
        for info in &self.cluster.services {
            if plan.services.iter().any(|planned| planned.name == info.name) {
                continue;
            }
            let labels = &info.service.spec.labels;
            let is_of_stack = stack_of(labels) == Some(self.stack);
            if is_of_stack && labels.get(Hook::LABEL).is_some_and(|value| value == Hook::JOB) {
                plan.earlier_jobs.push(info);
            } else if is_of_stack && prune {
                plan.pruned.push(info);
            } else {
                ports.extend(info.service.published().places().map(|port| (&info.name, port)));
                specs.push((&info.name, &info.service.spec));
            }
        }
        check_ports(&plan.services, ports)?;
        specs.extend(plan.services.iter().map(|planned| (&planned.name, &planned.spec)));
        if plan
            .services
            .iter()
            .any(|planned| !planned.spec.fields.https.is_empty())
        {
            public_names::check(&specs)?;
        }
        order_by_ports(&mut plan.services)?;
        Ok(plan)
    }

    fn check_external_networks(&self) -> Run {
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
            format!("netctl network create {name}"),
        ))
    }

    fn missing_networks(&self) -> Result<Vec<(Name, &'a Value)>, ApiError> {
        let mut missing = Vec::new();
        for body in &self.requests.networks {
            let network::Creation { name, spec, .. } =
                network::from_docker(body).map_err(about("network", name_in(body)))?;
            match self.cluster.network(&name) {
                None => missing.push((name, body)),
                Some(info) if stack_of(&info.labels) != Some(self.stack) => return Err(self.taken("network", &name)),
                Some(info) if info.network.internal != spec.internal => stderr(&format!(
                    "warning: network {name} keeps internal: {}; to change that, remove the stack first\n",
                    info.network.internal
                )),
                Some(_) => {}
            }
        }
        Ok(missing)
    }

    async fn changed_modes(&self) -> Result<Vec<(Name, PolicyModes)>, ApiError> {
        let mut changed = Vec::new();
        for body in &self.requests.networks {
            let network::Creation { name, spec, .. } =
                network::from_docker(body).map_err(about("network", name_in(body)))?;
            let mut wanted = policy::labels::of_network(&spec.labels).map_err(about("network", &name))?;
            if wanted == PolicyModes::default() || self.cluster.network(&name).is_none() {
                continue;
            }
            let had = self
                .netd
                .get::<PolicyView>("/v1/policy")
                .await?
                .networks
                .remove(&name)
                .unwrap_or_default();
            for (way, wanted, had) in [
                ("in", &mut wanted.policy_in, had.policy_in),
                ("out", &mut wanted.policy_out, had.policy_out),
            ] {
                let had = had.unwrap_or(model::spec::PolicyMode::Off);
                // The file may be older than an operator's command.
                if wanted.take_if(|mode| *mode <= had).is_some_and(|mode| mode < had) {
                    stderr(&format!(
                        "note: network {name} keeps policy-{way} {had}, since a deployment opens no network\n"
                    ));
                }
            }
            if wanted != PolicyModes::default() {
                changed.push((name, wanted));
            }
        }
        Ok(changed)
    }

    fn taken(&self, kind: &str, name: &Name) -> ApiError {
        let message = format!("{kind} {name} already exists, and is not part of stack {}", self.stack);
        ApiError::new(Code::Conflict, message, format!("netctl {kind} inspect {name}"))
    }

    async fn files(&self) -> Result<Vec<(FileKind, &'a Value)>, ApiError> {
        let mut files = Vec::new();
        for (kind, bodies) in [
            (FileKind::Secret, &self.requests.secrets),
            (FileKind::Config, &self.requests.configs),
        ] {
            for body in bodies {
                file::dry_run(self.netd, kind, body)
                    .await
                    .map_err(about(kind.noun(), name_in(body)))?;
                files.push((kind, body));
            }
        }
        Ok(files)
    }

    async fn services(&self) -> Result<Vec<PlannedService<'a>>, ApiError> {
        let mut services: Vec<PlannedService> = Vec::new();
        for body in &self.requests.services {
            let (name, mut spec) = service::dry_run(self.netd, body)
                .await
                .map_err(about("service", name_in(body)))?;
            let stored = self.cluster.service(&name);
            public_names::read(&mut spec, stored).map_err(about("service", &name))?;
            if stored.is_some_and(|info| stack_of(&info.service.spec.labels) != Some(self.stack)) {
                return Err(self.taken("service", &name));
            }
            if services.iter().any(|other| other.name == name) {
                let message = format!("two services are named {name}, since netd ignores case");
                return Err(ApiError::new(Code::Invalid, message, "rename one of them"));
            }
            self.preview(&name, spec.clone())
                .await
                .map_err(about("service", &name))?;
            services.push(PlannedService {
                name,
                body,
                stored,
                dependencies: self
                    .dependencies
                    .iter()
                    .filter(|d| d.service == name_in(body))
                    .collect(),
                spec,
                hooks: self.hooks_of(body).await?,
                ended: Ended::None,
            });
        }
        Ok(services)
    }

    /// Checks their jobs. Each replaces a service of its name, which must therefore be such a job too.
    async fn hooks_of(&self, body: &Value) -> Result<&'a [Hook], ApiError> {
        let hooks = self.hooks.get(name_in(body)).map_or(&[][..], Vec::as_slice);
        for job in hooks.iter().map(|hook| hook.job(body)) {
            let name = name_in(&job);
            let earlier = self.cluster.deployed(&job).map(|info| &info.service.spec.labels);
            if earlier.is_some_and(|labels| {
                labels.get(Hook::LABEL).map(String::as_str) != job["Labels"][Hook::LABEL].as_str()
            }) || self
                .requests
                .services
                .iter()
                .any(|other| name_in(other).eq_ignore_ascii_case(name))
            {
                let message = format!(
                    "pre_start of {} needs the name {name}, which a service has",
                    name_in(body)
                );
                return Err(ApiError::new(Code::Conflict, message, "rename one of the two services"));
            }
            if earlier.is_none() {
                let (name, spec) = service::dry_run(self.netd, &job).await.map_err(about("job", name))?;
                self.preview(&name, spec).await.map_err(about("job", &name))?;
            }
        }
        Ok(hooks)
    }

    /// Why some of the service's tasks would have no node.
    pub(super) async fn placement_problem(&self, body: &Value) -> Result<Option<String>, ApiError> {
        let (name, spec) = service::dry_run(self.netd, body).await?;
        Ok(self.preview(&name, spec).await?.problem)
    }

    fn is_held(&self, port: &PortRange, except: &Name) -> bool {
        let mut others = self.cluster.services.iter().filter(|info| info.name != *except);
        others.any(|info| holds(info, port))
    }

    /// Lets the leader check a service, less the parts that depend on earlier steps of the plan.
    async fn preview(&self, name: &Name, mut spec: ServiceSpec) -> Result<PlacementView, ApiError> {
        if spec
            .networks
            .iter()
            .any(|network| self.cluster.network(network).is_none())
        {
            spec.fields.fixed_ips.clear();
            spec.fields.fixed_vips.clear();
        }
        spec.networks.retain(|network| self.cluster.network(network).is_some());
        spec.aliases.retain(|network, _| spec.networks.contains(network));
        spec.fields
            .literal_aliases
            .retain(|network, _| spec.networks.contains(network));
        spec.fields
            .network_options
            .retain(|network, _| spec.networks.contains(network));
        spec.publish.retain(|port| !self.is_held(&PortRange::of(port), name));
        spec.fields.port_ranges.retain(|range| !self.is_held(range, name));
        public_names::leave_out_moving(name, &mut spec, &self.cluster.services);
        let run = spec.run_mut();
        for (kind, references, own) in [
            (FileKind::Secret, &mut run.secrets, &self.requests.secrets),
            (FileKind::Config, &mut run.configs, &self.requests.configs),
        ] {
            references.retain(|reference| own.iter().all(|body| name_in(body) != reference.source));
            let mut external = references.iter().map(|reference| &reference.source);
            if let Some(absent) = external.find(|source| !self.cluster.has_file(kind, source)) {
                let hint = format!("netctl {kind} create {absent} FILE");
                return Err(ApiError::new(
                    Code::NotFound,
                    format!("{kind} not found: {absent}"),
                    hint,
                ));
            }
        }
        let (path, change) = (format!("/v1/services/{name}/preview"), Preview::Spec(Box::new(spec)));
        self.netd.post(&path, &change).await
    }
}

/// A service must give up a port before another takes it, and still comes after those that it depends on.
fn order_by_ports(services: &mut [PlannedService]) -> Run {
    for done in 0..services.len() {
        let rest = &mut services[done..];
        let is_free = |planned: &PlannedService| !rest.iter().any(|other| planned.comes_after(other));
        let Some(next) = rest.iter().position(is_free) else {
            let names = Vec::from_iter(rest.iter().map(|planned| planned.name.as_str())).join(", ");
            let message = format!("the services {names} wait for each other's published ports or public names");
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "deploy once without the ports that move, then with them",
            ));
        };
        rest[..=next].rotate_right(1);
    }
    Ok(())
}

fn takes_port_of(taker: &PlannedService, holder: &PlannedService) -> bool {
    let takes = |info: &ServiceInfo| {
        PortList::of(&taker.spec).places().any(|port| holds(info, &port))
            || public_names::waits_for(&taker.spec, &info.service.spec)
    };
    taker.name != holder.name && holder.stored.is_some_and(takes)
}

fn holds(info: &ServiceInfo, port: &PortRange) -> bool {
    info.service.published().places().any(|held| held.clashes(port))
}

/// `held` lists the ports of the services that the plan leaves alone.
fn check_ports<'a>(services: &'a [PlannedService], mut held: Vec<(&'a Name, PortRange)>) -> Run {
    for PlannedService { name, spec, .. } in services {
        for port in PortList::of(spec).places().filter(|port| port.first != 0) {
            if let Some((holder, other)) = held.iter().find(|(_, other)| other.clashes(&port)) {
                let message = format!(
                    "service {name}: port '{}' is already in use by service '{holder}'",
                    port.within(other).first
                );
                return Err(ApiError::new(Code::Conflict, message, "publish another port"));
            }
            held.push((name, port));
        }
    }
    Ok(())
}
