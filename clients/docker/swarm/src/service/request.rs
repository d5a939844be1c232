//! Turns the body of a service's creation or update into netd's specification, without any I/O.
//!
//! [`build_spec`] runs the steps in order. In this module `swarm` is the specification that the client sent, `spec` is
//! its translation, and `stored` is the existing service, or `None` at a creation.

use std::collections::BTreeSet;

use model::{IMAGE_LABEL, Map, Name, ServiceSpec, api::NetworkInfo, intent::Service, pushed_image};
use netd_deployments::PUSHED_FROM_LABEL;
use serde_json::Value;

use super::{
    check, container, convert, defaults, doubts, field_labels, host_access,
    merge::merge,
    options::Options,
    placement::{self, Node},
    policies, port_addresses, prefer, spec_annotation,
    wire::Spec,
};
use crate::{
    Error, Result, json,
    network::{self, Target},
};

/// Checks and converts a service without a cluster, and returns its warnings too. Networks must be given by name.
pub fn translate(body: &Value) -> Result<(Name, ServiceSpec, Vec<String>)> {
    let swarm = parse_with_network_names(body)?;
    let name = check::parse_name(&swarm.name)?;
    let spec = build_spec(&name, &swarm, None, &[])?;
    let doubts = doubts::find(&swarm, &spec, None, &[]);
    Ok((
        name,
        spec,
        [check::warnings(&swarm), doubts.warnings, doubts.serious].concat(),
    ))
}

/// Like [`translate`], for an update of `stored` through Docker's API.
pub fn translate_update(body: &Value, stored: &Service) -> Result<ServiceSpec> {
    let mut swarm = parse_with_network_names(body)?;
    keep_port_addresses(body, &mut swarm, stored);
    build_spec(&check::parse_name(&swarm.name)?, &swarm, Some(stored), &[])
}

/// Keeps the addresses of a stack's ports, and returns a warning if that was necessary.
///
/// A client that has edited the stored specification drops the addresses on purpose. `docker stack deploy` builds its
/// own, and never sends them.
pub(super) fn keep_port_addresses(body: &Value, swarm: &mut Spec, stored: &Service) -> Option<String> {
    if is_edited_copy(body) {
        return None;
    }
    port_addresses::keep_in_stack(swarm, &stored.spec)
}

/// Keeps the image that netctl has pushed under the name that `docker stack deploy` sends. No registry may have it.
/// Returns a warning if it does.
pub(super) fn keep_pushed_image(body: &Value, swarm: &mut Spec, stored: &ServiceSpec) -> Option<String> {
    let sent = swarm.task_template.container_spec.image.clone();
    let pushed = pushed_image::of_spec(stored)?;
    let is_same = stored.labels.get(PUSHED_FROM_LABEL) == Some(&sent)
        && pushed_image::name(&sent, pushed_image::digest(pushed)?) == pushed;
    if !is_same || is_edited_copy(body) {
        return None;
    }

    let shown = spec_annotation::restore(&swarm.name, stored);
    swarm.task_template.container_spec.image = shown.task_template.container_spec.image;
    if let Some(placement) = shown.task_template.placement {
        swarm.task_template.placement.get_or_insert_default().platforms = placement.platforms;
    }
    let labels = shown.labels.into_iter();
    swarm
        .labels
        .extend(labels.filter(|(key, _)| [IMAGE_LABEL, PUSHED_FROM_LABEL].contains(&key.as_str())));
    Some(format!(
        "the image {sent} stays as netctl has pushed it; netctl's --push or docker's service update --image replaces it"
    ))
}

/// Parses a body whose networks are given by name. All but `host` and `bridge` count as overlays, and need not exist.
pub(super) fn parse_with_network_names(body: &Value) -> Result<Spec> {
    let mut swarm = parse_body(body)?;
    for attachment in &mut swarm.task_template.networks {
        if let Ok(predefined) = network::find([], &attachment.target) {
            attachment.target = predefined.id();
        }
    }
    Ok(swarm)
}

/// Parses a body, and fills in the defaults that Swarm stores.
pub(super) fn parse_body(body: &Value) -> Result<Spec> {
    let mut swarm = json::from_value(body)?;
    defaults::normalize(&mut swarm);
    Ok(swarm)
}

/// Whether the client has edited the specification that it had read, as `docker service update` does. What such a
/// body lacks was removed on purpose. `docker stack deploy` builds its body anew, and names no runtime.
pub fn is_edited_copy(body: &Value) -> bool {
    json::from_value::<Spec>(body).is_ok_and(|sent| !sent.task_template.runtime.is_empty())
}

/// Returns the published ports that may have had a stack file's short form, the only one with an address. Docker's
/// client gives those both a protocol and the mode `ingress`.
pub fn short_ports(body: &Value) -> Vec<u16> {
    let sent = json::from_value::<Spec>(body).ok().and_then(|sent| sent.endpoint_spec);
    let ports = sent.into_iter().flat_map(|endpoint| endpoint.ports);
    let short = ports.filter(|port| !port.protocol.is_empty() && port.publish_mode == "ingress");
    short.map(|port| port.published_port).collect()
}

/// Replaces the names and ids of overlay networks with netd's names.
pub(super) fn resolve_networks(swarm: &mut Spec, networks: &Map<String, NetworkInfo>) -> Result<()> {
    for attachment in &mut swarm.task_template.networks {
        attachment.target = match network::find(networks.values(), &attachment.target)? {
            Target::Overlay(network) => network.name.to_string(),
            Target::Ingress(_) => return Err(ingress_error()),
            predefined => predefined.id(),
        };
    }
    Ok(())
}

pub(super) fn ingress_error() -> Error {
    Error::invalid_argument("Service cannot be explicitly attached to the ingress network \"ingress\"")
}

/// Builds the specification of a new service, or the next one of `stored`.
pub(super) fn build_spec(name: &Name, swarm: &Spec, stored: Option<&Service>, nodes: &[Node]) -> Result<ServiceSpec> {
    let stored_spec = stored.map(|stored| &stored.spec);
    let swarm = &with_known_words(swarm.clone());
    check::check_spec(swarm)?;

    let mut spec = convert::to_netd(swarm.clone(), nodes)?;
    convert::check_address_labels(&spec, stored_spec)?;
    if let Some(stored) = stored {
        spec = merge_update(name, swarm, &spec, stored, nodes)?;
    }

    netd_deployments::guards::port_addresses::apply(&mut spec, stored_spec)?;
    host_access::apply_labels(&mut spec, stored_spec)?;
    field_labels::apply_labels(&mut spec, stored_spec)?;
    set_newer_fields(&mut spec, swarm, stored);
    prefer::apply_label(&mut spec, stored_spec)?;

    // The spelling is fixed at the creation, because it may become part of a volume's name.
    if stored.is_none() && swarm.name != name.as_str() {
        spec.annotations
            .insert(ServiceSpec::SPELLING.into(), swarm.name.clone());
    }
    let health = swarm.task_template.container_spec.healthcheck.clone();
    policies::docker_health(&health.unwrap_or_default())?.store(&mut spec);
    spec_annotation::store(name.as_str(), &mut spec, swarm);
    Ok(spec)
}

/// Merges `wanted`, the conversion of `swarm`, into the stored specification. Refuses a new name or mode.
fn merge_update(
    name: &Name,
    swarm: &Spec,
    wanted: &ServiceSpec,
    stored: &Service,
    nodes: &[Node],
) -> Result<ServiceSpec> {
    if !swarm.name.eq_ignore_ascii_case(name.as_str()) {
        return Err(Error::unimplemented("renaming services is not supported"));
    }
    if wanted.mode != stored.spec.mode || wanted.job.is_some() != stored.spec.job.is_some() {
        return Err(Error::unimplemented("service mode change is not allowed"));
    }

    let shown = spec_annotation::restore(name.as_str(), &stored.spec);
    let needs_new_tasks = policies::need_new_tasks(&shown.task_template, &swarm.task_template);
    let mut shown = convert::to_netd(shown, nodes)?;
    // The translation of constraints depends on the nodes, which may have changed since the service was stored.
    shown.placement.constraints = placement::normalize_constraints(&stored.spec.placement.constraints)?;

    let mut spec = merge(&stored.spec, &shown, wanted)?;
    if needs_new_tasks {
        // Every release replaces the tasks when this variable changes.
        spec.env.insert(ServiceSpec::RESTART.into(), stored.changed.to_string());
    }
    Ok(spec)
}

fn with_known_words(mut swarm: Spec) -> Spec {
    for port in swarm.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
        doubts::replace_unknown_words(port);
    }
    swarm
}

/// Sets the fields that a stored service may lack.
fn set_newer_fields(spec: &mut ServiceSpec, swarm: &Spec, stored: Option<&Service>) {
    let task = &swarm.task_template;
    spec.platforms = task.placement.as_ref().map(placement::platforms).unwrap_or_default();

    // Setting these fields replaces the tasks, which must not happen when a service that lacks them is only scaled.
    // So they are set only when the service gets new tasks anyway.
    let gets_new_tasks = stored.is_none_or(|stored| requires_new_tasks(&stored.spec, spec, swarm));
    if gets_new_tasks {
        spec.unset_env = unset_variables(swarm);
        Options::of(swarm).store(spec);
    }

    // `swarm_placement` makes constraints ignore case, and keeps limits from excluding small nodes. A stored service
    // keeps its rules of placement until the client changes one of those settings.
    if stored.is_none_or(|stored| changes_constraints_or_limits(&stored.spec, spec)) {
        let has_limits = spec.limits.cpu_milli != 0 || spec.limits.memory != 0;
        spec.swarm_placement = has_limits || !spec.placement.constraints.is_empty();
    }
}

/// Whether the client has changed something that requires new tasks.
fn requires_new_tasks(old: &ServiceSpec, new: &ServiceSpec, swarm: &Spec) -> bool {
    // `old` may lack the newer fields, so compare with what its client sent.
    let old_swarm = spec_annotation::restore_without_ranges("", old);
    old.replaces(new)
        || unset_variables(&old_swarm) != unset_variables(swarm)
        || Options::of(&old_swarm) != Options::of(swarm)
}

fn unset_variables(swarm: &Spec) -> BTreeSet<String> {
    container::unset_variables(&swarm.task_template.container_spec.env)
}

fn changes_constraints_or_limits(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.placement.constraints != new.placement.constraints
        || old.limits.cpu_milli != new.limits.cpu_milli
        || old.limits.memory != new.limits.memory
}
