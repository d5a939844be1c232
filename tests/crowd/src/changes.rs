//! Changes endpoints, and tells the real nodes.

use std::time::Duration;

use anyhow::{Context, bail};
use model::intent::Role;
use model::{EndpointState, RowBody};
use netd_gossip::node::ROWS_TAG;

use crate::world::World;

/// Each node passes a new row on to six others, and so gets it six times.
const COPIES: usize = 6;
/// A prime, so that successive changes hit other services.
const STRIDE: usize = 7919;

/// Returns once the first copy has left. Managers get only that one.
pub(crate) async fn set(world: &'static World, endpoint: usize, to: EndpointState) -> anyhow::Result<()> {
    let plain = change_row(world, endpoint, to)?;
    let real = world.state().real_members();
    for (member, role) in real.into_iter().rev() {
        world.send(member.addr, &plain).await?;
        if role == Role::Worker {
            let plain = plain.clone();
            tokio::spawn(async move {
                for _ in 1..COPIES {
                    tokio::time::sleep(Duration::from_micros(100)).await;
                    world.send(member.addr, &plain).await?;
                }
                anyhow::Ok(())
            });
        }
    }
    Ok(())
}

/// Returns the content of a datagram with the new row.
fn change_row(world: &World, endpoint: usize, to: EndpointState) -> anyhow::Result<Vec<u8>> {
    let (owner, key, _) = world.endpoints.get(endpoint).context("no such endpoint")?;
    let mut state = world.state();
    let Some(RowBody::Endpoint(mut row)) = state.table.get(*owner, key).map(|row| row.row().body.clone()) else {
        bail!("{key:?} has no row");
    };
    row.state = to;
    let mut plain = vec![ROWS_TAG];
    state
        .put(&world.nodes[owner], key.clone(), RowBody::Endpoint(row))?
        .encode(&mut plain);
    Ok(plain)
}

/// Drains `rate` endpoints in one second, and makes them ready in the next. `seconds` must be even.
pub(crate) async fn churn(world: &'static World, rate: usize, seconds: usize) -> anyhow::Result<()> {
    let mut pace = tokio::time::interval(Duration::from_secs(1) / u32::try_from(rate)?);
    for second in 0..seconds {
        let to = [EndpointState::Draining, EndpointState::Ready][second % 2];
        for n in 0..rate {
            pace.tick().await;
            set(world, (second / 2 * rate + n) * STRIDE % world.endpoints.len(), to).await?;
        }
    }
    Ok(())
}
