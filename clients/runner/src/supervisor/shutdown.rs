//! Stops all tasks of this node, for `netd-run stop-tasks` or `--stop-tasks`, typically as the host shuts down.
//!
//! First netd hands the node's floating addresses over to other nodes. Then each task is drained of its
//! connections and stopped.

use std::time::Duration;

use anyhow::bail;
use model::{
    Code,
    api::{AddressHandover, Done},
};
use netd_client::Client;
use tokio::time::{Instant, timeout, timeout_at};

use super::{LEASE_READ_INTERVAL, Supervisor};
use crate::{messages::SupervisorMessage, task::TaskEvent};

/// Cuts drains short. A service may allow a day, but its tasks must get their signal before systemd gives up.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the final reports, and again for the removal of containers.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than netd waits for the successors of this node's floating addresses.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

impl Supervisor {
    /// Drains and stops every task; returns when no process of them is left.
    pub(crate) async fn stop_tasks(&mut self) {
        // Ports of mode host stop answering with their tasks, so the cluster's addresses go first. If that fails, the
        // other nodes take them when this host is gone.
        if let Err(why) = self.hand_over_addresses().await {
            let problem = format!("the host shut down without a handover of the cluster's addresses: {why}");
            tracing::warn!("{problem}");
            self.handover_problem = Some(problem);
        }

        tracing::info!("stopping the tasks");
        let mut drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        self.feed_all(&TaskEvent::HostStops);
        while !self.slots.values().all(|slot| slot.task.is_ready_for_shutdown()) {
            match timeout_at(drain_deadline, self.next_message()).await {
                // New assignments would start the tasks again.
                Ok(Some(SupervisorMessage::Assignments(_))) => {}
                Ok(Some(message)) => self.handle_message(message),
                Ok(None) => self.tick(),
                Err(_) => {
                    self.feed_all(&TaskEvent::Drained);
                    drain_deadline += DRAIN_TIMEOUT;
                }
            }
        }

        let _ = timeout(CLEANUP_TIMEOUT, self.reports.flushed()).await;
        // The next run removes any container that is left.
        let _ = timeout(CLEANUP_TIMEOUT, self.engine.sweep()).await;
        tracing::info!("the tasks have stopped");
    }

    /// Stops the tasks that an earlier netd-run has left. Call it instead of [`Supervisor::run`].
    pub(crate) async fn stop_adopted_tasks(&mut self) {
        if !self.slots.values().all(|slot| slot.task.is_ready_for_shutdown()) {
            netd_support::sync::spawn(self.reports.clone().run(self.client.clone()));
            self.stop_tasks().await;
        }
    }

    /// Waits for the handover. Timers keep firing meanwhile, since a task's lease may end while netd hangs.
    async fn hand_over_addresses(&mut self) -> anyhow::Result<()> {
        let client = self.client.clone();
        let mut handover = std::pin::pin!(request_handover(&client));
        loop {
            match timeout(LEASE_READ_INTERVAL, &mut handover).await {
                Ok(result) => return result,
                Err(_) => self.tick(),
            }
        }
    }

    fn feed_all(&mut self, event: &TaskEvent) {
        for id in Vec::from_iter(self.slots.keys().cloned()) {
            self.feed(&id, event.clone());
        }
    }
}

async fn request_handover(netd: &Client) -> anyhow::Result<()> {
    let request = netd.post::<AddressHandover>("/v1/addresses/handover", &Done {});
    match timeout(HANDOVER_TIMEOUT, request).await {
        Ok(Ok(answer)) if answer.kept.is_empty() => Ok(()),
        Ok(Ok(answer)) => {
            let kept = Vec::from_iter(answer.kept.iter().map(ToString::to_string));
            bail!("no other node took {}", kept.join(", "))
        }
        // A node outside a cluster holds no address.
        Ok(Err(e)) if e.code == Code::NoCluster => Ok(()),
        Ok(Err(e)) => bail!(e.message),
        Err(_) => bail!("netd did not answer within {} s", HANDOVER_TIMEOUT.as_secs()),
    }
}
