//! Names for HTTPS in a plan. Like ports, they may pass from one service to another within a deployment.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Name, Proto, ServiceSpec,
    api::ServiceInfo,
    https::{self, PROXY},
    spec::PortList,
};

use crate::Run;

/// Fills in the routes that netd will make of the labels.
pub(super) fn read(spec: &mut ServiceSpec, stored: Option<&ServiceInfo>) -> Run {
    let none = ServiceSpec::default();
    let had = stored.map_or(&none, |info| &info.service.spec);
    if https::has_dormant_labels(spec, had) {
        // They must not block the deployment, so netd alone decides whether they take effect.
        return Ok(());
    }
    https::follow_labels(spec, had)
}

/// A published port that the proxy needs.
fn port_of_proxy(spec: &ServiceSpec) -> Option<u16> {
    let ports = PortList::of(spec);
    [80, 443].into_iter().find(|port| {
        ports
            .places()
            .any(|place| place.proto == Proto::Tcp && (place.first..=place.last).contains(port))
    })
}

/// Whether another service, as `holder`, stands in the way of these names.
pub(super) fn waits_for(taker: &ServiceSpec, holder: &ServiceSpec) -> bool {
    taker
        .fields
        .https
        .keys()
        .any(|name| holder.fields.https.contains_key(name) || port_of_proxy(holder).is_some())
}

/// The leader would judge such names by the cluster before the deployment. [`check`] judges them instead.
pub(super) fn leave_out_moving(name: &Name, spec: &mut ServiceSpec, all: &[ServiceInfo]) {
    let mut routed = spec.clone();
    // The leader names a faulty label.
    routed.fields.https.extend(https::labelled(spec).unwrap_or_default());
    let mut others = all
        .iter()
        .filter(|info| info.name != *name && info.name.as_str() != PROXY);
    if others.any(|info| waits_for(&routed, &info.service.spec)) {
        let is_other = |key: &String, _: &mut String| !key.to_ascii_lowercase().starts_with(https::LABEL);
        spec.labels.retain(is_other);
        spec.run_mut().container_labels.retain(is_other);
        spec.fields.https.clear();
    }
}

/// Takes all services as they will be, those of the plan last.
pub(super) fn check(all: &[(&Name, &ServiceSpec)]) -> Run {
    let has_proxy = all.iter().any(|(service, _)| service.as_str() == PROXY);
    let mut holders = BTreeMap::new();
    for (service, spec) in all {
        if let Some(port) = port_of_proxy(spec).filter(|_| !has_proxy) {
            let message = format!("HTTPS needs port {port}, which the service {service} publishes");
            return Err(ApiError::new(Code::Conflict, message, "take that port from it"));
        }
        for name in spec.fields.https.keys() {
            if let Some(holder) = holders.insert(name, service) {
                let message = format!("service {service}: https://{name} leads to the service {holder}");
                return Err(ApiError::new(
                    Code::Conflict,
                    message,
                    "take the name from one of them, or add --prune if you have renamed it",
                ));
            }
        }
    }
    Ok(())
}
