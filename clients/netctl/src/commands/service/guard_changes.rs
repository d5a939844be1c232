//! What the commands that change a service do about its *guards*, which are whatever narrows access.
//!
//! The leader decides which guards may go. These commands show its warnings, and wait until new guards hold.

use model::{
    Name, ServiceSpec,
    api::{ChangeAnswer, ProxyView, ServiceAnswer},
    https::{PROXY, has_routes},
};
use netd_deployments::guards::{Guard, added_guards, intent_of};

use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    output::stderr,
    wait::{self, Poller},
};

/// Prints the leader's warnings, and returns the rest of its answer.
pub(crate) fn print_warnings(answer: ServiceAnswer) -> ChangeAnswer {
    for warning in &answer.warnings {
        stderr(&format!("warning: {warning}\n"));
    }
    answer.into()
}

/// Waits until all tasks of the proxy have loaded `revision`, which removes the route that `what` names.
pub(crate) async fn wait_for_proxy(cx: &Context, wait: &WaitArgs, revision: u64, what: &str) -> CommandResult {
    let mut poller = Poller::new(wait.timeout);
    loop {
        match cx.client.get::<ProxyView>("/v1/https/proxy").await {
            Ok(proxy) if proxy.revision >= revision => return Ok(()),
            Err(e) if !e.retryable => return Err(e),
            // The change is committed, so the wait outlasts a change of the leader.
            _ => {}
        }
        if !poller.wait().await {
            let message = format!("{what} is removed, but a task of {PROXY} may still serve it");
            return Err(wait::not_converged(message, "netctl status"));
        }
    }
}

/// A change of one service that netd has accepted.
pub(crate) struct SpecChange<'a> {
    pub(crate) name: &'a Name,
    pub(crate) before: &'a ServiceSpec,
    pub(crate) after: &'a ServiceSpec,
    pub(crate) revision: u64,
}

impl SpecChange<'_> {
    /// Waits until the service's guards hold on all nodes that serve, and in the proxy.
    ///
    /// A change that narrows nothing does not wait, so that a hotfix does not fail for an earlier guard. But one that
    /// changes nothing at all does, since the user then repeats a command to see whether it holds by now.
    pub(super) async fn wait_until_enforced(&self, cx: &Context, args: &WaitArgs) -> CommandResult {
        if self.before == self.after || self.may_change_policy() || !self.added_guards().is_empty() {
            wait::until_service_guarded(cx, args, self.revision, self.name).await?;
        }
        self.wait_for_proxy(cx, args).await
    }

    /// Waits until the proxy has loaded the change, if that narrows a route.
    pub(crate) async fn wait_for_proxy(&self, cx: &Context, args: &WaitArgs) -> CommandResult {
        let narrows_route = |guard: &Guard| guard.route().is_some() || matches!(guard, Guard::AllowList(_));
        if args.detach || !has_routes(self.before) || !self.added_guards().iter().any(narrows_route) {
            return Ok(());
        }
        wait_for_proxy(cx, args, self.revision, &format!("the former access to {}", self.name)).await
    }

    /// Only the leader knows the networks' modes and the cluster's rules, on which the effect of these depends.
    fn may_change_policy(&self) -> bool {
        let SpecChange { before, after, .. } = self;
        before.networks != after.networks
            || before.labels != after.labels
            || before.publish != after.publish
            || before.port_ranges != after.port_ranges
            || before.run().container_labels != after.run().container_labels
            || policy::modes::of_service(before) != policy::modes::of_service(after)
    }

    fn added_guards(&self) -> Vec<Guard> {
        let mut after = self.after.clone();
        // The leader has accepted these labels.
        let _ = model::https::follow_labels(&mut after, self.before);

        let added = added_guards(
            &intent_of([(self.name, self.before)]),
            &intent_of([(self.name, &after)]),
        );
        added.into_iter().map(|added| added.guard).collect()
    }
}
