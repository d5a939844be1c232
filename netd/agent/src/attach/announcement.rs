//! Lets the other nodes learn a new endpoint before its task starts.

use model::EndpointId;

use crate::Agent;

/// Marks the rows of endpoints for acknowledgement until it is dropped, which a cancelled request does too.
struct Awaited<'a> {
    agent: &'a Agent,
    group: Vec<EndpointId>,
}

impl Awaited<'_> {
    /// Returns the version of the rows.
    fn mark(&self, awaits_ack: bool) -> u64 {
        for id in &self.group {
            self.agent
                .endpoints()
                .update_volatile(id, |e| e.awaits_ack = awaits_ack);
        }
        self.group
            .iter()
            .map(|id| self.agent.rows().publish_row(id))
            .max()
            .unwrap_or(0)
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.mark(false);
    }
}

impl Agent {
    /// Policy knows a client by its address. A node without the row would deny it, or take it for the former holder.
    pub(super) async fn announce(&self, id: &EndpointId) {
        let (intent, group) = (self.intent(), self.endpoints().group(id));
        if !group.values().any(|e| policy::modes::are_used_on(&intent, &e.network)) {
            return;
        }
        let awaited = Awaited {
            agent: self,
            group: group.into_keys().collect(),
        };
        let version = awaited.mark(true);
        self.gossip.flush_facts();
        if !self
            .to_manager
            .wait_for_ack(version, intent.settings.drain_ack_timeout())
            .await
        {
            tracing::warn!(endpoint = %id, "not every node has confirmed this endpoint, so policy may deny its first packets");
        }
    }
}
