//! Asks the nodes about the recorded files of replicas, as part of the volume controller.
//!
//! `cluster::volumes` makes the questions and draws the conclusions. A node is asked as soon as a task has started on
//! new files, and about all its other entries at a slow pace.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::volumes::{self, FileQuestion, VolumeChange, is_bind};
use model::{
    ApiError, Intent, NodeId,
    api::{DataStore, NodeData, TaskState},
};
use netd_gossip::facts::is_forwarding;

use super::{
    leader::{Leader, search_for},
    plan::{confirms_use, has_started},
    polling::{Job, NodePoller, TASK_POLL_DELAY},
};

/// The first delay before a node is asked again about files on which no task is starting.
const REVIEW_DELAY: Duration = Duration::from_secs(2);
/// The number of questions that fit into one search and one command of the log.
const BATCH_SIZE: usize = 100;

/// Questions, each with the state of the task that it has awaited.
type Subject = Vec<(FileQuestion, Option<TaskState>)>;

#[derive(Default)]
pub(super) struct FileRounds {
    /// The revision of the log that the questions are derived from.
    revision: u64,
    awaiting_tasks: Vec<(NodeId, FileQuestion)>,
    reviews: BTreeMap<NodeId, Subject>,
    start_poller: NodePoller<Subject>,
    review_poller: NodePoller<Subject>,
}

impl FileRounds {
    pub(super) fn awaits_tasks(&self) -> bool {
        !self.awaiting_tasks.is_empty()
    }

    pub(super) fn run_round(&mut self, leader: &Leader, intent: &Intent) {
        // After a restore from a backup, the surviving nodes may know that files have moved.
        if intent.fields.cluster.awaits_survivors {
            return;
        }
        if self.revision != intent.revision {
            self.list_questions(intent);
        }

        let started = self.find_started(leader);
        poll_nodes(&mut self.start_poller, leader, &started, TASK_POLL_DELAY, self.revision);
        poll_nodes(
            &mut self.review_poller,
            leader,
            &self.reviews,
            REVIEW_DELAY,
            self.revision,
        );
    }

    fn list_questions(&mut self, intent: &Intent) {
        self.revision = intent.revision;
        self.awaiting_tasks.clear();
        self.reviews.clear();

        for (node, questions) in volumes::file_questions(intent) {
            for question in questions {
                match question.awaited_generation {
                    Some(_) => self.awaiting_tasks.push((node, question)),
                    None => self.reviews.entry(node).or_default().push((question, None)),
                }
            }
        }
    }

    /// Returns the questions whose tasks have started.
    fn find_started(&self, leader: &Leader) -> BTreeMap<NodeId, Subject> {
        let facts = leader.member.facts();
        let mut states = BTreeMap::new();
        for service in BTreeSet::from_iter(self.awaiting_tasks.iter().map(|(_, question)| &question.service)) {
            for task in leader.manager.tasks(service, &facts) {
                // A slot can have several tasks on one node. The least advanced one is its latest.
                let state = states
                    .entry((service, task.slot, task.node, Some(task.generation)))
                    .or_insert(task.state);
                *state = task.state.min(*state);
            }
        }

        let mut started = BTreeMap::<_, Subject>::new();
        for (node, question) in &self.awaiting_tasks {
            let state = states
                .get(&(&question.service, question.slot, *node, question.awaited_generation))
                .copied();
            if state.is_some_and(|state| has_started(state) && question.accepts_state(state)) {
                started.entry(*node).or_default().push((question.clone(), state));
            }
        }
        started
    }
}

fn poll_nodes(
    poller: &mut NodePoller<Subject>,
    leader: &Leader,
    subjects: &BTreeMap<NodeId, Subject>,
    first_delay: Duration,
    revision: u64,
) {
    let facts = leader.member.facts();
    // Forgetting a dead node has it asked at once when it is back, perhaps with an empty disk.
    poller.retain(|node| subjects.contains_key(node) && is_forwarding(&facts, *node));

    for (&node, subject) in subjects.iter().filter(|(node, _)| is_forwarding(&facts, **node)) {
        poller.poll(node, subject.clone(), first_delay, |subject| {
            Job::start(examine_files(leader.clone(), node, subject, revision))
        });
    }
}

async fn examine_files(leader: Leader, node: NodeId, subject: Subject, seen: u64) -> Result<(), ApiError> {
    for batch in subject.chunks(BATCH_SIZE) {
        let sources = BTreeSet::from_iter(batch.iter().map(|(question, _)| question.source.clone()));
        let data = leader.data_on(node, &search_for(&sources)).await?;

        let mut findings = Vec::new();
        for (question, task) in batch {
            let store = find_store(&data, question);
            let has_started = task.is_some_and(|task| confirms_use(store, task));
            findings.extend(question.conclude(has_started, store.map(|store| question.describe_directory(store))));
        }
        if !findings.is_empty() {
            tracing::debug!(%node, ?findings, "recording the files of replicas");
            leader.record(VolumeChange::Examined { node, findings, seen }).await?;
        }
    }
    Ok(())
}

fn find_store<'a>(data: &'a NodeData, question: &FileQuestion) -> Option<&'a DataStore> {
    let source = &question.source;
    match question.is_container {
        _ if is_bind(source) => data.paths.get(source),
        Some(true) => data.volumes.get(source),
        Some(false) => data.process_volumes.get(source),
        None => data.volume(source),
    }
}
