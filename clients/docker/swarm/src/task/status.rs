//! The identity and state of one task, in Swarm's terms.

use std::borrow::Cow;

use model::{
    ServiceSpec,
    api::{LeftBehind, NodeInfo, ServiceInfo, TaskIds, TaskRun, TaskState, TaskStatus},
    reasons::TaskReason,
};

use crate::derived_id;

/// A run of a slot, or a slot that has none.
#[derive(Debug, Clone)]
pub struct Task<'a> {
    pub service: &'a ServiceInfo,
    /// As netd counts it.
    pub slot: u32,
    pub node: Option<&'a NodeInfo>,
    pub status: Cow<'a, TaskStatus>,
    /// Whether it fills its slot now.
    pub(super) current: bool,
    /// Its node is down, and other tasks can take its traffic. Proxies must drop it before its slot has moved.
    pub(super) lost: bool,
    /// Names the data that it goes on without.
    pub(super) left_behind: Option<&'a str>,
}

impl<'a> Task<'a> {
    pub fn id(&self) -> Cow<'_, str> {
        self.run()
            .map_or_else(|| self.provisional_id().into(), |run| run.id.as_str().into())
    }

    /// Makes the task's status tell of the data that it has left behind, if one of `notices` is about it.
    pub fn add_notice(&mut self, notices: &'a [LeftBehind]) {
        let node = self.node.filter(|_| self.current).map(|node| node.id);
        self.left_behind = notices
            .iter()
            .find(|notice| notice.service == self.service.name && notice.slot == self.slot && Some(notice.node) == node)
            .map(|notice| notice.message.as_str());
    }

    /// The id until a runner has chosen one.
    pub(super) fn provisional_id(&self) -> String {
        derived_id(&[
            &self.service.meta.id,
            &self.slot.to_string(),
            &self.generation().to_string(),
        ])
    }

    /// Its slot, except for a failed additional task of a start-first update.
    pub(super) fn listed_slot(&self) -> u32 {
        super::failed_for(self.service, &self.status).unwrap_or(self.slot)
    }

    pub fn run(&self) -> Option<&TaskRun> {
        self.status.run.as_deref()
    }

    pub(super) fn name(&self) -> String {
        let place = match TaskIds::swarm_slot(self.spec(), self.listed_slot()) {
            0 => self.node_id().to_owned(),
            slot => slot.to_string(),
        };
        format!("{}.{place}.{}", self.spec().spelling(&self.service.name), self.id())
    }

    pub fn node_id(&self) -> &'a str {
        self.node.map_or("", |node| &node.meta.id)
    }

    pub(super) fn generation(&self) -> u64 {
        match self.status.generation {
            0 => self.service.service.template(self.slot).1,
            reported => reported,
        }
    }

    /// The previous specification stands for those that netd no longer has.
    pub fn spec(&self) -> &'a ServiceSpec {
        let (service, generation) = (&self.service.service, self.generation());
        let mut pending = service.rollout.iter().flat_map(|r| &r.pending);
        let older = pending.find(|p| p.generation == generation).map(|p| &*p.spec);
        let older = older
            .or(service.previous.as_deref())
            .filter(|spec| spec.run().image.is_some());
        older
            .filter(|_| generation != service.generation)
            .unwrap_or(&service.spec)
    }

    /// A client would take the extra tasks of a start-first update for progress.
    pub(super) fn is_up_to_date(&self) -> bool {
        let service = &self.service.service;
        let extra = service.rollout.as_ref().is_some_and(|r| r.surge.contains(self.slot));
        self.generation() == service.generation && !extra
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        self.run()?.exit_code
    }

    fn is_stopping(&self) -> bool {
        self.run().is_some_and(|run| run.stopping)
    }

    pub(super) fn state(&self) -> &'static str {
        let healthy = || self.status.health.unwrap_or(self.spec().health.is_none());
        // In Swarm a task that has come up stays "running" to its end, even if it is unhealthy or paused.
        let came_up = self.run().and_then(|run| run.came_up);
        match self.status.state {
            TaskState::New => "pending",
            TaskState::Assigned => "assigned",
            TaskState::Accepted => "accepted",
            TaskState::Preparing => "preparing",
            TaskState::Ready => "ready",
            TaskState::Running if came_up.unwrap_or_else(|| healthy() || self.is_stopping()) => "running",
            TaskState::Starting | TaskState::Running => "starting",
            TaskState::Complete => "complete",
            // netd calls every end before a restart a failure.
            TaskState::Failed if self.exit_code() == Some(0) && !self.status.has_reason(TaskReason::Unhealthy) => {
                "complete"
            }
            TaskState::Failed => "failed",
            TaskState::Shutdown => "shutdown",
            TaskState::Rejected => "rejected",
            TaskState::Orphaned => "orphaned",
        }
    }

    pub(super) fn desired_state(&self) -> &'static str {
        let wanted = self.current && !self.lost && !self.status.state.is_end() && !self.is_stopping();
        match self.service.service.spec.job {
            Some(_) if wanted || self.status.state == TaskState::Complete => "complete",
            None if wanted => "running",
            _ => "shutdown",
        }
    }
}
