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

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
    },
    pipeline::condition::IfMatch,
};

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
    clear_removed_networks(c, name, &added, None).await?;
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
