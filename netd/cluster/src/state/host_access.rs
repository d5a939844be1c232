//! Validates a service's devices and privileges.
//!
//! [`check`] is part of the state machine. [`check_host_access`] runs before a change is proposed, and also compares
//! the service's needs with what the nodes have reported about their Docker engines.

use model::{ApiError, Code, Intent, Name, ServiceSpec, api::EngineDescription, intent::ObjectKey, spec::IpcMode};

use super::{CommandRefusal, privileged_tasks};
use crate::{
    placement::{Need, nodes_within_constraints},
    stored::RaisedLimits,
};

/// Checks the form of `host_access`, and that the cluster allows its privileges.
pub(super) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let access = &spec.host_access;
    if !access.is_empty() && spec.run().image.is_none() {
        let flag = access
            .privilege()
            .unwrap_or(if access.shm_size > 0 { "--shm-size" } else { "--ipc" });
        return Err(CommandRefusal::invalid(
            format!("{flag} needs an image: it is a setting of containers"),
            "leave it out, or give the service an image",
        ));
    }

    let max_entries = RaisedLimits::of(intent).list_entries;
    if access.devices.len().max(access.gpus.len()) > max_entries {
        let message = format!("the service has more than {max_entries} devices or requests for GPUs");
        return Err(CommandRefusal::invalid(message, "name their folder, such as /dev/dri"));
    }
    for request in &access.gpus {
        request
            .check()
            .map_err(|why| CommandRefusal::invalid(why.to_string(), "--gpus 1"))?;
        if request.count == Some(0) {
            return Err(CommandRefusal::invalid(
                "a request for GPUs has the count 0",
                "leave it out",
            ));
        }
    }

    if i64::try_from(access.shm_size).is_err() {
        let message = format!("{} bytes are too many for /dev/shm", access.shm_size);
        return Err(CommandRefusal::invalid(message, "--shm-size 1G"));
    }

    let is_ipc_sysctl = |key: &&String| !key.starts_with("net.") && *key != "kernel.domainname";
    if access.ipc == Some(IpcMode::Host)
        && let Some(key) = spec.run().sysctls.keys().find(is_ipc_sysctl)
    {
        let message = format!("with --ipc host, the sysctl {key:.80} would change the host");
        return Err(CommandRefusal::invalid(message, "leave one of them out"));
    }

    privileged_tasks::check_service(intent, name, spec)
}

/// Validates a service's devices and privileges, and refuses needs that no eligible node meets.
///
/// The state machine has no such rule, since a service stays valid when its device is unplugged.
pub fn check_host_access(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    check(intent, name, spec)?;

    let mut without_access = spec.clone();
    *without_access.host_access = Default::default();
    let mut nodes = nodes_within_constraints(intent, name, &without_access);
    if nodes.is_empty() {
        // No node matches the constraints yet, but any may get the missing label.
        nodes.extend(intent.nodes.keys().copied());
    }

    let engines = Vec::from_iter(
        nodes
            .iter()
            .filter_map(|id| EngineDescription::of(&intent.record(&ObjectKey::Node(*id)).annotations)),
    );
    let needs = Need::all_of(spec);
    let fits_somewhere = engines
        .iter()
        .any(|engine| needs.iter().all(|need| need.is_met(engine)));
    // In a new cluster, the nodes may not have described their engines yet.
    if engines.is_empty() || fits_somewhere {
        return Ok(());
    }

    let scope = if nodes.len() < intent.nodes.len() {
        " within the constraints"
    } else {
        ""
    };
    let (what, hint) = describe_unmet_needs(&needs, &engines);
    let refusal = ApiError::new(Code::Invalid, format!("no node{scope} has {what}"), hint);
    Err(refusal.because("no_device").about("service", name))
}

/// Names a need that no engine meets, or else those that no engine meets together. Also returns a hint.
fn describe_unmet_needs(needs: &[Need], engines: &[EngineDescription]) -> (String, &'static str) {
    for need in needs {
        if !engines.iter().any(|engine| need.is_met(engine)) {
            return (need.to_string(), need.hint());
        }
    }

    let scarce = needs
        .iter()
        .filter(|need| !engines.iter().all(|engine| need.is_met(engine)));
    let scarce = Vec::from_iter(scarce.map(Need::to_string)).join(" and ");
    (
        format!("{scarce} together"),
        "bring them to one node, or split the service",
    )
}
