//! Times a health report until a name, or a VIP, on the same node leads to the endpoint.

use std::fs::File;
use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use hyper::Method;
use lab::{Host, traffic::address_query};
use nix::sched::{CloneFlags, setns};
use tests::vip_of;

use super::CLIENT;
use crate::bench::{Effort, figure::Figure, socket::Socket};

pub(super) fn run(host: &Host, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    host.attach("backend", "app", Some("web"))?;
    host.serve_in_netns("backend", "server", &["lab-tool", "serve", "--port", "80"])?;
    let (vip, query) = (vip_of(host, "web")?.v4, address_query("tasks.web"));
    let netns = File::open(format!("/proc/{}/root/run/netns/{CLIENT}", host.init_pid()))?;
    let has_name = || Ok(exchange(("127.0.0.11", 53), &query)?.is_some_and(|reply| reply[7] > 0));
    let has_backend = || Ok(exchange((vip, 80), b"WHO\n")?.is_some());
    let measure = || {
        setns(&netns, CloneFlags::CLONE_NEWNET)?;
        Ok(vec![
            Figure::own("dns", "change_seen_by_name", "ms", &delays(host, effort, has_name)?),
            Figure::own("dns", "change_seen_by_mesh", "ms", &delays(host, effort, has_backend)?),
        ])
    };
    std::thread::scope(|scope| scope.spawn(measure).join()).map_err(|_| anyhow!("the measuring thread panicked"))?
}

/// Milliseconds from the start of each request, so they include netd's write to its disk.
fn delays(host: &Host, effort: Effort, is_seen: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<Vec<f64>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut socket = runtime.block_on(Socket::connect(host))?;
    let mut report = |healthy: bool| {
        sleep(Duration::from_millis(30));
        let (body, start) = (format!("{{\"healthy\":{healthy}}}"), Instant::now());
        runtime.block_on(socket.ask(Method::PUT, "/v1/endpoints/backend/health", body))?;
        while is_seen()? != healthy {
            ensure!(
                start.elapsed().as_secs() < 10,
                "healthy = {healthy} had no effect in 10 s"
            );
            sleep(Duration::from_micros(100));
        }
        Ok(start.elapsed().as_secs_f64() * 1e3)
    };
    (0..5 * effort.rounds)
        .map(|_| report(false).and_then(|_| report(true)))
        .collect()
}

/// Sends a datagram as a new flow. Returns `None` if it is refused.
fn exchange(to: impl std::net::ToSocketAddrs, request: &[u8]) -> anyhow::Result<Option<[u8; 512]>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.connect(to)?;
    socket.send(request)?;
    let mut reply = [0; 512];
    Ok(socket.recv(&mut reply).ok().map(|_| reply))
}
