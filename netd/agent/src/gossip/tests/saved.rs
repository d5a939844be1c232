//! Tests of the saved view from which a killed daemon resumes.

use netd_gossip::node::{Counters, SavedView};

use super::*;

/// A daemon killed soon after meeting its peers must keep their rows. Otherwise a restart without peers would withdraw
/// them from the kernel.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_heard_is_on_disk_soon() {
    let mut all = Duration::ZERO;
    for _ in 0..5 {
        let w = World::new(2);
        let (one, two) = (w.start(1).await, w.start(2).await);
        one.put(RowKey::Node, node_row(1, one.listen())).unwrap();
        assert!(two.join(&[one.listen()]).await);
        until(&two, |f| f.newest(NodeId(1)) > 0).await;
        let heard = Instant::now();
        soon(|| {
            let view = std::fs::read(w.dir.join("n2/gossip/view")).ok()?;
            let view: SavedView = postcard::from_bytes(&view).ok()?;
            (!view.rows.is_empty()).then_some(())
        })
        .await;
        all += heard.elapsed();
    }
    assert!(all < Duration::from_millis(1500), "five times, {all:?}");
}

/// On a single thread the driver cannot run between `put` and the check.
#[tokio::test]
async fn the_counter_is_on_disk_when_put_returns() {
    let w = World::new(1);
    let one = w.start(1).await;
    let saved = || {
        let json = std::fs::read(w.dir.join("n1/gossip/counters.json")).unwrap();
        serde_json::from_slice::<Counters>(&json).unwrap().version
    };
    let reserved = saved();
    let versions = (0..=reserved).map(|i| one.put(RowKey::Node, node_row(1 + i % 2, one.listen())).unwrap());
    let newest = versions.max().unwrap();
    assert!(reserved < newest && newest <= saved());
}
