//! Chooses and reserves the addresses of new endpoints, and asks a manager if this node has none.
//!
//! An address is an *offset* into its network's subnets. Managers grant offsets to a node in *blocks*, or singly once
//! the network has a *ledger*. A grant takes effect when it arrives in the *intent*, the cluster state that the
//! managers replicate. See `netd/cluster/src/addresses/mod.rs`.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use cluster::addresses::{AddressRequest, AddressSpace, Want, grow_hint};
use model::{ApiError, Code, Intent, Name, Vni, api::Reservation};
use tokio::{
    sync::{MutexGuard, OwnedMutexGuard},
    time::timeout,
};

use crate::{
    dispatcher_client::DispatcherClient,
    endpoints::{Endpoint, LocalEndpoints, RESERVATION_LIFETIME, endpoint_mac},
    local_view::LocalView,
};

/// Longest wait for a block, and for the intent that has a grant.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// One request may not suffice, because a new block can be recalled before this node has used it.
const MAX_REQUESTS_PER_ADDRESS: usize = 4;
/// The [`ApiError::reason`] of a network that has no block or address left.
const EXHAUSTED: &str = "exhausted";

/// The parts of the agent that address allocation needs.
pub(super) struct Addresses<'a> {
    pub(super) endpoints: &'a LocalEndpoints,
    pub(super) view: &'a LocalView,
    pub(super) to_manager: &'a DispatcherClient,
}

pub(super) struct ChosenAddress {
    pub(super) offset: u32,
    /// The revision of the intent by which this node holds the offset.
    pub(super) revision: u64,
}

impl<'a> Addresses<'a> {
    /// Reserves `address`, or any free address, for an endpoint that a later request creates.
    pub(super) async fn reserve(&self, name: &Name, address: Option<IpAddr>) -> Result<Reservation, ApiError> {
        let intent = self.view.intent();
        let network = super::request::find_network(&intent, name)?;
        let want = match address {
            Some(address) => Want::At(AddressSpace::new(&intent, name, network).fixed_offset(address)?),
            None => Want::Any,
        };

        let attach_guard = self.endpoints.lock_attach().await;
        let _attach_guard = self.obtain(attach_guard, &[(network.vni, want.clone())]).await?;
        let offset = self.choose(network.vni, &want)?.offset;
        self.endpoints
            .table()
            .reserve(network.vni, offset)
            .map_err(|e| ApiError::internal("cannot save the reservation to disk", e))?;

        // The network may have grown meanwhile.
        let intent = self.view.intent();
        let network = super::request::find_network(&intent, name)?;
        Ok(Reservation {
            v4: network.v4(offset),
            v6: network.v6(offset),
            mac: endpoint_mac(network, offset),
            expires_in_ms: RESERVATION_LIFETIME.as_secs() * 1000,
        })
    }

    /// Reserves the address of an `ended` endpoint if its successor has `requested` it. Otherwise that would have to
    /// wait for the end of the address's quarantine. The caller holds the attach lock.
    pub(super) fn pass_on(&self, ended: &Endpoint, requested: Option<Ipv4Addr>) -> Result<(), ApiError> {
        let intent = self.view.intent();
        let network = intent.network_by_vni(ended.vni);
        if network.is_none_or(|(_, network)| requested != Some(network.v4(ended.offset))) {
            return Ok(());
        }
        let reserved = self.endpoints.table().reserve(ended.vni, ended.offset);
        reserved.map_err(|e| ApiError::internal("cannot save the reservation to disk", e))
    }

    /// Requests addresses until this node can satisfy all `wants`, and then returns the attach lock.
    ///
    /// The lock is released during each request, because the manager may wait for this node to detach an
    /// endpoint or to split a block.
    pub(super) async fn obtain(
        &self,
        mut attach_guard: MutexGuard<'a, ()>,
        wants: &[(Vni, Want)],
    ) -> Result<MutexGuard<'a, ()>, ApiError> {
        let mut request_guard: Option<(Vni, OwnedMutexGuard<()>)> = None;
        // Each address takes one more round, to lock its network. The last round confirms that none is missing.
        for _ in 0..=(MAX_REQUESTS_PER_ADDRESS + 1) * wants.len() {
            let Some((vni, want)) = self.first_missing(wants)? else {
                return Ok(attach_guard);
            };

            drop(attach_guard);
            if request_guard.as_ref().is_some_and(|(locked_vni, _)| locked_vni == vni) {
                self.request_address(*vni, want)
                    .await
                    .map_err(|e| self.explain_for_task(*vni, want, e))?;
            } else {
                // Check again before asking: the previous holder of this lock may have obtained a block.
                drop(request_guard.take());
                request_guard = Some((*vni, self.endpoints.lock_address_requests(*vni).await));
            }
            attach_guard = self.endpoints.lock_attach().await;
        }
        Err(unavailable())
    }

    /// Picks a free address that this node already holds. The caller holds the attach lock.
    pub(super) fn choose(&self, vni: Vni, want: &Want) -> Result<ChosenAddress, ApiError> {
        let intent = self.view.intent();
        let offset = self.endpoints.table().choose(&intent, self.view.me(), vni, want)?;
        Ok(ChosenAddress {
            offset: offset.ok_or_else(unavailable)?,
            revision: intent.revision,
        })
    }

    /// Takes `address`, which must be reserved or free. The caller holds the attach lock.
    pub(super) fn claim(&self, name: &Name, address: Ipv4Addr) -> Result<ChosenAddress, ApiError> {
        let intent = self.view.intent();
        let network = super::request::find_network(&intent, name)?;
        let claimable = network.offset(address).filter(|offset| {
            self.endpoints
                .table()
                .may_claim(&intent, self.view.me(), network.vni, *offset)
        });
        if let Some(offset) = claimable {
            return Ok(ChosenAddress {
                offset,
                revision: intent.revision,
            });
        }

        let message = format!("{address} is neither reserved nor free in this node's blocks of network {name}");
        let refusal = ApiError::new(Code::Conflict, message, "reserve it first, or another address");
        Err(refusal.because("in_use").about("address", address))
    }

    /// Returns the first of `wants` that needs a grant from a manager.
    fn first_missing<'w>(&self, wants: &'w [(Vni, Want)]) -> Result<Option<&'w (Vni, Want)>, ApiError> {
        let intent = self.view.intent();
        for entry @ (vni, want) in wants {
            let chosen = self.endpoints.table().choose(&intent, self.view.me(), *vni, want);
            if chosen.map_err(|e| self.explain_for_task(*vni, want, e))?.is_none() {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Asks a manager for a block or a single address, and waits until the intent shows the grant.
    async fn request_address(&self, vni: Vni, want: &Want) -> Result<(), ApiError> {
        let intent = self.view.intent();
        let grants_blocks = !intent.fields.ledgers.contains_key(&vni);
        let is_fixed_address = matches!(want, Want::At(_));
        if grants_blocks && !is_fixed_address {
            let granted = timeout(GRANT_TIMEOUT, self.request_block(vni)).await;
            match granted.map_err(|_| unavailable())? {
                // No block is left, but other nodes may lend single addresses.
                Err(error) if error.reason == EXHAUSTED => {}
                answer => return answer,
            }
        }

        let revision = self
            .to_manager
            .request_addresses(vni, AddressRequest::Take(want.clone()))
            .await?;
        let mut changes = self.view.intent_changes();
        let arrived = timeout(GRANT_TIMEOUT, changes.wait_for(|intent| intent.revision >= revision)).await;
        arrived.map(drop).map_err(|_| unavailable())
    }

    /// Asks a manager for a block, and waits until the intent shows it.
    async fn request_block(&self, vni: Vni) -> Result<(), ApiError> {
        let block = self.to_manager.request_block(vni).await?;
        let is_mine =
            |intent: &Intent| intent.blocks.get(&vni).and_then(|all| all.get(&block)) == Some(&self.view.me());
        // This fails only if the intent's channel has closed. `obtain` checks for the address again in any case.
        let _ = self.view.intent_changes().wait_for(|intent| is_mine(intent)).await;
        Ok(())
    }

    /// Puts context and hint into the message of a task's error. The task's runner retries, and meanwhile
    /// shows only the message in the task's status.
    fn explain_for_task(&self, vni: Vni, want: &Want, mut error: ApiError) -> ApiError {
        if matches!(want, Want::Task(..)) {
            error.message = format!("waits for an address: {}", error.message);
            if error.reason == EXHAUSTED
                && let Some((name, _)) = self.view.intent().network_by_vni(vni)
            {
                error.message += &format!(" ({})", grow_hint(name));
            }
        }
        error
    }
}

fn unavailable() -> ApiError {
    ApiError::new(
        Code::Unavailable,
        "this node's address blocks are full, and no manager gave another one",
        "netctl cluster members\nnetctl network ls",
    )
}
