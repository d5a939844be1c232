//! Answers the cluster's names to processes of the host.

use std::{net::SocketAddrV4, sync::Arc, time::Duration};

use netd_sync::watch;

use super::{
    serve::{Context, Listener, Upstreams},
    sockets::Sockets,
};

/// No event signals that the port has become free.
const RETRY: Duration = Duration::from_secs(5);

/// The address in use, or why there is none. `None` without a listener.
pub(super) type HostListener = Option<Result<SocketAddrV4, String>>;

pub(super) async fn run(context: Arc<Context>, address: SocketAddrV4, state: watch::Sender<HostListener>) {
    loop {
        let sockets = Sockets::open(address, false);
        match sockets.and_then(|sockets| Listener::start(context.clone(), None, sockets, Upstreams::default())) {
            Ok(_serving) => {
                state.send_replace(Some(Ok(address)));
                return std::future::pending().await;
            }
            Err(e) => {
                let hint = format!(
                    "choose another address, or find its holder: ss -lnp 'sport = {}'",
                    address.port()
                );
                state.send_replace(Some(Err(format!(
                    "cannot listen on dns.host_listen = {address}: {e}; hint: {hint}"
                ))));
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
