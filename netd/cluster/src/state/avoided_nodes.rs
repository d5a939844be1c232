//! Keeps a service off nodes where its tasks fail repeatedly.

use std::sync::Arc;

use model::{Name, NodeId, Shared, intent::SlotSet};

use super::{Applied, Cause, CommandRefusal, State};

/// How long a node is avoided, ms of log time.
pub(crate) const AVOID_MS: u64 = 10 * 60 * 1000;

impl State {
    /// Moves slots off a node where they have used up their restarts. Refuses without a change if any has nowhere to
    /// go.
    pub(super) fn avoid(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slots: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let spec = &self.service(name)?.spec;
        let has_outage = self
            .intent
            .fields
            .node(node)
            .outage
            .is_some_and(|outage| outage.affects(spec));
        let Some(there) = self.intent.slots(name, node) else {
            return Ok(Applied::Unchanged);
        };
        let stays: SlotSet = there.iter().filter(|s| !slots.contains(*s)).collect();
        let moves: Vec<u32> = there.iter().filter(|s| slots.contains(*s)).collect();
        if moves.is_empty() {
            return Ok(Applied::Unchanged);
        }
        let (intent, loads, avoided) = (Arc::clone(&self.intent), self.loads.clone(), self.avoided.clone());
        let now = self.now_ms;
        self.avoided
            .values_mut()
            .for_each(|n| n.retain(|_, until| *until > now));
        self.avoided.retain(|_, n| !n.is_empty());
        // An outage keeps the slots off the node for just as long as it lasts.
        if !has_outage {
            let until = now.saturating_add(AVOID_MS);
            self.avoided.entry(name.clone()).or_default().insert(node, until);
        }
        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let mut placed = (*before).clone();
        match stays.is_empty() {
            true => placed.remove(&node),
            false => placed.insert(node, stays),
        };
        let each = self.reserve(name);
        self.count(&before, &placed, each);
        let placed = Shared::new(placed);
        self.change(index).placements.insert(name.clone(), placed);
        self.place(index, name);
        let homeless = |s: &u32| {
            let placed = self.intent.placements.get(name);
            let mut nodes = placed.into_iter().flat_map(|p| p.iter());
            nodes.all(|(n, set)| *n == node || !set.contains(*s))
        };
        if !moves.iter().any(homeless) {
            return Ok(Applied::Done);
        }
        (self.intent, self.loads, self.avoided) = (intent, loads, avoided);
        Err(CommandRefusal::conflict(
            Cause::new("exhausted", "service", name),
            format!("no other node may take the tasks that fail on {node}"),
            format!("netctl service ps {name}\nthen choose another command, constraint or node"),
        ))
    }

    /// Lets a service try the nodes that it avoids. Managers of 0.3 would not.
    pub(super) fn forgive(&mut self, index: u64, name: &Name) {
        if model::format::of(&self.intent) >= model::Release(0, 4) && self.avoided.remove(name).is_some() {
            self.place(index, name);
        }
    }

    /// Changes a node. A service that loses its slots there, and finds no other place, no longer avoids any node.
    pub(super) fn forgiving(
        &mut self,
        index: u64,
        node: NodeId,
        change: impl FnOnce(&mut State) -> Result<Applied, CommandRefusal>,
    ) -> Result<Applied, CommandRefusal> {
        let concerned = Vec::from_iter(
            self.avoided
                .keys()
                .filter(|name| self.intent.slots(name, node).is_some())
                .cloned(),
        );
        let applied = change(self)?;
        for name in concerned {
            let waits = self
                .intent
                .services
                .get(&name)
                .is_some_and(|service| service.problem.is_some());
            if waits && self.intent.slots(&name, node).is_none() {
                self.forgive(index, &name);
            }
        }
        Ok(applied)
    }

    /// Whether the service currently avoids this node.
    pub(super) fn avoids(&self, name: &Name, node: NodeId) -> bool {
        let until = self.avoided.get(name).and_then(|n| n.get(&node));
        until.is_some_and(|until| *until > self.now_ms)
    }
}
