//! The feeds behind `/v1/watch/RESOURCE`: one change log for each resource, shared by all its watchers.
//!
//! A feed follows its source only while it has watchers. Otherwise the next list or watch adds the difference.
//!
//! The sources are the *intent* (desired state), the *facts* (gossip), and the nodes' task *reports*.
//! `objects`, `events` and `task_history` compare two snapshots of them. `writer` applies the difference to the
//! `change_log` and stores it in the `journal`. Each watcher reads the log through a `cursor`. Only the leader
//! has reports, so other nodes copy its log of tasks with `task_mirror`.

mod change_log;
mod cursor;
pub(crate) mod endpoint_info;
mod events;
mod follow;
pub(crate) mod handlers;
mod journal;
mod objects;
pub(crate) mod position;
mod task_history;
mod task_mirror;
#[cfg(test)]
mod tests;
mod writer;

use std::{sync::Arc, time::Duration};

use model::{ApiError, api::FileKind};
use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_support::sync::watch;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};

use self::{
    change_log::{Batch, Change, ChangeLog},
    position::Position,
    writer::{Baseline, Writer, behind_error},
};
use crate::ApiState;

pub use follow::run_feeds;
pub(crate) use objects::Sources;
pub(crate) use task_mirror::TASK_CHANGES;

/// How long a request waits for a restarted node to reach the revision that it had.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1500);

/// A kind of object that clients can watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    Services,
    Networks,
    Nodes,
    Tasks,
    Endpoints,
    Events,
    Secrets,
    Configs,
    TaskHistory,
    Jobs,
}

impl Resource {
    /// All resources, in the order of their discriminants, by which [`Feeds`] is indexed.
    const ALL: [Resource; 10] = [
        Self::Services,
        Self::Networks,
        Self::Nodes,
        Self::Tasks,
        Self::Endpoints,
        Self::Events,
        Self::Secrets,
        Self::Configs,
        Self::TaskHistory,
        Self::Jobs,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Networks => "networks",
            Self::Nodes => "nodes",
            Self::Tasks => "tasks",
            Self::Endpoints => "endpoints",
            Self::Events => "events",
            Self::Secrets => "secrets",
            Self::Configs => "configs",
            Self::TaskHistory => "task-history",
            Self::Jobs => "jobs",
        }
    }

    /// Returns whether the objects derive from the nodes' reports, which only the leader has.
    fn follows_reports(self) -> bool {
        matches!(self, Self::Tasks | Self::TaskHistory)
    }

    fn follows_facts(self) -> bool {
        matches!(self, Self::Nodes | Self::Endpoints | Self::Events)
    }

    fn changes(self, before: &Sources, now: &Sources) -> Vec<Change> {
        match self {
            Self::Services => objects::services(before, now),
            Self::Networks => objects::networks(before, now),
            Self::Nodes => objects::nodes(before, now),
            Self::Tasks => objects::tasks(before, now),
            Self::TaskHistory => task_history::histories(before, now),
            Self::Jobs => task_history::jobs(before, now),
            Self::Endpoints => objects::endpoints(before, now),
            Self::Secrets => objects::files(FileKind::Secret, before, now),
            Self::Configs => objects::files(FileKind::Config, before, now),
            // The objects that exist when netd starts are no news.
            Self::Events if before.intent.revision == 0 => Vec::new(),
            Self::Events => events::changes(before, now),
        }
    }

    /// Returns the kind under which the intent stores this resource's metadata, or `None` if it stores none.
    fn record_kind(self) -> Option<&'static str> {
        match self {
            Self::Services => Some("service"),
            Self::Networks => Some("network"),
            Self::Nodes => Some("node"),
            Self::Secrets => Some("secret"),
            Self::Configs => Some("config"),
            Self::Tasks | Self::TaskHistory | Self::Jobs | Self::Endpoints | Self::Events => None,
        }
    }

    /// Returns `true` if a cheap comparison proves that no object has changed. `false` proves nothing.
    fn unchanged(self, before: &Sources, now: &Sources) -> bool {
        if let Some(kind) = self.record_kind()
            && before.intent.changed_records(&now.intent, kind).next().is_some()
        {
            return false;
        }

        match self {
            // Watchers see only the metadata of these.
            Self::Secrets | Self::Configs => true,
            Self::Nodes if before.leader != now.leader => false,
            Self::Services => before.intent.services.same(&now.intent.services),
            Self::Networks => before.intent.networks.same(&now.intent.networks),
            Self::Tasks | Self::TaskHistory => false,
            _ => Arc::ptr_eq(&before.intent, &now.intent) && Arc::ptr_eq(&before.facts, &now.facts),
        }
    }
}

struct Feed {
    /// Each receiver counts as a watcher.
    log: watch::Sender<Arc<ChangeLog>>,
    /// The log has all changes up to this revision. It rises also when the resource does not change.
    reached: watch::Sender<u64>,
    subscribed: Notify,
    writer: Arc<Mutex<Writer>>,
}

type WriterGuard = OwnedMutexGuard<Writer>;

/// Runs a step of a writer off the async threads. The step completes even if its request is dropped.
async fn run_blocking(
    mut writer: WriterGuard,
    step: impl FnOnce(&mut Writer) + Send + 'static,
) -> Result<WriterGuard, ApiError> {
    let done = netd_support::sync::spawn_blocking(move || {
        step(&mut writer);
        writer
    });
    done.await.map_err(|e| ApiError::internal("the log of a watch", e))
}

/// Waits briefly until this node's intent has `revision`, and fails otherwise.
async fn catch_up(member: &ClusterMember, revision: u64) -> Result<(), ApiError> {
    let mut intent = member.intent_changes();
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, intent.wait_for(|intent| intent.revision >= revision)).await;
    match member.intent().revision {
        current if current < revision => Err(behind_error(current, revision)),
        _ => Ok(()),
    }
}

impl Feed {
    fn subscribe(&self) -> watch::Receiver<Arc<ChangeLog>> {
        let log = self.log.subscribe();
        self.subscribed.notify_one();
        log
    }

    /// Locks the writer once this node's intent is at least as new as the log. The first call loads the journal.
    ///
    /// After a restart the journal may be ahead of the intent, and an update would take watchers back in time.
    async fn lock_writer(&self, member: &ClusterMember) -> Result<WriterGuard, ApiError> {
        // Loading needs the cluster's id, which the empty intent of revision 0 lacks.
        let mut revision = 1;
        loop {
            catch_up(member, revision).await?;
            let mut writer = self.writer.clone().lock_owned().await;
            let intent = member.intent();
            if !writer.loaded {
                let cluster = intent.cluster.clone();
                writer = run_blocking(writer, move |writer| writer.load(&cluster)).await?;
            }

            revision = writer.log().end.revision;
            if revision <= intent.revision {
                return Ok(writer);
            }
        }
    }

    /// Makes the log's positions survive a restart from here on.
    async fn start_journal(&self, member: &ClusterMember) -> Result<(), ApiError> {
        let writer = self.lock_writer(member).await?;
        if !writer.journaled {
            run_blocking(writer, Writer::start_journal).await?;
        }
        Ok(())
    }
}

static FEEDS: MemberLocal<[Feed; Resource::ALL.len()]> = MemberLocal::new();

/// The feeds of one membership in a cluster.
#[derive(Clone)]
struct Feeds(Arc<[Feed; Resource::ALL.len()]>);

impl Feeds {
    fn of(daemon: &ApiState, member: &ClusterMember) -> Feeds {
        let feed = |resource| {
            let log = watch::Sender::new(Arc::default());
            let writer = Arc::new(Mutex::new(Writer::new(daemon, resource, log.clone())));
            Feed {
                log,
                subscribed: Notify::new(),
                reached: watch::Sender::new(0),
                writer,
            }
        };
        Feeds(FEEDS.get_or_init(member, || Resource::ALL.map(feed)))
    }

    fn get(&self, resource: Resource) -> &Feed {
        &self.0[resource as usize]
    }

    /// Brings a feed up to date. Returns the view that it now reflects, and its position.
    async fn refresh(&self, member: &ClusterMember, resource: Resource) -> Result<(Sources, Position), ApiError> {
        let mut writer = self.get(resource).lock_writer(member).await?;
        let now = Sources::of(member);
        if resource.follows_reports() {
            writer = self.refresh_tasks(member, resource, writer, now.clone()).await?;
        } else if matches!(&writer.baseline, Baseline::Local(before) if resource.unchanged(before, &now)) {
            // There is nothing to write, but a newer baseline keeps the next comparison short.
            writer.baseline = Baseline::Local(now.clone());
            writer.reached = now.intent.revision;
        } else {
            let now = now.clone();
            writer = run_blocking(writer, |writer| writer.advance(now)).await?;
        }

        self.get(resource)
            .reached
            .send_if_modified(|old| std::mem::replace(old, writer.reached) != writer.reached);
        Ok((now, writer.log().end))
    }

    /// Reads all objects of a feed anew, and drops their earlier versions.
    async fn rebuild(&self, member: &ClusterMember, resource: Resource) -> Result<(), ApiError> {
        let feed = self.get(resource);
        let mut writer = feed.lock_writer(member).await?;
        if writer.log().end.revision > 0 {
            writer.baseline = Baseline::None;
            drop(writer);
            self.refresh(member, resource).await?;
            run_blocking(feed.lock_writer(member).await?, Writer::clear_history).await?;
        }
        Ok(())
    }

    /// Updates a feed of tasks from the reports, or from the leader's log. Also records the tasks' events.
    async fn refresh_tasks(
        &self,
        member: &ClusterMember,
        resource: Resource,
        mut writer: WriterGuard,
        mut now: Sources,
    ) -> Result<WriterGuard, ApiError> {
        let before = writer.log();
        if let Some(manager) = member.leading() {
            now.reports = manager.dispatcher.snapshot();
            writer = run_blocking(writer, |writer| writer.advance(now)).await?;
        } else {
            let (batch, position) = task_mirror::fetch(member, resource, writer.baseline.on_leader()).await?;
            if batch.revision < before.end.revision {
                return Err(behind_error(batch.revision, before.end.revision));
            }
            let step = move |writer: &mut Writer| {
                writer.commit(batch);
                writer.baseline = Baseline::Leader(position);
            };
            writer = run_blocking(writer, step).await?;
        }

        let after = writer.log();
        if resource == Resource::Tasks && after.end.sequence > before.end.sequence {
            let step = move |writer: &mut Writer| {
                writer.commit(Batch {
                    changes: events::of_tasks(&before, &after),
                    ..Batch::default()
                })
            };
            run_blocking(self.get(Resource::Events).lock_writer(member).await?, step).await?;
        }
        Ok(writer)
    }
}

/// The view for a list, with the position that a watch continues from, or the reason why the view is stale.
pub(crate) async fn for_list(
    daemon: &ApiState,
    member: &ClusterMember,
    resource: Resource,
) -> (Sources, Result<String, ApiError>) {
    match Feeds::of(daemon, member).refresh(member, resource).await {
        Ok((sources, position)) => (sources, Ok(position.to_string())),
        Err(e) => (Sources::of(member), Err(e)),
    }
}
