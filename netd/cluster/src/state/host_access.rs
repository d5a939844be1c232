//! Validates a service's devices and privileges.

use model::{ApiError, Code, Intent, Name, ServiceSpec, api::EngineDescription, intent::ObjectKey, spec::IpcMode};

use super::{CommandRefusal, privileged_tasks};
use crate::placement::{Need, nodes_within_constraints};

/// Most devices, and most requests for GPUs.
const MAX_ENTRIES: usize = 256;

pub(super) fn check(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let access = &spec.fields.host_access;
    if !access.is_empty() && spec.run().image.is_none() {
        let flag = access
            .privilege()
            .unwrap_or(if access.shm_size > 0 { "--shm-size" } else { "--ipc" });
        return Err(CommandRefusal::invalid(
            format!("{flag} needs an image: it is a setting of containers"),
            "leave it out, or give the service an image",
        ));
    }
    if access.devices.len().max(access.gpus.len()) > MAX_ENTRIES {
        let message = format!("the service has more than {MAX_ENTRIES} devices or requests for GPUs");
        return Err(CommandRefusal::invalid(message, "name their folder, such as /dev/dri"));
    }
    for request in &access.gpus {
        request
            .check()
            .map_err(|why| CommandRefusal::invalid(why, "--gpus 1"))?;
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
    let of_ipc = |key: &&String| !key.starts_with("net.") && *key != "kernel.domainname";
    if access.ipc == Some(IpcMode::Host)
        && let Some(key) = spec.run().sysctls.keys().find(of_ipc)
    {
        let message = format!("with --ipc host, the sysctl {key:.80} would change the host");
        return Err(CommandRefusal::invalid(message, "leave one of them out"));
    }
    privileged_tasks::check_service(intent, name, spec)
}

/// Also refuses what no node has. That is no rule of the log, since a service outlasts an unplugged device.
pub fn check_host_access(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    check(intent, name, spec)?;
    let mut plain = spec.clone();
    *plain.fields.host_access = Default::default();
    let mut nodes = nodes_within_constraints(intent, name, &plain);
    if nodes.is_empty() {
        // The service may wait for a label.
        nodes.extend(intent.nodes.keys().copied());
    }
    let scope = if nodes.len() < intent.nodes.len() {
        " within the constraints"
    } else {
        ""
    };
    let engines = nodes
        .iter()
        .filter_map(|id| EngineDescription::of(&intent.record(&ObjectKey::Node(*id)).annotations));
    let (engines, needs) = (Vec::from_iter(engines), Need::all_of(spec));
    // In a new cluster the descriptions may be under way.
    if engines.is_empty()
        || engines
            .iter()
            .any(|engine| needs.iter().all(|need| need.is_met(engine)))
    {
        return Ok(());
    }
    let (what, hint) = match needs
        .iter()
        .find(|need| !engines.iter().any(|engine| need.is_met(engine)))
    {
        Some(need) => (need.to_string(), need.hint()),
        None => {
            let rare = needs
                .iter()
                .filter(|need| !engines.iter().all(|engine| need.is_met(engine)));
            let rare = Vec::from_iter(rare.map(Need::to_string)).join(" and ");
            (
                format!("{rare} together"),
                "bring them to one node, or split the service",
            )
        }
    };
    let refusal = ApiError::new(Code::Invalid, format!("no node{scope} has {what}"), hint);
    Err(refusal.because("no_device").about("service", name))
}
