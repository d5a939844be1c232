//! The state against which the leader admits a change: its own, or the copy on which it previews a deployment.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex},
};

use cluster::state::State;
use model::{ApiError, Intent};
use netd_manager::Manager;
use netd_util::IgnorePoison;

/// The state of a preview.
pub(super) struct StateCopy {
    pub(super) state: State,
    /// The egress addresses that the nodes were asked about. A node that hangs delays each question by seconds.
    checked_addresses: Mutex<BTreeSet<IpAddr>>,
}

impl StateCopy {
    pub(super) fn new(state: State) -> StateCopy {
        StateCopy {
            state,
            checked_addresses: Mutex::default(),
        }
    }
}

/// Checks that read the log through this type work alike for a request and for its preview.
#[derive(Clone, Copy)]
pub struct LeaderState<'a> {
    /// For the questions to the nodes. Its own log lacks the earlier steps of a preview.
    pub manager: &'a Manager,
    copy: Option<&'a StateCopy>,
}

impl<'a> LeaderState<'a> {
    pub fn of_log(manager: &'a Manager) -> Self {
        LeaderState { manager, copy: None }
    }

    pub(super) fn of_copy(manager: &'a Manager, copy: &'a StateCopy) -> Self {
        LeaderState {
            manager,
            copy: Some(copy),
        }
    }

    pub fn with<T>(self, read: impl FnOnce(&State) -> T) -> T {
        match self.copy {
            Some(copy) => read(&copy.state),
            None => self.manager.store.with(read),
        }
    }

    pub fn intent(self) -> Arc<Intent> {
        match self.copy {
            Some(copy) => copy.state.intent(),
            None => self.manager.store.intent().borrow().clone(),
        }
    }

    /// Checks an egress address against those of the nodes. A preview asks only once about each address.
    pub async fn check_egress_address(self, address: IpAddr) -> Result<(), ApiError> {
        if let Some(copy) = self.copy
            && !copy.checked_addresses.lock().ignore_poison().insert(address)
        {
            return Ok(());
        }
        self.manager.check_egress_address(&self.intent(), address).await
    }
}
