//! The TCP listener at `metrics.listen`. It knows no roles, so its router must hold nothing but the metrics.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::ApiState;

/// Connections served at a time. Further ones wait in the kernel's queue.
const CONNECTIONS: usize = 16;
/// The life of a connection: Prometheus's default `scrape_timeout`.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(1);

pub(super) async fn serve(d: &ApiState, router: Router) {
    let Some(address) = d.config.metrics.listen else { return };
    accept(bind(d, address).await, address, router).await;
}

pub(super) async fn accept(listener: TcpListener, address: SocketAddr, router: Router) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let stream = match listener.accept().await {
            Ok((stream, _)) => TokioIo::new(stream),
            Err(e) => {
                tracing::warn!("cannot accept a connection on {address}: {e}");
                sleep(RETRY).await;
                continue;
            }
        };
        let service = TowerToHyperService::new(router.clone());
        let served = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(stream, service);
        tokio::spawn(async move {
            let _ = timeout(TIMEOUT, served).await;
            drop(slot);
        });
    }
}

/// Retries, because a taken port must not stop the node.
async fn bind(d: &ApiState, address: SocketAddr) -> TcpListener {
    loop {
        let bound = TcpListener::bind(address).await;
        let problem = bound.as_ref().err().map(|e| {
            format!(
                "cannot serve metrics on {address}: {e}; hint: set another metrics.listen, or free the port: ss -ltnp"
            )
        });
        d.set_problem("metrics", problem);
        match bound {
            Ok(listener) => return listener,
            Err(_) => sleep(RETRY).await,
        }
    }
}
