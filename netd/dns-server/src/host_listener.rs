//! Serves the cluster's DNS names to processes of the host, at the address in `dns.host_listen`.

use std::{net::SocketAddrV4, sync::Arc, time::Duration};

use model::problem::Problem;
use netd_support::sync::watch;

use super::{
    own_servers::OwnServers,
    serve::{Context, Listener, Upstreams},
    sockets::Sockets,
};

/// Binding is retried on a timer, because no event signals that the port has become free.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The address in use, or why it cannot be bound. `None` if no listener has been started.
pub(super) type HostListener = Option<Result<SocketAddrV4, Problem>>;

/// Listens on `address` until the future is dropped, and publishes the outcome of each attempt in `state`.
pub(super) async fn run(context: Arc<Context>, address: SocketAddrV4, state: watch::Sender<HostListener>) {
    loop {
        // This listener refuses foreign names, so it never asks these.
        let upstreams = Upstreams {
            servers: OwnServers::default(),
            docker: None,
            quota: context.new_quota("the host"),
        };
        let sockets = Sockets::open(address, false);
        match sockets.and_then(|sockets| Listener::start(context.clone(), None, sockets, upstreams)) {
            Ok(_listener) => {
                state.send_replace(Some(Ok(address)));
                // The listener works in the background for as long as it is kept alive here.
                return std::future::pending().await;
            }
            Err(e) => {
                let hint = format!(
                    "choose another address, or find its holder: ss -lnp 'sport = {}'",
                    address.port()
                );
                let problem = Problem::new(format!("cannot listen on dns.host_listen = {address}: {e}"), hint);
                state.send_replace(Some(Err(problem)));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
