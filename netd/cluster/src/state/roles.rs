//! Manager roles, their Raft ids, and recovery from a single manager.
//!
//! A manager takes part in Raft under a *Raft id*, which is separate from its node id and never reused. A manager that
//! loses its log has forgotten its votes, so it must return under a new Raft id. Each recovery starts a new *epoch*:
//! revisions jump to the next multiple of [`EPOCH`], beyond any that the lost log can have reached.

use std::collections::BTreeSet;

use model::{
    NodeId,
    intent::{Availability, Node, Role},
};
use netd_util::fault_injection::{self, Mutant};

use super::{
    Applied, Cause, CommandRefusal, ConfChange, ConfStep, FOUNDER, NewNode, Restart, State, nodes::check_node,
};
use crate::{
    ipam::{BLOCK_QUARANTINE_MS, QUARANTINE_MS},
    recovery::EPOCH,
};

/// The maximum number of managers. More voters would slow writes without adding safety.
pub const MAX_MANAGERS: usize = 9;

/// After a recovery, node ids and Raft ids continue at the next multiple of this.
const ID_JUMP: u64 = 1_000;
/// The most epochs that a surviving node's report can make a recovery skip, so that it cannot exhaust ids and
/// revisions.
const MAX_LOST_EPOCHS: u64 = 32;

impl State {
    pub(super) fn allocate_raft_id(&mut self) -> u64 {
        let id = self.next_raft;
        self.next_raft += 1;
        if fault_injection::on(Mutant::ReuseRaftId) {
            return (1..id).find(|id| !self.is_raft_id_assigned(*id)).unwrap_or(id);
        }
        id
    }

    /// Whether a Raft id is retired: allocated once, and held by no manager now. Ids are never reused.
    pub fn is_raft_id_retired(&self, raft: u64) -> bool {
        raft < self.next_raft && !self.is_raft_id_assigned(raft)
    }

    /// Whether a Raft id gets the log, as far as this state knows.
    pub fn is_raft_member(&self, raft: u64) -> bool {
        self.raft_members.contains(&raft) || self.raft_leaving.contains(&raft)
    }

    /// Whether a manager's Raft id was never a member. It then cannot have voted, and may start with an empty log. A
    /// former member must not return without its log, even if an unfinished demotion removed it.
    pub fn is_raft_id_unused(&self, raft: u64) -> bool {
        let took_part = raft == FOUNDER || self.is_raft_member(raft) || self.raft_spent.contains(&raft);
        self.is_raft_id_assigned(raft) && (!took_part || fault_injection::on(Mutant::BeginUsedId))
    }

    fn is_raft_id_assigned(&self, raft: u64) -> bool {
        self.intent.nodes.values().any(|node| node.raft == Some(raft))
    }

    /// Records the Raft membership change at `index`.
    pub fn conf_changed(&mut self, index: u64, change: &ConfChange) {
        self.skip_entry(index);

        // A single step applies at once. With several, departing voters vote until the joint configuration ends.
        self.raft_leaving.clear();
        for (step, id) in &change.steps {
            match step {
                ConfStep::Voter | ConfStep::Learner => {
                    self.raft_members.insert(*id);
                }
                ConfStep::Remove => {
                    if self.raft_members.remove(id) && change.steps.len() > 1 {
                        self.raft_leaving.insert(*id);
                    }
                    self.raft_spent.insert(*id);
                }
            }
        }

        // An id that no manager holds is retired anyway.
        let assigned: BTreeSet<u64> = self.intent.nodes.values().filter_map(|node| node.raft).collect();
        self.raft_spent.retain(|id| assigned.contains(id));
    }

    fn count_managers(&self) -> usize {
        let nodes = self.intent.nodes.values();
        nodes.filter(|node| node.role == Role::Manager).count()
    }

    /// Refuses to lose the last manager.
    pub(super) fn check_not_last_manager(&self, id: NodeId, node: &Node) -> Result<(), CommandRefusal> {
        if node.role == Role::Manager && self.count_managers() == 1 {
            return Err(CommandRefusal::conflict(
                Cause::new("quorum", "node", id),
                format!("{id} ({}) is the last manager: the cluster would end", node.hostname),
                "netctl node promote NODE\non that node, to end the cluster: netctl cluster leave --force",
            ));
        }
        Ok(())
    }

    /// Refuses a manager beyond [`MAX_MANAGERS`].
    pub(super) fn check_manager_limit(&self, node: &NewNode) -> Result<(), CommandRefusal> {
        let known = self.intent.nodes.values().any(|stored| stored.key == node.key);
        match node.role {
            Role::Manager if !known && self.count_managers() >= MAX_MANAGERS => Err(too_many_managers()),
            _ => Ok(()),
        }
    }

    /// Promotes or demotes a node. A new manager gets a Raft id; an existing one keeps it, and may change its address.
    pub(super) fn set_role(
        &mut self,
        index: u64,
        id: NodeId,
        role: Role,
        rpc: Option<&str>,
    ) -> Result<Applied, CommandRefusal> {
        let node = self.node(id)?.clone();
        let raft = match (role, rpc) {
            (Role::Worker, _) => {
                if node.role == Role::Worker {
                    return Ok(Applied::Unchanged);
                }
                self.check_not_last_manager(id, &node)?;
                if node.raft.is_some_and(|raft| self.is_raft_member(raft)) {
                    // It may have been promoted again meanwhile. Without its log the others could lose their majority.
                    return Err(CommandRefusal::conflict(
                        Cause::new("wrong_state", "node", id),
                        format!("{id} ({}) is still a member of Raft", node.hostname),
                        format!("netctl node demote {id}"),
                    ));
                }
                None
            }
            (Role::Manager, None) => {
                return Err(CommandRefusal::invalid(
                    format!("{id} ({}) has no address for the managers' RPC", node.hostname),
                    format!("netctl node promote {id}"),
                ));
            }
            (Role::Manager, Some(rpc)) => {
                crate::nat::check_promotion(&self.intent, id)?;
                check_rpc(rpc)?;
                match node.raft {
                    Some(raft) if node.rpc.as_deref() == Some(rpc) => return Ok(Applied::Raft(raft)),
                    Some(raft) => Some(raft),
                    None if self.count_managers() >= MAX_MANAGERS => return Err(too_many_managers()),
                    None => Some(self.allocate_raft_id()),
                }
            }
        };

        if let Some(stored) = self.intent_mut(index).nodes.get_mut(&id) {
            stored.role = role;
            stored.raft = raft;
            stored.rpc = match role {
                Role::Manager => rpc.map(str::to_owned),
                Role::Worker => None,
            };
        }
        if role != node.role {
            self.place_after_role_or_name_change(index, id);
        }
        Ok(raft.map_or(Applied::Done, Applied::Raft))
    }

    /// Replaces a manager's Raft id `old` by a new one. A repeated request returns the id that it has by now.
    pub(super) fn renew_raft(&mut self, index: u64, id: NodeId, old: u64) -> Result<Applied, CommandRefusal> {
        let node = self.node(id)?;
        let Some(raft) = node.raft else {
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "node", id),
                format!("{id} ({}) is not a manager", node.hostname),
                format!("netctl node promote {id}"),
            ));
        };
        if raft != old {
            return Ok(Applied::Raft(raft));
        }

        let new = self.allocate_raft_id();
        if let Some(stored) = self.intent_mut(index).nodes.get_mut(&id) {
            stored.raft = Some(new);
        }
        Ok(Applied::Raft(new))
    }

    /// Makes `survivor` the only manager and starts a new epoch. All other managers become workers. Finds
    /// `survivor` by its key, or adds it. Returns its node id and Raft id.
    ///
    /// The lost log may have made further allocations, so ids jump ahead. Addresses, blocks and other numbers continue
    /// in the far half of their range. The free part of the near half is quarantined, so that its holders learn in time
    /// that they lost it.
    pub fn recover_as_only_manager(
        &mut self,
        survivor: &NewNode,
        restart: Restart,
    ) -> Result<(NodeId, u64), CommandRefusal> {
        if !self.is_initialised() {
            return Err(super::no_cluster());
        }
        check_node(survivor)?;
        check_rpc(survivor.rpc.as_deref().unwrap_or_default())?;

        // Surviving nodes may know of recoveries that this state has missed. Skip their epochs too.
        let restored = self.applied.max(self.intent.revision);
        let lost_epochs = (restart.highest_revision / EPOCH).saturating_sub(restored / EPOCH);
        let jumps = 1 + lost_epochs.min(MAX_LOST_EPOCHS);
        let index = (restored / EPOCH + jumps) * EPOCH;

        // Another node at this address is this machine's identity from before it lost its disk.
        let former_identities: Vec<NodeId> = self
            .intent
            .nodes
            .iter()
            .filter(|(_, node)| node.rpc.is_some() && node.rpc == survivor.rpc && node.key != survivor.key)
            .map(|(id, _)| *id)
            .collect();

        self.skip_lost_allocations(index, jumps);
        let (id, raft) = self.make_only_manager(index, survivor);
        for former in former_identities {
            self.replace_former_identity(index, former, id)?;
        }
        self.place_missing(index);
        self.expect_survivors(index, id, restored, restart);

        self.applied = index;
        self.raft_members = [raft].into();
        self.raft_leaving.clear();
        self.raft_spent.clear();
        Ok((id, raft))
    }

    /// Skips the ids, numbers and addresses that the lost log may have allocated.
    fn skip_lost_allocations(&mut self, index: u64, jumps: u64) {
        self.next_node = (self.next_node / ID_JUMP + jumps) * ID_JUMP;
        self.next_raft = (self.next_raft / ID_JUMP + jumps) * ID_JUMP;

        let now = self.now_ms;
        for pool in [&mut self.vnis, &mut self.indices, &mut self.marks] {
            pool.skip_after_recovery(now, QUARANTINE_MS);
        }
        for pools in self.nets.values_mut() {
            pools.vips.skip_after_recovery(now, QUARANTINE_MS);
            pools.blocks.skip_after_recovery(now, BLOCK_QUARANTINE_MS);
        }
        self.skip_next_addresses(index);
    }

    /// Demotes all nodes, then promotes `survivor`. Returns its node id and its new Raft id.
    fn make_only_manager(&mut self, index: u64, survivor: &NewNode) -> (NodeId, u64) {
        for node in self.intent_mut(index).nodes.values_mut() {
            node.role = Role::Worker;
            node.rpc = None;
            node.raft = None;
        }

        let id = match self.intent.nodes.iter().find(|(_, node)| node.key == survivor.key) {
            Some((id, _)) => *id,
            None => {
                let worker = NewNode {
                    role: Role::Worker,
                    ..survivor.clone()
                };
                self.insert_node(index, &worker, Availability::Active)
            }
        };

        let raft = self.allocate_raft_id();
        if let Some(node) = self.intent_mut(index).nodes.get_mut(&id) {
            node.role = Role::Manager;
            node.rpc = survivor.rpc.clone();
            node.raft = Some(raft);
            node.down = false;
        }
        (id, raft)
    }

    /// Removes the node `former`. If `current` has the same host name, it inherits the operator's settings.
    fn replace_former_identity(&mut self, index: u64, former: NodeId, current: NodeId) -> Result<(), CommandRefusal> {
        let old = self.node(former)?.clone();
        if let Some(node) = self.intent_mut(index).nodes.get_mut(&current)
            && node.hostname == old.hostname
        {
            node.labels = old.labels;
            node.availability = old.availability;
            node.max_tasks = old.max_tasks;
        }
        self.remove_node(index, former)?;
        Ok(())
    }
}

fn too_many_managers() -> CommandRefusal {
    CommandRefusal::conflict(
        Cause::new("exhausted", "cluster", "self"),
        format!("there are {MAX_MANAGERS} managers already: more would slow down changes without adding safety"),
        "netctl node demote NODE",
    )
}

fn check_rpc(rpc: &str) -> Result<(), CommandRefusal> {
    match rpc.parse::<std::net::SocketAddr>() {
        Ok(address) if address.port() != 0 && !address.ip().is_unspecified() => Ok(()),
        _ => Err(CommandRefusal::invalid(
            format!("{rpc:?} is not a valid address for the managers' RPC"),
            "an address with a port, such as 192.0.2.1:2377",
        )),
    }
}

#[cfg(test)]
mod tests {
    use model::Code;

    use super::{super::tests::Log, *};
    use crate::state::Command;

    fn promote(n: u64) -> Command {
        Command::SetRole {
            node: NodeId(n),
            role: Role::Manager,
            rpc: Some(format!("198.18.0.{n}:2377")),
        }
    }

    fn demote(n: u64) -> Command {
        Command::SetRole {
            node: NodeId(n),
            role: Role::Worker,
            rpc: None,
        }
    }

    #[test]
    fn an_id_in_raft_is_never_given_twice() {
        let mut log = Log::new(2);
        let raft = |log: &Log, n| log.state.intent.nodes[&NodeId(n)].raft;
        assert_eq!(raft(&log, 1), Some(1), "the founder's");
        assert_eq!(log.ok(promote(3)), Applied::Raft(2));
        assert_eq!(log.ok(promote(3)), Applied::Raft(2), "it is one already");
        assert_eq!(log.ok(promote(2)), Applied::Raft(3));
        assert_eq!(log.ok(demote(3)), Applied::Done);
        assert_eq!(log.ok(demote(3)), Applied::Unchanged);
        let node = log.state.intent.nodes[&NodeId(3)].clone();
        assert_eq!((node.role, node.rpc, node.raft), (Role::Worker, None, None));
        assert_eq!(log.ok(promote(3)), Applied::Raft(4));
        let lost = |old| Command::RenewRaft { node: NodeId(3), old };
        assert_eq!(log.ok(lost(4)), Applied::Raft(5));
        assert_eq!(log.ok(lost(4)), Applied::Raft(5), "asked twice, changed once");
        assert_eq!(raft(&log, 3), Some(5));
    }

    #[test]
    fn what_would_end_the_cluster_is_refused() {
        let mut log = Log::new(1);
        assert!(log.no(demote(1)).message.contains("last manager"));
        log.ok(promote(2));
        let e = log.no(Command::RemoveNode { node: NodeId(2) });
        assert!(e.hint.contains("netctl node demote @2"), "{e}");
        log.ok(demote(1));
        assert!(log.no(demote(2)).message.contains("last manager"));
        assert_eq!(
            log.no(Command::RenewRaft {
                node: NodeId(1),
                old: 1
            })
            .code,
            Code::Conflict,
            "a worker has none"
        );
        for rpc in [None, Some("here"), Some("0.0.0.0:2377"), Some("198.18.0.1:0")] {
            let command = Command::SetRole {
                node: NodeId(1),
                role: Role::Manager,
                rpc: rpc.map(str::to_owned),
            };
            assert_eq!(log.no(command).code, Code::Invalid, "{rpc:?}");
        }
    }

    #[test]
    fn who_takes_part_in_raft_is_no_worker() {
        let mut log = Log::new(2);
        log.ok(promote(2));
        log.ok(promote(3));
        let change = |steps: &[(ConfStep, u64)]| ConfChange { steps: steps.to_vec() };
        log.state.conf_changed(90, &change(&[(ConfStep::Learner, 2)]));
        log.state.conf_changed(91, &change(&[(ConfStep::Voter, 2)]));
        let e = log.no(demote(2));
        assert!(e.message.contains("still a member"), "{e}");
        log.state
            .conf_changed(92, &change(&[(ConfStep::Remove, 2), (ConfStep::Learner, 3)]));
        assert!(
            log.no(demote(2)).message.contains("still a member"),
            "it votes until the joint configuration is left"
        );
        log.state.conf_changed(93, &change(&[]));
        log.ok(demote(2));
        assert!(log.no(demote(3)).message.contains("still a member"));
        let kept = State::decode(&log.state.encode().unwrap()).unwrap();
        assert!(kept.is_raft_member(3) && !kept.is_raft_member(2), "also in a snapshot");
    }

    #[test]
    fn an_empty_log_begins_under_an_id_that_never_took_part() {
        let mut log = Log::new(2);
        assert!(
            !log.state.is_raft_id_unused(1),
            "the founder's took part from the start"
        );
        assert!(!log.state.is_raft_id_unused(2), "nobody's");
        log.ok(promote(2));
        assert!(log.state.is_raft_id_unused(2));
        let change = |step| ConfChange { steps: vec![(step, 2)] };
        log.state.conf_changed(90, &change(ConfStep::Learner));
        log.state.conf_changed(91, &change(ConfStep::Voter));
        assert!(!log.state.is_raft_id_unused(2));
        // An unfinished demotion: still a manager in the log, but out of Raft. It may have voted.
        log.state.conf_changed(92, &change(ConfStep::Remove));
        assert!(!log.state.is_raft_id_unused(2));
        let kept = State::decode(&log.state.encode().unwrap()).unwrap();
        assert!(!kept.is_raft_id_unused(2), "also in a snapshot");
        // Its log was lost meanwhile.
        let (node, old) = (NodeId(2), 2);
        assert_eq!(log.ok(Command::RenewRaft { node, old }), Applied::Raft(3));
        assert!(log.state.is_raft_id_unused(3) && !log.state.is_raft_id_unused(2));
        let other = ConfChange {
            steps: vec![(ConfStep::Learner, 3)],
        };
        log.state.conf_changed(95, &other);
        assert!(log.state.raft_spent.is_empty(), "what is nobody's is not remembered");
    }

    #[test]
    fn nine_managers_are_enough() {
        let mut log = Log::new(9);
        for n in 2..=9 {
            log.ok(promote(n));
        }
        assert_eq!(log.no(promote(10)).code, Code::Conflict);
        log.ok(demote(4));
        log.ok(promote(10));
    }

    #[test]
    fn what_was_given_out_after_a_backup_is_not_given_again() {
        let mut log = Log::new(3);
        let net = model::NetworkSpec {
            subnet: Some("10.77.0.0/20".parse().unwrap()),
            ..Default::default()
        };
        let create = Command::CreateNetwork {
            name: "app".parse().unwrap(),
            spec: net,
            avoid: vec![],
        };
        let Applied::Network { vni, .. } = log.ok(create) else {
            panic!("no network");
        };
        let block = |log: &mut Log, n| log.ok(Command::AssignBlock { node: NodeId(n), vni });
        block(&mut log, 1);
        let backup = log.state.encode().unwrap();
        let since: Vec<Applied> = (0..40).map(|i| block(&mut log, i % 3 + 1)).collect();

        // Restored.
        log.state = State::decode(&backup).unwrap();
        let me = NewNode {
            hostname: "new".into(),
            role: Role::Manager,
            key: vec![99; 32],
            rpc: Some("198.18.0.9:2377".into()),
        };
        log.state.recover_as_only_manager(&me, Restart::default()).unwrap();
        let now = log.state.now_ms();
        log.go_on(log.state.applied(), now);
        let after: Vec<Applied> = (0..40).map(|i| block(&mut log, i % 2 + 2)).collect();
        assert!(after.iter().all(|b| !since.contains(b)), "{after:?}");
        // Allocate all that is free; the remainder is quarantined.
        let vni = Command::AssignBlock { node: NodeId(2), vni };
        let mut got = Vec::new();
        while let Ok((_, b)) = log.run(vni.clone()) {
            got.push(b);
        }
        assert!(got.iter().all(|b| !since.contains(b)));
        log.go_on(log.state.applied(), now + BLOCK_QUARANTINE_MS);
        assert!(since.contains(&log.ok(vni)), "and at last these");
    }

    #[test]
    fn one_goes_on_alone() {
        let mut log = Log::new(3);
        log.ok(promote(2));
        log.ok(promote(3));
        let before = log.state.clone();
        let me = NewNode {
            hostname: "host2".into(),
            role: Role::Manager,
            key: before.intent.nodes[&NodeId(2)].key.clone(),
            rpc: Some("198.18.0.9:2377".into()),
        };
        let mut state = before.clone();
        assert_eq!(
            state.recover_as_only_manager(&me, Restart::default()),
            Ok((NodeId(2), 1_000))
        );
        let managers: Vec<_> = state.intent.nodes.iter().filter(|(_, n)| n.raft.is_some()).collect();
        assert_eq!(managers.len(), 1);
        assert_eq!(managers[0].1.rpc.as_deref(), Some("198.18.0.9:2377"));
        assert_eq!((state.applied, state.intent.revision), (EPOCH, EPOCH));
        assert_eq!(state.secrets, before.secrets);
        assert_eq!(state.intent.networks, before.intent.networks);
        // Restore again, on a machine that was never a member.
        let stranger = NewNode {
            key: vec![99; 32],
            hostname: "new".into(),
            ..me
        };
        assert_eq!(
            state.recover_as_only_manager(&stranger, Restart::default()),
            Ok((NodeId(2_000), 2_000))
        );
        assert!(
            !state.intent.nodes.contains_key(&NodeId(2)),
            "who had this address before is gone with its disk"
        );
        assert_eq!(state.intent.revision, 2 * EPOCH);
        assert_eq!(
            State::default()
                .recover_as_only_manager(&stranger, Restart::default())
                .unwrap_err()
                .code,
            Code::NoCluster
        );
    }
}
