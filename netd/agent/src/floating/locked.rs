//! Gives up a locked manager's floating addresses once other nodes have taken them.
//!
//! A *floating address* is held by one node at a time, with other nodes as *standbys*. With `autolock`, a
//! restarted manager is *locked* until a user supplies the key that decrypts its state.
//!
//! Without its keys, a manager hears no gossip, and cannot tell whether its tables still lead to the backends. The
//! standbys judge that. So it keeps each address until another machine announces it on the link.

use std::error::Error;

use cluster::floating::TICK;
use kernel::{rtnl::Rtnl, underlay::NeighbourSocket};
use tokio::{task::block_in_place, time::sleep};

use super::{RETRY_INTERVAL, links::HostLinks};

/// Releases each address that another machine announces. Returns once this host has none left.
pub async fn yield_while_locked() {
    let mut has_warned = false;
    while let Err(why) = release_announced_addresses().await.map_err(|e| kernel::explain(&*e)) {
        // A failure is tolerable: the successor keeps announcing the address, as it does if netd is stopped.
        if !has_warned {
            has_warned = true;
            tracing::warn!("cannot watch the cluster's addresses on this locked node: {why}");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn release_announced_addresses() -> Result<(), Box<dyn Error>> {
    let mut rtnl = block_in_place(Rtnl::open)?;
    let host = block_in_place(|| HostLinks::read(&mut rtnl))?;
    let mut watched = Vec::new();
    for floating in &host.floating {
        let address = floating.net.addr();
        watched.push((address, NeighbourSocket::open(floating.index, address)?));
    }

    while !watched.is_empty() {
        sleep(TICK).await;

        let mut kept = Vec::new();
        for (address, socket) in watched {
            let successor = socket
                .receive()
                .find(|(from, message)| message.senders_address() == Some(address) && !host.is_own(*from));
            match successor {
                Some((mac, _)) => {
                    block_in_place(|| rtnl.remove_floating_addresses(|entry| entry.net.addr() == address))?;
                    tracing::info!(%address, "released the cluster's address: this node is locked, and {mac} has taken it");
                }
                None => kept.push((address, socket)),
            }
        }
        watched = kept;
    }
    Ok(())
}
