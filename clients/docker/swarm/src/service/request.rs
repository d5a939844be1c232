//! From the body of a create or update to netd's specification.

use model::{Name, ServiceSpec, api::NetworkInfo, intent::Service};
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
    let swarm = read_with_network_names(body)?;
    let name = check::name(&swarm.name)?;
    let spec = specification(&name, &swarm, None, &[])?;
    let doubts = doubts::find(&swarm, &spec, None, &[]);
    Ok((
        name,
        spec,
        [check::warnings(&swarm), doubts.warnings, doubts.serious].concat(),
    ))
}

/// Takes each network but `host` and `bridge` for the name of an overlay, which need not exist.
pub(super) fn read_with_network_names(body: &Value) -> Result<Spec> {
    let mut swarm = read(body)?;
    for attachment in &mut swarm.task_template.networks {
        if let Ok(predefined) = network::find([], &attachment.target) {
            attachment.target = predefined.id();
        }
    }
    Ok(swarm)
}

pub(super) fn read(body: &Value) -> Result<Spec> {
    let mut swarm = json::from_value(body)?;
    defaults::normalize(&mut swarm);
    Ok(swarm)
}

/// Whether the client has edited the specification that it had read, as `docker service update` does. What such a
/// body lacks was removed on purpose. `docker stack deploy` builds its body anew, and names no runtime.
pub fn is_edited_copy(body: &Value) -> bool {
    json::from_value::<Spec>(body).is_ok_and(|sent| !sent.task_template.runtime.is_empty())
}

/// Replaces the names and ids of overlay networks with netd's names.
pub(super) fn resolve_networks(swarm: &mut Spec, networks: &[NetworkInfo]) -> Result<()> {
    for attachment in &mut swarm.task_template.networks {
        attachment.target = match network::find(networks, &attachment.target)? {
            Target::Overlay(network) => network.name.to_string(),
            Target::Ingress(_) => {
                let text = "Service cannot be explicitly attached to the ingress network \"ingress\"";
                return Err(Error::invalid_argument(text));
            }
            predefined => predefined.id(),
        };
    }
    Ok(())
}

/// The specification of a new service, or the next one of `stored`.
pub(super) fn specification(
    name: &Name,
    swarm: &Spec,
    stored: Option<&Service>,
    nodes: &[Node],
) -> Result<ServiceSpec> {
    let swarm = &with_known_words(swarm.clone());
    check::spec(swarm)?;
    let mut spec = convert::to_netd(swarm.clone(), nodes)?;
    convert::check_address_labels(&spec, stored.map(|stored| &stored.spec))?;
    if let Some(stored) = stored {
        if !swarm.name.eq_ignore_ascii_case(name.as_str()) {
            return Err(Error::unimplemented("renaming services is not supported"));
        }
        if (spec.mode, spec.job.is_some()) != (stored.spec.mode, stored.spec.job.is_some()) {
            return Err(Error::unimplemented("service mode change is not allowed"));
        }
        let shown = spec_annotation::restore(name.as_str(), &stored.spec);
        let forced = policies::need_new_tasks(&shown.task_template, &swarm.task_template);
        let mut shown = convert::to_netd(shown, nodes)?;
        // Constraints depend on the nodes, which may have changed since.
        shown.placement.constraints = placement::respell(&stored.spec.placement.constraints)?;
        spec = merge(&stored.spec, &shown, &spec)?;
        if forced {
            spec.env.insert(ServiceSpec::RESTART.into(), stored.changed.to_string());
        }
    }
    port_addresses::apply(&mut spec, stored.map(|stored| &stored.spec))?;
    host_access::follow_labels(&mut spec, stored.map(|stored| &stored.spec))?;
    field_labels::follow_labels(&mut spec, stored.map(|stored| &stored.spec))?;
    set_newer_fields(&mut spec, swarm, stored);
    prefer::follow_label(&mut spec, stored.map(|stored| &stored.spec))?;
    // Only at the creation: the name may be part of a volume's.
    if stored.is_none() && swarm.name != name.as_str() {
        spec.annotations
            .insert(ServiceSpec::SPELLING.into(), swarm.name.clone());
    }
    let health = swarm.task_template.container_spec.healthcheck.clone();
    policies::docker_health(&health.unwrap_or_default())?.store(&mut spec);
    spec_annotation::store(name.as_str(), &mut spec, swarm);
    Ok(spec)
}

fn with_known_words(mut swarm: Spec) -> Spec {
    for port in swarm.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
        doubts::replace_unknown_words(port);
    }
    swarm
}

/// Sets the fields that a service stored by release 0.2 lacks.
fn set_newer_fields(spec: &mut ServiceSpec, swarm: &Spec, stored: Option<&Service>) {
    let task = &swarm.task_template;
    spec.fields.platforms = task.placement.as_ref().map(placement::platforms).unwrap_or_default();
    let unset = |swarm: &Spec| container::unset_variables(&swarm.task_template.container_spec.env);
    // A service from release 0.2 must not lose its tasks to these fields when it is only scaled.
    let keeps_tasks = |old: &ServiceSpec| {
        let before = spec_annotation::restore_without_ranges("", old);
        !old.replaces(spec) && unset(&before) == unset(swarm) && Options::of(&before) == Options::of(swarm)
    };
    if !stored.is_some_and(|stored| keeps_tasks(&stored.spec)) {
        spec.fields.unset_env = unset(swarm);
        Options::of(swarm).store(&mut spec.fields);
    }
    let rules = |spec: &ServiceSpec| {
        (
            spec.placement.constraints.clone(),
            spec.limits.cpu_milli,
            spec.limits.memory,
        )
    };
    if stored.is_none_or(|stored| rules(&stored.spec) != rules(spec)) {
        spec.fields.swarm_placement = !json::is_default(&rules(spec));
    }
}
