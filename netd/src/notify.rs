//! The service manager's notification protocol (sd_notify(3)): a datagram to `$NOTIFY_SOCKET`.

use std::{
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

/// Tells systemd that netd has started, which it has once the kernel is configured for the first time.
pub(crate) fn ready() {
    send("READY=1");
}

/// Pings systemd three times in each `WatchdogSec`, each time after `probe` has returned. Returns if there is no
/// watchdog.
pub(crate) async fn feed_watchdog(probe: impl Fn()) {
    let Some(micros) = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok()) else {
        return;
    };
    loop {
        probe();
        send("WATCHDOG=1");
        tokio::time::sleep(Duration::from_micros(micros) / 3).await;
    }
}

/// Tells systemd that netd is shutting down.
pub(crate) fn stopping() {
    send("STOPPING=1");
}

/// Sends a notification, if a service manager listens. A failure is only logged.
fn send(text: &str) {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else {
        return;
    };
    if let Err(e) = try_send(&path, text) {
        tracing::warn!("NOTIFY_SOCKET {path}: {e}");
    }
}

fn try_send(path: &str, text: &str) -> std::io::Result<()> {
    let addr = match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &addr)?;
    Ok(())
}
