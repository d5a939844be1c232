//! An update of the intent (the cluster's desired state) whose size does not grow with the number of nodes.
//!
//! An [`IntentDelta`] repeats all address blocks of a network, and all placements of a service, if one of them
//! changes. A manager sends only the changed entries of those maps, and the node expands them again.

use std::collections::BTreeMap;

use model::{
    Intent, Name, NodeId, Vni,
    intent::{IntentDelta, SlotSet},
    map::each_difference,
};
use serde::{Deserialize, Serialize};

/// The changed entries of a map. `None` removes an entry.
type Patch<K, V> = BTreeMap<K, Option<V>>;

/// An [`IntentDelta`] whose per-node maps are replaced by patches.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompactDelta {
    /// The delta without the maps that the patches cover. Added and removed maps stay in here.
    rest: IntentDelta,
    blocks: BTreeMap<Vni, Patch<u32, NodeId>>,
    placements: BTreeMap<Name, Patch<NodeId, SlotSet>>,
}

impl CompactDelta {
    /// Computes the update from `old` to `new`.
    pub fn between(old: &Intent, new: &Intent) -> CompactDelta {
        let mut rest = old.delta_to(new);

        let blocks = rest
            .blocks
            .keys()
            .filter_map(|vni| Some((*vni, diff(old.blocks.get(vni)?, new.blocks.get(vni)?))));
        let blocks = BTreeMap::from_iter(blocks);

        let placements = old
            .placements
            .diff(&new.placements)
            .filter_map(|(name, before, after)| Some((name.clone(), diff(&**before?, &**after?))));
        let placements = BTreeMap::from_iter(placements);

        rest.blocks.retain(|vni, _| !blocks.contains_key(vni));
        rest.placements.retain(|name, _| !placements.contains_key(name));
        CompactDelta {
            rest,
            blocks,
            placements,
        }
    }

    /// Rebuilds the full delta by applying the patches to the maps of `base`.
    ///
    /// [`Intent::apply`] refuses the result if `base` is not the intent that this was made from.
    pub fn expand(self, base: &Intent) -> IntentDelta {
        let mut delta = self.rest;
        for (vni, patch) in self.blocks {
            delta.blocks.insert(vni, Some(patched(base.blocks.get(&vni), patch)));
        }
        for (name, patch) in self.placements {
            let placed = patched(base.placements.get(&name).map(|placed| &**placed), patch);
            delta.placements.insert(name, Some(placed.into()));
        }
        delta
    }
}

fn diff<K: Ord + Copy, V: PartialEq + Clone>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Patch<K, V> {
    let mut patch = Patch::new();
    each_difference(old, new, |key, _, value| drop(patch.insert(*key, value.cloned())));
    patch
}

fn patched<K: Ord + Copy, V: Clone>(old: Option<&BTreeMap<K, V>>, patch: Patch<K, V>) -> BTreeMap<K, V> {
    let mut map = old.cloned().unwrap_or_default();
    for (key, value) in patch {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_nodes(nodes: std::ops::Range<u32>) -> Intent {
        let mut intent = cluster::testing::example_intent();
        let blocks = nodes.clone().map(|n| (n, NodeId(n.into())));
        intent.blocks.insert(Vni::try_from(4096).unwrap(), blocks.collect());
        let placed = nodes.map(|n| (NodeId(n.into()), SlotSet(vec![(n, n)])));
        intent.placements.insert("web".parse().unwrap(), placed.collect());
        intent
    }

    #[test]
    fn it_expands_to_the_plain_delta_and_is_short_for_a_small_change() {
        let sent = |old: &Intent, new: &Intent| serde_json::to_vec(&CompactDelta::between(old, new)).unwrap();
        let intents = [on_nodes(1..1000), on_nodes(2..1001), Intent::default()];
        for old in &intents {
            for new in &intents {
                let received: CompactDelta = serde_json::from_slice(&sent(old, new)).unwrap();
                assert_eq!(received.expand(old), old.delta_to(new));
            }
        }
        assert!(sent(&intents[0], &intents[1]).len() < 400);
    }
}
