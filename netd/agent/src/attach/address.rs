//! Chooses and reserves the addresses of new endpoints.

use std::{net::Ipv4Addr, time::Duration};

use model::{ApiError, Code, Name, Vni, api::Reservation};

use crate::{
    dispatcher_client::DispatcherClient,
    endpoints::{LocalEndpoints, NoAddress, RESERVATION, endpoint_mac},
    local_view::LocalView,
};

/// Longest wait for a manager to give a block.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the attach lock, unlike the other functions here, whose callers hold it.
pub(super) async fn reserve(
    endpoints: &LocalEndpoints,
    view: &LocalView,
    to_manager: &DispatcherClient,
    name: &Name,
) -> Result<Reservation, ApiError> {
    let _turn = endpoints.lock_attach().await;
    let intent = view.intent();
    let network = super::request::find_network(&intent, name)?;
    let offset = allocate_offset(endpoints, view, to_manager, network.vni).await?;
    endpoints
        .table()
        .reserve(network.vni, offset)
        .map_err(|e| ApiError::internal("cannot save the reservation to disk", e))?;
    Ok(Reservation {
        v4: network.v4(offset),
        v6: network.v6(offset),
        mac: endpoint_mac(network, offset),
        expires_in_ms: RESERVATION.as_secs() * 1000,
    })
}

/// The offset of a requested address, if it is available.
pub(super) fn claim(
    endpoints: &LocalEndpoints,
    view: &LocalView,
    name: &Name,
    address: Ipv4Addr,
) -> Result<u32, ApiError> {
    let intent = view.intent();
    let network = super::request::find_network(&intent, name)?;
    if let Some(offset) = network.offset(address)
        && endpoints.table().may_claim(&intent, view.me(), network.vni, offset)
    {
        return Ok(offset);
    }
    let message = format!("{address} is neither reserved nor free in this node's blocks of network {name}");
    let refusal = ApiError::new(Code::Conflict, message, "reserve another address");
    Err(refusal.because("in_use").about("address", address))
}

/// A free address, with a new block from a manager when needed.
pub(super) async fn allocate_offset(
    endpoints: &LocalEndpoints,
    view: &LocalView,
    to_manager: &DispatcherClient,
    vni: Vni,
) -> Result<u32, ApiError> {
    let mut intent = view.intent_changes();
    for _ in 0..3 {
        let now = intent.borrow_and_update().clone();
        match endpoints.table().free_offset(&now, view.me(), vni) {
            Ok(o) => return Ok(o),
            Err(NoAddress::NeedBlock) => {}
        }
        let got = tokio::time::timeout(BLOCK_TIMEOUT, async {
            to_manager.request_block(vni).await?;
            let blocks = |i: &model::Intent| {
                i.blocks
                    .get(&vni)
                    .map_or(0, |b| b.values().filter(|n| **n == view.me()).count())
            };
            let had = blocks(&now);
            let _ = intent.wait_for(|i| blocks(i) > had).await;
            Ok::<_, ApiError>(())
        });
        match got.await {
            Ok(r) => r?,
            Err(_) => break,
        }
    }
    Err(ApiError::new(
        Code::Unavailable,
        "this node's address blocks are full, and no manager gave another one",
        "netctl cluster members\nnetctl network ls",
    ))
}
