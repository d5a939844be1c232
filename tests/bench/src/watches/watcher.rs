//! Watches of services that note every line, to compare them with the writer's changes.

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context, ensure};
use model::{
    Code,
    api::{LineKind, WatchLine},
};
use netd_client::{Client, WatchEvent};
use serde::Deserialize;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{LIMIT, writer::Change};

/// The part of a service that the writer changes.
#[derive(Deserialize)]
struct Service {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    labels: Labels,
}

#[derive(Deserialize)]
struct Labels {
    step: String,
}

#[derive(Default)]
struct Received {
    /// Services in the first snapshot.
    snapshot: usize,
    synced: usize,
    /// The lines after it, those of further snapshots too.
    changes: Vec<Change>,
    gone: usize,
}

/// Sums over all watchers.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) missed: usize,
    /// Lines that came again, or that no change explains.
    pub(super) doubled: usize,
    /// Answers with status 410.
    pub(super) gone: usize,
}

pub(super) struct Watchers {
    received: Vec<watch::Receiver<Received>>,
    services: usize,
    _tasks: JoinSet<()>,
}

impl Watchers {
    /// `services`: the expected size of the snapshot.
    pub(super) fn start(socket: &Path, count: usize, services: usize) -> Watchers {
        let (senders, received): (Vec<_>, _) = (0..count).map(|_| watch::channel(Received::default())).unzip();
        let _tasks = senders
            .into_iter()
            .map(|sender| follow(Client::new(socket), sender))
            .collect();
        Watchers {
            received,
            services,
            _tasks,
        }
    }

    /// Waits until each has connected and caught up so many times.
    pub(super) async fn synced(&self, times: usize) -> anyhow::Result<()> {
        for mut received in self.received.clone() {
            timeout(LIMIT, received.wait_for(|r| r.synced >= times))
                .await
                .context("a watcher did not catch up")??;
        }
        Ok(())
    }

    pub(super) async fn compare(mut self, written: &[Change]) -> anyhow::Result<Tally> {
        let until = Instant::now() + LIMIT;
        for received in &mut self.received {
            // Lines that are still absent then count as missed.
            let _ = timeout_at(until, received.wait_for(|r| r.changes.len() >= written.len())).await;
        }
        // Leaves time for a line too many.
        sleep(Duration::from_millis(300)).await;
        let mut tally = Tally::default();
        for received in &self.received {
            let received = received.borrow();
            ensure!(
                received.snapshot == self.services,
                "a snapshot has {} of {} services",
                received.snapshot,
                self.services
            );
            let distinct: BTreeSet<&Change> = received.changes.iter().collect();
            let found = written.iter().filter(|change| distinct.contains(change)).count();
            tally.missed += written.len() - found;
            tally.doubled += received.changes.len() - found;
            tally.gone += received.gone;
        }
        Ok(tally)
    }
}

async fn follow(client: Client, received: watch::Sender<Received>) {
    let mut watch = client.watch("/v1/watch/services", WatchLine::<Service>::resume);
    loop {
        let event = watch.next().await;
        received.send_modify(|received| match event {
            WatchEvent::Down(e) if e.code == Code::Conflict => received.gone += 1,
            WatchEvent::Item(line) => match line.key {
                Some(_) if received.synced == 0 => received.snapshot += 1,
                Some(key) => received.changes.push((key, line.object.map(|s| s.spec.labels.step))),
                None => received.synced += usize::from(line.kind == LineKind::Synced),
            },
            _ => {}
        });
    }
}
