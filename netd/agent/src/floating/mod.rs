//! This node's part in the cluster's floating addresses. [`cluster::floating`] decides.
//!
//! It writes the addresses itself, because a takeover cannot wait for a long pass of the reconciler.

mod candidate;
mod keeper;
mod links;
mod locked;
mod port_probe;

use std::{error::Error, net::IpAddr, time::Duration};

use cluster::floating::{self, TICK};
use model::{api::AddressHandover, error::chain};
use netd_sync::watch;
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::{datapath_handle::DatapathHandle, gossip::Gossip, local_view::LocalView};
use keeper::Keeper;
pub(crate) use links::check_free;
pub use locked::yield_while_locked;

/// Longer than the election waits for a successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(1);

pub struct FloatingAddresses {
    view: LocalView,
    /// Each running [`FloatingAddresses::hand_over`] holds a receiver, and each tick notifies it.
    handovers: watch::Sender<()>,
    failure: watch::Sender<Option<String>>,
}

impl FloatingAddresses {
    pub(crate) fn new(view: LocalView) -> FloatingAddresses {
        FloatingAddresses {
            view,
            handovers: watch::Sender::new(()),
            failure: watch::Sender::new(None),
        }
    }

    /// Takes part in the elections. Its end leaves the kernel as it is, so the addresses outlive netd.
    pub(crate) async fn keep(&self, gossip: &Gossip, datapath: &DatapathHandle) {
        // A node without an intent must remove nothing, and one without a data path must take nothing.
        if datapath.status_changes().wait_for(|pass| pass.tried > 0).await.is_err() {
            return;
        }
        let mut intents = self.view.intent_changes();
        loop {
            if let Err(why) = self.run_elections(gossip, datapath).await.map_err(|e| chain(&*e)) {
                let message = format!("cannot manage the cluster's addresses on this node: {why}");
                if self.failure.send_replace(Some(message.clone())).is_none() {
                    tracing::warn!("{message}");
                }
            }
            if self.failure().is_some() {
                sleep(RETRY).await;
            } else if intents
                .wait_for(|i| !i.fields.cluster.addresses.is_empty())
                .await
                .is_err()
            {
                return;
            }
        }
    }

    /// Returns once neither the cluster nor this host has an address.
    async fn run_elections(&self, gossip: &Gossip, datapath: &DatapathHandle) -> Result<(), Box<dyn Error>> {
        // Unlike a blocking task, this has ended when its abort returns. So nothing adds an address after a leave.
        let mut keeper = block_in_place(|| Keeper::open(gossip))?;
        loop {
            let intent = self.view.intent();
            let hands_over = self.handovers.receiver_count() > 0;
            block_in_place(|| keeper.tick(&intent, &self.view, gossip, &datapath.status().floating, hands_over))?;
            self.failure.send_replace(None);
            self.handovers.send_replace(());
            if intent.fields.cluster.addresses.is_empty() {
                return Ok(());
            }
            sleep(TICK).await;
        }
    }

    /// Passes this node's addresses to standbys, and waits for that. An address without a standby stays.
    pub async fn hand_over(&self) -> AddressHandover {
        let held = || {
            let all = floating::views(&self.view.intent(), &self.view.facts());
            all.into_iter().filter(|view| view.is_held_by(self.view.me()))
        };
        let moved = Vec::from_iter(held().map(|view| view.address));
        let mut ticks = self.handovers.subscribe();
        let has_moved = |address: &IpAddr| {
            floating::holder(&self.view.facts(), *address).is_some_and(|node| node != self.view.me())
        };
        let is_vacant = |address: &IpAddr| floating::holder(&self.view.facts(), *address).is_none();
        let can_move = || moved.iter().any(is_vacant) || held().any(|view| view.standbys().next().is_some());
        let _ = timeout(HANDOVER_TIMEOUT, async {
            while can_move() && ticks.changed().await.is_ok() {}
            // The successor's row may overtake the tick that releases the address here.
            if !moved.is_empty() {
                let _ = ticks.changed().await;
            }
        })
        .await;
        let (moved, kept) = moved.into_iter().partition(has_moved);
        AddressHandover { moved, kept }
    }

    /// Why this node takes no part in the elections.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }
}
