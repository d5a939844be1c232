//! Waits for the tasks of removed services that still write to a stack's data.
//!
//! An interrupted `--prune` leaves such a task. It ends by itself, and its site is down until a deployment succeeds, so
//! a refusal would only prolong the outage.

use std::{collections::BTreeMap, time::Duration};

use model::{ApiError, Code, Name, ServiceSpec};
use netd_client::Client;
use netd_compose::Origin;
use serde_json::Value;

use super::survey::Survey;
use crate::{
    commands::stack::inventory::{Inventory, stack_of},
    interrupt,
    output::stderr,
    wait::{Poller, not_converged},
};

/// The deployment that waits.
pub(super) struct Wait<'a> {
    pub(super) netd: &'a Client,
    pub(super) stack: &'a str,
    /// The cluster as the deployment has read it before the wait.
    pub(super) cluster: &'a Inventory,
    pub(super) bodies: &'a [Value],
    pub(super) origin: Option<&'a Origin>,
}

impl Wait<'_> {
    /// Repeats the survey while `is_blocked` finds such a task in it, until the time is up. Returns the last survey.
    pub(super) async fn until_stopped(
        &self,
        mut survey: Survey,
        timeout: Duration,
        is_blocked: impl Fn(&Survey) -> bool,
    ) -> Result<Survey, ApiError> {
        stderr("waiting until the tasks of removed services have stopped writing to this stack's data\n");
        let mut poller = Poller::new(timeout);
        let mut last_failure = None;
        while is_blocked(&survey) && poller.wait().await {
            last_failure = match self.repeat_survey(&survey).await {
                Ok(newer) => {
                    survey = newer;
                    None
                }
                Err(e) if e.retryable => Some(e),
                Err(e) => return Err(e),
            };
        }

        interrupt::check()?;
        last_failure.map_or(Ok(survey), Err)
    }

    /// Fails if the stack's services have changed. After a rollback, for example, the removed service exists again,
    /// and the deployment would start a second writer instead of pruning it.
    async fn repeat_survey(&self, earlier: &Survey) -> Result<Survey, ApiError> {
        let survey = Survey::take(self.netd, self.bodies, self.origin).await?;
        // A node that has fallen silent reports neither its writer nor its files. The deployment must not conclude that
        // the task has ended, or that a volume may start empty elsewhere.
        if let Some(host) = survey.find_host_lost_since(earlier) {
            return Err(not_converged(
                format!("{host} has stopped answering, so nothing was changed"),
                &format!("deploy again when {host} answers"),
            ));
        }

        let now = Inventory::read(self.netd).await?;
        if specs_of_stack(&now, self.stack) != specs_of_stack(self.cluster, self.stack) {
            let message = format!(
                "the stack {} was changed while this deployment waited, so the deployment has changed nothing",
                self.stack
            );
            return Err(ApiError::new(Code::Conflict, message, "deploy again"));
        }
        Ok(survey)
    }
}

fn specs_of_stack<'a>(cluster: &'a Inventory, stack: &str) -> BTreeMap<&'a Name, &'a ServiceSpec> {
    let specs = cluster.services.iter().map(|info| (&info.name, &info.service.spec));
    specs
        .filter(|(_, spec)| stack_of(&spec.labels) == Some(stack))
        .collect()
}
