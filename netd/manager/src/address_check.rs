//! Checks a floating address before the leader accepts it. A *floating address* is an IP address that one node at a
//! time holds on its Ethernet link. It must be unused there, and some node on that link must be eligible to hold it.
//! Also checks the address in a service's `--egress`, which must be floating or belong to one node.

use std::net::IpAddr;

use cluster::{
    floating::{self, Eligibility},
    view::overlay_containing,
};
use model::{ApiError, Code, Intent, NodeId, floating::AddressSpec};
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::Manager;

/// One node's report that an address is in use.
struct Conflict {
    reporter: String,
    /// What uses the address, such as `an address of eth0`.
    owner: String,
    /// Whether another machine holds the address, so that the reporter knows only its MAC.
    by_neighbour: bool,
}

impl Manager {
    /// Refuses an address that is in use, or that no node could hold.
    pub async fn check_address(&self, intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<(), ApiError> {
        let on_link = match intent.fields.cluster.addresses.get(&address) {
            // The request changes nothing.
            Some(existing) if existing == spec => return Ok(()),
            // The cluster holds the address already, so a probe would find it taken. Gossip says who is on its link.
            Some(_) => Vec::from_iter(
                floating::address_rows(&self.node.facts(), address)
                    .iter()
                    .map(|(id, _)| *id),
            ),
            None => self.probe_address(intent, address).await?,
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
                "use a free address in the subnet of the nodes, or in a cloud name a job with --moved-by",
            ),
        })
    }

    /// Refuses an address for a job to move, if no node could hold it, or if it is new and a node has it already.
    ///
    /// Answers on the link do not count, because a provider's router may answer for every address.
    pub async fn check_moved_address(
        &self,
        intent: &Intent,
        address: IpAddr,
        spec: &AddressSpec,
    ) -> Result<(), ApiError> {
        self.check_uplinks(intent, address, spec).await?;
        if intent.fields.cluster.addresses.contains_key(&address) {
            return Ok(());
        }
        for (node, answer) in self.ask_all(NodeQuery::AddressFree(address)).await {
            let Ok(NodeAnswer::Taken {
                owner, by_neighbour, ..
            }) = answer
            else {
                continue;
            };
            let hint = match by_neighbour {
                Some(true) => continue,
                Some(false) => "remove it from that host's network configuration; netd adds it to the holder",
                None => "use the address that your provider has given you",
            };
            let message = format!("{address} is {owner} on node {}", describe_node(intent, node));
            let error = ApiError::new(Code::Conflict, message, hint);
            return Err(error.because("in_use").about("address", address));
        }
        Ok(())
    }

    /// Refuses if every node that may hold `address` lacks a device for it, such as one with IPv6.
    ///
    /// A node that cannot be asked may have one.
    async fn check_uplinks(&self, intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<(), ApiError> {
        let eligibility = Eligibility::new(intent, spec);
        for &node in intent.nodes.keys().filter(|node| eligibility.may_take(**node)) {
            let answer = self.ask_while_living(node, NodeQuery::HasUplink(address)).await;
            if !matches!(answer, Some((_, Ok(NodeAnswer::NotHere)))) {
                return Ok(());
            }
        }

        let (family, flag) = if address.is_ipv4() {
            ("IPv4", "-4")
        } else {
            ("IPv6", "-6")
        };
        Err(ApiError::new(
            Code::Invalid,
            format!(
                "no node may hold {address}: none within the constraints has an {family} address and a default route"
            ),
            format!("set up {family} on the hosts, and check it with: ip {flag} route get {address}"),
        ))
    }

    /// Refuses an egress address that is neither floating nor an address of exactly one living node.
    pub async fn check_egress_address(&self, intent: &Intent, address: IpAddr) -> Result<(), ApiError> {
        // The state machine has better words for an address that no node may have.
        let is_unfit = !cluster::view::is_routable_unicast(address) || overlay_containing(intent, address).is_some();
        if is_unfit || intent.fields.cluster.addresses.contains_key(&address) {
            return Ok(());
        }

        let mut owners = Vec::new();
        let mut silent = None;
        for (node, answer) in self.ask_all(NodeQuery::AddressFree(address)).await {
            match answer {
                Ok(NodeAnswer::Taken {
                    by_neighbour: Some(false),
                    ..
                }) => owners.push(describe_node(intent, node)),
                Err(why) => silent = Some((describe_node(intent, node), why)),
                Ok(_) => {}
            }
        }

        match (&owners[..], silent) {
            ([_], _) => Ok(()),
            ([], Some((name, why))) => Err(ApiError::new(
                Code::Unavailable,
                format!("{name} cannot say whether it has the address {address}: {why}"),
                "netctl node ls",
            )),
            ([], None) => Err(ApiError::new(
                Code::Invalid,
                format!("no node has the address {address}: it is neither floating nor an address of a living node"),
                format!("start netd on the node that has it, or make it floating: netctl address add {address}"),
            )),
            ([first, second, ..], _) => Err(ApiError::new(
                Code::Invalid,
                format!("{address} cannot be an egress address, because both {first} and {second} have it"),
                "use a floating address, or one that only one node has",
            )),
        }
    }

    /// Has every living node probe `address`, and returns the nodes on its link.
    ///
    /// Fails if any node finds the address in use, or cannot say.
    async fn probe_address(&self, intent: &Intent, address: IpAddr) -> Result<Vec<NodeId>, ApiError> {
        let mut on_link = Vec::new();
        let mut conflicts = Vec::new();
        for (node, answer) in self.ask_all(NodeQuery::AddressFree(address)).await {
            let name = describe_node(intent, node);
            match answer {
                Ok(NodeAnswer::Free) => on_link.push(node),
                Ok(NodeAnswer::NotHere) => {}
                Ok(NodeAnswer::Taken {
                    owner, by_neighbour, ..
                }) => conflicts.push(Conflict {
                    reporter: name,
                    by_neighbour: by_neighbour == Some(true),
                    owner,
                }),
                Err(why) => {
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

        // If a node has the address itself, its neighbours report a conflict too. Prefer that node's own report,
        // which names the device.
        let first_hand = conflicts.iter().find(|conflict| !conflict.by_neighbour);
        let Some(Conflict { reporter, owner, .. }) = first_hand.or(conflicts.first()) else {
            return Ok(on_link);
        };
        let error = ApiError::new(
            Code::Conflict,
            format!("{address} is {owner} on node {reporter}"),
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
