//! Returns unused address blocks to the managers.
//!
//! A *block* is a range of a network's addresses from which one node allocates. The *intent*, the cluster
//! state that the managers replicate, lists each block's owner.
//!
//! A block is marked on disk before a manager is asked to take it. The mark stays until the intent has shown the block
//! as gone for a while. So neither a lost answer nor a restart with an old view allocates an address twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use model::{Intent, NodeId, Vni, intent::BLOCK, problem::Cause};
use netd_support::problems::record_result;
use netd_util::clock::unix_secs;

use super::{Endpoints, LocalEndpoints};
use crate::{dispatcher_client::DispatcherClient, local_view::LocalView};

/// Interval between checks for unused blocks.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Idle time before a block is returned; longer than replacing a task takes.
const RELEASE_AFTER: Duration = Duration::from_secs(10 * 60);
/// How long the intent must show a block as gone before its mark is cleared. The view on disk lags by about a second.
const UNMARK_AFTER: Duration = Duration::from_secs(60);

/// A block: network and number.
type Block = (Vni, u32);

/// Tracks how long each block has been unused or gone.
#[derive(Debug, Default)]
struct UnusedBlocks {
    unused: BTreeMap<Block, Instant>,
    gone: BTreeMap<Block, Instant>,
}

/// Periodically returns the blocks that have been idle for long. Runs until it is dropped.
pub(crate) async fn release_unused_blocks(endpoints: &LocalEndpoints, view: &LocalView, to_manager: &DispatcherClient) {
    let mut unused = UnusedBlocks::default();
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let intent = view.intent();
        // Without a manager to take it back, setting a block aside would only waste it.
        if !*to_manager.connected().borrow() {
            continue;
        }

        let due = {
            // Do not run between an attach choosing an address and recording it.
            let _attach_guard = endpoints.lock_attach().await;
            endpoints
                .table()
                .release(&mut unused, &intent, view.me(), Instant::now())
        };
        record_result(Cause::Disk, "set unused address blocks aside", "df -h", &due);

        let mut returned = Ok(());
        for (vni, blocks) in due.unwrap_or_default() {
            returned = returned.and(to_manager.release_blocks(vni, blocks).await);
        }
        record_result(
            Cause::Managers,
            "return unused address blocks",
            "netctl cluster members",
            &returned.map_err(|e| e.message),
        );
    }
}

/// Records in `since` when each block entered `set`, and returns those that have been in it for `duration`.
fn track_durations(
    since: &mut BTreeMap<Block, Instant>,
    set: &BTreeSet<Block>,
    now: Instant,
    duration: Duration,
) -> BTreeSet<Block> {
    since.retain(|block, _| set.contains(block));
    for block in set {
        since.entry(*block).or_insert(now);
    }
    since
        .iter()
        .filter(|(_, entered)| now.duration_since(**entered) >= duration)
        .map(|(block, _)| *block)
        .collect()
}

fn owned_blocks(intent: &Intent, me: NodeId) -> BTreeSet<Block> {
    let mut owned = BTreeSet::new();
    for (vni, blocks) in intent.blocks.iter() {
        for (number, owner) in blocks.iter() {
            if *owner == me {
                owned.insert((*vni, *number));
            }
        }
    }
    owned
}

impl Endpoints {
    /// The blocks that contain an attached, quarantined or withheld address.
    fn used_blocks(&self) -> BTreeSet<Block> {
        let now = unix_secs();
        let attached = self
            .all()
            .values()
            .map(|endpoint| (endpoint.vni, endpoint.offset / BLOCK));
        let quarantined = self
            .stored
            .quarantined
            .iter()
            .filter(|hold| hold.is_active(now))
            .map(|hold| (hold.vni, hold.offset / BLOCK));
        attached.chain(quarantined).chain(self.withheld_blocks()).collect()
    }

    /// Marks blocks unused for [`RELEASE_AFTER`] as released, and forgets those already returned. Returns the released
    /// blocks that the intent still lists, to report to a manager. Changes nothing if the disk write fails.
    fn release(
        &mut self,
        unused: &mut UnusedBlocks,
        intent: &Intent,
        me: NodeId,
        now: Instant,
    ) -> std::io::Result<BTreeMap<Vni, BTreeSet<u32>>> {
        let owned = owned_blocks(intent, me);
        let used = self.used_blocks();
        let idle = owned.difference(&used).copied().collect();
        let gone = self.stored.released.difference(&owned).copied().collect();

        let before = self.stored.released.clone();
        self.stored
            .released
            .extend(track_durations(&mut unused.unused, &idle, now, RELEASE_AFTER));
        let confirmed = track_durations(&mut unused.gone, &gone, now, UNMARK_AFTER);
        self.stored.released.retain(|block| !confirmed.contains(block));
        if self.stored.released != before
            && let Err(e) = self.save()
        {
            self.stored.released = before;
            return Err(e);
        }

        let mut by_network: BTreeMap<Vni, BTreeSet<u32>> = BTreeMap::new();
        for (vni, number) in self.stored.released.intersection(&owned) {
            by_network.entry(*vni).or_default().insert(*number);
        }
        Ok(by_network)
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
        // An endpoint uses block 2, later block 15, where its address is then quarantined.
        t.put([("a".parse().unwrap(), endpoint(vni, 32))].into()).unwrap();
        let none = BTreeMap::new();
        assert_eq!(t.release(&mut unused, &intent, me, at(0)).unwrap(), none);
        t.put([("b".parse().unwrap(), endpoint(vni, 240))].into()).unwrap();
        assert_eq!(t.release(&mut unused, &intent, me, at(9)).unwrap(), none);
        t.remove(&"b".parse().unwrap()).unwrap();
        assert_eq!(t.release(&mut unused, &intent, me, at(10)).unwrap(), none);
        t.stored.quarantined.clear();
        assert_eq!(t.release(&mut unused, &intent, me, at(11)).unwrap(), none);
        let due = BTreeMap::from([(vni, BTreeSet::from([15]))]);
        assert_eq!(t.release(&mut unused, &intent, me, at(21)).unwrap(), due);

        // The managers may not have heard, so a restarted netd also avoids the block and asks again.
        let (mut t, mut unused) = (Endpoints::open(&dir).unwrap(), UnusedBlocks::default());
        for offset in 33..48 {
            let id = format!("e{offset}").parse().unwrap();
            assert_eq!(t.free_offset(&intent, me, vni), Ok(offset));
            t.put([(id, endpoint(vni, offset))].into()).unwrap();
        }
        assert_eq!(t.free_offset(&intent, me, vni), Err(NoAddress::NeedBlock));
        assert_eq!(t.release(&mut unused, &intent, me, at(22)).unwrap(), due);

        // The block is gone. An older view right afterwards changes nothing; later the node may get the block again.
        let old = intent.clone();
        intent.blocks.get_mut(&vni).unwrap().remove(&15);
        assert_eq!(t.release(&mut unused, &intent, me, at(23)).unwrap(), none);
        assert_eq!(t.free_offset(&old, me, vni), Err(NoAddress::NeedBlock));
        assert_eq!(t.release(&mut unused, &intent, me, at(24)).unwrap(), none);
        assert_eq!(t.free_offset(&old, me, vni), Ok(240));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
