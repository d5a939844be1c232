//! Removes the endpoints of tasks that ended in a reboot and have lost their slot since.
//!
//! No runner knows them any more, and a stop-first successor would wait for them for ever.

use std::sync::Arc;

use model::{EndpointId, Intent};

use crate::{Agent, endpoints::Endpoint};

pub(crate) async fn remove(agent: Arc<Agent>) {
    let mut intents = agent.intent_changes();
    loop {
        let intent = intents.borrow_and_update().clone();
        let is_abandoned = |e: &Endpoint| has_lost_its_slot(&agent, &intent, e) && !e.netns.exists();
        let due: Vec<EndpointId> = {
            let table = agent.endpoints();
            let due = table.all().iter().filter(|(_, e)| is_abandoned(e));
            due.map(|(id, _)| id.clone()).collect()
        };
        for id in due {
            let _turn = agent.endpoints.lock_attach().await;
            let still = agent.endpoints().get(&id).is_some_and(is_abandoned);
            if still && let Err(e) = agent.remove_endpoint(&id).await {
                tracing::warn!(endpoint = %id, "cannot remove it after the end of its task: {e}");
            }
        }
        if intents.changed().await.is_err() {
            return;
        }
    }
}

fn has_lost_its_slot(agent: &Agent, intent: &Intent, e: &Endpoint) -> bool {
    let task = e.service.as_ref().zip(e.slot).filter(|_| e.primary.is_none());
    task.is_some_and(|(service, slot)| !intent.holds(service, agent.me, slot))
}
