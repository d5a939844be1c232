//! Chooses and reserves the addresses of new endpoints, and asks a manager if this node has none.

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
    endpoints::{LocalEndpoints, RESERVATION, endpoint_mac},
    local_view::LocalView,
};

/// Longest wait for a block, and for the intent that has a grant.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests for one address. A new block may be recalled before this node has used it.
const TRIES: usize = 4;

pub(super) struct Addresses<'a> {
    pub(super) endpoints: &'a LocalEndpoints,
    pub(super) view: &'a LocalView,
    pub(super) to_manager: &'a DispatcherClient,
}

/// An offset, and the revision of the view that granted it.
pub(super) type Chosen = (u32, u64);

impl<'a> Addresses<'a> {
    pub(super) async fn reserve(&self, name: &Name, address: Option<IpAddr>) -> Result<Reservation, ApiError> {
        let intent = self.view.intent();
        let network = super::request::find_network(&intent, name)?;
        let want = match address {
            Some(address) => Want::At(AddressSpace::new(&intent, name, network).fixed_offset(address)?),
            None => Want::Any,
        };
        let turn = self.endpoints.lock_attach().await;
        let _turn = self.obtain(turn, &[(network.vni, want.clone())]).await?;
        let (offset, _) = self.choose(network.vni, &want)?;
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
            expires_in_ms: RESERVATION.as_secs() * 1000,
        })
    }

    /// Returns the attach lock once this node has all these addresses. It asks for them without that lock, because the
    /// manager may wait for this node to detach an endpoint or to split a block.
    pub(super) async fn obtain(
        &self,
        mut turn: MutexGuard<'a, ()>,
        wants: &[(Vni, Want)],
    ) -> Result<MutexGuard<'a, ()>, ApiError> {
        let mut asking: Option<(Vni, OwnedMutexGuard<()>)> = None;
        for _ in 0..=(TRIES + 1) * wants.len() {
            let Some((vni, want)) = self.first_missing(wants)? else {
                return Ok(turn);
            };
            drop(turn);
            if asking.as_ref().is_some_and(|(held, _)| held == vni) {
                self.ask(*vni, want).await.map_err(|e| self.as_waiting(*vni, want, e))?;
            } else {
                drop(asking.take());
                asking = Some((*vni, self.endpoints.lock_asking(*vni).await));
            }
            turn = self.endpoints.lock_attach().await;
        }
        Err(unavailable())
    }

    /// The caller holds the attach lock.
    pub(super) fn choose(&self, vni: Vni, want: &Want) -> Result<Chosen, ApiError> {
        let intent = self.view.intent();
        let offset = self.endpoints.table().choose(&intent, self.view.me(), vni, want)?;
        Ok((offset.ok_or_else(unavailable)?, intent.revision))
    }

    /// The offset of a reserved or free address. The caller holds the attach lock.
    pub(super) fn claim(&self, name: &Name, address: Ipv4Addr) -> Result<Chosen, ApiError> {
        let intent = self.view.intent();
        let network = super::request::find_network(&intent, name)?;
        let may_claim = |offset: &u32| {
            self.endpoints
                .table()
                .may_claim(&intent, self.view.me(), network.vni, *offset)
        };
        if let Some(offset) = network.offset(address).filter(may_claim) {
            return Ok((offset, intent.revision));
        }
        let message = format!("{address} is neither reserved nor free in this node's blocks of network {name}");
        let refusal = ApiError::new(Code::Conflict, message, "reserve it first, or another address");
        Err(refusal.because("in_use").about("address", address))
    }

    fn first_missing<'w>(&self, wants: &'w [(Vni, Want)]) -> Result<Option<&'w (Vni, Want)>, ApiError> {
        let intent = self.view.intent();
        for entry @ (vni, want) in wants {
            let chosen = self.endpoints.table().choose(&intent, self.view.me(), *vni, want);
            if chosen.map_err(|e| self.as_waiting(*vni, want, e))?.is_none() {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    async fn ask(&self, vni: Vni, want: &Want) -> Result<(), ApiError> {
        let intent = self.view.intent();
        if !intent.fields.ledgers.contains_key(&vni) && !matches!(want, Want::At(_)) {
            let granted = timeout(GRANT_TIMEOUT, self.ask_for_block(vni)).await;
            match granted.map_err(|_| unavailable())? {
                // No block is left, but other nodes may lend single addresses.
                Err(full) if full.reason == "exhausted" => {}
                answer => return answer,
            }
        }
        let revision = self
            .to_manager
            .request_addresses(vni, AddressRequest::Take(want.clone()))
            .await?;
        let mut changes = self.view.intent_changes();
        let arrived = timeout(GRANT_TIMEOUT, changes.wait_for(|now| now.revision >= revision)).await;
        arrived.map(drop).map_err(|_| unavailable())
    }

    async fn ask_for_block(&self, vni: Vni) -> Result<(), ApiError> {
        let block = self.to_manager.request_block(vni).await?;
        let is_mine =
            |intent: &Intent| intent.blocks.get(&vni).and_then(|all| all.get(&block)) == Some(&self.view.me());
        let _ = self.view.intent_changes().wait_for(|now| is_mine(now)).await;
        Ok(())
    }

    /// A runner tries again, and shows only the message in the task's status.
    fn as_waiting(&self, vni: Vni, want: &Want, mut error: ApiError) -> ApiError {
        if matches!(want, Want::Task(..)) {
            error.message = format!("waits for an address: {}", error.message);
            if let Some((name, _)) = self
                .view
                .intent()
                .network_by_vni(vni)
                .filter(|_| error.reason == "exhausted")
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
