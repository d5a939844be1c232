//! Validates a request to attach a namespace.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use kernel::netns::{Netns, NetnsId};
use model::{ApiError, Code, EndpointId, Intent, Map, Name, NodeId, Vni, api::EndpointCreate, intent::Network};

use crate::{
    confinement,
    endpoints::{Endpoint, EndpointProcess},
};

fn not_found(what: &str, have: Vec<String>, list: &str) -> ApiError {
    let have = if have.is_empty() {
        "there is none".to_owned()
    } else {
        format!("there are: {}", have.join(", "))
    };
    ApiError::new(Code::NotFound, format!("no {what}; {have}"), list)
}

pub(super) struct RequestedEndpoint {
    pub(super) id: EndpointId,
    pub(super) network: Name,
    pub(super) vni: Vni,
}

/// Validates a request and returns its endpoints, the primary network's first.
pub(super) fn validate(
    intent: &Intent,
    me: NodeId,
    id: &EndpointId,
    req: &EndpointCreate,
) -> Result<Vec<RequestedEndpoint>, ApiError> {
    let mut parts: Vec<RequestedEndpoint> = Vec::new();
    for network in [&req.network].into_iter().chain(&req.further) {
        let id = if parts.is_empty() {
            id.clone()
        } else {
            // The client's id may be too long to take a suffix.
            id.on(network).as_str().parse()?
        };
        let vni = check_membership(intent, me, network, req.service.as_ref(), req.slot)?;
        // The network may have appeared since the caller's wait.
        if intent.fields.awaits_encryption(network) {
            let message = format!("network {network} waits for encryption between nodes");
            return Err(ApiError::new(Code::Unavailable, message, "netctl status"));
        }
        if parts.iter().any(|p| p.vni == vni) {
            return Err(ApiError::new(
                Code::Invalid,
                format!("the network {network} is named twice"),
                format!("--network {network} once"),
            ));
        }
        let network = network.clone();
        parts.push(RequestedEndpoint { id, network, vni });
    }
    Ok(parts)
}

/// Checks that the log grants such an endpoint to this node.
pub(crate) fn check_membership(
    intent: &Intent,
    me: NodeId,
    on: &Name,
    service: Option<&Name>,
    slot: Option<u32>,
) -> Result<Vni, ApiError> {
    let network = find_network(intent, on)?;
    if let Some(name) = service {
        let service = intent.services.get(name).ok_or_else(|| {
            let have = intent.services.keys().map(|n| n.to_string()).take(8).collect();
            not_found(&format!("service {name}"), have, "netctl service ls")
        })?;
        if !service.networks().any(|n| n == on) {
            let others: Vec<String> = service.spec.networks.iter().map(|n| n.to_string()).collect();
            return Err(ApiError::new(
                Code::Conflict,
                format!("service {name} is not on network {on} but on {}", others.join(", ")),
                format!("name only its networks: --network {}", others.join(" --network ")),
            )
            .because("wrong_network")
            .about("service", name));
        }
        match slot {
            None if !service.spec.attachable => {
                return Err(ApiError::new(
                    Code::Forbidden,
                    format!("service {name} does not accept endpoints attached by hand"),
                    "--service of another, or none",
                ));
            }
            None if intent.is_confined(me) => return Err(confinement::backend_refusal(intent, me, name)),
            Some(slot) if !intent.holds(name, me, slot) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("slot {slot} of service {name} is not placed on this node"),
                    format!("netctl service ps {name}"),
                )
                .because("not_placed_here")
                .about("task", EndpointId::task(name, slot)));
            }
            _ => {}
        }
    }
    Ok(network.vni)
}

pub(super) fn find_network<'a>(intent: &'a Intent, name: &Name) -> Result<&'a Network, ApiError> {
    intent.networks.get(name).ok_or_else(|| {
        let have = intent.networks.keys().map(|n| n.to_string()).take(8).collect();
        not_found(&format!("network {name}"), have, "netctl network ls")
    })
}

/// The `run.dns` of the task that a request is for.
pub(super) fn dns_servers(intent: &Intent, req: &EndpointCreate) -> Option<Vec<IpAddr>> {
    let (spec, _) = intent.services.get(req.service.as_ref()?)?.template(req.slot?);
    Some(spec.run.as_ref()?.dns.clone())
}

/// The name that the task's service has chosen for its interface. With a local driver, Docker's interface gets it.
pub(super) fn chosen_interface(intent: &Intent, req: &EndpointCreate, network: &Name) -> Option<String> {
    let (spec, _) = intent.services.get(req.service.as_ref()?)?.template(req.slot?);
    let name = spec.fields.network_options.get(network)?.interface()?;
    intent
        .fields
        .network(network)
        .docker_network
        .is_none()
        .then(|| name.to_owned())
}

/// Whether the request is for a task whose names follow Swarm's rules.
pub(super) fn follows_swarm(intent: &Intent, req: &EndpointCreate) -> bool {
    let service = req.service.as_ref().and_then(|name| intent.services.get(name));
    req.slot.is_some() && service.is_some_and(|service| service.spec.follows_swarm())
}

/// Identifies the process that a request names.
pub(super) fn identify_process(req: &EndpointCreate) -> Result<Option<EndpointProcess>, ApiError> {
    if !req.ephemeral {
        // The id of a thread names a namespace too, but has no pidfd.
        return Ok(req.pid.and_then(|pid| EndpointProcess::identify(pid).ok().flatten()));
    }
    let Some(pid) = req.pid else {
        return Err(ApiError::new(
            Code::Invalid,
            "an ephemeral endpoint needs the pid of the process that it ends with",
            "--pid PID",
        ));
    };
    let found = EndpointProcess::identify(pid).map_err(|e| ApiError::internal("the endpoint's process", e))?;
    found
        .map(Some)
        .ok_or_else(|| ApiError::new(Code::NotFound, format!("no process {pid} runs"), "lsns -t net"))
}

fn namespace_at(path: &Path) -> Option<NetnsId> {
    Netns::open(path).ok().map(|netns| netns.id())
}

/// The reconciler tells namespaces apart by their paths. Under two paths, endpoints would delete each other's addresses.
pub(super) fn check_single_path(path: &Path, endpoints: &Map<EndpointId, Endpoint>) -> Result<(), ApiError> {
    let namespace = namespace_at(path);
    let has_other_path =
        |e: &Endpoint| namespace.is_some() && !e.ended && e.netns != path && namespace_at(&e.netns) == namespace;
    let Some((id, other)) = endpoints.iter().find(|(_, e)| has_other_path(e)) else {
        return Ok(());
    };
    let message = format!(
        "{} is the namespace of endpoint {id}, which has it under another path",
        path.display()
    );
    Err(
        ApiError::new(Code::Conflict, message, format!("--netns {}", other.netns.display()))
            .because("exists")
            .about("endpoint", id),
    )
}

/// Accepts a request for the existing endpoint `e`, whose group is `known`, if it asks for the same.
pub(super) fn check_repeated(
    (id, e): (&EndpointId, &Endpoint),
    known: &BTreeMap<EndpointId, Endpoint>,
    req: &EndpointCreate,
    wanted: &[RequestedEndpoint],
    intent: &Intent,
) -> Result<(), ApiError> {
    let primary = e.primary.as_ref().unwrap_or(id);
    if e.draining {
        let hint = format!("netctl endpoint undrain {primary}\nnetctl endpoint rm {primary}");
        let refusal = ApiError::new(Code::Conflict, format!("endpoint {id} is draining"), hint);
        return Err(refusal.because("draining").about("endpoint", id));
    }
    let address = intent.network_by_vni(e.vni).map(|(_, n)| n.v4(e.offset));
    let same = e.primary.is_none()
        && e.service == req.service
        && e.slot == req.slot
        && e.docker == req.docker
        && (req.address.is_none() || req.address == address)
        && e.owns_netns == (req.netns.is_none() && req.pid.is_none())
        && (e.attachment.is_some()
            || req
                .netns
                .as_ref()
                .is_none_or(|path| namespace_at(Path::new(path)) == namespace_at(&e.netns)))
        && e.extras.ephemeral == req.ephemeral
        && e.process
            .as_ref()
            .zip(req.pid)
            .is_none_or(|(watched, pid)| watched.pid == pid)
        && known.len() == wanted.len()
        && wanted.iter().all(|w| known.get(&w.id).is_some_and(|e| e.vni == w.vni));
    if same {
        return Ok(());
    }
    let networks: Vec<&str> = known.values().map(|e| e.network.as_str()).collect();
    let message = format!(
        "endpoint {id} exists already, on network {} with other settings",
        networks.join(", ")
    );
    let refusal = ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {primary}"));
    Err(refusal.because("exists").about("endpoint", id))
}

/// Refuses a repeated request for endpoints that the kernel will not get again.
pub(super) fn check_addresses_kept(
    known: &BTreeMap<EndpointId, Endpoint>,
    intent: &Intent,
    me: NodeId,
) -> Result<(), ApiError> {
    let Some((id, problem)) = known
        .iter()
        .find_map(|(id, e)| Some((id, e.address_problem(intent, me)?)))
    else {
        return Ok(());
    };
    let refusal = ApiError::new(
        Code::Conflict,
        format!("endpoint {id}: {}", problem.message),
        problem.hint,
    );
    Err(refusal.because("wrong_state").about("endpoint", id))
}
