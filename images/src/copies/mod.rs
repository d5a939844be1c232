//! The leader's decisions: which node to ask for its images, and which image to copy where. It has no clock and no I/O.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    NodeId,
    api::{ImageCopies, NodeImages},
    hint,
    pushed_image::short,
    spec::image::runs_on,
};

/// Transfers at a time. All pass through the leader.
const MAX_TRANSFERS: usize = 2;
/// An older transfer does not count, so that a slow or stolen node cannot hold up the others.
const SLOW: Duration = Duration::from_secs(120);
/// With those.
const MAX_SLOW_TRANSFERS: usize = 16;
const MAX_QUESTIONS: usize = 16;
/// A prune is noticed so late, unless a task waits.
const RECHECK: Duration = Duration::from_secs(30);
/// The same for a node that has failed to answer, or on which a task waits. Also the first pause after a failed copy.
const SOON: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// A living node.
#[derive(Debug, Clone, Default)]
pub struct Member {
    pub hostname: String,
    pub architecture: String,
    pub is_manager: bool,
    pub is_confined: bool,
    /// Whether one of its tasks with a pushed image has not started.
    pub waits: bool,
}

/// Why the cluster needs an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// The nodes with a task that runs it, or will.
    pub nodes: BTreeSet<NodeId>,
    /// A service that runs it; `None` if only a rollback or a push needs it.
    pub service: Option<String>,
    /// After a change of this number, only new answers of the nodes count.
    pub version: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Ask(NodeId),
    Copy { image: String, from: NodeId, to: NodeId },
}

struct Answer {
    asked: Duration,
    images: Result<NodeImages, String>,
}

struct Transfer {
    image: String,
    bytes: u64,
    began: Duration,
}

struct Failure {
    count: u32,
    retry_at: Duration,
    why: String,
}

/// Times are on any monotonic clock.
#[derive(Default)]
pub struct Copies {
    members: BTreeMap<NodeId, Member>,
    /// Each with the time from which answers count.
    demands: BTreeMap<String, (Demand, Duration)>,
    answers: BTreeMap<NodeId, Answer>,
    asking: BTreeMap<NodeId, Duration>,
    /// By receiver.
    transfers: BTreeMap<NodeId, Transfer>,
    /// When each node's last transfer ended. Older answers do not tell what it lacks.
    received: BTreeMap<NodeId, Duration>,
    failures: BTreeMap<(String, NodeId), Failure>,
}

impl Copies {
    /// Report the end of each step with [`Copies::answered`] or [`Copies::copied`].
    pub fn plan(
        &mut self,
        now: Duration,
        members: BTreeMap<NodeId, Member>,
        demands: BTreeMap<String, Demand>,
    ) -> Vec<Step> {
        self.answers.retain(|node, _| members.contains_key(node));
        self.received.retain(|node, _| members.contains_key(node));
        self.members = members;
        let before = std::mem::take(&mut self.demands);
        for (image, demand) in demands {
            let same = before.get(&image).filter(|(old, _)| old.version == demand.version);
            self.demands
                .insert(image, (demand, same.map_or(now, |(_, since)| *since)));
        }
        let mut failures = std::mem::take(&mut self.failures);
        failures.retain(|(image, node), _| {
            let is_same_demand = self.demands.get(image).is_some_and(|(_, since)| *since < now);
            is_same_demand && self.members.contains_key(node) && !self.holds(image, *node)
        });
        self.failures = failures;
        let mut steps = self.questions(now);
        steps.extend(self.new_transfers(now));
        steps
    }

    pub fn answered(&mut self, node: NodeId, images: Result<NodeImages, String>) {
        if let Some(asked) = self.asking.remove(&node) {
            self.answers.insert(node, Answer { asked, images });
        }
    }

    pub fn count_bytes(&mut self, to: NodeId, bytes: u64) {
        self.transfers.entry(to).and_modify(|transfer| transfer.bytes += bytes);
    }

    /// A success counts as a failure until the node lists the image, so a node that lies causes no endless copying.
    pub fn copied(&mut self, now: Duration, to: NodeId, result: Result<(), String>) {
        let Some(Transfer { image, .. }) = self.transfers.remove(&to) else {
            return;
        };
        self.received.insert(to, now);
        let key = (image, to);
        let count = self.failures.get(&key).map_or(0, |failure| failure.count);
        let retry_at = now + SOON.saturating_mul(2u32.saturating_pow(count)).min(LONGEST_PAUSE);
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
            .filter(|answer| answer.asked >= *since)
            .map(|answer| &answer.images)
    }

    pub fn holds(&self, image: &str, node: NodeId) -> bool {
        matches!(self.answer(image, node), Some(Ok(images)) if images.pushed.contains_key(image))
    }

    pub fn lacks(&self, image: &str, node: NodeId) -> bool {
        matches!(self.answer(image, node), Some(Ok(_))) && !self.holds(image, node)
    }

    /// The most trusted first.
    fn by_trust(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut all = Vec::from_iter(self.members.iter().filter(|(id, _)| is_wanted(**id)));
        all.sort_by_key(|(_, member)| (!member.is_manager, member.is_confined));
        all.into_iter().map(|(id, _)| *id).collect()
    }

    fn holders(&self, image: &str) -> Vec<NodeId> {
        self.by_trust(|node| self.holds(image, node))
    }

    /// The nodes that could run it, as far as is known.
    fn candidates(&self, image: &str, holders: &[NodeId]) -> Vec<NodeId> {
        let platform = |node: &NodeId| {
            Some(
                self.answer(image, *node)?
                    .as_ref()
                    .ok()?
                    .pushed
                    .get(image)?
                    .platform
                    .clone(),
            )
        };
        let platforms = holders.first().and_then(platform).into_iter().collect();
        self.by_trust(|node| {
            let lacks_docker = matches!(self.answer(image, node), Some(Ok(images)) if !images.has_docker);
            !lacks_docker && runs_on(&platforms, "linux", &self.members[&node].architecture)
        })
    }

    /// The nodes with tasks, the managers, and as many others as two copies need.
    fn targets(&self, image: &str, demand: &Demand, holders: &[NodeId]) -> Vec<NodeId> {
        let candidates = self.candidates(image, holders).into_iter();
        let (mut targets, others): (Vec<_>, Vec<_>) = candidates
            .partition(|node| demand.nodes.contains(node) || self.members[node].is_manager || self.holds(image, *node));
        let mut sound = targets
            .iter()
            .filter(|node| self.obstacle(image, **node).is_none())
            .count();
        for node in others {
            if sound < 2 {
                sound += usize::from(self.obstacle(image, node).is_none());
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

    fn is_outdated(&self, node: NodeId) -> bool {
        self.answers
            .get(&node)
            .is_none_or(|answer| Some(&answer.asked) < self.received.get(&node))
    }

    fn questions(&mut self, now: Duration) -> Vec<Step> {
        let mut due = BTreeSet::new();
        for (image, (demand, since)) in &self.demands {
            let holders = self.holders(image);
            let nodes = if holders.is_empty() {
                self.by_trust(|_| true)
            } else {
                self.targets(image, demand, &holders)
            };
            let is_old = |node: &NodeId| {
                self.answers.get(node).is_some_and(|answer| {
                    let is_urgent = (answer.images.is_err() && now < *since + RECHECK) || self.members[node].waits;
                    now >= answer.asked + if is_urgent { SOON } else { RECHECK }
                })
            };
            let nodes = nodes.into_iter().chain(
                demand
                    .nodes
                    .iter()
                    .copied()
                    .filter(|node| self.members.contains_key(node)),
            );
            due.extend(
                nodes.filter(|node| self.answer(image, *node).is_none() || self.is_outdated(*node) || is_old(node)),
            );
        }
        let mut nodes = self.by_trust(|node| due.contains(&node) && !self.asking.contains_key(&node));
        nodes.sort_by_key(|node| self.answers.get(node).map(|answer| answer.asked));
        nodes.truncate(MAX_QUESTIONS.saturating_sub(self.asking.len()));
        self.asking.extend(nodes.iter().map(|node| (*node, now)));
        nodes.into_iter().map(Step::Ask).collect()
    }

    fn new_transfers(&mut self, now: Duration) -> Vec<Step> {
        let mut wanted = Vec::new();
        for (image, (demand, _)) in &self.demands {
            let holders = self.holders(image);
            for to in self.targets(image, demand, &holders) {
                let failure = self.failures.get(&(image.clone(), to));
                let lacks = self.lacks(image, to) && !self.is_outdated(to);
                if lacks && !holders.is_empty() && failure.is_none_or(|failure| failure.retry_at <= now) {
                    // The source may be at fault, so each try takes the next.
                    let tries = failure.map_or(0, |failure| failure.count as usize);
                    wanted.push((
                        (tries, !demand.nodes.contains(&to)),
                        image.clone(),
                        holders[tries % holders.len()],
                        to,
                    ));
                }
            }
        }
        wanted.sort();
        let mut steps = Vec::new();
        for (_, image, from, to) in wanted {
            let recent = self
                .transfers
                .values()
                .filter(|transfer| now < transfer.began + SLOW)
                .count();
            // One at a time for a node, since the next image may share its layers.
            if recent < MAX_TRANSFERS && self.transfers.len() < MAX_SLOW_TRANSFERS && !self.transfers.contains_key(&to)
            {
                self.transfers.insert(
                    to,
                    Transfer {
                        image: image.clone(),
                        bytes: 0,
                        began: now,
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

    fn failed_copy(&self, image: &str, node: NodeId) -> Option<String> {
        Some(format!(
            "cannot copy the image {} to {}: {}",
            short(image),
            self.members.get(&node)?.hostname,
            self.obstacle(image, node)?
        ))
    }

    /// All transfers, since one image may wait for another.
    pub fn progress(&self) -> Vec<String> {
        let line = |(to, Transfer { image, bytes, .. }): (&NodeId, &Transfer)| {
            Some(format!(
                "copying {} to {}: {} MB",
                short(image),
                self.members.get(to)?.hostname,
                bytes / 1_000_000
            ))
        };
        self.transfers.iter().filter_map(line).collect()
    }

    /// The state of a push.
    pub fn of_image(&self, image: &str) -> ImageCopies {
        let holders = self.holders(image);
        let others = Vec::from_iter(
            self.candidates(image, &holders)
                .into_iter()
                .filter(|node| !holders.contains(node)),
        );
        let complete = holders.len() >= 2 || (holders.len() == 1 && others.is_empty());
        let problem = if self.is_lost(image) {
            Some(format!("no living node lists the image {}", short(image)))
        } else {
            let failures: Option<Vec<String>> = others.iter().map(|node| self.failed_copy(image, *node)).collect();
            failures.and_then(|all| all.into_iter().next()).filter(|_| !complete)
        };
        let nodes = holders.iter().map(|node| self.members[node].hostname.clone()).collect();
        ImageCopies {
            nodes,
            complete,
            progress: self.progress(),
            problem,
        }
    }

    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (image, (demand, _)) in &self.demands {
            let Some(service) = &demand.service else { continue };
            if self.is_lost(image) {
                let message = format!("{service}: no living node lists its image {}", short(image));
                problems.push(hint::inline(
                    &message,
                    "push it again with netctl image push, or deploy with --build",
                ));
            }
            let targets = self.targets(image, demand, &self.holders(image)).into_iter();
            // A node that does not answer has a problem of its own.
            let mut answering = targets.filter(|node| matches!(self.answer(image, *node), Some(Ok(_))));
            problems.extend(
                answering
                    .find_map(|node| self.failed_copy(image, node))
                    .map(|why| format!("{service}: {why}")),
            );
        }
        problems
    }
}
