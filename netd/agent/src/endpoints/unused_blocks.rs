//! Address blocks of this node that go back to the log.
//!
//! A block is set aside on disk before a manager hears of it, and stays so until the intent has shown for a while that it
//! is not this node's: neither a lost answer nor a restart with an older view gives an address out twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use model::{Intent, NodeId, Vni, intent::BLOCK};

use super::{Endpoints, now_s};

/// How long nothing uses a block before it goes back: longer than a task takes to be replaced.
const UNUSED: Duration = Duration::from_secs(10 * 60);
/// How long the intent must show a released block as somebody else's, or nobody's, before that is relied on. The view on disk
/// lags by a second or so.
const SURE: Duration = Duration::from_secs(60);

/// A block: network and number.
type Block = (Vni, u32);

/// Since when blocks are as they are.
#[derive(Debug, Default)]
pub struct UnusedBlocks {
    unused: BTreeMap<Block, Instant>,
    gone: BTreeMap<Block, Instant>,
}

/// The blocks that have been in a set for `long`.
fn lasting(
    since: &mut BTreeMap<Block, Instant>,
    set: &BTreeSet<Block>,
    now: Instant,
    long: Duration,
) -> BTreeSet<Block> {
    since.retain(|block, _| set.contains(block));
    for block in set {
        since.entry(*block).or_insert(now);
    }
    let is_due = |(_, then): &(&Block, &Instant)| now.duration_since(**then) >= long;
    since.iter().filter(is_due).map(|(block, _)| *block).collect()
}

impl Endpoints {
    /// Sets blocks aside that nothing has used for [`UNUSED`], and forgets those that are given back. The blocks that a
    /// manager is to be told of, until they are gone from the intent.
    ///
    /// # Errors
    /// The disk does not take it; then nothing has changed.
    pub fn release(
        &mut self,
        unused: &mut UnusedBlocks,
        intent: &Intent,
        me: NodeId,
        now: Instant,
    ) -> std::io::Result<BTreeMap<Vni, BTreeSet<u32>>> {
        let blocks = intent
            .blocks
            .iter()
            .flat_map(|(vni, all)| all.iter().map(|(k, of)| (*vni, *k, *of)));
        let mine: BTreeSet<Block> = blocks
            .filter(|(_, _, of)| *of == me)
            .map(|(vni, k, _)| (vni, k))
            .collect();
        let at = now_s();
        let resting = self.kept.resting.iter().filter(|(_, _, until)| *until > at);
        let used = self.kept.endpoints.values().map(|e| (e.vni, e.offset));
        let used = used.chain(resting.map(|(vni, offset, _)| (*vni, *offset)));
        let used: BTreeSet<Block> = used.map(|(vni, offset)| (vni, offset / BLOCK)).collect();
        let idle = mine.difference(&used).copied().collect();
        let gone = self.kept.released.difference(&mine).copied().collect();
        let before = self.kept.released.clone();
        self.kept
            .released
            .extend(lasting(&mut unused.unused, &idle, now, UNUSED));
        let sure = lasting(&mut unused.gone, &gone, now, SURE);
        self.kept.released.retain(|block| !sure.contains(block));
        if self.kept.released != before
            && let Err(e) = self.save()
        {
            self.kept.released = before;
            return Err(e);
        }
        let mut out: BTreeMap<Vni, BTreeSet<u32>> = BTreeMap::new();
        for (vni, k) in self.kept.released.intersection(&mine) {
            out.entry(*vni).or_default().insert(*k);
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::tests::endpoint;
    use crate::endpoints::tests::intent;

    use crate::endpoints::NoAddress;

    #[test]
    fn a_block_goes_back_when_nothing_uses_it_and_is_not_used_meanwhile() {
        let dir = std::env::temp_dir().join(format!("netd-released-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (mut intent, vni) = intent();
        let (me, start) = (NodeId(1), Instant::now());
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let mut unused = UnusedBlocks::default();
        let mut t = Endpoints::open(&dir).unwrap();
        // Of blocks 2 and 15 an endpoint is in the first one, later in the other one, where its address then rests.
        t.put([("a".parse().unwrap(), endpoint(vni, 32))].into()).unwrap();
        let none = BTreeMap::new();
        assert_eq!(t.release(&mut unused, &intent, me, at(0)).unwrap(), none);
        t.put([("b".parse().unwrap(), endpoint(vni, 240))].into()).unwrap();
        assert_eq!(t.release(&mut unused, &intent, me, at(9)).unwrap(), none);
        t.remove(&"b".parse().unwrap()).unwrap();
        assert_eq!(t.release(&mut unused, &intent, me, at(10)).unwrap(), none);
        t.kept.resting.clear();
        assert_eq!(t.release(&mut unused, &intent, me, at(11)).unwrap(), none);
        let due = BTreeMap::from([(vni, BTreeSet::from([15]))]);
        assert_eq!(t.release(&mut unused, &intent, me, at(21)).unwrap(), due);

        // Nobody knows whether the managers have heard: also another netd gives nothing out of it, and asks again.
        let (mut t, mut unused) = (Endpoints::open(&dir).unwrap(), UnusedBlocks::default());
        for offset in 33..48 {
            let id = format!("e{offset}").parse().unwrap();
            assert_eq!(t.free_offset(&intent, me, vni), Ok(offset));
            t.put([(id, endpoint(vni, offset))].into()).unwrap();
        }
        assert_eq!(t.free_offset(&intent, me, vni), Err(NoAddress::NeedBlock));
        assert_eq!(t.release(&mut unused, &intent, me, at(22)).unwrap(), due);

        // It is gone. An older view that comes up right after that changes nothing; later it may be this node's anew.
        let old = intent.clone();
        intent.blocks.get_mut(&vni).unwrap().remove(&15);
        assert_eq!(t.release(&mut unused, &intent, me, at(23)).unwrap(), none);
        assert_eq!(t.free_offset(&old, me, vni), Err(NoAddress::NeedBlock));
        assert_eq!(t.release(&mut unused, &intent, me, at(24)).unwrap(), none);
        assert_eq!(t.free_offset(&old, me, vni), Ok(240));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
