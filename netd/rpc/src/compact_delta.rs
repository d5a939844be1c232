//! An increment of the intent whose size does not grow with the number of nodes.
//!
//! An [`IntentDelta`] repeats all blocks of a network, and all places of a service, if one of them changes.

use std::collections::BTreeMap;

use cluster::view::each_difference;
use model::{
    Intent, Name, NodeId, Vni,
    intent::{IntentDelta, SlotSet},
};
use serde::{Deserialize, Serialize};

/// `None` removes an entry.
type Patch<K, V> = BTreeMap<K, Option<V>>;

#[derive(Debug, Serialize, Deserialize)]
pub struct CompactDelta {
    /// Without the maps that the patches cover.
    rest: IntentDelta,
    blocks: BTreeMap<Vni, Patch<u32, NodeId>>,
    placements: BTreeMap<Name, Patch<NodeId, SlotSet>>,
}

impl CompactDelta {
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
            .filter_map(|(name, was, is)| Some((name.clone(), diff(&**was?, &**is?))));
        let placements = BTreeMap::from_iter(placements);
        rest.blocks.retain(|vni, _| !blocks.contains_key(vni));
        rest.placements.retain(|name, _| !placements.contains_key(name));
        CompactDelta {
            rest,
            blocks,
            placements,
        }
    }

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
