//! The nodes that `netctl doctor` examines, and two checks on them: whether each node's netd responds, and
//! whether two nodes claim one address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{
    ApiError, Code, NodeId, NodeRow,
    api::{Finding, NodeHealth},
    reasons::{ErrorReason, is_manager_unreachable, problem_lines},
};
use serde::{Deserialize, Serialize};

use crate::check::Check;

pub type Members = BTreeMap<NodeId, Member>;

/// What the examining node knows about one node.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub manager: bool,
    pub behind_nat: bool,
    pub health: NodeHealth,
    /// The addresses and ports that the node advertises by gossip, if they are known.
    pub row: Option<NodeRow>,
    /// The node's response to this examination, or why it gave none.
    pub answer: Result<HostNetwork, ApiError>,
}

/// A node's own account of its network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HostNetwork {
    pub addresses: BTreeSet<IpAddr>,
    /// Whether the node advertises an address that its host no longer has.
    #[serde(default)]
    pub lost_address: bool,
    /// The device with the tunnel's address.
    pub device: String,
    pub device_mtu: u32,
    /// The largest tunnel packet that the node sends, in bytes with the outer IP header.
    pub largest_packet: u16,
}

impl Member {
    /// Marks `finding` as being about this node.
    pub fn assign(&self, finding: Finding) -> Finding {
        Finding {
            node: self.name.clone(),
            node_id: Some(self.id),
            ..finding
        }
    }

    pub fn has_lost_address(&self) -> bool {
        self.answer.as_ref().is_ok_and(|host| host.lost_address)
    }

    fn advertised_addresses(&self) -> BTreeSet<IpAddr> {
        self.row
            .iter()
            .flat_map(|row| [row.datapath_addr, row.gossip.ip()])
            .collect()
    }

    /// Reports whether the node's netd responded, and the likely cause if not.
    ///
    /// `contested` says that another node has its address, which explains any silence.
    pub fn check_presence(&self, contested: bool) -> Finding {
        self.assign(match &self.answer {
            Ok(_) => Check::NETD.ok("netd answers"),
            Err(error) => self.diagnose_silence(error, contested),
        })
    }

    /// Finds the likeliest cause of `error`, with which the request to this node has failed.
    fn diagnose_silence(&self, error: &ApiError, contested: bool) -> Finding {
        let name = &self.name;
        // The message may quote another node's error, with a hint that is meant for that host.
        let why = &problem_lines::decode_line(&error.message).message;
        if contested {
            return Check::NETD.skipped(format!("another node has the address of {name}: {why}"), "");
        }

        // The request failed at a manager on the way to this worker, which says nothing about the worker.
        let relay_failed = is_manager_unreachable(error) && !self.manager;
        if !relay_failed && ErrorReason::ClockSkew.matches(error) {
            return Check::CLOCK.failed(why, "timedatectl set-ntp true");
        }

        // The node's release lacks this step, or the node takes part in too many examinations.
        let has_declined = error.code == Code::Unsupported || error.reason == "busy";
        match self.health {
            NodeHealth::DaemonDown => Check::NETD.failed(
                format!("the host {name} answers, but its netd does not"),
                "sudo netctl doctor",
            ),
            NodeHealth::Down if self.manager => Check::NETD.failed(
                format!("the host {name} does not answer"),
                "start it or restore its network. If other nodes reach it, check this node's clock and tunnel",
            ),
            NodeHealth::Down => Check::NETD.failed(
                format!("the host {name} does not answer"),
                format!(
                    "start it or restore its network. If it is gone for good: netctl node rm {}",
                    self.id
                ),
            ),
            _ if has_declined => Check::NETD.skipped(why, &error.hint),
            _ if relay_failed => Check::NETD.skipped(why, "netctl doctor"),
            _ => Check::NETD.failed(why, "sudo netctl doctor"),
        }
    }
}

/// Returns each node whose address another one holds or advertises, with a finding about that other node.
pub fn contested_addresses(members: &Members) -> Vec<(NodeId, Finding)> {
    // Nodes behind different NATs may share private addresses. `host::address` finds conflicts on their links.
    let public_members = || members.values().filter(|member| !member.behind_nat);
    let mut owners = BTreeMap::new();
    for member in public_members() {
        for address in member.advertised_addresses() {
            owners.entry(address).or_insert(member);
        }
    }

    let mut conflicts = Vec::new();
    for member in public_members() {
        let mut addresses = member.advertised_addresses();
        addresses.extend(member.answer.iter().flat_map(|host| &host.addresses));
        for address in addresses {
            if let Some(owner) = owners.get(&address).filter(|owner| owner.id != member.id) {
                let reason = format!("{} and {} both have the address {address}", member.name, owner.name);
                let fix = "give one of them another address. If one has replaced the other: netctl node rm NODE";
                conflicts.push((owner.id, member.assign(Check::ADDRESS.failed(reason, fix))));
            }
        }
    }
    conflicts
}

#[cfg(test)]
pub(crate) mod tests {
    use model::{Mac, api::DoctorVerdict, row::Datapath};

    use super::*;

    /// Healthy nodes. `n1` is the manager.
    pub(crate) fn members(count: u8) -> Members {
        let member = |n: u8| {
            let (id, address) = (NodeId(n.into()), IpAddr::from([198, 18, 0, n]));
            let row = NodeRow {
                hostname: format!("n{n}"),
                datapath_addr: address,
                datapath_port: 4789,
                gossip: (address, 7946).into(),
                mac: Mac([n; 6]),
                datapath: Datapath::Ebpf,
                version: String::new(),
                other_addresses: Vec::new(),
            };
            let answer = Ok(HostNetwork {
                addresses: [address].into(),
                lost_address: false,
                device: "eth0".into(),
                device_mtu: 1500,
                largest_packet: 1500,
            });
            (
                id,
                Member {
                    id,
                    name: row.hostname.clone(),
                    manager: n == 1,
                    behind_nat: false,
                    health: NodeHealth::Ready,
                    row: Some(row),
                    answer,
                },
            )
        };
        (1..=count).map(member).collect()
    }

    #[test]
    fn a_silent_node_fails_unless_something_else_explains_it() {
        use {DoctorVerdict::*, NodeHealth::*};
        let error = |code| ApiError::new(code, "it has failed", "");
        let unavailable = || error(Code::Unavailable);
        for (health, error, check, verdict) in [
            (Ready, error(Code::Unsupported), "netd", Skipped),
            (Down, error(Code::Unsupported), "netd", Failed),
            (DaemonDown, unavailable(), "netd", Failed),
            (Ready, unavailable(), "netd", Failed),
            (Ready, unavailable().about("manager", "n1"), "netd", Skipped),
            (Ready, unavailable().because("clock_skew"), "clock", Failed),
        ] {
            let mut member = members(2)[&NodeId(2)].clone();
            (member.health, member.answer) = (health, Err(error.clone()));
            let found = member.check_presence(false);
            assert_eq!((&*found.check, found.verdict), (check, verdict), "{error:?}");
        }
    }

    #[test]
    fn only_advertised_addresses_must_be_unique() {
        let mut members = members(3);
        for member in members.values_mut() {
            member.answer.as_mut().unwrap().addresses.insert([172, 17, 0, 1].into());
        }
        assert_eq!(contested_addresses(&members), []);
        members.get_mut(&NodeId(3)).unwrap().row = members[&NodeId(2)].row.clone();
        let found = contested_addresses(&members);
        assert_eq!((found.len(), found[0].0), (1, NodeId(2)));
        assert_eq!(found[0].1.reason, "n3 and n2 both have the address 198.18.0.2");
    }
}
