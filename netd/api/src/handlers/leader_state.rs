//! The state against which the leader admits a change: its own, or the copy on which it previews a deployment.

use std::sync::Arc;

use cluster::state::State;
use model::Intent;
use netd_manager::Manager;

/// Checks that read the log through this type work alike for a request and for its preview.
#[derive(Clone, Copy)]
pub(super) struct LeaderState<'a> {
    /// For the questions to the nodes. Its own log lacks the earlier steps of a preview.
    pub(super) manager: &'a Manager,
    copy: Option<&'a State>,
}

impl<'a> LeaderState<'a> {
    pub(super) fn of_log(manager: &'a Manager) -> Self {
        LeaderState { manager, copy: None }
    }

    pub(super) fn of_copy(manager: &'a Manager, copy: &'a State) -> Self {
        LeaderState {
            manager,
            copy: Some(copy),
        }
    }

    pub(super) fn with<T>(self, read: impl FnOnce(&State) -> T) -> T {
        match self.copy {
            Some(copy) => read(copy),
            None => self.manager.store.with(read),
        }
    }

    pub(super) fn intent(self) -> Arc<Intent> {
        match self.copy {
            Some(copy) => copy.intent(),
            None => self.manager.store.intent().borrow().clone(),
        }
    }
}
