//! This node's part in the cluster's floating addresses.
//!
//! A *floating address* is held by one node at a time. The other nodes on its link are *standbys*, and elect a
//! successor if the holder fails. [`cluster::floating`] makes the decisions. Here, `controller` runs a `candidate` for
//! each address, which does the I/O. An address that a job moves has no election: `follower` gives it to the node that
//! the log names.
//!
//! This module adds the addresses to the kernel itself, because a takeover cannot wait for a long pass of the
//! reconciler.

mod candidate;
mod controller;
mod follower;
mod links;
mod locked;
mod port_probe;

use std::{error::Error, net::IpAddr, time::Duration};

use cluster::floating::{self, TICK};
use model::{
    NodeId,
    api::{AddressHandover, AddressView},
    problem::Cause,
};
use netd_support::{problems::Reporter, sync::watch};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::{datapath_handle::DatapathHandle, gossip::Gossip, local_view::LocalView};
use controller::Controller;
pub(crate) use links::{check_free, check_uplink};
pub use locked::yield_while_locked;

/// Bounds a handover. This is longer than the election waits for a successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct FloatingAddresses {
    view: LocalView,
    /// Each running [`FloatingAddresses::hand_over`] holds a receiver, and each tick notifies it.
    handovers: watch::Sender<()>,
}

impl FloatingAddresses {
    pub(crate) fn new(view: LocalView) -> FloatingAddresses {
        FloatingAddresses {
            view,
            handovers: watch::Sender::new(()),
        }
    }

    /// Takes part in the elections until it is dropped. The addresses then stay in the kernel, and outlive netd.
    pub(crate) async fn keep(&self, gossip: &Gossip, datapath: &DatapathHandle) {
        // Wait for the reconciler's first pass. Without the cluster's state this node must remove no address,
        // and without a data path it must take none.
        if datapath.status_changes().wait_for(|pass| pass.tried > 0).await.is_err() {
            return;
        }

        let reporter = Reporter::new(Cause::FloatingAddress);
        let mut intents = self.view.intent_changes();
        loop {
            if let Err(why) = self
                .run_elections(gossip, datapath, &reporter)
                .await
                .map_err(|e| kernel::explain(&*e))
            {
                reporter.set(Some(why.context("cannot manage the cluster's addresses on this node")));
                sleep(RETRY_INTERVAL).await;
                continue;
            }

            let has_addresses = intents.wait_for(|intent| !intent.fields.cluster.addresses.is_empty());
            if has_addresses.await.is_err() {
                return;
            }
        }
    }

    /// Ticks the elections, and returns once neither the cluster nor this host has a floating address.
    async fn run_elections(
        &self,
        gossip: &Gossip,
        datapath: &DatapathHandle,
        reporter: &Reporter,
    ) -> Result<(), Box<dyn Error>> {
        // Unlike `spawn_blocking`, `block_in_place` cannot outlive the abort of this task. So no address is
        // added after the node has left its cluster.
        let mut controller = block_in_place(|| Controller::open(gossip))?;
        loop {
            let intent = self.view.intent();
            let hands_over = self.handovers.receiver_count() > 0;
            block_in_place(|| controller.tick(&intent, &self.view, gossip, &datapath.status(), hands_over))?;
            reporter.clear();
            self.handovers.send_replace(());
            if intent.fields.cluster.addresses.is_empty() {
                return Ok(());
            }
            sleep(TICK).await;
        }
    }

    /// Passes this node's addresses to standbys, and waits for that. An address without a standby stays.
    pub async fn hand_over(&self) -> AddressHandover {
        let addresses = Vec::from_iter(self.held_addresses().map(|view| view.address));
        let mut ticks = self.handovers.subscribe();
        let handover = async {
            while self.is_handover_pending(&addresses) && ticks.changed().await.is_ok() {}
            // The successor's gossip may arrive before the tick that releases the address here.
            if !addresses.is_empty() {
                let _ = ticks.changed().await;
            }
        };
        // After a timeout, the result lists the addresses that have not moved.
        let _ = timeout(HANDOVER_TIMEOUT, handover).await;

        let (moved, kept) = addresses
            .into_iter()
            .partition(|address| self.holder(*address).is_some_and(|node| node != self.view.me()));
        AddressHandover { moved, kept }
    }

    /// Whether one of `addresses` is between two holders, or this node holds one that a standby could take.
    fn is_handover_pending(&self, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|address| self.holder(*address).is_none())
            || self.held_addresses().any(|view| view.standbys().next().is_some())
    }

    fn held_addresses(&self) -> impl Iterator<Item = AddressView> {
        let views = floating::views(&self.view.intent(), &self.view.facts());
        views.into_iter().filter(|view| view.is_held_by(self.view.me()))
    }

    fn holder(&self, address: IpAddr) -> Option<NodeId> {
        floating::holder(&self.view.intent(), &self.view.facts(), address)
    }
}
