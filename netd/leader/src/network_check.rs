//! The checks of a new network or subnet that the log cannot make.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use cluster::{
    addresses::LONGEST_WITH_POOLS,
    state::{Command, check_subnet_count},
    view,
};
use ipnet::IpNet;
use model::{
    ApiError, Code, Intent, Name, NetworkSpec, Vni,
    fields::{NetworkFields, ObjectPatch, Patch},
};
use netd_lifecycle::ClusterMember;
use tokio::time::{Instant, timeout_at};

/// How long a new network or subnet waits for the tasks on a removed one. It covers the default stop grace.
const MAKING_ROOM: Duration = Duration::from_secs(15);

/// Checks a new network against the hosts' addresses and routes.
pub async fn creation(c: &ClusterMember, name: &Name, mut spec: NetworkSpec) -> Result<Command, ApiError> {
    let mut fields = NetworkFields::default();
    let modes = policy::labels::of_network(&spec.labels)?;
    // A repeated request must not undo a later change of the modes.
    if !c.intent().networks.contains_key(name) || c.intent().fields.is_removed(name) {
        (fields.policy_in, fields.policy_out) = (modes.policy_in, modes.policy_out);
    }
    fields.docker_network = spec.docker_network.take();
    fields.encrypted = std::mem::take(&mut spec.encrypted);
    if fields.encrypted {
        refuse_plain_namesake(&c.intent(), name)?;
    }
    let asked: Vec<IpNet> = spec.subnets().collect();
    fields.further_subnets = std::mem::take(&mut spec.further_subnets);
    check_subnet_count(name, &fields.further_subnets).map_err(ApiError::from)?;
    fields.ipam = std::mem::take(&mut spec.ipam);
    fields.small_subnet = spec
        .subnet
        .is_some_and(|subnet| subnet.prefix_len() > LONGEST_WITH_POOLS);
    let fields = ObjectPatch::Network(name.clone(), Patch::between(&NetworkFields::default(), &fields));
    make_room(c, name, &asked, spec.vni).await?;
    let hint = format!("netctl network create {name}\nit takes a free subnet");
    let avoid = check_hosts(c, &asked, &hint).await?;
    Ok(Command::CreateNetwork {
        name: name.clone(),
        spec,
        avoid: avoid.into_iter().collect(),
    }
    .with_fields(fields)
    .annotated(BTreeMap::new()))
}

/// The log compares only subnets and the like, and would call such a network unchanged.
fn refuse_plain_namesake(intent: &Intent, name: &Name) -> Result<(), ApiError> {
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

/// Refuses subnets that overlap an address or a route of a host. Returns all of those.
pub async fn check_hosts(c: &ClusterMember, asked: &[IpNet], hint: &str) -> Result<BTreeSet<IpNet>, ApiError> {
    let in_use = |subnet: &IpNet, why: String| {
        let error = ApiError::new(Code::Conflict, format!("subnet {subnet} {why}"), hint);
        error.because("in_use").about("subnet", *subnet)
    };
    let members = addresses(c);
    for subnet in asked {
        if let Some((address, node)) = members.iter().find(|(a, _)| subnet.contains(*a)) {
            let why = format!("has the address {address} of node {node} in it: members would not reach that node");
            return Err(in_use(subnet, why));
        }
    }
    // Ask every live node for its routes: an overlapping network would cut that host off from the subnet.
    let routes = c.manager()?.host_routes().await?;
    for subnet in asked {
        if let Some((node, route)) = routes.iter().find(|(_, route)| overlaps(subnet, route)) {
            return Err(in_use(subnet, format!("overlaps {route}, which node {node} routes")));
        }
    }
    let routes = routes.into_iter().map(|(_, route)| route);
    // Offline nodes cannot be asked, but their addresses are known.
    Ok(routes.chain(members.into_keys().map(IpNet::from)).collect())
}

/// Waits for the removed networks that still hold the name, a subnet or the VNI. Then their tasks lose them.
pub async fn make_room(c: &ClusterMember, name: &Name, asked: &[IpNet], vni: Option<Vni>) -> Result<(), ApiError> {
    let intent = c.intent();
    let until = Instant::now() + MAKING_ROOM;
    for (old, network) in intent.networks.iter().filter(|(old, _)| intent.fields.is_removed(old)) {
        let shares_subnet = network.subnets().any(|held| asked.iter().any(|a| overlaps(a, &held)));
        if old != name && !shares_subnet && vni != Some(network.vni) {
            continue;
        }
        let mut changes = c.intent_changes();
        if timeout_at(until, changes.wait_for(|now| !now.fields.is_removed(old)))
            .await
            .is_err()
        {
            let (m, intent, old) = (c.manager()?, intent.clone(), old.clone());
            // In a task of its own, the command does not count as this request's.
            let deleted = tokio::spawn(async move { m.delete_removed_network(&intent, &old).await });
            deleted
                .await
                .map_err(|e| ApiError::internal("deleting a removed network", e))??;
        }
    }
    Ok(())
}

/// Maps each member address known from the log or gossip to its node's name.
fn addresses(c: &ClusterMember) -> BTreeMap<IpAddr, String> {
    let facts = c.facts();
    let mut out = BTreeMap::new();
    for (id, node) in &c.intent().nodes {
        let rpc = node.rpc.as_ref().and_then(|a| a.parse::<SocketAddr>().ok());
        let row = view::node_row(&facts, *id);
        let of_row = row.into_iter().flat_map(|r| [r.datapath_addr, r.gossip.ip()]);
        let all = rpc.map(|a| a.ip()).into_iter().chain(of_row);
        out.extend(all.map(|a| (a, node.hostname.clone())));
    }
    out
}

fn overlaps(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}
