//! Uses the addresses that the log has granted to this node singly, and gives them up again.

use std::time::Duration;

use cluster::addresses::{self, AddressRequest, AddressSpace, InUse, SlotRule, Want};
use model::{ApiError, Intent, NodeId, Vni, intent::BLOCK, ledger::Owner, reasons::Problem};
use netd_util::clock::unix_secs;

use super::{Endpoint, Endpoints, LocalEndpoints};
use crate::{dispatcher_client::DispatcherClient, local_view::LocalView};

/// Interval of retries, and of checks for expired reservations.
const RECHECK: Duration = Duration::from_secs(1);
/// Coalesces a burst of changes.
const ROUNDS_APART: Duration = Duration::from_millis(20);

/// Splits recalled blocks and returns unused addresses. Runs until it is dropped.
pub(crate) async fn return_addresses(endpoints: &LocalEndpoints, view: &LocalView, to_manager: &DispatcherClient) {
    let mut intents = view.intent_changes();
    let mut changes = endpoints.changes();
    while intents
        .wait_for(|intent| !intent.fields.ledgers.is_empty())
        .await
        .is_ok()
    {
        // Without a manager to take it, an address stays usable here.
        let connected = *to_manager.connected().borrow();
        if connected {
            let result = round(endpoints, view, to_manager).await;
            endpoints.table().note_return(result);
        }
        tokio::time::sleep(ROUNDS_APART).await;
        tokio::select! {
            _ = intents.changed() => {}
            _ = changes.changed() => {}
            () = tokio::time::sleep(RECHECK) => {}
        }
    }
}

async fn round(endpoints: &LocalEndpoints, view: &LocalView, to_manager: &DispatcherClient) -> Result<(), ApiError> {
    // A detach holds this lock until the kernel has dropped the address.
    let turn = endpoints.lock_attach().await;
    let due = endpoints
        .table()
        .give_up(&view.intent(), view.me(), endpoints.is_asking());
    drop(turn);
    for (vni, request) in due.map_err(|e| ApiError::internal("the endpoints on disk", e))? {
        let revision = to_manager.request_addresses(vni, request).await?;
        let mut intents = view.intent_changes();
        let _ = tokio::time::timeout(RECHECK, intents.wait_for(|now| now.revision >= revision)).await;
    }
    Ok(())
}

impl Endpoint {
    /// Whether the log took its address away while this node counted as dead.
    pub fn has_lost_address(&self, intent: &Intent, me: NodeId) -> bool {
        addresses::is_lost(intent, me, self.vni, self.offset, self.chosen_at)
    }

    /// Whether its slot must have another address by now. A runner cannot see that in its assignment.
    pub(crate) fn lacks_fixed_address(&self, intent: &Intent, me: NodeId) -> bool {
        let rule = || {
            SlotRule::on(
                intent,
                &AddressSpace::of(intent, self.vni)?,
                me,
                self.service.as_ref()?,
                self.slot?,
            )
        };
        match rule().filter(|_| intent.revision >= self.chosen_at) {
            None | Some(SlotRule::Dynamic) => false,
            Some(SlotRule::Keep) => !intent
                .grant(self.vni, self.offset)
                .is_some_and(|grant| matches!(grant.owner, Owner::Fixed(..))),
            Some(SlotRule::Listed(listed)) => !listed.contains(&self.offset),
        }
    }

    pub(crate) fn address_problem(&self, intent: &Intent, me: NodeId) -> Option<Problem> {
        let network = intent
            .networks
            .get(&self.network)
            .filter(|_| self.has_lost_address(intent, me))?;
        Some(Problem::new(
            format!(
                "it lost the address {} while this node was away",
                network.v4(self.offset)
            ),
            "restart its container, or remove and add the endpoint",
        ))
    }
}

impl Endpoints {
    /// The offset for a new endpoint. `None`: ask a manager.
    pub(crate) fn choose(&self, intent: &Intent, me: NodeId, vni: Vni, want: &Want) -> Result<Option<u32>, ApiError> {
        let Some(space) = AddressSpace::of(intent, vni) else {
            return Ok(None);
        };
        let user = |offset: u32| self.all().iter().find(|(_, e)| e.vni == vni && e.offset == offset);
        let unless_used = |offset: u32| match user(offset) {
            Some((id, _)) => Err(addresses::held(
                &space,
                offset,
                &format!("the endpoint {id} on this node"),
            )),
            None => Ok(Some(offset)),
        };
        let singles = self.returned(vni).suitable(intent, &space, me, want);
        let unused = || singles.iter().copied().filter(|offset| user(*offset).is_none());
        let from_block = || self.free_offset(intent, me, vni).ok();
        match want {
            Want::Any => Ok(unused()
                .find(|offset| !self.is_quarantined(vni, *offset))
                .or_else(from_block)),
            Want::At(offset) => {
                let is_mine = !singles.is_empty() || self.may_use_block(intent, me, vni, offset / BLOCK);
                Ok(unless_used(*offset)?.filter(|_| is_mine))
            }
            Want::Task(service, slot) => match unused().next().or(singles.first().copied()) {
                Some(offset) => unless_used(offset),
                None => match SlotRule::on(intent, &space, me, service, *slot) {
                    Some(SlotRule::Dynamic) | None => Ok(from_block()),
                    Some(SlotRule::Keep | SlotRule::Listed(_)) => Ok(None),
                },
            },
        }
    }

    fn note_return(&mut self, result: Result<(), ApiError>) {
        let describe =
            |e: ApiError| model::hint::inline(&format!("cannot return unused addresses: {}", e.message), &e.hint);
        let failure = result.err().map(describe);
        if let Some(new) = failure.as_ref().filter(|_| failure != self.return_failure) {
            tracing::warn!("{new}");
        }
        self.return_failure = failure;
    }

    /// A problem for each endpoint that has lost its address, and one for a failed return.
    pub fn address_problems(&self, intent: &Intent, me: NodeId) -> Vec<String> {
        let all = self.all().iter();
        all.filter_map(|(id, e)| Some(format!("endpoint {id}: {}", e.address_problem(intent, me)?)))
            .chain(
                self.return_failure
                    .clone()
                    .filter(|_| !intent.fields.ledgers.is_empty()),
            )
            .collect()
    }

    pub(super) fn may_use_block(&self, intent: &Intent, me: NodeId, vni: Vni, block: u32) -> bool {
        intent.blocks.get(&vni).and_then(|blocks| blocks.get(&block)) == Some(&me)
            && !self.stored.released.contains(&(vni, block))
            && self.returned(vni).may_use_block(intent, vni, block)
    }

    pub(super) fn is_quarantined(&self, vni: Vni, offset: u32) -> bool {
        let now = unix_secs();
        self.stored
            .quarantined
            .iter()
            .any(|(v, o, until)| (*v, *o) == (vni, offset) && *until > now)
    }

    fn returned(&self, vni: Vni) -> addresses::Returned {
        self.stored.returned.get(&vni).cloned().unwrap_or_default()
    }

    fn in_use(&self, vni: Vni) -> InUse {
        let now = unix_secs();
        let reserved = self
            .stored
            .reserved
            .iter()
            .filter(|(v, _, until)| *v == vni && *until > now);
        let attached = self.all().values().filter(|e| e.vni == vni);
        let attached = attached.map(|e| (e.offset, e.service.clone().zip(e.slot)));
        reserved.map(|(_, offset, _)| (*offset, None)).chain(attached).collect()
    }

    /// The requests for a manager. What they give up is noted on disk when this returns.
    fn give_up(&mut self, intent: &Intent, me: NodeId, is_asking: bool) -> std::io::Result<Vec<(Vni, AddressRequest)>> {
        let mut returned = self.stored.returned.clone();
        returned.retain(|vni, returned| intent.fields.ledgers.contains_key(vni) || returned.is_newer_than(intent));
        let mut due = Vec::new();
        for space in intent
            .fields
            .ledgers
            .keys()
            .filter_map(|vni| AddressSpace::of(intent, *vni))
        {
            let vni = space.network.vni;
            let in_use = self.in_use(vni);
            let is_awaited = |offset| is_asking && !self.is_quarantined(vni, offset);
            for request in returned
                .entry(vni)
                .or_default()
                .give_up(intent, &space, me, &in_use, is_awaited)
            {
                // The log's quarantine takes over.
                let is_given_up = |offset: &u32| match &request {
                    AddressRequest::Split { block, .. } => offset / BLOCK == *block && !in_use.contains_key(offset),
                    AddressRequest::Return(offsets) => offsets.contains_key(offset),
                    AddressRequest::Take(_) => false,
                };
                self.stored
                    .quarantined
                    .retain(|(v, offset, _)| *v != vni || !is_given_up(offset));
                due.push((vni, request));
            }
        }
        if !due.is_empty() && returned != self.stored.returned {
            let before = std::mem::replace(&mut self.stored.returned, returned);
            self.save().inspect_err(|_| self.stored.returned = before)?;
        }
        Ok(due)
    }
}
