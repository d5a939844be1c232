//! Serves metrics over TCP, at the address in the setting `metrics.listen`.
//!
//! Callers are not authenticated, so the router must hold nothing but the metrics.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use model::problem::{Cause, Problem};
use netd_support::problems::Reporter;
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::ApiState;

/// Connections served at a time. Further ones wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 16;
/// The life of a connection: Prometheus's default `scrape_timeout`.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Serves `router` at `metrics.listen`. Returns at once if that is not set.
pub(super) async fn serve(daemon: &ApiState, router: Router) {
    let Some(address) = daemon.config.metrics.listen else {
        return;
    };
    accept(bind(address).await, address, router).await;
}

/// Accepts connections for ever, and serves one request on each.
pub(super) async fn accept(listener: TcpListener, address: SocketAddr, router: Router) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let stream = match listener.accept().await {
            Ok((stream, _)) => TokioIo::new(stream),
            Err(e) => {
                tracing::warn!("cannot accept a connection on {address}: {e}");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };

        let service = TowerToHyperService::new(router.clone());
        let served = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(stream, service);
        netd_support::sync::spawn(async move {
            let _ = timeout(CONNECTION_TIMEOUT, served).await;
            drop(slot);
        });
    }
}

/// Binds `address`, and retries until that works. A taken port shows in the node's status, but must not stop
/// the node.
async fn bind(address: SocketAddr) -> TcpListener {
    let reporter = Reporter::new(Cause::Configuration);
    loop {
        let bound = TcpListener::bind(address).await;
        let problem = bound.as_ref().err().map(|e| {
            Problem::new(
                format!("cannot serve metrics on {address}: {e}"),
                "set another metrics.listen, or free the port: ss -ltnp",
            )
        });
        reporter.set(problem);

        match bound {
            Ok(listener) => return listener,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}
