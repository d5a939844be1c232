//! Handles a host that has started from a copy of another node's disk, such as a cloned VM.
//!
//! Both hosts have the same identity, so the managers refuse the second. That host then stops acting as a member, until
//! `netctl cluster leave` resets it.

use std::sync::Arc;

use model::{
    ApiError,
    problem::{Cause, Problem},
};
use netd_support::problems::record_result;

use crate::{Daemon, member::ClusterMember};

const PROBLEM_KEY: &str = "duplicate";

impl Daemon {
    /// Spawns a task that ends this membership if the managers later refuse the node as a duplicate.
    pub(crate) fn watch_for_original(self: &Arc<Self>, member: &Arc<ClusterMember>) {
        let daemon = Arc::downgrade(self);
        let mut refusal = member.to_manager.duplicate();
        netd_support::sync::spawn(async move {
            if refusal.wait_for(Option::is_some).await.is_err() {
                return;
            }
            let Some(daemon) = daemon.upgrade() else {
                return;
            };
            let _guard = daemon.membership_lock.lock().await;
            if let Some(member) = daemon.cluster_now() {
                daemon.stand_down_if_copy(&member).await;
            }
        });
    }

    /// Stops the member and removes its kernel objects if the managers have refused it. Returns whether they have.
    ///
    /// Runners then get no assignments, and stop their tasks. The state directory stays.
    pub(crate) async fn stand_down_if_copy(&self, member: &Arc<ClusterMember>) -> bool {
        let Some(refusal) = member.to_manager.duplicate().borrow().clone() else {
            return false;
        };

        let advice = "if this host is the original, stop the other one, and restart netd here\nif this host is the copy: netctl cluster leave";
        self.reporter.set_for(
            PROBLEM_KEY,
            Some(Problem::new(&refusal.message, advice).caused_by(Cause::Membership)),
        );
        self.duplicate.send_replace(Some(ApiError {
            hint: advice.to_owned(),
            ..refusal
        }));

        self.cluster.send_replace(None);
        record_result(
            Cause::Kernel,
            "remove this copy's objects from the kernel",
            "",
            &member.stop_and_unload().await,
        );
        true
    }

    /// Forgets the identity without telling the managers, who would remove the original.
    pub(crate) fn reset_copy(&self) -> Result<(), ApiError> {
        self.wipe_state()?;
        netd_support::problems::forget_failures();
        self.duplicate.send_replace(None);
        self.reporter.set_for(PROBLEM_KEY, None);
        Ok(())
    }
}
