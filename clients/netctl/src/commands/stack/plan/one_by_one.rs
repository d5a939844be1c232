//! Previews single services against the present cluster.
//!
//! That tells cheaply whether a service fits on a node, as when netctl chooses the node for a project's data. It also
//! checks a plan that the leader cannot preview as a whole, because the stack is too large for one request. The
//! earlier steps of the plan have not happened then, so each service goes without the parts that depend on them, and this
//! module checks those parts itself.

use std::net::IpAddr;

use model::{
    ApiError, Code, Name, PortRange, ServiceSpec,
    api::{FileKind, PlacementView, Preview, ServiceInfo},
    egress,
    https::{self, PROXY},
    spec::PortList,
};
use netd_swarm::service;
use netd_util::shell::Word;
use serde_json::Value;

use super::{Plan, PlannedService, Planner, gateways::is_user_of, name_of, publishes, takes_vip_of};
use crate::{
    CommandResult,
    commands::stack::{inventory::Inventory, public_names::is_blocked_by, report::with_object_name},
};

impl Planner<'_> {
    /// Fails if the stack cannot be deployed even with `--prune`. Prints the same warnings as [`Self::plan`].
    pub(crate) async fn validate(&self) -> CommandResult {
        let prune = true;
        self.check_one_by_one(&self.plan(prune).await?).await
    }

    /// Checks each service of the plan, and then the conflicts between them.
    pub(crate) async fn check_one_by_one(&self, plan: &Plan<'_>) -> CommandResult {
        for planned in &plan.services {
            let checked = self.check_alone(plan, planned).await;
            checked.map_err(with_object_name("service", &planned.name))?;

            let jobs = planned.jobs(planned.body, &planned.spec).into_iter();
            for job in jobs.filter(|job| self.cluster.deployed(job).is_none()) {
                let previewed = self.placement_problem(&job).await;
                previewed.map_err(with_object_name("job", name_of(&job)))?;
            }
        }

        let mut kept_ports = Vec::new();
        for info in &self.cluster.services {
            let is_planned = plan.services.iter().any(|planned| planned.name == info.name);
            if !is_planned && plan.pruned.iter().all(|pruned| pruned.name != info.name) {
                kept_ports.extend(info.service.published().places().map(|port| (&info.name, port)));
            }
        }
        check_ports(&plan.services, kept_ports)?;
        self.check_conflicts(plan)
    }

    async fn check_alone(&self, plan: &Plan<'_>, planned: &PlannedService<'_>) -> CommandResult {
        check_secrets_exist(self.stack, &planned.spec, |secret| {
            self.cluster.has_file(FileKind::Secret, secret)
                || self.requests.secrets.iter().any(|body| name_of(body) == secret)
        })?;

        let mut spec = planned.spec.clone();
        omit_released_addresses(plan, planned, &mut spec);
        self.preview_alone(&planned.name, spec).await.map(drop)
    }

    /// Returns why some of the service's tasks would have no node, or `None` if all can be placed.
    pub(crate) async fn placement_problem(&self, body: &Value) -> Result<Option<String>, ApiError> {
        let (name, spec) = service::dry_run(self.netd, body).await?;
        Ok(self.preview_placement(&name, spec).await?.problem)
    }

    /// Returns where the tasks of a service would run.
    pub(crate) async fn preview_placement(
        &self,
        name: &Name,
        mut spec: ServiceSpec,
    ) -> Result<PlacementView, ApiError> {
        // Fixed addresses do not decide about a node, and a service that the plan prunes may still hold them.
        omit_fixed_addresses(&mut spec);
        self.preview_alone(name, spec).await
    }

    fn is_published_by_other(&self, port: &PortRange, except: &Name) -> bool {
        let mut others = self.cluster.services.iter().filter(|info| info.name != *except);
        others.any(|info| publishes(info, port))
    }

    /// Lets the leader check a service, less the parts that depend on earlier steps of the plan.
    ///
    /// The leader checks against the present cluster, in which those steps have not happened.
    async fn preview_alone(&self, name: &Name, mut spec: ServiceSpec) -> Result<PlacementView, ApiError> {
        let is_missing = |network: &Name| self.cluster.network(network).is_none();
        let way_out_may_appear = spec.networks.iter().any(is_missing) || egress::gateway_of(&spec).is_some();
        self.omit_missing_networks(&mut spec);
        keep_serving_users(name, &mut spec, self.cluster);
        self.omit_contested_ports(name, &mut spec);
        remove_contested_names(name, &mut spec, &self.cluster.services);
        self.omit_own_files(&mut spec)?;

        let path = format!("/v1/services/{name}/preview");
        match self.netd.post(&path, &Preview::Spec(Box::new(spec.clone()))).await {
            // The leader has accepted the option and its addresses. `check_conflicts` judges the gateway.
            Err(error) if way_out_may_appear && error.reason == egress::NO_WAY_OUT => {
                omit_egress(&mut spec);
                self.netd.post(&path, &Preview::Spec(Box::new(spec))).await
            }
            result => result,
        }
    }

    /// Removes the networks that the plan has yet to create, and the settings that may refer to them.
    fn omit_missing_networks(&self, spec: &mut ServiceSpec) {
        if spec
            .networks
            .iter()
            .any(|network| self.cluster.network(network).is_none())
        {
            omit_fixed_addresses(spec);
        }
        spec.networks.retain(|network| self.cluster.network(network).is_some());
        spec.aliases.retain(|network, _| spec.networks.contains(network));
        spec.literal_aliases
            .retain(|network, _| spec.networks.contains(network));
        spec.network_options
            .retain(|network, _| spec.networks.contains(network));
    }

    /// Removes the ports that another service may give up first. [`check_ports`] finds the real conflicts.
    fn omit_contested_ports(&self, name: &Name, spec: &mut ServiceSpec) {
        spec.publish
            .retain(|port| !self.is_published_by_other(&PortRange::of(port), name));
        spec.port_ranges
            .retain(|range| !self.is_published_by_other(range, name));
    }

    /// Removes the secrets and configs that the stack creates. Fails if one of the others does not exist.
    fn omit_own_files(&self, spec: &mut ServiceSpec) -> CommandResult {
        let run = spec.run_mut();
        for (kind, references, stack_files) in [
            (FileKind::Secret, &mut run.secrets, &self.requests.secrets),
            (FileKind::Config, &mut run.configs, &self.requests.configs),
        ] {
            references.retain(|reference| stack_files.iter().all(|body| name_of(body) != reference.source));
            let mut external = references.iter().map(|reference| &reference.source);
            if let Some(absent) = external.find(|source| !self.cluster.has_file(kind, source)) {
                let hint = format!("netctl {kind} create {} FILE", Word(&absent));
                return Err(ApiError::new(
                    Code::NotFound,
                    format!("{kind} not found: {absent}"),
                    hint,
                ));
            }
        }
        Ok(())
    }
}

/// Removes the fixed addresses of a service if an earlier step of the plan frees one of them.
///
/// A list goes as a whole. The leader refuses fewer addresses than replicas, and an IPv6 address is taken for as long
/// as its IPv4 twin is.
fn omit_released_addresses(plan: &Plan<'_>, planned: &PlannedService<'_>, spec: &mut ServiceSpec) {
    // A pruned service also frees the addresses that netd chose for it, and its successor may ask for them. So omit
    // both `fixed_ips` and `fixed_vips`.
    let wanted = Vec::from_iter(fixed_addresses(spec));
    let mut of_pruned = plan.pruned.iter().flat_map(|info| fixed_addresses(&info.service.spec));
    if of_pruned.any(|address| wanted.contains(&address)) {
        omit_fixed_addresses(spec);
    }

    // A service that stays frees a VIP only if it gets another fixed one on that network. Otherwise the old address
    // becomes its automatic VIP. Networks are not compared here: in doubt, the leader decides when it gets the service.
    let mut holders = plan.services.iter().filter(|holder| takes_vip_of(planned, holder));
    if holders.any(|holder| !holder.spec.fixed_vips.is_empty()) {
        spec.fixed_vips.clear();
    }
}

fn fixed_addresses(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    spec.fixed_ips.iter().chain(&spec.fixed_vips).copied()
}

fn omit_fixed_addresses(spec: &mut ServiceSpec) {
    spec.fixed_ips.clear();
    spec.fixed_vips.clear();
}

/// Prepares the preview of a gateway, so that the leader does not refuse it for users that the plan changes first.
fn keep_serving_users(name: &Name, spec: &mut ServiceSpec, cluster: &Inventory) {
    let is_in_use = cluster.services.iter().any(|user| is_user_of(user, name));
    let Some(stored) = cluster.service(name).filter(|_| is_in_use) else {
        return;
    };
    spec.gateway = true;
    for network in &stored.service.spec.networks {
        if !spec.networks.contains(network) {
            spec.networks.push(network.clone());
        }
    }
}

/// Prepares the preview of a service whose way out does not exist yet.
fn omit_egress(spec: &mut ServiceSpec) {
    spec.egress = None;
    spec.labels.remove(egress::LABEL);
    spec.run_mut().container_labels.remove(egress::LABEL);
}

/// Removes the names from a spec that is about to be previewed, if another service still blocks one of
/// them.
///
/// The leader would judge them by the cluster before the deployment. `check_conflicts` judges them instead.
fn remove_contested_names(name: &Name, spec: &mut ServiceSpec, services: &[ServiceInfo]) {
    let mut routed = spec.clone();
    // An invalid label is ignored here, since the leader reports it.
    for (key, route) in https::routes_from_labels(spec).unwrap_or_default() {
        https::set_route(&mut routed, &key, route);
    }

    let mut others = services
        .iter()
        .filter(|info| info.name != *name && info.name.as_str() != PROXY);
    if others.any(|info| is_blocked_by(&routed, &info.service.spec)) {
        let is_unrelated = |key: &String, _: &mut String| !key.to_ascii_lowercase().starts_with(https::LABEL);
        spec.labels.retain(is_unrelated);
        spec.run_mut().container_labels.retain(is_unrelated);
        spec.https.clear();
        spec.https_routes.clear();
    }
}

/// Fails if the password or certificate of a route is in a secret that neither the cluster nor the file has.
fn check_secrets_exist(stack: &str, spec: &ServiceSpec, exists: impl Fn(&str) -> bool) -> CommandResult {
    for (key, route) in https::routes_of(spec) {
        for (content, secret) in [("passwords", route.password), ("certificate", route.certificate)] {
            let Some(secret) = secret.filter(|secret| !exists(secret)) else {
                continue;
            };
            let full_name = format!("{stack}_{secret}");
            if exists(&full_name) {
                let message = format!("https://{key}: there is no secret {secret}, but the stack has {full_name}");
                return Err(ApiError::new(
                    Code::Invalid,
                    message,
                    format!("use the name {full_name}"),
                ));
            }
            // The name is left out, since the user may have typed a password in its place.
            let message = format!("https://{key}: there is no secret with the name that is given for its {content}");
            return Err(ApiError::new(
                Code::Invalid,
                message,
                "netctl secret ls\nnetctl secret create NAME FILE",
            ));
        }
    }
    Ok(())
}

/// Fails if two services would publish one port. `in_use` has the ports of those that the plan leaves
/// alone.
fn check_ports<'a>(services: &'a [PlannedService], mut in_use: Vec<(&'a Name, PortRange)>) -> CommandResult {
    for PlannedService { name, spec, .. } in services {
        // 0 stands for a port that netd chooses.
        for port in PortList::of(spec).places().filter(|port| port.first != 0) {
            if let Some((holder, other)) = in_use.iter().find(|(_, other)| other.clashes(&port)) {
                let message = format!(
                    "service {name}: port '{}' is already in use by service '{holder}'",
                    port.within(other).first
                );
                return Err(ApiError::new(Code::Conflict, message, "publish another port"));
            }
            in_use.push((name, port));
        }
    }
    Ok(())
}
