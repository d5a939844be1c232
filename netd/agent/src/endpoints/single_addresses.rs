//! Uses the addresses that the managers have granted to this node singly, and gives them up again.
//!
//! Nodes normally get addresses in *blocks*. A network that runs short, or has fixed addresses, also has a *ledger* of
//! single grants. The leader may then *recall* a block, and the node *splits* it: it keeps the addresses in use as
//! single grants, and returns the rest. An address is an *offset* into its network. See
//! `netd/cluster/src/addresses/mod.rs`.

use std::time::Duration;

use cluster::addresses::{self, AddressRequest, AddressSpace, InUse, SlotRule, Want};
use model::{
    ApiError, EndpointId, Intent, NodeId, Vni,
    intent::BLOCK,
    ledger::Owner,
    problem::{Cause, Explain, Problem},
};
use netd_support::problems::Reporter;
use netd_util::clock::unix_secs;

use super::{Endpoint, Endpoints, LocalEndpoints};
use crate::{dispatcher_client::DispatcherClient, local_view::LocalView};

/// Interval of retries, and of checks for expired reservations.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for the intent to show a return.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Coalesces a burst of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);

/// Splits recalled blocks and returns unused addresses. Runs until it is dropped.
pub(crate) async fn return_addresses(endpoints: &LocalEndpoints, view: &LocalView, to_manager: &DispatcherClient) {
    let reporter = Reporter::new(Cause::Managers);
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
            let result = return_due_addresses(endpoints, view, to_manager).await;
            reporter.set(
                result
                    .err()
                    .map(|e| e.explain().context("cannot return unused addresses")),
            );
        }

        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            _ = intents.changed() => {}
            _ = changes.changed() => {}
            () = tokio::time::sleep(RECHECK_INTERVAL) => {}
        }
        // Without a ledger, no further attempt would clear the failure.
        if view.intent().fields.ledgers.is_empty() {
            reporter.clear();
        }
    }
}

async fn return_due_addresses(
    endpoints: &LocalEndpoints,
    view: &LocalView,
    to_manager: &DispatcherClient,
) -> Result<(), ApiError> {
    // A detach holds this lock until the kernel has dropped the address.
    let attach_guard = endpoints.lock_attach().await;
    let due = endpoints
        .table()
        .give_up(&view.intent(), view.me(), endpoints.is_requesting_addresses());
    drop(attach_guard);

    for (vni, request) in due.map_err(|e| ApiError::internal("the endpoints on disk", e))? {
        let revision = to_manager.request_addresses(vni, request).await?;
        let mut intents = view.intent_changes();
        let confirmed = intents.wait_for(|intent| intent.revision >= revision);
        // The manager has accepted the request, so a late intent is no failure.
        let _ = tokio::time::timeout(CONFIRMATION_TIMEOUT, confirmed).await;
    }
    Ok(())
}

impl Endpoint {
    /// Whether the managers took its address away while this node counted as dead.
    pub fn has_lost_address(&self, intent: &Intent, me: NodeId) -> bool {
        addresses::is_lost(intent, me, self.vni, self.offset, self.chosen_at)
    }

    /// Returns which addresses its slot may have, or `None` if it has no slot or the intent lacks it.
    fn slot_rule(&self, intent: &Intent, me: NodeId) -> Option<SlotRule> {
        let space = AddressSpace::of(intent, self.vni)?;
        SlotRule::on(intent, &space, me, self.service.as_ref()?, self.slot?)
    }

    /// Whether its slot must have another address by now. A runner cannot see that in its assignment.
    pub(crate) fn lacks_fixed_address(&self, intent: &Intent, me: NodeId) -> bool {
        // An older intent may not show the grant yet.
        if intent.revision < self.chosen_at {
            return false;
        }
        match self.slot_rule(intent, me) {
            None | Some(SlotRule::Dynamic) => false,
            Some(SlotRule::Keep) => !intent
                .grant(self.vni, self.offset)
                .is_some_and(|grant| matches!(grant.owner, Owner::Fixed(..))),
            Some(SlotRule::Listed(listed)) => !listed.contains(&self.offset),
        }
    }

    /// Explains to the user that the endpoint has lost its address, if it has.
    pub(crate) fn address_problem(&self, intent: &Intent, me: NodeId) -> Option<Problem> {
        if !self.has_lost_address(intent, me) {
            return None;
        }
        let network = intent.networks.get(&self.network)?;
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
    /// Chooses the offset for a new endpoint. Returns `Ok(None)` if a manager must grant one first, and fails
    /// if another endpoint has the address that is required.
    pub(crate) fn choose(&self, intent: &Intent, me: NodeId, vni: Vni, want: &Want) -> Result<Option<u32>, ApiError> {
        let Some(space) = AddressSpace::of(intent, vni) else {
            return Ok(None);
        };
        let granted = self.returned(vni).usable_addresses(intent, &space, me, want);
        let mut unused = granted
            .iter()
            .copied()
            .filter(|offset| self.endpoint_at(vni, *offset).is_none());

        match want {
            Want::Any => {
                let single = unused.find(|offset| !self.is_quarantined(vni, *offset));
                Ok(single.or_else(|| self.free_offset(intent, me, vni).ok()))
            }
            Want::At(offset) => {
                self.check_unused(&space, *offset)?;
                self.check_not_withheld(intent, &space, *offset)?;
                let is_ours = !granted.is_empty() || self.may_use_block(intent, me, vni, offset / BLOCK);
                Ok(is_ours.then_some(*offset))
            }
            Want::Task(service, slot) => {
                // If all addresses granted to the slot are in use, the error names the holder of the first.
                if let Some(offset) = unused.next().or(granted.first().copied()) {
                    self.check_unused(&space, offset)?;
                    return Ok(Some(offset));
                }
                match SlotRule::on(intent, &space, me, service, *slot) {
                    Some(SlotRule::Dynamic) | None => Ok(self.free_offset(intent, me, vni).ok()),
                    // The slot needs a fixed address, which only a manager can grant.
                    Some(SlotRule::Keep | SlotRule::Listed(_)) => Ok(None),
                }
            }
        }
    }

    /// Finds the endpoint that has an address.
    pub(super) fn endpoint_at(&self, vni: Vni, offset: u32) -> Option<&EndpointId> {
        self.all()
            .iter()
            .find(|(_, endpoint)| endpoint.vni == vni && endpoint.offset == offset)
            .map(|(id, _)| id)
    }

    fn check_unused(&self, space: &AddressSpace<'_>, offset: u32) -> Result<(), ApiError> {
        match self.endpoint_at(space.network.vni, offset) {
            Some(id) => Err(addresses::address_in_use(
                space,
                offset,
                &format!("the endpoint {id} on this node"),
            )),
            None => Ok(()),
        }
    }

    /// A problem for each endpoint that has lost its address.
    pub fn address_problems(&self, intent: &Intent, me: NodeId) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (id, endpoint) in self.all() {
            if let Some(problem) = endpoint.address_problem(intent, me) {
                problems.push(problem.of_endpoint(id).caused_by(Cause::Collision));
            }
        }
        problems
    }

    /// Whether this node owns the block, and has not begun to give it back.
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
            .any(|hold| hold.is_for(vni, offset) && hold.is_active(now))
            || self.withheld_offsets(vni).any(|withheld| withheld == offset)
    }

    fn returned(&self, vni: Vni) -> addresses::Returned {
        self.stored.returned.get(&vni).cloned().unwrap_or_default()
    }

    /// The reserved, kept and attached offsets of a network, each with its task if it has one.
    fn in_use(&self, vni: Vni) -> InUse {
        let now = unix_secs();
        let reserved = self
            .stored
            .reserved
            .iter()
            .filter(|hold| hold.vni == vni && hold.is_active(now));
        let attached = self.all().values().filter(|endpoint| endpoint.vni == vni);
        let attached = attached.map(|endpoint| (endpoint.offset, endpoint.service.clone().zip(endpoint.slot)));
        let kept = reserved.map(|hold| hold.offset).chain(self.kept_for_containers(vni));
        kept.map(|offset| (offset, None)).chain(attached).collect()
    }

    /// Decides what to give back, and returns the requests to send to a manager.
    ///
    /// The decision is saved first, so that a restarted netd does not use those addresses again.
    fn give_up(
        &mut self,
        intent: &Intent,
        me: NodeId,
        is_requesting_addresses: bool,
    ) -> std::io::Result<Vec<(Vni, AddressRequest)>> {
        let mut returned = self.stored.returned.clone();
        returned.retain(|vni, returned| intent.fields.ledgers.contains_key(vni) || returned.is_newer_than(intent));

        let mut due = Vec::new();
        let networks = intent.fields.ledgers.keys();
        for space in networks.filter_map(|vni| AddressSpace::of(intent, *vni)) {
            let vni = space.network.vni;
            let in_use = self.in_use(vni);
            // A grant that has not been used yet may be the answer to a request under way.
            let is_awaited = |offset| is_requesting_addresses && !self.is_quarantined(vni, offset);
            let requests = returned
                .entry(vni)
                .or_default()
                .give_up(intent, &space, me, &in_use, is_awaited);
            for request in requests {
                // The managers quarantine returned addresses themselves.
                self.stored
                    .quarantined
                    .retain(|hold| hold.vni != vni || !gives_up_offset(&request, &in_use, hold.offset));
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

fn gives_up_offset(request: &AddressRequest, in_use: &InUse, offset: u32) -> bool {
    match request {
        AddressRequest::Split { block, .. } => offset / BLOCK == *block && !in_use.contains_key(&offset),
        AddressRequest::Return(offsets) => offsets.contains_key(&offset),
        AddressRequest::Take(_) => false,
    }
}
