//! `POST /v1/networks/NAME/subnets`: adds subnets to a network, after checking them against the hosts.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use cluster::state::{Applied, Command, check_subnet_count};
use ipnet::IpNet;
use model::{
    ApiError, Code, Name,
    api::{AddSubnets, ChangeAnswer},
    fields::{ObjectPatch, Patch},
};
use netd_leader::network_check::{check_hosts, clear_removed_networks};
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;

use super::networks::find_network;
use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
    pipeline::condition::IfMatch,
};

/// Adds the subnets that the network does not have yet.
pub(crate) async fn add(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(AddSubnets { subnets }): Body<AddSubnets>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    if subnets.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "the list of subnets is empty",
            "give a subnet such as 10.78.0.0/24",
        ));
    }
    check_subnet_count(&name, &subnets).map_err(ApiError::from)?;

    let Changed { revision, applied, .. } =
        commit(&member, &condition, prepare_addition(&member, &name, &subnets)).await?;
    let list = Vec::from_iter(subnets.iter().map(IpNet::to_string)).join(", ");
    let message = match applied {
        Applied::Unchanged => format!("network {name} has {list} already"),
        _ => format!("network {name} now also has {list}"),
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Checks that no host uses the new subnets, and returns the command that adds them.
async fn prepare_addition(member: &ClusterMember, name: &Name, requested: &[IpNet]) -> Result<Command, Fail> {
    let intent = member.intent();
    let network = find_network(&intent, name)?;

    let mut known: BTreeSet<IpNet> = network.subnets().collect();
    let mut added = requested.to_vec();
    added.retain(|subnet| known.insert(*subnet));
    clear_removed_networks(member, name, &added, None).await?;
    check_hosts(member, &added, "give a subnet that no host uses").await?;

    // The log refuses the patch if another subnet was added since this reading.
    let old = intent.fields.network(name);
    let mut new = old.clone();
    new.further_subnets.extend(added);
    Ok(Command::SetFields {
        patch: ObjectPatch::Network(name.clone(), Patch::between(&old, &new)),
        command: None,
    })
}
