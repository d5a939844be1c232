//! Maps one task's identity and state from netd's terms to Swarm's.
//!
//! A *slot* is one replica of a service, and a *run* is one start of its container. The *generation* numbers the
//! specifications that a service's tasks have had.

use std::borrow::Cow;

use model::{
    ServiceSpec,
    api::{LeftBehind, NodeInfo, ServiceInfo, TaskIds, TaskRun, TaskState, TaskStatus},
    reasons::TaskReason,
};

use crate::derived_id;

/// A task as Swarm sees it: one run of a slot, or a slot that has no run.
#[derive(Debug, Clone)]
pub struct Task<'a> {
    pub service: &'a ServiceInfo,
    /// The slot's number in netd, which can differ from the one that clients see.
    pub slot: u32,
    pub node: Option<&'a NodeInfo>,
    pub status: Cow<'a, TaskStatus>,
    /// Whether this is the slot's present task, and not part of its history.
    pub(super) current: bool,
    /// Its node is down, and other tasks can take its traffic. Proxies must drop it before its slot has moved.
    pub(super) lost: bool,
    /// A notice about data on another node that this task runs without.
    pub(super) left_behind: Option<&'a str>,
}

impl<'a> Task<'a> {
    pub fn id(&self) -> Cow<'_, str> {
        self.run()
            .map_or_else(|| self.provisional_id().into(), |run| run.id.as_str().into())
    }

    /// Adds the notice about data that this task has left behind, if `notices` has one for it.
    pub fn add_notice(&mut self, notices: &'a [LeftBehind]) {
        let node = match self.node {
            Some(node) if self.current => node.id,
            _ => {
                self.left_behind = None;
                return;
            }
        };
        self.left_behind = notices
            .iter()
            .find(|notice| notice.service == self.service.name && notice.slot == self.slot && notice.node == node)
            .map(|notice| notice.message.as_str());
    }

    /// Returns the id that the task has until its node starts a run, which gets its own id.
    pub(super) fn provisional_id(&self) -> String {
        derived_id(&[
            &self.service.meta.id,
            &self.slot.to_string(),
            &self.generation().to_string(),
        ])
    }

    /// Returns the slot under which the task is listed: its own, except for a failed extra task of a
    /// start-first update.
    pub(super) fn listed_slot(&self) -> u32 {
        super::replaced_slot(self.service, &self.status).unwrap_or(self.slot)
    }

    pub fn run(&self) -> Option<&TaskRun> {
        self.status.run.as_deref()
    }

    /// Returns `SERVICE.SLOT.ID`, or `SERVICE.NODE.ID` for a task without a slot number in Swarm.
    pub(super) fn name(&self) -> String {
        let slot_or_node = match TaskIds::swarm_slot(self.spec(), self.listed_slot()) {
            0 => self.node_id().to_owned(),
            slot => slot.to_string(),
        };
        format!(
            "{}.{slot_or_node}.{}",
            self.spec().spelling(&self.service.name),
            self.id()
        )
    }

    pub fn node_id(&self) -> &'a str {
        self.node.map_or("", |node| &node.meta.id)
    }

    /// Returns the generation that the node has reported, or else the one that the slot should run.
    pub(super) fn generation(&self) -> u64 {
        if self.status.generation != 0 {
            return self.status.generation;
        }
        let (_, desired) = self.service.service.template(self.slot);
        desired
    }

    /// Returns the specification of the task's generation. The previous one stands in for those that netd has dropped.
    pub fn spec(&self) -> &'a ServiceSpec {
        let service = &self.service.service;
        let generation = self.generation();
        if generation == service.generation {
            return &service.spec;
        }

        service
            .rollout
            .iter()
            .flat_map(|rollout| &rollout.pending)
            .find(|pending| pending.generation == generation)
            .map(|pending| &*pending.spec)
            .or(service.previous.as_deref())
            .filter(|spec| spec.run().image.is_some())
            .unwrap_or(&service.spec)
    }

    /// Whether the task runs the newest specification. The extra tasks of a start-first update never count, because a
    /// client would take them for progress.
    pub(super) fn is_up_to_date(&self) -> bool {
        let service = &self.service.service;
        let is_extra = service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.surge.contains(self.slot));
        self.generation() == service.generation && !is_extra
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        self.run()?.exit_code
    }

    fn is_stopping(&self) -> bool {
        self.run().is_some_and(|run| run.stopping)
    }

    /// Whether the running task has been healthy at some time. In Swarm it then stays "running" to its end, even if it
    /// is unhealthy or paused.
    fn has_come_up(&self) -> bool {
        if let Some(came_up) = self.run().and_then(|run| run.came_up) {
            return came_up;
        }

        // The node has not reported it, so the present state must do.
        let is_healthy = self.status.health.unwrap_or(self.spec().health.is_none());
        is_healthy || self.is_stopping()
    }

    /// Whether the task has exited with status 0, and was not stopped for failing its health check.
    fn has_exited_cleanly(&self) -> bool {
        self.exit_code() == Some(0) && !self.status.has_reason(TaskReason::Unhealthy)
    }

    /// Returns `Status.State`.
    pub(super) fn state(&self) -> &'static str {
        match self.status.state {
            TaskState::New => "pending",
            TaskState::Assigned => "assigned",
            TaskState::Accepted => "accepted",
            TaskState::Preparing => "preparing",
            TaskState::Ready => "ready",
            TaskState::Running if self.has_come_up() => "running",
            TaskState::Starting | TaskState::Running => "starting",
            TaskState::Complete => "complete",
            // netd calls every end before a restart a failure.
            TaskState::Failed if self.has_exited_cleanly() => "complete",
            TaskState::Failed => "failed",
            TaskState::Shutdown => "shutdown",
            TaskState::Rejected => "rejected",
            TaskState::Orphaned => "orphaned",
        }
    }

    /// Returns `DesiredState`.
    pub(super) fn desired_state(&self) -> &'static str {
        let is_leaving = self.lost || self.status.state.is_end() || self.is_stopping();
        let wanted = self.current && !is_leaving;
        match self.service.service.spec.job {
            Some(_) if wanted || self.status.state == TaskState::Complete => "complete",
            None if wanted => "running",
            _ => "shutdown",
        }
    }
}
