//! Builds the errors that users see when an address cannot be allocated.
//!
//! Callers name an address by its offset in the network. The messages show its IPv4 form, and say who holds it.

use model::{ApiError, Code, Intent, Name, NodeId, Vni, ledger::Owner};

use super::space::AddressSpace;

// Values of `ApiError::reason`. They are part of the API.
pub(super) const REASON_IN_USE: &str = "in_use";
const REASON_EXHAUSTED: &str = "exhausted";

/// Whether a request was refused because its address is taken.
pub(crate) fn is_in_use(refusal: &ApiError) -> bool {
    refusal.reason == REASON_IN_USE
}

/// Whether a request was refused because the network has no free address.
pub(crate) fn is_exhausted(refusal: &ApiError) -> bool {
    refusal.reason == REASON_EXHAUSTED
}

/// The command that adds a subnet to a full network, for use as a hint.
pub fn grow_hint(network: &Name) -> String {
    format!("netctl network update {network} --subnet-add CIDR")
}

/// The node's hostname, or its id if the node is unknown.
pub(super) fn hostname(intent: &Intent, node: NodeId) -> String {
    intent
        .nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |node| node.hostname.clone())
}

/// Describes who holds an address, such as `the task db.1 on n2`. Returns `None` if the network's ledger of single
/// addresses names no holder.
pub fn describe_holder(intent: &Intent, vni: Vni, offset: u32) -> Option<String> {
    let grant = intent.grant(vni, offset).filter(|grant| !grant.is_quarantined())?;
    let owner = describe_owner(&grant.owner);
    Some(match grant.node {
        Some(node) => format!("{owner} on {}", hostname(intent, node)),
        None => owner,
    })
}

/// Describes an owner, such as `the task db.1`.
pub(super) fn describe_owner(owner: &Owner) -> String {
    match owner {
        Owner::Vip(service) => format!("the service {service} as its VIP"),
        Owner::Fixed(service, None) => format!("the service {service}"),
        Owner::Fixed(service, Some(slot)) | Owner::Task(service, slot) => format!("the task {service}.{slot}"),
        Owner::Endpoint => "an endpoint".to_owned(),
        Owner::Quarantine(_) => "nobody".to_owned(),
    }
}

/// The error for an address that belongs to `holder`.
pub fn address_in_use(space: &AddressSpace<'_>, offset: u32, holder: &str) -> ApiError {
    let address = space.network.v4(offset);
    let message = format!("{address} in the network {} belongs to {holder}", space.name);
    let error = ApiError::new(Code::Conflict, message, "choose another address, or remove its holder");
    error.because(REASON_IN_USE).about("address", address)
}

/// The error for an address in a block that `node` still holds.
pub(super) fn address_in_block(intent: &Intent, space: &AddressSpace<'_>, offset: u32, node: NodeId) -> ApiError {
    let holder = format!("a block of {}, which has not given it up", hostname(intent, node));
    let mut error = address_in_use(space, offset, &holder);
    error.hint = "try again when that node is ready, or choose another address\nnetctl node ls".to_owned();
    error
}

/// The error for a released address that the policy of `node`, whose netd is stopped, may still trust.
pub fn address_still_trusted(intent: &Intent, space: &AddressSpace<'_>, offset: u32, node: NodeId) -> ApiError {
    let host = hostname(intent, node);
    let address = space.network.v4(offset);
    let message = format!(
        "{address} in the network {} is withheld: policy on {host}, where netd has stopped, may still take it for its \
         last holder",
        space.name
    );
    let hint = format!("start netd on {host}, or choose another address");
    ApiError::new(Code::Conflict, message, hint)
        .because(REASON_IN_USE)
        .about("address", address)
}

/// The error for a network without a free address. The counts explain why it is full if few addresses are in use.
pub(super) fn network_full(space: &AddressSpace<'_>, quarantined: usize, blocks: usize) -> ApiError {
    let mut message = format!(
        "the network {space} is full: all {} addresses are taken",
        space.capacity()
    );
    if blocks > 0 {
        message += &format!("; nodes hold {blocks} blocks of them");
    }
    if quarantined > 0 {
        message += &format!("; {quarantined} are in quarantine until all nodes have applied their removal");
    }

    let error = ApiError::new(Code::Conflict, message, grow_hint(space.name));
    error.because(REASON_EXHAUSTED).about("network", space.name)
}
