//! The background loops that keep each feed, the change log of one resource, up to date while it has watchers.
//!
//! A feed's sources are the intent (desired state), the facts (gossip), or the nodes' task reports on the
//! leader.

use std::{future::pending, sync::Arc, time::Duration};

use cluster::redaction::edition_of;
use futures_util::future::join_all;
use model::ApiError;
use netd_lifecycle::ClusterMember;
use netd_support::sync::watch;
use tokio::time::sleep;

use super::{Feeds, Resource, task_mirror};
use crate::ApiState;

/// Minimum interval between two updates of a feed. The first change of a burst goes out at once.
const PACE: Duration = Duration::from_millis(10);
/// Added for each watcher, since an update costs a write to each. That leaves CPU for short requests.
const PACE_PER_WATCHER: Duration = Duration::from_micros(100);
/// Added for each node if the feed follows gossip, whose changes never end in a large cluster.
const PACE_PER_NODE: Duration = Duration::from_micros(20);
/// Pause after a failed update.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Records events and serves the watches of every cluster that this node enters. Runs until it is dropped.
pub async fn run_feeds(daemon: ApiState) {
    daemon.while_member(|member| follow_all(&daemon, member)).await;
}

async fn follow_all(daemon: &ApiState, member: Arc<ClusterMember>) {
    let feeds = Feeds::of(daemon, &member);
    // This permanent watcher makes the node record events even while no client watches them.
    let _recorder = feeds.get(Resource::Events).subscribe();
    let updates = join_all(Resource::ALL.map(|resource| follow_resource(daemon, &member, &feeds, resource)));
    tokio::join!(updates, follow_confinement(&member, &feeds));
}

/// Rebuilds the feeds that show values of services, whenever this node's intent begins or ceases to be redacted.
async fn follow_confinement(member: &ClusterMember, feeds: &Feeds) {
    use Resource::{Endpoints, Events, Jobs, Services, TaskHistory, Tasks};

    let mut intents = member.intent_changes();
    let mut is_redacted = edition_of(&member.intent()).is_some();
    while intents
        .wait_for(|intent| edition_of(intent).is_some() != is_redacted)
        .await
        .is_ok()
    {
        is_redacted = !is_redacted;
        for resource in [Services, Jobs, Endpoints, Tasks, TaskHistory, Events] {
            while feeds.rebuild(member, resource).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Updates one feed for ever, and sleeps while nobody watches it.
async fn follow_resource(daemon: &ApiState, member: &ClusterMember, feeds: &Feeds, resource: Resource) {
    let feed = feeds.get(resource);
    if resource.follows_facts() {
        // Until then, the facts are those from the disk.
        daemon.wait_ready().await;
    }

    loop {
        while feed.log.receiver_count() == 0 {
            feed.subscribed.notified().await;
        }
        if let Err(e) = update_and_wait(member, feeds, resource).await {
            tracing::debug!("cannot update the watch of {}: {}", resource.name(), e.message);
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Updates a feed once, and waits until one of its sources changes.
async fn update_and_wait(member: &ClusterMember, feeds: &Feeds, resource: Resource) -> Result<(), ApiError> {
    let feed = feeds.get(resource);

    // Subscribe before reading, so that no change is missed.
    let mut intent = member.intent_changes();
    let mut facts = member.facts_changes();
    intent.mark_unchanged();
    facts.mark_unchanged();
    let needs_manager = resource.follows_reports() || resource == Resource::Nodes;
    let manager = if needs_manager { member.manager_now() } else { None };
    let (mut reports, mut leader) = manager
        .map(|manager| (manager.dispatcher.changed(), manager.leader()))
        .unzip();
    let mut connected_to = member.to_manager.leader_changes();
    connected_to.mark_unchanged();

    feeds.refresh(member, resource).await?;
    if resource == Resource::Events {
        feed.start_journal(member).await?;
    }
    let on_leader = feed.writer.lock().await.baseline.on_leader();

    let nodes = if resource.follows_facts() {
        member.intent().nodes.len() as u32
    } else {
        0
    };
    let watchers = u32::try_from(feed.log.receiver_count()).unwrap_or(0);
    sleep(PACE + PACE_PER_NODE * nodes + PACE_PER_WATCHER * watchers).await;

    match on_leader {
        Some(position) => {
            let reached = *feed.reached.borrow();
            task_mirror::wait(member, resource, position, reached).await;
        }
        None => tokio::select! {
            () = changed(Some(&mut intent)) => {}
            () = changed(Some(&mut facts)), if resource.follows_facts() => {}
            () = changed(reports.as_mut()), if resource.follows_reports() => {}
            () = changed(Some(&mut connected_to)), if resource == Resource::Nodes => {}
            () = changed(leader.as_mut()) => {}
        },
    }
    Ok(())
}

/// Completes when the source changes or ends; never without a source.
async fn changed<T>(source: Option<&mut watch::Receiver<T>>) {
    match source {
        Some(source) => _ = source.changed().await,
        None => pending().await,
    }
}
