//! Commands about the cluster and its nodes.

use std::sync::Arc;

use model::{
    ClusterSettings, Code, Name, NodeId,
    intent::{Availability, Node, ObjectKey, Role},
};

use super::{Applied, Cause, CommandRefusal, InitCluster, NewNode, Pools, State, listed, settings};
use crate::{
    fault_injection::{self, Mutant},
    ipam::BLOCK_REST_MS,
};

/// In bytes (RFC 1035 2.3.4).
const MAX_HOSTNAME: usize = 253;

impl State {
    pub(super) fn init(&mut self, index: u64, init: &InitCluster) -> Result<Applied, CommandRefusal> {
        if self.pools.is_some() {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "cluster", "self"),
                format!("this node is in cluster {} already", self.intent.cluster),
                "netctl status",
            ));
        }
        if init.cluster.len() != 32 || !init.cluster.bytes().all(|b| b.is_ascii_hexdigit()) {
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
        self.change(index).cluster = init.cluster.to_ascii_lowercase();
        self.secrets = init.secrets.clone();
        Ok(Applied::Node(self.insert_node(index, &init.node, Availability::Active)))
    }

    pub(super) fn add_node(
        &mut self,
        index: u64,
        node: &NewNode,
        availability: Availability,
    ) -> Result<Applied, CommandRefusal> {
        check_node(node)?;
        self.room_for(node)?;
        let known = self
            .intent
            .nodes
            .iter()
            .find(|(_, n)| n.key == node.key)
            .map(|(id, n)| (*id, n.clone()));
        let Some((id, old)) = known else {
            let id = self.insert_node(index, node, availability);
            self.place_missing(index);
            return Ok(Applied::Node(id));
        };
        if old.role != node.role {
            return Err(CommandRefusal::conflict(
                Cause::new("exists", "node", id),
                format!("{id} ({}) is in the cluster with another role", old.hostname),
                format!("netctl node rm {id}"),
            ));
        }
        if (old.hostname != node.hostname || old.rpc != node.rpc)
            && let Some(n) = self.change(index).nodes.get_mut(&id)
        {
            n.hostname.clone_from(&node.hostname);
            n.rpc.clone_from(&node.rpc);
        }
        Ok(Applied::Node(id))
    }

    pub(super) fn insert_node(&mut self, index: u64, node: &NewNode, availability: Availability) -> NodeId {
        let id = NodeId(self.next_node);
        self.next_node += 1;
        let raft = (node.role == Role::Manager).then(|| self.raft_id());
        self.change(index).nodes.insert(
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

    pub(super) fn remove_node(&mut self, index: u64, id: NodeId) -> Result<Applied, CommandRefusal> {
        let node = self.node(id)?;
        if node.role == Role::Manager && !fault_injection::on(Mutant::IgnoreRole) {
            self.not_last(id, node)?;
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "node", id),
                format!("{id} ({}) is a manager", node.hostname),
                format!("netctl node demote {id}"),
            ));
        }
        let now = self.now_ms;
        self.removed_at = index;
        self.edit_ledgers(index, |allocator| allocator.remove_node(id));
        let intent = self.change(index);
        intent.nodes.remove(&id);
        intent.fields.nodes.remove(&id);
        intent.records.remove(&ObjectKey::Node(id).to_string());
        let mut freed = Vec::new();
        for (vni, blocks) in intent.blocks.iter_mut() {
            let mine = blocks.iter().filter(|(_, owner)| **owner == id);
            freed.extend(mine.map(|(number, _)| (*vni, *number)));
            blocks.retain(|_, owner| *owner != id);
        }
        intent.blocks.retain(|_, blocks| !blocks.is_empty());
        for (vni, number) in freed {
            if let Some(net) = self.nets.get_mut(&vni) {
                net.blocks.release(number, now, BLOCK_REST_MS);
            }
        }
        self.place_around(index, id);
        Ok(Applied::Done)
    }

    pub(super) fn set_down(&mut self, index: u64, id: NodeId, down: bool) -> Result<Applied, CommandRefusal> {
        if self.node(id)?.down == down {
            return Ok(Applied::Unchanged);
        }
        if let Some(n) = self.change(index).nodes.get_mut(&id) {
            n.down = down;
        }
        self.place_around(index, id);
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
    if node.key.len() != 32 {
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
