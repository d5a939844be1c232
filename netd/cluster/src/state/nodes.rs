//! Commands that create the cluster, add and remove its nodes, and mark them as down or up.
//!
//! A node is identified by its public key when it joins, and gets an id that is never reused. `roles` handles
//! promotion and demotion, and `node_update` a node's settings.

use std::sync::Arc;

use model::{
    ClusterSettings, Code, Name, NodeId,
    intent::{Availability, Node, ObjectKey, Role},
};
use netd_util::fault_injection::{self, Mutant};

use super::{Applied, Cause, CommandRefusal, InitCluster, NewNode, Pools, State, listed, settings};
use crate::{ipam::BLOCK_QUARANTINE_MS, stored::Rules};

/// The maximum length of a host name, in bytes (RFC 1035 2.3.4).
const MAX_HOSTNAME: usize = 253;
const CLUSTER_ID_DIGITS: usize = 32;
const ED25519_KEY_BYTES: usize = 32;

impl State {
    /// Creates the cluster, with its first manager and the network `default`.
    pub(super) fn init_cluster(&mut self, index: u64, init: &InitCluster) -> Result<Applied, CommandRefusal> {
        if self.pools.is_some() {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "cluster", "self"),
                format!("this node is in cluster {} already", self.intent.cluster),
                "netctl status",
            ));
        }

        if init.cluster.len() != CLUSTER_ID_DIGITS || !init.cluster.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(CommandRefusal::invalid(
                "the id of a cluster is 32 hexadecimal digits",
                "netctl cluster init",
            ));
        }
        settings::check(&init.settings)?;
        check_node(&init.node)?;
        if init.node.role != Role::Manager {
            return Err(CommandRefusal::invalid(
                "the first node of a cluster is a manager",
                "netctl cluster init",
            ));
        }
        let name: Name = "default"
            .parse()
            .map_err(|_| CommandRefusal::new(Code::Internal, "`default` is not a valid name", "report this"))?;

        // Only the network can still be refused. Create it first, and reset the pools if that fails.
        self.pools = Some(Pools::default());
        Arc::make_mut(&mut self.intent).settings.clone_from(&init.settings);
        if let Err(e) = self.create_network(index, &name, &init.default_network, &init.avoid) {
            self.pools = None;
            Arc::make_mut(&mut self.intent).settings = ClusterSettings::default();
            return Err(e);
        }

        self.intent_mut(index).cluster = init.cluster.to_ascii_lowercase();
        self.secrets = init.secrets.clone();
        Ok(Applied::Node(self.insert_node(index, &init.node, Availability::Active)))
    }

    /// Adds a node. If its key is known, the node keeps its id, and only its host name and address are updated.
    pub(super) fn add_node(
        &mut self,
        index: u64,
        node: &NewNode,
        availability: Availability,
    ) -> Result<Applied, CommandRefusal> {
        check_node(node)?;
        self.check_manager_limit(node)?;

        let known = self
            .intent
            .nodes
            .iter()
            .find(|(_, stored)| stored.key == node.key)
            .map(|(id, stored)| (*id, stored.clone()));
        let Some((id, old)) = known else {
            let id = self.insert_node(index, node, availability);
            self.place_missing(index);
            return Ok(Applied::Node(id));
        };

        if old.role != node.role {
            let hint = if Rules::of(&self.intent).warns_of_data_on_role_conflict {
                format!("join with the token of its present role\nif no service has data on it: netctl node rm {id}")
            } else {
                format!("netctl node rm {id}")
            };
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "node", id),
                format!("{id} ({}) is in the cluster with another role", old.hostname),
                hint,
            ));
        }
        if (old.hostname != node.hostname || old.rpc != node.rpc)
            && let Some(stored) = self.intent_mut(index).nodes.get_mut(&id)
        {
            stored.hostname.clone_from(&node.hostname);
            stored.rpc.clone_from(&node.rpc);
        }
        if old.hostname != node.hostname {
            self.place_after_role_or_name_change(index, id);
        }
        Ok(Applied::Node(id))
    }

    /// Stores a new node under the next id, without any check.
    pub(super) fn insert_node(&mut self, index: u64, node: &NewNode, availability: Availability) -> NodeId {
        let id = NodeId(self.next_node);
        self.next_node += 1;
        let raft = match node.role {
            Role::Manager => Some(self.allocate_raft_id()),
            Role::Worker => None,
        };
        self.intent_mut(index).nodes.insert(
            id,
            Node {
                hostname: node.hostname.clone(),
                role: node.role,
                availability,
                key: node.key.clone(),
                down: false,
                rpc: node.rpc.clone(),
                raft,
                labels: Default::default(),
                max_tasks: None,
                machine: Default::default(),
            },
        );
        id
    }

    /// Removes a worker, releases its addresses and moves its slots. A manager must be demoted first.
    pub(super) fn remove_node(&mut self, index: u64, id: NodeId) -> Result<Applied, CommandRefusal> {
        let node = self.node(id)?;
        if node.role == Role::Manager && !fault_injection::on(Mutant::IgnoreRole) {
            self.check_not_last_manager(id, node)?;
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "node", id),
                format!("{id} ({}) is a manager", node.hostname),
                format!("netctl node demote {id}"),
            ));
        }

        self.removed_at = index;
        self.edit_ledgers(index, |allocator| allocator.remove_node(id));
        let intent = self.intent_mut(index);
        intent.nodes.remove(&id);
        intent.fields.nodes.remove(&id);
        intent.records.remove(&ObjectKey::Node(id).to_string());
        self.release_pooled_blocks(index, id);

        self.place_after_node_change(index, id);
        Ok(Applied::Done)
    }

    /// Quarantines a removed node's blocks in the networks without a ledger.
    fn release_pooled_blocks(&mut self, index: u64, id: NodeId) {
        let intent = self.intent_mut(index);
        let mut freed = Vec::new();
        for (vni, blocks) in intent.blocks.iter_mut() {
            let owned = blocks.iter().filter(|(_, owner)| **owner == id);
            freed.extend(owned.map(|(number, _)| (*vni, *number)));
            blocks.retain(|_, owner| *owner != id);
        }
        intent.blocks.retain(|_, blocks| !blocks.is_empty());

        for (vni, number) in freed {
            let clock = self.quarantine_clock(vni);
            if let Some(pools) = self.nets.get_mut(&vni) {
                pools
                    .blocks
                    .release_by_clock(number, self.now_ms, BLOCK_QUARANTINE_MS, clock);
            }
        }
    }

    pub(super) fn set_down(&mut self, index: u64, id: NodeId, down: bool) -> Result<Applied, CommandRefusal> {
        if self.node(id)?.down == down {
            return Ok(Applied::Unchanged);
        }

        if let Some(stored) = self.intent_mut(index).nodes.get_mut(&id) {
            stored.down = down;
        }
        self.place_after_node_change(index, id);
        Ok(Applied::Done)
    }

    /// Finds a node. The refusal lists the existing ones.
    pub(super) fn node(&self, id: NodeId) -> Result<&Node, CommandRefusal> {
        self.intent.nodes.get(&id).ok_or_else(|| {
            let known: Vec<String> = self.intent.nodes.keys().map(NodeId::to_string).collect();
            CommandRefusal::not_found(
                format!("there is no node {id}; nodes: {}", listed(known)),
                "netctl node ls",
            )
        })
    }
}

pub(super) fn check_node(node: &NewNode) -> Result<(), CommandRefusal> {
    if node.key.len() != ED25519_KEY_BYTES {
        return Err(CommandRefusal::invalid(
            format!("the node's key has {} bytes, Ed25519 keys have 32", node.key.len()),
            "netctl cluster join TOKEN ADDR",
        ));
    }

    let name = &node.hostname;
    if name.is_empty() || name.len() > MAX_HOSTNAME || name.chars().any(char::is_control) {
        return Err(CommandRefusal::invalid(
            format!("the host name {name:?} is empty, longer than {MAX_HOSTNAME}, or has control characters"),
            "hostnamectl set-hostname NAME",
        ));
    }
    Ok(())
}
