//! Decides which node to ask for its images, and which image to copy where.
//!
//! A *pushed* image came from `netctl image push`, so no registry has it. It belongs on the nodes whose tasks
//! run it, on all managers, and on at least [`MIN_COPIES`] nodes. A *holder* is a node that lists the image.
//!
//! This module has no clock and no I/O. The leader's image controller calls [`Copies::plan`] in a loop,
//! carries out the returned [`Step`]s, and reports their results.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    NodeId,
    api::{ImageCopies, NodeImages},
    problem::Problem,
    pushed_image::short_name,
    spec::image::runs_on,
};
use netd_util::{exponential_delay, shell::Word};

/// With this many copies, an image survives the loss of a node.
pub const MIN_COPIES: usize = 2;
/// The limit of concurrent transfers, all of which pass through the leader.
const MAX_TRANSFERS: usize = 2;
/// An older transfer does not count towards that limit, so a slow or compromised node cannot block the others.
const SLOW_TRANSFER_AGE: Duration = Duration::from_secs(120);
/// The limit of concurrent transfers, including the slow ones.
const MAX_TOTAL_TRANSFERS: usize = 16;
/// The limit of concurrent queries for a node's images.
const MAX_QUERIES: usize = 16;
/// How often a node is asked again, which bounds how long a pruned image goes unnoticed.
const QUERY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for a node that has failed to answer, or on which a task waits.
const URGENT_QUERY_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after a failed copy. It doubles with each failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// A living node.
#[derive(Debug, Clone, Default)]
pub struct Member {
    pub hostname: String,
    pub architecture: String,
    pub is_manager: bool,
    /// Whether the cluster restricts this worker's rights. It is then the last choice as a source.
    pub is_confined: bool,
    /// Whether one of its tasks with a pushed image has not started.
    pub waits: bool,
}

/// Why the cluster needs an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// The nodes with a task that runs it, or will.
    pub nodes: BTreeSet<NodeId>,
    /// A service that runs it; `None` if no task does.
    pub service: Option<String>,
    /// What would miss it. These count only while no task runs it.
    pub later_uses: BTreeSet<LaterUse>,
    /// After a change of this number, only new answers of the nodes count.
    pub version: u64,
}

/// A need for an image that no task runs. Docker regards such an image as unused, so a prune removes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LaterUse {
    /// This service names the image, and has no task at present.
    IdleService(String),
    /// A rollback of this service would return to the image.
    Rollback(String),
    /// A rollback of this service's stack would return to the image. Only the next deployment changes that.
    StackRollback(String),
    /// The setting `https-image` names the image.
    Proxy,
}

impl LaterUse {
    /// Tells the user that `image` is gone, and what to do.
    fn describe_loss(&self, image: &str) -> Problem {
        let image = short_name(image);
        match self {
            LaterUse::IdleService(service) => describe_lost_image(service, image),
            LaterUse::Rollback(service) => Problem::new(
                format!("{service} cannot roll back: no living node lists its previous image {image}"),
                format!(
                    "push it again with netctl image push IMAGE, or give it up with netctl service restart {}",
                    Word(&service)
                ),
            ),
            LaterUse::StackRollback(service) => Problem::new(
                format!("the stack of {service} cannot roll back: no living node lists its previous image {image}"),
                "push it again with netctl image push IMAGE, or give it up by deploying a change of the stack",
            ),
            LaterUse::Proxy => Problem::new(
                format!("no living node lists the image {image} of the setting https-image"),
                "push it again with netctl image push IMAGE",
            ),
        }
    }
}

fn describe_lost_image(service: &str, short_name: &str) -> Problem {
    Problem::new(
        format!("{service}: no living node lists its image {short_name}"),
        "push it again with netctl image push IMAGE, or deploy with --build",
    )
}

/// Work for the caller of [`Copies::plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// List the node's images.
    Ask(NodeId),
    Copy {
        image: String,
        from: NodeId,
        to: NodeId,
    },
}

/// A node's latest list of its images, or the reason why the query failed.
struct Answer {
    asked_at: Duration,
    images: Result<NodeImages, String>,
}

struct Transfer {
    image: String,
    bytes: u64,
    began_at: Duration,
}

/// The attempts to copy one image to one node that does not list it yet.
struct Failure {
    count: u32,
    retry_at: Duration,
    /// Empty if the last transfer reported success.
    why: String,
}

/// A transfer that could start now. The derived order is the priority: first attempts, then nodes with tasks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WantedTransfer {
    attempts: usize,
    is_spare_copy: bool,
    image: String,
    from: NodeId,
    to: NodeId,
}

/// What the leader knows about the copies of all pushed images. Times are on any monotonic clock.
#[derive(Default)]
pub struct Copies {
    members: BTreeMap<NodeId, Member>,
    /// By image, with the time at which the demand's version appeared. Answers to earlier queries are ignored.
    demands: BTreeMap<String, (Demand, Duration)>,
    answers: BTreeMap<NodeId, Answer>,
    /// When each unanswered query began.
    pending_queries: BTreeMap<NodeId, Duration>,
    /// By receiver.
    transfers: BTreeMap<NodeId, Transfer>,
    /// When each node's last transfer ended. Older answers do not tell what it lacks.
    last_transfer_end: BTreeMap<NodeId, Duration>,
    /// By image and receiver.
    failures: BTreeMap<(String, NodeId), Failure>,
}

impl Copies {
    /// Takes in the current nodes and demands, and returns the steps to start now.
    ///
    /// Report the end of each step with [`Copies::record_answer`] or [`Copies::record_copy`].
    pub fn plan(
        &mut self,
        now: Duration,
        members: BTreeMap<NodeId, Member>,
        demands: BTreeMap<String, Demand>,
    ) -> Vec<Step> {
        self.answers.retain(|node, _| members.contains_key(node));
        self.last_transfer_end.retain(|node, _| members.contains_key(node));
        self.members = members;

        let previous = std::mem::take(&mut self.demands);
        for (image, demand) in demands {
            let since = match previous.get(&image) {
                Some((old, since)) if old.version == demand.version => *since,
                _ => now,
            };
            self.demands.insert(image, (demand, since));
        }

        let mut failures = std::mem::take(&mut self.failures);
        failures.retain(|(image, node), _| {
            let is_same_demand = self.demands.get(image).is_some_and(|(_, since)| *since < now);
            is_same_demand && self.members.contains_key(node) && !self.holds(image, *node)
        });
        self.failures = failures;

        let mut steps = self.plan_queries(now);
        steps.extend(self.plan_transfers(now));
        steps
    }

    /// Records the result of a [`Step::Ask`].
    pub fn record_answer(&mut self, node: NodeId, images: Result<NodeImages, String>) {
        if let Some(asked_at) = self.pending_queries.remove(&node) {
            self.answers.insert(node, Answer { asked_at, images });
        }
    }

    /// Adds to the progress of the running transfer to a node.
    pub fn count_bytes(&mut self, to: NodeId, bytes: u64) {
        self.transfers.entry(to).and_modify(|transfer| transfer.bytes += bytes);
    }

    /// Records the result of a [`Step::Copy`].
    ///
    /// A success counts as a failure until the node lists the image, so a node that lies causes no endless copying.
    pub fn record_copy(&mut self, now: Duration, to: NodeId, result: Result<(), String>) {
        let Some(Transfer { image, .. }) = self.transfers.remove(&to) else {
            return;
        };
        self.last_transfer_end.insert(to, now);

        let key = (image, to);
        let count = self.failures.get(&key).map_or(0, |failure| failure.count);
        let retry_at = now + exponential_delay(FIRST_RETRY_DELAY, 2, MAX_RETRY_DELAY, count);
        self.failures.insert(
            key,
            Failure {
                count: count + 1,
                retry_at,
                why: result.err().unwrap_or_default(),
            },
        );
    }

    /// The node's answer, if it is new enough for this image.
    fn answer(&self, image: &str, node: NodeId) -> Option<&Result<NodeImages, String>> {
        let (_, since) = self.demands.get(image)?;
        self.answers
            .get(&node)
            .filter(|answer| answer.asked_at >= *since)
            .map(|answer| &answer.images)
    }

    /// Whether the node is known to have the image.
    pub fn holds(&self, image: &str, node: NodeId) -> bool {
        matches!(self.answer(image, node), Some(Ok(images)) if images.pushed.contains_key(image))
    }

    /// Whether the node is known not to have the image. Without an answer, a node neither holds nor lacks it.
    pub fn lacks(&self, image: &str, node: NodeId) -> bool {
        matches!(self.answer(image, node), Some(Ok(_))) && !self.holds(image, node)
    }

    /// Returns the wanted nodes: first managers, then workers, then confined workers.
    fn nodes_by_trust(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut all = Vec::from_iter(self.members.iter().filter(|(id, _)| is_wanted(**id)));
        all.sort_by_key(|(_, member)| (!member.is_manager, member.is_confined));
        all.into_iter().map(|(id, _)| *id).collect()
    }

    fn holders(&self, image: &str) -> Vec<NodeId> {
        self.nodes_by_trust(|node| self.holds(image, node))
    }

    /// Returns the image's platform as `holder` reports it.
    fn platform(&self, image: &str, holder: NodeId) -> Option<String> {
        let images = self.answer(image, holder)?.as_ref().ok()?;
        Some(images.pushed.get(image)?.platform.clone())
    }

    /// Returns the nodes that could run the image, as far as is known.
    fn candidates(&self, image: &str, holders: &[NodeId]) -> Vec<NodeId> {
        let platform = holders.first().and_then(|holder| self.platform(image, *holder));
        let platforms = platform.into_iter().collect();
        self.nodes_by_trust(|node| {
            let lacks_docker = matches!(self.answer(image, node), Some(Ok(images)) if !images.has_docker);
            !lacks_docker && runs_on(&platforms, "linux", &self.members[&node].architecture)
        })
    }

    /// Returns the nodes that should have the image: those with tasks, the managers, its holders, and as many
    /// others as [`MIN_COPIES`] needs.
    fn targets(&self, image: &str, demand: &Demand, holders: &[NodeId]) -> Vec<NodeId> {
        let candidates = self.candidates(image, holders).into_iter();
        let (mut targets, others): (Vec<_>, Vec<_>) = candidates
            .partition(|node| demand.nodes.contains(node) || self.members[node].is_manager || self.holds(image, *node));

        let mut expected_copies = targets
            .iter()
            .filter(|node| self.obstacle(image, **node).is_none())
            .count();
        for node in others {
            if expected_copies < MIN_COPIES {
                expected_copies += usize::from(self.obstacle(image, node).is_none());
                targets.push(node);
            }
        }
        targets
    }

    /// Why the node cannot get the image now.
    pub fn obstacle(&self, image: &str, node: NodeId) -> Option<&str> {
        match self.answer(image, node)? {
            Err(why) => Some(why),
            Ok(images) if !images.has_docker => Some("it has no Docker"),
            Ok(_) => Some(self.failures.get(&(image.to_owned(), node))?.why.as_str()).filter(|why| !why.is_empty()),
        }
    }

    /// Whether the node has not been asked since its last transfer ended, or has never answered.
    fn answer_predates_transfer(&self, node: NodeId) -> bool {
        self.answers
            .get(&node)
            .is_none_or(|answer| Some(&answer.asked_at) < self.last_transfer_end.get(&node))
    }

    /// Whether the node is due to be asked again about an image that has been in demand `since` then.
    fn answer_has_expired(&self, node: NodeId, since: Duration, now: Duration) -> bool {
        let Some(answer) = self.answers.get(&node) else {
            return false;
        };
        let is_new_demand = now < since + QUERY_INTERVAL;
        let is_urgent = (answer.images.is_err() && is_new_demand) || self.members[&node].waits;
        let interval = if is_urgent {
            URGENT_QUERY_INTERVAL
        } else {
            QUERY_INTERVAL
        };
        now >= answer.asked_at + interval
    }

    /// Chooses the nodes to ask, oldest answer first. All nodes are asked about an image without a known holder.
    fn plan_queries(&mut self, now: Duration) -> Vec<Step> {
        let mut due = BTreeSet::new();
        for (image, (demand, since)) in &self.demands {
            let holders = self.holders(image);
            let nodes = if holders.is_empty() {
                self.nodes_by_trust(|_| true)
            } else {
                self.targets(image, demand, &holders)
            };
            let task_nodes = demand.nodes.iter().filter(|node| self.members.contains_key(node));

            for &node in nodes.iter().chain(task_nodes) {
                if self.answer(image, node).is_none()
                    || self.answer_predates_transfer(node)
                    || self.answer_has_expired(node, *since, now)
                {
                    due.insert(node);
                }
            }
        }

        let mut nodes = self.nodes_by_trust(|node| due.contains(&node) && !self.pending_queries.contains_key(&node));
        nodes.sort_by_key(|node| self.answers.get(node).map(|answer| answer.asked_at));
        nodes.truncate(MAX_QUERIES.saturating_sub(self.pending_queries.len()));
        self.pending_queries.extend(nodes.iter().map(|node| (*node, now)));
        nodes.into_iter().map(Step::Ask).collect()
    }

    /// Returns the transfers that are due, the most urgent first.
    fn wanted_transfers(&self, now: Duration) -> Vec<WantedTransfer> {
        let mut wanted = Vec::new();
        for (image, (demand, _)) in &self.demands {
            let holders = self.holders(image);
            for to in self.targets(image, demand, &holders) {
                let failure = self.failures.get(&(image.clone(), to));
                let lacks = self.lacks(image, to) && !self.answer_predates_transfer(to);
                if lacks && !holders.is_empty() && failure.is_none_or(|failure| failure.retry_at <= now) {
                    let attempts = failure.map_or(0, |failure| failure.count as usize);
                    wanted.push(WantedTransfer {
                        attempts,
                        is_spare_copy: !demand.nodes.contains(&to),
                        image: image.clone(),
                        // The source may be at fault, so each attempt uses the next holder.
                        from: holders[attempts % holders.len()],
                        to,
                    });
                }
            }
        }
        wanted.sort();
        wanted
    }

    /// Starts as many of the wanted transfers as the limits allow.
    fn plan_transfers(&mut self, now: Duration) -> Vec<Step> {
        let mut steps = Vec::new();
        for WantedTransfer { image, from, to, .. } in self.wanted_transfers(now) {
            let recent = self
                .transfers
                .values()
                .filter(|transfer| now < transfer.began_at + SLOW_TRANSFER_AGE)
                .count();
            let has_capacity = recent < MAX_TRANSFERS && self.transfers.len() < MAX_TOTAL_TRANSFERS;

            // A node receives one image at a time, since the next image may share its layers.
            if has_capacity && !self.transfers.contains_key(&to) {
                self.transfers.insert(
                    to,
                    Transfer {
                        image: image.clone(),
                        bytes: 0,
                        began_at: now,
                    },
                );
                steps.push(Step::Copy { image, from, to });
            }
        }
        steps
    }

    /// Whether all living nodes were asked, and none has it.
    pub fn is_lost(&self, image: &str) -> bool {
        !self.members.is_empty()
            && self
                .members
                .keys()
                .all(|node| self.answer(image, *node).is_some() && !self.holds(image, *node))
    }

    fn describe_failed_copy(&self, image: &str, node: NodeId) -> Option<String> {
        Some(format!(
            "cannot copy the image {} to {}: {}",
            short_name(image),
            self.members.get(&node)?.hostname,
            self.obstacle(image, node)?
        ))
    }

    /// Describes each running transfer. It covers all images, since one may wait for another.
    pub fn progress(&self) -> Vec<String> {
        let line = |(to, Transfer { image, bytes, .. }): (&NodeId, &Transfer)| {
            Some(format!(
                "copying {} to {}: {} MB",
                short_name(image),
                self.members.get(to)?.hostname,
                bytes / 1_000_000
            ))
        };
        self.transfers.iter().filter_map(line).collect()
    }

    /// Reports where the image is, and whether a push of it has made enough copies.
    pub fn image_status(&self, image: &str) -> ImageCopies {
        let holders = self.holders(image);
        let others = Vec::from_iter(
            self.candidates(image, &holders)
                .into_iter()
                .filter(|node| !holders.contains(node)),
        );

        let complete = holders.len() >= MIN_COPIES || (holders.len() == 1 && others.is_empty());
        let problem = if self.is_lost(image) {
            Some(format!("no living node lists the image {}", short_name(image)))
        } else if complete {
            None
        } else {
            // The push is stuck only if every other candidate has failed.
            let failures: Option<Vec<String>> = others
                .iter()
                .map(|node| self.describe_failed_copy(image, *node))
                .collect();
            failures.and_then(|all| all.into_iter().next())
        };

        let nodes = holders.iter().map(|node| self.members[node].hostname.clone()).collect();
        ImageCopies {
            nodes,
            complete,
            progress: self.progress(),
            problem,
        }
    }

    /// Describes each lost image that is still needed, and each running one that cannot be copied to a node that
    /// should have it.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (image, (demand, _)) in &self.demands {
            let Some(service) = &demand.service else {
                // Nothing waits for this image, so a node that fails to answer is no reason for an alarm.
                if self.is_lost(image) && self.members.keys().all(|node| self.lacks(image, *node)) {
                    problems.extend(demand.later_uses.iter().map(|usage| usage.describe_loss(image)));
                }
                continue;
            };
            if self.is_lost(image) {
                problems.push(describe_lost_image(service, short_name(image)));
            }

            let targets = self.targets(image, demand, &self.holders(image)).into_iter();
            // A node that does not answer has a problem of its own.
            let mut answering = targets.filter(|node| matches!(self.answer(image, *node), Some(Ok(_))));
            problems.extend(
                answering
                    .find_map(|node| self.describe_failed_copy(image, node))
                    .map(|why| format!("{service}: {why}").into()),
            );
        }
        problems
    }
}
