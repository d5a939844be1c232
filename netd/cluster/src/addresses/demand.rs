//! Derives and validates the addresses that a service's specification asks for.
//!
//! A service may choose its VIP (`--vip`), list addresses for its tasks (`--ip ADDRESS`), or let each slot keep the
//! address that it first got (`--ip keep`). Within a network, an address is named by its offset.

use std::{collections::BTreeSet, net::IpAddr};

use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    https::has_routes,
    intent::Rollout,
    ledger::Owner,
    limits::MAX_FIXED_ADDRESSES,
    spec::{EndpointMode, Mode, Order},
};

use super::space::AddressSpace;
use crate::stored::Rules;

/// A VIP's offset must be below this, because with IPVS it is part of a firewall mark (`VIP_MARKS` in `mesh`).
const VIP_OFFSET_LIMIT: u32 = 1 << 23;

/// An address that must be free before a command can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    At(u32),
    Any,
}

/// How a slot gets its address on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotRule {
    /// Any address of the slot's node.
    Dynamic,
    /// An address that netd chooses once, and that follows the slot to other nodes.
    Keep,
    /// One of these offsets.
    Listed(Vec<u32>),
}

impl SlotRule {
    /// Returns the rule for a slot, or `None` unless the slot may run on this node and this network.
    pub fn on(intent: &Intent, space: &AddressSpace<'_>, node: NodeId, service: &Name, slot: u32) -> Option<SlotRule> {
        let stored = intent.services.get(service)?;
        if !intent.holds(service, node, slot) || !stored.networks().any(|name| name == space.name) {
            return None;
        }
        let (spec, _generation) = stored.template(slot);
        Some(SlotRule::of(space, spec))
    }

    fn of(space: &AddressSpace<'_>, spec: &ServiceSpec) -> SlotRule {
        let listed = unique_offsets(space, &spec.fixed_ips);
        if !listed.is_empty() {
            SlotRule::Listed(listed)
        } else if spec.keep_ips && spec.networks.contains(space.name) {
            SlotRule::Keep
        } else {
            SlotRule::Dynamic
        }
    }

    /// Whether the slot may use an address that it owns.
    pub(super) fn allows(&self, offset: u32, owner: &Owner) -> bool {
        match (self, owner) {
            (SlotRule::Dynamic, _) | (SlotRule::Keep, Owner::Fixed(..)) => true,
            (SlotRule::Listed(listed), Owner::Fixed(..)) => listed.contains(&offset),
            _ => false,
        }
    }
}

/// What a service needs on one network. The default is nothing.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    pub vip: Option<Need>,
    /// The offsets that the service lists for its tasks.
    pub listed: BTreeSet<u32>,
    /// Whether some slots follow [`SlotRule::Keep`].
    pub keep: bool,
}

impl Demand {
    /// Computes the demand of the service `name` with `spec`, and of the older tasks that `rollout` has not replaced yet.
    pub(crate) fn of(
        intent: &Intent,
        space: &AddressSpace<'_>,
        name: &Name,
        spec: &ServiceSpec,
        rollout: Option<&Rollout>,
    ) -> Demand {
        let mut demand = Demand::default();
        let pending = rollout.into_iter().flat_map(|rollout| &rollout.pending);
        let templates = pending.map(|pending| &*pending.spec).chain([spec]);

        for template in templates.filter(|template| template.networks.contains(space.name)) {
            // A VIP belongs to the service, not to a task. So the newest specification decides it, even on a network
            // that only older tasks still use.
            if needs_vips(intent, name, spec) {
                demand.vip = Some(
                    unique_offsets(space, &spec.fixed_vips)
                        .pop()
                        .map_or(Need::Any, Need::At),
                );
            }
            match SlotRule::of(space, template) {
                SlotRule::Dynamic => {}
                SlotRule::Keep => demand.keep = true,
                SlotRule::Listed(listed) => demand.listed.extend(listed),
            }
        }
        demand
    }

    /// Whether the demand names or pins addresses, which only a network with a ledger can record.
    pub(crate) fn needs_ledger(&self) -> bool {
        self.keep || !self.listed.is_empty() || matches!(self.vip, Some(Need::At(_)))
    }
}

/// Converts those `addresses` that lie in the network to offsets, in the same order. An IPv4 address and its IPv6
/// counterpart give one offset.
fn unique_offsets<'a>(space: &AddressSpace<'_>, addresses: impl IntoIterator<Item = &'a IpAddr>) -> Vec<u32> {
    let mut seen = BTreeSet::new();
    let all = addresses
        .into_iter()
        .filter_map(|address| space.network.offset_of(*address));
    all.filter(|offset| seen.insert(*offset)).collect()
}

fn refuse(message: impl Into<String>, hint: impl Into<String>) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Checks a service's fixed addresses, apart from whether they are free.
pub(crate) fn check_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if spec.has_fixed_ips() {
        check_tasks(name, spec)?;
    } else if spec.fixed_vips.is_empty() {
        return Ok(());
    }

    if spec.fixed_ips.len().max(spec.fixed_vips.len()) > MAX_FIXED_ADDRESSES {
        return refuse(
            format!("{name} lists more than {MAX_FIXED_ADDRESSES} addresses"),
            "--ip keep",
        );
    }
    if !spec.fixed_vips.is_empty() && spec.endpoint_mode == EndpointMode::Dnsrr {
        return refuse(
            format!("{name} has the endpoint mode dnsrr, and so no VIP"),
            "--vip auto, or --endpoint-mode vip",
        );
    }

    let networks = spec
        .networks
        .iter()
        .filter_map(|name| intent.networks.get_key_value(name));
    let spaces: Vec<_> = networks
        .map(|(name, network)| AddressSpace::new(intent, name, network))
        .collect();

    let mut seen = BTreeSet::new();
    for address in spec.fixed_vips.iter().chain(&spec.fixed_ips) {
        let Some(space) = spaces.iter().find(|space| space.contains(*address)) else {
            return refuse_outside_networks(intent, name, &spaces, *address);
        };
        space.fixed_offset(*address)?;
        if !seen.insert(address) {
            return refuse(format!("{name} lists {address} twice"), "give each address once");
        }
    }

    spaces.iter().try_for_each(|space| check_counts(space, name, spec))
}

/// Checks that the service's tasks can have fixed addresses.
fn check_tasks(name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if spec.mode == Mode::Global || !spec.has_tasks() || spec.run().host_network {
        let message =
            format!("only replicated tasks outside the host's network have fixed addresses, and {name} has none");
        return refuse(message, "use --vip for the service's own address, or --ip auto");
    }

    for (flag, order) in [
        ("--update-order", spec.update.order),
        ("--rollback-order", spec.rollback.order),
        ("--move-order", spec.policies().move_order),
    ] {
        if order == Order::StartFirst {
            let message = format!("a task of {name} cannot start first: the old one still has its fixed address");
            return refuse(message, format!("{flag} stop-first"));
        }
    }
    Ok(())
}

fn refuse_outside_networks(
    intent: &Intent,
    name: &Name,
    spaces: &[AddressSpace<'_>],
    address: IpAddr,
) -> Result<(), ApiError> {
    let node = intent.nodes.values().find(|node| node.machine.address == Some(address));
    let of_node = node.map_or(String::new(), |node| {
        format!("the address of the node {}, and ", node.hostname)
    });
    let networks: Vec<String> = spaces.iter().map(ToString::to_string).collect();
    refuse(
        format!(
            "{address} is {of_node}outside the networks of {name}: {}",
            networks.join(", ")
        ),
        "choose an address in one of these subnets, or add its network to the service",
    )
}

/// Checks that the service has at most one VIP on this network, in range, and enough addresses for its replicas.
fn check_counts(space: &AddressSpace<'_>, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let vips = unique_offsets(space, &spec.fixed_vips);
    if vips.len() > 1 {
        return refuse(
            format!("{name} has {} VIPs on the network {space}", vips.len()),
            "give one for each network; its IPv6 address follows from the IPv4 one",
        );
    }
    if vips.iter().any(|offset| *offset >= VIP_OFFSET_LIMIT) {
        let end = space.network.v4(VIP_OFFSET_LIMIT);
        return refuse(
            format!("VIPs of the network {space} must lie below {end}"),
            "choose a lower address",
        );
    }

    let count = match SlotRule::of(space, spec) {
        SlotRule::Dynamic => return Ok(()),
        SlotRule::Keep => space.capacity(),
        SlotRule::Listed(listed) => listed.len() as u32,
    };
    if spec.replicas > count {
        return refuse(
            format!(
                "{name} would have {} replicas, but only {count} addresses on the network {space}",
                spec.replicas
            ),
            format!("--replicas {count}, or give more addresses with --ip"),
        );
    }
    Ok(())
}

/// Whether the service `name` gets VIPs with the specification `spec`.
///
/// A service in the endpoint mode dnsrr gets them with its first route, for the proxy alone. It keeps them after its
/// last route, because the proxy's open connections still use them.
pub(crate) fn needs_vips(intent: &Intent, name: &Name, spec: &ServiceSpec) -> bool {
    if spec.endpoint_mode != EndpointMode::Dnsrr {
        return true;
    }
    if !Rules::of(intent).gives_vips_for_routes {
        return false;
    }

    let was_routed = intent.services.get(name).is_some_and(|stored| {
        let has_vips_for_proxy = stored.spec.endpoint_mode == EndpointMode::Dnsrr && !stored.vips.is_empty();
        has_vips_for_proxy || has_routes(&stored.spec)
    });
    has_routes(spec) || was_routed
}
