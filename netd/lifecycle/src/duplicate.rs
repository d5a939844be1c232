//! A host that has started from a copy of another node's disk stands down until it is reset.

use std::sync::Arc;

use model::{ApiError, hint};

use crate::{Daemon, member::ClusterMember};

const PROBLEM: &str = "duplicate";

impl Daemon {
    /// Ends the membership of `c` if the managers refuse it later.
    pub(crate) fn watch_for_original(self: &Arc<Self>, c: &Arc<ClusterMember>) {
        let (daemon, mut refusal) = (Arc::downgrade(self), c.to_manager.duplicate());
        tokio::spawn(async move {
            let is_refused = refusal.wait_for(Option::is_some).await.is_ok();
            let Some(daemon) = daemon.upgrade().filter(|_| is_refused) else {
                return;
            };
            let _guard = daemon.membership_lock.lock().await;
            if let Some(c) = daemon.cluster_now() {
                daemon.stand_down_if_copy(&c).await;
            }
        });
    }

    /// Returns whether it is one. Runners then get no assignments, and stop their tasks. The state folder stays.
    pub(crate) async fn stand_down_if_copy(&self, c: &Arc<ClusterMember>) -> bool {
        let Some(refusal) = c.to_manager.duplicate().borrow().clone() else {
            return false;
        };
        let advice =
            "if this host is the copy: netctl cluster leave\notherwise stop the other host, and restart netd here";
        self.set_problem(PROBLEM, Some(hint::inline(&refusal.message, advice)));
        self.duplicate.send_replace(Some(ApiError {
            hint: advice.to_owned(),
            ..refusal
        }));
        self.cluster.send_replace(None);
        netd_config::failures::note(
            "remove this copy's objects from the kernel",
            "",
            &c.stop_and_unload().await,
        );
        true
    }

    /// Forgets the identity without telling the managers, who would remove the original.
    pub(crate) fn reset_copy(&self) -> Result<(), ApiError> {
        self.wipe_state()?;
        self.duplicate.send_replace(None);
        self.set_problem(PROBLEM, None);
        Ok(())
    }
}
