//! Tests of the content and pacing of intent broadcasts.

use netd_rpc::{MAX_MESSAGE_TO_NODE, frame};

use super::*;
use crate::dispatcher::session;

/// A stream with a tiny buffer, so that the manager blocks until the test reads.
fn narrow(m: &TestManager, id: NodeId) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(64);
    let dispatcher = m.dispatcher.clone();
    tokio::spawn(async move {
        let _ = session::serve(
            &dispatcher,
            ours,
            id,
            None,
            None,
            (0, None),
            env!("CARGO_PKG_VERSION").into(),
        )
        .await;
    });
    theirs
}

/// The next increment.
async fn increment(stream: &mut DuplexStream) -> model::intent::IntentDelta {
    loop {
        if let ToNode::Delta(d) = with_timeout(frame::read(stream, MAX_MESSAGE_TO_NODE)).await.unwrap() {
            return *d;
        }
    }
}

#[tokio::test]
async fn a_slow_stream_gets_one_increment_over_all_that_it_missed() {
    let m = manager().await;
    let (mut fast, slow) = (worker(&m).await, NodeId(50));
    m.backend.change(|i| {
        i.nodes.insert(slow, node(Role::Worker, &[50; 32], "slow"));
    });
    let mut stream = narrow(&m, slow);
    let mut known = Intent::default();
    assert!(known.apply(increment(&mut stream).await));
    let begun = known.revision;
    let mut told = 0;
    for n in 0..50 {
        m.backend
            .change(|i| i.nodes.get_mut(&NodeId(1)).unwrap().hostname = format!("h{n}"));
        let want = m.backend.intent.borrow().revision;
        // The fast node receives each change, so each is a separate round.
        with_timeout(fast.intent.wait_for(|i| i.revision >= want))
            .await
            .unwrap();
        told += 1;
    }
    assert_eq!(told, 50);
    // The first increment fills the stream; the rest are merged.
    let mut increments = Vec::new();
    let last = m.backend.intent.borrow().clone();
    while known.revision < last.revision {
        let delta = increment(&mut stream).await;
        increments.push((delta.from, delta.to));
        assert!(known.apply(delta));
    }
    assert_eq!(known, *last);
    assert_eq!(
        increments,
        [(begun, begun + 1), (begun + 1, last.revision)],
        "what was missed is not one increment"
    );
}

#[tokio::test]
async fn many_streams_are_told_of_many_changes_in_few_rounds() {
    let m = manager().await;
    let streams: Vec<_> = (0..1000).map(|_| m.dispatcher.rounds()).collect();
    let mut rounds = m.dispatcher.rounds();
    rounds.mark_unchanged();
    let begun = Instant::now();
    let count = tokio::spawn(async move {
        let mut count = 0u32;
        loop {
            with_timeout(rounds.changed()).await.unwrap();
            count += 1;
            if rounds.borrow_and_update().intent.nodes.len() == 501 {
                return count;
            }
        }
    });
    for n in 0..500u64 {
        m.backend.change(|i| {
            i.nodes.insert(NodeId(100 + n), node(Role::Worker, &[7; 32], "w"));
        });
        tokio::task::yield_now().await;
    }
    let count = count.await.unwrap();
    // One round per interval, plus the first and the last.
    let most = u32::try_from(begun.elapsed().as_millis() / 100).unwrap() + 2;
    assert!(count <= most, "{count} rounds in {:?}", begun.elapsed());
    drop(streams);
}

#[tokio::test]
async fn a_single_change_is_told_at_once_however_many_streams_there_are() {
    let m = manager().await;
    // With this many streams, rounds are 400 ms apart.
    let streams: Vec<_> = (0..4000).map(|_| m.dispatcher.rounds()).collect();

    m.backend
        .change(|i| i.nodes.get_mut(&NodeId(1)).unwrap().hostname = "renamed".to_owned());
    // The runtime has one thread. Yielding runs the tasks that are ready, and waits for no timer.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }

    let revision = m.backend.intent.borrow().revision;
    assert!(streams.iter().all(|stream| stream.borrow().intent.revision == revision));
}
