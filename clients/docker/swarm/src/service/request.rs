//! From the body of a create or update to netd's specification.

use model::{Name, ServiceSpec, api::NetworkInfo, intent::Service};
use serde_json::Value;

use super::{
    check, convert, defaults,
    merge::merge,
    placement::{self, Node},
    spec_annotation,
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
    Ok((name, spec, check::warnings(&swarm)))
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
    check::spec(swarm)?;
    let mut spec = convert::to_netd(swarm.clone(), nodes)?;
    let reserve = spec.placement.reserve;
    if stored.is_none_or(|stored| stored.spec.placement.reserve != reserve) {
        placement::check_reservation(reserve, swarm.task_template.placement.as_ref(), nodes)?;
    }
    if let Some(stored) = stored {
        if !swarm.name.eq_ignore_ascii_case(name.as_str()) {
            return Err(Error::unimplemented("renaming services is not supported"));
        }
        if (spec.mode, spec.job.is_some()) != (stored.spec.mode, stored.spec.job.is_some()) {
            return Err(Error::unimplemented("service mode change is not allowed"));
        }
        let shown = spec_annotation::restore(name.as_str(), &stored.spec);
        let forced = shown.task_template.force_update != swarm.task_template.force_update;
        let mut shown = convert::to_netd(shown, nodes)?;
        // Constraints depend on the nodes, which may have changed since.
        shown.placement.constraints = placement::respell(&stored.spec.placement.constraints)?;
        spec = merge(&stored.spec, &shown, &spec)?;
        if forced {
            spec.env.insert(ServiceSpec::RESTART.into(), stored.changed.to_string());
        }
    }
    spec_annotation::store(name.as_str(), &mut spec, swarm);
    Ok(spec)
}
