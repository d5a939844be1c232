//! Checks a new network or subnet against the hosts' addresses and routes, which the Raft log does not hold.
//!
//! The API calls this module on the leader for clients' networks, and the HTTPS controller for the proxy's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use cluster::{
    addresses::LONGEST_WITH_POOLS,
    outside_peers::SubnetPools,
    state::{Command, check_subnet_count},
};
use ipnet::IpNet;
use model::{
    ApiError, Code, Intent, Name, NetworkSpec, Vni,
    fields::{NetworkFields, ObjectPatch, Patch},
};
use netd_deployments::guards::known_labels::Labelled;
use netd_gossip::facts;
use netd_lifecycle::ClusterMember;
use tokio::time::{Instant, timeout_at};

/// How long a new network or subnet waits for the tasks on a removed one. It covers the default stop grace.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks a new network against the hosts, and returns the command that creates it.
///
/// This may delete a removed network that is in the way; see [`clear_removed_networks`].
pub async fn prepare_creation(member: &ClusterMember, name: &Name, mut spec: NetworkSpec) -> Result<Command, ApiError> {
    let requested: Vec<IpNet> = spec.subnets().collect();
    let fields = take_fields(member, name, &mut spec)?;
    clear_removed_networks(member, name, &requested, spec.vni).await?;
    check_creation(member, name, spec, &fields, &requested).await
}

/// Like [`prepare_creation`], but changes nothing. The commands first delete the removed networks of `intent` that are
/// in the way.
pub async fn preview_creation(
    member: &ClusterMember,
    intent: &Intent,
    name: &Name,
    mut spec: NetworkSpec,
) -> Result<Vec<Command>, ApiError> {
    let requested: Vec<IpNet> = spec.subnets().collect();
    let fields = take_fields(member, name, &mut spec)?;

    let in_the_way = removed_networks_in_the_way(intent, name, &requested, spec.vni);
    let mut commands = Vec::from_iter(
        in_the_way
            .into_iter()
            .map(|name| Command::RemoveNetwork { name: name.clone() }),
    );
    commands.push(check_creation(member, name, spec, &fields, &requested).await?);
    Ok(commands)
}

/// Asks the hosts about the `requested` subnets, and returns the command that creates the network.
async fn check_creation(
    member: &ClusterMember,
    name: &Name,
    spec: NetworkSpec,
    fields: &NetworkFields,
    requested: &[IpNet],
) -> Result<Command, ApiError> {
    let hint = format!("netctl network create {name}\nit takes a free subnet");
    let avoid = check_hosts(member, requested, &hint).await?;

    let fields = ObjectPatch::Network(name.clone(), Patch::between(&NetworkFields::default(), fields));
    Ok(Command::CreateNetwork {
        name: name.clone(),
        spec,
        avoid: avoid.into_iter().collect(),
    }
    .with_fields(fields)
    .annotated(BTreeMap::new()))
}

/// Validates the options that the log stores beside a network's specification, and moves them out of `spec`.
fn take_fields(member: &ClusterMember, name: &Name, spec: &mut NetworkSpec) -> Result<NetworkFields, ApiError> {
    let mut fields = NetworkFields::default();

    fields.further_subnets = std::mem::take(&mut spec.further_subnets);
    check_subnet_count(name, &fields.further_subnets).map_err(ApiError::from)?;

    let modes = policy::labels::of_network(&spec.labels)?;
    let intent = member.intent();
    if intent.networks.contains_key(name) && !intent.fields.is_removed(name) {
        // Other routes change the modes of policy and add subnets. A repeated request must still equal the network.
        let stored = intent.fields.network(name);
        fields.policy_in = stored.policy_in;
        fields.policy_out = stored.policy_out;
        if stored.further_subnets.starts_with(&fields.further_subnets) {
            fields.further_subnets.clone_from(&stored.further_subnets);
        }
    } else {
        Labelled::Network.check(spec.labels.keys(), &BTreeMap::new())?;
        fields.policy_in = modes.policy_in;
        fields.policy_out = modes.policy_out;
    }

    fields.encrypted = std::mem::take(&mut spec.encrypted);
    if fields.encrypted {
        refuse_existing_unencrypted(&intent, name)?;
    }

    fields.docker_network = spec.docker_network.take();
    fields.ipam = std::mem::take(&mut spec.ipam);
    fields.small_subnet = spec
        .subnet
        .is_some_and(|subnet| subnet.prefix_len() > LONGEST_WITH_POOLS);
    Ok(fields)
}

/// Refuses a request for an encrypted network if an unencrypted one has that name.
///
/// The log compares only subnets and the like, and would report the network as unchanged.
fn refuse_existing_unencrypted(intent: &Intent, name: &Name) -> Result<(), ApiError> {
    let fields = intent.fields.network(name);
    if !intent.networks.contains_key(name) || fields.removed || fields.encrypted {
        return Ok(());
    }
    let message = format!("network {name} exists already, and does not require encryption");
    Err(
        ApiError::new(Code::Conflict, message, "netctl cluster update encryption=on")
            .because("exists")
            .about("network", name),
    )
}

/// Refuses subnets that overlap an address or a route of a host, with `hint` in the error.
///
/// Returns what an automatically chosen subnet must avoid: the hosts' addresses and routes, and the subnets in which
/// they talk to other machines.
pub async fn check_hosts(member: &ClusterMember, requested: &[IpNet], hint: &str) -> Result<BTreeSet<IpNet>, ApiError> {
    let in_use = |subnet: &IpNet, why: String| {
        let error = ApiError::new(Code::Conflict, format!("subnet {subnet} {why}"), hint);
        error.because("in_use").about("subnet", *subnet)
    };

    let members = member_addresses(member);
    for subnet in requested {
        if let Some((address, node)) = members.iter().find(|(address, _)| subnet.contains(*address)) {
            let why = format!("has the address {address} of node {node} in it: members would not reach that node");
            return Err(in_use(subnet, why));
        }
    }

    // Ask every live node for its routes: an overlapping network would cut that host off from the subnet.
    let hosts = member.manager()?.host_routes().await?;
    let routes = hosts.routed;
    for subnet in requested {
        if let Some((node, route)) = routes.iter().find(|(_, route)| overlaps(subnet, route)) {
            return Err(in_use(subnet, format!("overlaps {route}, which node {node} routes")));
        }
    }

    let routes = routes.into_iter().map(|(_, route)| route);
    // Offline nodes cannot be asked, but their addresses are known.
    let mut avoid: BTreeSet<IpNet> = routes.chain(members.into_keys().map(IpNet::from)).collect();

    let intent = member.intent();
    let networks = intent.networks.values().flat_map(|network| network.subnets());
    let taken = networks.chain(avoid.iter().copied()).collect();
    let mut with_peers = SubnetPools::of(&intent).subnets_to_avoid(hosts.with_peers.iter().map(IpNet::network), &taken);
    // A user's own choice stands. The peer may be a task of an earlier network there, which conntrack still remembers.
    with_peers.retain(|avoided| !requested.iter().any(|subnet| overlaps(subnet, avoided)));
    avoid.extend(with_peers);
    Ok(avoid)
}

/// Waits until no removed network holds the name, one of the `requested` subnets or the VNI.
///
/// A removed network stays in the log while its tasks stop. After a timeout it is deleted anyway, and the
/// remaining tasks lose it.
pub async fn clear_removed_networks(
    member: &ClusterMember,
    name: &Name,
    requested: &[IpNet],
    vni: Option<Vni>,
) -> Result<(), ApiError> {
    let intent = member.intent();
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    for removed in removed_networks_in_the_way(&intent, name, requested, vni) {
        let mut changes = member.intent_changes();
        if timeout_at(deadline, changes.wait_for(|intent| !intent.fields.is_removed(removed)))
            .await
            .is_err()
        {
            let manager = member.manager()?;
            let intent = intent.clone();
            let removed = removed.clone();
            // The client's request id is task-local. Spawning keeps this command from using it.
            let deleted =
                netd_support::sync::spawn(async move { manager.delete_removed_network(&intent, &removed).await });
            deleted
                .await
                .map_err(|e| ApiError::internal("deleting a removed network", e))??;
        }
    }
    Ok(())
}

/// Lists the networks that are marked as removed, and hold the name, one of the `requested` subnets or the VNI.
fn removed_networks_in_the_way<'a>(
    intent: &'a Intent,
    name: &Name,
    requested: &[IpNet],
    vni: Option<Vni>,
) -> Vec<&'a Name> {
    let mut in_the_way = Vec::new();
    for (other, network) in &intent.networks {
        let shares_subnet = network
            .subnets()
            .any(|existing| requested.iter().any(|subnet| overlaps(subnet, &existing)));
        if intent.fields.is_removed(other) && (other == name || shares_subnet || vni == Some(network.vni)) {
            in_the_way.push(other);
        }
    }
    in_the_way
}

/// Maps each member address known from the log or gossip to its node's name.
fn member_addresses(member: &ClusterMember) -> BTreeMap<IpAddr, String> {
    let facts = member.facts();
    let mut hostnames = BTreeMap::new();
    for (id, node) in &member.intent().nodes {
        if let Some(rpc) = node.rpc.as_ref().and_then(|text| text.parse::<SocketAddr>().ok()) {
            hostnames.insert(rpc.ip(), node.hostname.clone());
        }
        if let Some(row) = facts::node_row(&facts, *id) {
            hostnames.insert(row.datapath_addr, node.hostname.clone());
            hostnames.insert(row.gossip.ip(), node.hostname.clone());
        }
    }
    hostnames
}

fn overlaps(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}
