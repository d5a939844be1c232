//! Checks a floating address before the leader accepts it. A *floating address* is an IP address that one node at a
//! time holds on its Ethernet link. It must be unused there, and some node on that link must be eligible to hold it.

use std::net::IpAddr;

use cluster::floating::{self, Eligibility};
use model::{ApiError, Code, Intent, NodeId, floating::AddressSpec};
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::Manager;

impl Manager {
    /// Refuses an address that is in use, or that no node could hold.
    pub async fn check_address(&self, intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<(), ApiError> {
        let on_link = match intent.fields.cluster.addresses.get(&address) {
            Some(existing) if existing == spec => return Ok(()),
            // The cluster holds the address already, so a probe would find it taken. Gossip says who is on its link.
            Some(_) => Vec::from_iter(
                floating::address_rows(&self.node.facts(), address)
                    .iter()
                    .map(|(id, _)| *id),
            ),
            None => self.nodes_on_free_link(intent, address).await?,
        };

        let eligibility = Eligibility::new(intent, spec);
        if on_link.iter().any(|node| eligibility.may_take(*node)) {
            return Ok(());
        }

        Err(match on_link.first() {
            Some(node) => ApiError::new(
                Code::Invalid,
                format!(
                    "no node on the link of {address} may hold it, such as {}: {}",
                    describe_node(intent, *node),
                    eligibility.obstacle(*node).unwrap_or_default()
                ),
                "netctl node ls -o wide",
            ),
            None => ApiError::new(
                Code::Invalid,
                format!("{address} is on no node's link: no living node has an Ethernet device in its subnet"),
                "use a free address in the subnet of the nodes",
            ),
        })
    }

    /// Has every living node probe `address`. Returns the nodes on its link, or an error if any finds it in use.
    async fn nodes_on_free_link(&self, intent: &Intent, address: IpAddr) -> Result<Vec<NodeId>, ApiError> {
        let mut on_link = Vec::new();
        let mut owners = Vec::new();
        for (node, answer) in self.ask_all(NodeQuery::AddressFree(address)).await {
            let name = describe_node(intent, node);
            match answer {
                Ok(NodeAnswer::Free) => on_link.push(node),
                Ok(NodeAnswer::NotHere) => {}
                Ok(NodeAnswer::Taken { owner, .. }) => owners.push((owner, name)),
                Ok(NodeAnswer::Failed { why }) | Err(why) => {
                    let message = format!("{name} cannot say whether {address} is free: {why}");
                    return Err(ApiError::new(Code::Unavailable, message, "netctl node ls"));
                }
                Ok(_) => {
                    return Err(ApiError::internal(
                        "address",
                        format!("{name} sent an unexpected answer"),
                    ));
                }
            }
        }
        // A node that has the address names its device. The others only see its MAC.
        let Some((owner, name)) = owners.iter().min_by_key(|(owner, _)| owner.contains("MAC")) else {
            return Ok(on_link);
        };
        let error = ApiError::new(
            Code::Conflict,
            format!("{address} is {owner} on node {name}"),
            "use another address; if keepalived has this one, stop it on all hosts first",
        );
        Err(error.because("in_use").about("address", address))
    }
}

fn describe_node(intent: &Intent, id: NodeId) -> String {
    intent
        .nodes
        .get(&id)
        .map_or_else(|| id.to_string(), |node| format!("{} ({id})", node.hostname))
}
