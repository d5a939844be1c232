//! Validates a request to attach a network namespace to overlay networks.
//!
//! The request is checked against the *intent*, the cluster state that the managers replicate. It yields one
//! endpoint for each network, which together form a *group*. Attaching is idempotent, so a request for an
//! existing group is accepted if it asks for the same.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use kernel::netns::{Netns, NetnsId};
use model::{ApiError, Code, EndpointId, Intent, Map, Name, NodeId, Vni, api::EndpointCreate, intent::Network};

use crate::{
    confinement,
    endpoints::{Endpoint, EndpointProcess},
};

/// How many existing names a "not found" error lists.
const MAX_LISTED_NAMES: usize = 8;

fn not_found<'a>(what: &str, existing: impl Iterator<Item = &'a Name>, hint: &str) -> ApiError {
    let existing: Vec<String> = existing.take(MAX_LISTED_NAMES).map(Name::to_string).collect();
    let existing = if existing.is_empty() {
        "there is none".to_owned()
    } else {
        format!("there are: {}", existing.join(", "))
    };
    ApiError::new(Code::NotFound, format!("no {what}; {existing}"), hint)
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
    let mut endpoints: Vec<RequestedEndpoint> = Vec::new();
    for network in [&req.network].into_iter().chain(&req.further) {
        let id = if endpoints.is_empty() {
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
        if endpoints.iter().any(|earlier| earlier.vni == vni) {
            return Err(ApiError::new(
                Code::Invalid,
                format!("the network {network} is named twice"),
                format!("--network {network} once"),
            ));
        }

        let network = network.clone();
        endpoints.push(RequestedEndpoint { id, network, vni });
    }
    Ok(endpoints)
}

/// Checks that this node may have an endpoint on the network, for the service and slot if they are given.
/// Returns the network's VNI.
pub(crate) fn check_membership(
    intent: &Intent,
    me: NodeId,
    network_name: &Name,
    service: Option<&Name>,
    slot: Option<u32>,
) -> Result<Vni, ApiError> {
    let network = find_network(intent, network_name)?;
    if let Some(name) = service {
        check_backend(intent, me, network_name, name, slot)?;
    }
    Ok(network.vni)
}

/// Checks that this node may add a backend to the service `name` on this network.
///
/// A backend with a `slot` is a task, which the managers must have placed here. One without is attached by hand.
/// The service must allow that, and the node must not be confined to its own tasks.
fn check_backend(
    intent: &Intent,
    me: NodeId,
    network_name: &Name,
    name: &Name,
    slot: Option<u32>,
) -> Result<(), ApiError> {
    let service = intent
        .services
        .get(name)
        .ok_or_else(|| not_found(&format!("service {name}"), intent.services.keys(), "netctl service ls"))?;
    if !service.networks().any(|name| name == network_name) {
        let others: Vec<String> = service.spec.networks.iter().map(|name| name.to_string()).collect();
        return Err(ApiError::new(
            Code::Conflict,
            format!(
                "service {name} is not on network {network_name} but on {}",
                others.join(", ")
            ),
            format!("name only its networks: --network {}", others.join(" --network ")),
        )
        .because("wrong_network")
        .about("service", name));
    }

    match slot {
        None if !service.spec.attachable => Err(ApiError::new(
            Code::Forbidden,
            format!("service {name} does not accept endpoints attached by hand"),
            "--service of another, or none",
        )),
        None if intent.is_confined(me) => Err(confinement::backend_refusal(intent, me, name)),
        Some(slot) if !intent.holds(name, me, slot) => Err(ApiError::new(
            Code::Conflict,
            format!("slot {slot} of service {name} is not placed on this node"),
            format!("netctl service ps {name}"),
        )
        .because("not_placed_here")
        .about("task", EndpointId::task(name, slot))),
        _ => Ok(()),
    }
}

pub(super) fn find_network<'a>(intent: &'a Intent, name: &Name) -> Result<&'a Network, ApiError> {
    intent
        .networks
        .get(name)
        .ok_or_else(|| not_found(&format!("network {name}"), intent.networks.keys(), "netctl network ls"))
}

/// The `run.dns` of the task that a request is for.
pub(super) fn dns_servers(intent: &Intent, req: &EndpointCreate) -> Option<Vec<IpAddr>> {
    let (spec, _) = intent.services.get(req.service.as_ref()?)?.template(req.slot?);
    Some(spec.run.as_ref()?.dns.clone())
}

/// Returns the interface name that the task's service sets for `network`, if any.
pub(super) fn chosen_interface(intent: &Intent, req: &EndpointCreate, network: &Name) -> Option<String> {
    let (spec, _) = intent.services.get(req.service.as_ref()?)?.template(req.slot?);
    let name = spec.network_options.get(network)?.interface()?;
    if intent.fields.network(network).docker_network.is_some() {
        // The network has a local Docker driver, whose interface gets the name instead.
        return None;
    }
    Some(name.to_owned())
}

/// Whether the request is for a task whose names follow Swarm's rules.
pub(super) fn follows_swarm(intent: &Intent, req: &EndpointCreate) -> bool {
    let service = req.service.as_ref().and_then(|name| intent.services.get(name));
    req.slot.is_some() && service.is_some_and(|service| service.spec.follows_swarm())
}

/// Identifies the process that a request names.
pub(super) fn identify_process(req: &EndpointCreate) -> Result<Option<EndpointProcess>, ApiError> {
    if !req.ephemeral {
        // Only an ephemeral endpoint, which is removed with its process, must have one. Others tolerate a
        // failure, because the id of a thread names a namespace too, but has no pidfd.
        return Ok(req.pid.and_then(|pid| EndpointProcess::identify(pid).ok().flatten()));
    }

    let Some(pid) = req.pid else {
        return Err(ApiError::new(
            Code::Invalid,
            "an ephemeral endpoint needs the pid of the process that it ends with",
            "--pid PID",
        ));
    };
    let found = EndpointProcess::identify(pid)
        .map_err(|e| ApiError::internal("the endpoint's process", kernel::explain(&e)))?;
    found
        .map(Some)
        .ok_or_else(|| ApiError::new(Code::NotFound, format!("no process {pid} runs"), "lsns -t net"))
}

fn namespace_at(path: &Path) -> Option<NetnsId> {
    Netns::open(path).ok().map(|netns| netns.id())
}

/// Fails if another endpoint uses the namespace at `path` under a different path.
///
/// The reconciler tells namespaces apart by their paths. Under two paths, endpoints would delete each
/// other's addresses.
pub(super) fn check_single_path(path: &Path, endpoints: &Map<EndpointId, Endpoint>) -> Result<(), ApiError> {
    let namespace = namespace_at(path);
    let has_other_path = |endpoint: &Endpoint| {
        namespace.is_some() && !endpoint.ended && endpoint.netns != path && namespace_at(&endpoint.netns) == namespace
    };
    let Some((id, other)) = endpoints.iter().find(|(_, endpoint)| has_other_path(endpoint)) else {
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

/// Whether `req` names the namespace and the process that `endpoint` has.
fn has_same_namespace(endpoint: &Endpoint, req: &EndpointCreate) -> bool {
    let wants_new_namespace = req.netns.is_none() && req.pid.is_none();
    if endpoint.owns_netns != wants_new_namespace {
        return false;
    }

    // An attachment, which a container runtime creates, is exempt. If its runtime names another namespace,
    // `remove_stale_attachments` has already removed it.
    if endpoint.attachment.is_none()
        && let Some(path) = &req.netns
        && namespace_at(Path::new(path)) != namespace_at(&endpoint.netns)
    {
        return false;
    }

    match (&endpoint.process, req.pid) {
        (Some(process), Some(pid)) => process.pid == pid,
        _ => true,
    }
}

/// Accepts a repeated request if it asks for exactly what `endpoint` and its `group` have.
pub(super) fn check_repeated(
    id: &EndpointId,
    endpoint: &Endpoint,
    group: &BTreeMap<EndpointId, Endpoint>,
    req: &EndpointCreate,
    wanted: &[RequestedEndpoint],
    intent: &Intent,
) -> Result<(), ApiError> {
    let primary = endpoint.primary.as_ref().unwrap_or(id);
    if endpoint.draining {
        let hint = format!("netctl endpoint undrain {primary}\nnetctl endpoint rm {primary}");
        let refusal = ApiError::new(Code::Conflict, format!("endpoint {id} is draining"), hint);
        return Err(refusal.because("draining").about("endpoint", id));
    }

    let same_task = endpoint.service == req.service && endpoint.slot == req.slot;
    let same_kind =
        endpoint.primary.is_none() && endpoint.docker == req.docker && endpoint.extras.ephemeral == req.ephemeral;
    let address = intent
        .network_by_vni(endpoint.vni)
        .map(|(_, network)| network.v4(endpoint.offset));
    let same_address = req.address.is_none() || req.address == address;
    let same_networks = group.len() == wanted.len()
        && wanted
            .iter()
            .all(|part| group.get(&part.id).is_some_and(|member| member.vni == part.vni));
    if same_task && same_kind && same_address && same_networks && has_same_namespace(endpoint, req) {
        return Ok(());
    }

    let networks: Vec<&str> = group.values().map(|endpoint| endpoint.network.as_str()).collect();
    let message = format!(
        "endpoint {id} exists already, on network {} with other settings",
        networks.join(", ")
    );
    let refusal = ApiError::new(Code::Conflict, message, format!("netctl endpoint rm {primary}"));
    Err(refusal.because("exists").about("endpoint", id))
}

/// Fails if an endpoint of `group` has lost its address, because it cannot be put back into the kernel.
pub(super) fn check_addresses_kept(
    group: &BTreeMap<EndpointId, Endpoint>,
    intent: &Intent,
    me: NodeId,
) -> Result<(), ApiError> {
    let Some((id, problem)) = group
        .iter()
        .find_map(|(id, endpoint)| Some((id, endpoint.address_problem(intent, me)?)))
    else {
        return Ok(());
    };
    let refusal = problem.of_endpoint(id).into_error(Code::Conflict);
    Err(refusal.because("wrong_state").about("endpoint", id))
}
