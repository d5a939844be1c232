//! `POST /v1/networks/NAME/subnets`, and the checks of any new subnet that the log cannot make.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use axum::extract::{Path, State};
use cluster::{
    state::{Applied, Command, check_subnet_count},
    view,
};
use ipnet::IpNet;
use model::{
    ApiError, Code, Name, Vni,
    api::{AddSubnets, ChangeAnswer},
    fields::{ObjectPatch, Patch},
};
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use tokio::time::{Instant, timeout_at};

use crate::{
    ApiState,
    answer::{Answer, Fail, segment},
    body::Body,
    change::commit,
    condition::IfMatch,
};

/// How long a new network or subnet waits for the tasks on a removed one. It covers the default stop grace.
const MAKING_ROOM: Duration = Duration::from_secs(15);

pub(crate) async fn add(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(AddSubnets { subnets }): Body<AddSubnets>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    if subnets.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "the list of subnets is empty",
            "give a subnet such as 10.78.0.0/24",
        ));
    }
    check_subnet_count(&name, &subnets).map_err(ApiError::from)?;
    let Changed { revision, applied, .. } = commit(&c, &condition, addition(&c, &name, &subnets)).await?;
    let list = Vec::from_iter(subnets.iter().map(IpNet::to_string)).join(", ");
    let message = match applied {
        Applied::Unchanged => format!("network {name} has {list} already"),
        _ => format!("network {name} now also has {list}"),
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

async fn addition(c: &ClusterMember, name: &Name, asked: &[IpNet]) -> Result<Command, Fail> {
    let intent = c.intent();
    let Some(network) = intent.networks.get(name).filter(|_| !intent.fields.is_removed(name)) else {
        return Err(Fail::new(
            Code::NotFound,
            format!("no network {name}"),
            "netctl network ls",
        ));
    };
    let mut known: BTreeSet<IpNet> = network.subnets().collect();
    let mut added = asked.to_vec();
    added.retain(|subnet| known.insert(*subnet));
    make_room(c, name, &added, None).await?;
    check_hosts(c, &added, "give a subnet that no host uses").await?;
    // The log refuses the patch if another subnet was added since this reading.
    let old = intent.fields.network(name);
    let mut new = old.clone();
    new.further_subnets.extend(added);
    Ok(Command::SetFields {
        patch: ObjectPatch::Network(name.clone(), Patch::between(&old, &new)),
        command: None,
    })
}

/// Refuses subnets that overlap an address or a route of a host. Returns all of those.
pub(crate) async fn check_hosts(c: &ClusterMember, asked: &[IpNet], hint: &str) -> Result<BTreeSet<IpNet>, Fail> {
    let in_use = |subnet: &IpNet, why: String| {
        let error = ApiError::new(Code::Conflict, format!("subnet {subnet} {why}"), hint);
        Fail(error.because("in_use").about("subnet", *subnet))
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
pub(crate) async fn make_room(c: &ClusterMember, name: &Name, asked: &[IpNet], vni: Option<Vni>) -> Result<(), Fail> {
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
